//! This passes with the feature that the compiler names.

use inbox::{BoxError, Inbox, MessageId, sqlite::SqliteInbox};

#[tokio::test]
async fn sqlx_0_9_claims() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let path = folder.path().join("billing.db");
    let inbox = Inbox::new(SqliteInbox::open(&path).await?, "billing")?;
    inbox.setup().await?;
    let pool = sqlx_0_9::SqlitePool::connect(&format!("sqlite:{}", path.display())).await?;
    for expected in [false, true] {
        let mut tx = pool.begin().await?;
        assert_eq!(
            inbox.is_duplicate(&mut tx, MessageId::new("order-17")?).await?,
            expected
        );
        tx.commit().await?;
    }
    Ok(())
}
