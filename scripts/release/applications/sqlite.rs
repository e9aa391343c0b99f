//! An application that processes a message with SQLite, twice.

use inbox::sqlite::{SqliteInbox, rusqlite};
use inbox::{Inbox, MessageId, Outcome};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let inbox = Inbox::new(SqliteInbox::open(":memory:").await?, "group")?;
    inbox.setup().await?;
    for redelivered in [false, true] {
        let outcome = inbox
            .process(MessageId::new("m")?, async |_tx| Ok::<_, rusqlite::Error>(()))
            .await?;
        assert_eq!(matches!(outcome, Outcome::Duplicate(_)), redelivered);
    }
    assert!(inbox.check().await?.is_healthy());
    println!("SQLite {}", rusqlite::version());
    Ok(())
}
