//! A consumer that uses the store. It receives three messages in five deliveries, and writes three invoices. Run it
//! twice: the second run finds only duplicates.
//!
//! ```sh
//! cargo run -p custom-store            # creates a file in the folder for temporary files
//! cargo run -p custom-store -- my.redb
//! ```

use std::error::Error;
use std::path::PathBuf;

use custom_store::Redb;
use inbox_core::{Inbox, MessageId, Outcome};
use inbox_key_value::KeyValueInbox;
use redb::{ReadableTableMetadata, TableDefinition};

const INVOICES: TableDefinition<&str, &str> = TableDefinition::new("invoices");

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args_os().nth(1).map(PathBuf::from);
    let path = path.unwrap_or_else(|| std::env::temp_dir().join("custom-store.redb"));
    let inbox = Inbox::new(KeyValueInbox::new(Redb::open(&path)?), "billing")?;
    inbox.setup().await?;

    for order in ["order-1", "order-2", "order-1", "order-3", "order-2"] {
        let id = MessageId::new(order)?;
        let outcome = inbox
            .process(id, async |tx| {
                tx.open_table(INVOICES)?.insert(order, "to be paid")?;
                Ok::<_, redb::Error>(())
            })
            .await?;
        match outcome {
            Outcome::Processed(()) => println!("{order}: invoiced"),
            Outcome::Duplicate(_) => println!("{order}: duplicate, skipped"),
            Outcome::InFlight(_) => println!("{order}: another consumer is processing it; do not acknowledge"),
        }
    }

    let invoices = inbox.store().database().db.begin_read()?.open_table(INVOICES)?;
    println!("{} invoices in {}", invoices.len()?, path.display());
    Ok(())
}
