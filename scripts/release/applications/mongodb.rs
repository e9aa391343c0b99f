//! An application that chooses the version and the features of MongoDB's driver. It only has to compile.

use inbox::mongodb::MongoInbox;
use inbox::{BoxError, Inbox, MessageId};
use mongodb::Client;
use mongodb::bson::{Document, doc};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BoxError> {
    let url = std::env::args().nth(1).ok_or("the URL is missing")?;
    let database = Client::with_uri_str(url).await?.database("shop");
    let inbox = Inbox::new(MongoInbox::new(database), "billing")?;
    let outcome = inbox.process(MessageId::new("order-17")?, async |tx| {
        let invoice = doc! { "order": 17 };
        tx.collection::<Document>("invoices")
            .insert_one(&invoice)
            .await
            .map(drop)
    });
    println!("{:?}", outcome.await?);
    Ok(())
}
