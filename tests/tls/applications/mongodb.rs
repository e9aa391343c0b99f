mod store;

use inbox::mongodb::MongoInbox;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    store::process_a_message(MongoInbox::connect(&url).await?).await
}
