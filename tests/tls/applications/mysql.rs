mod store;

use inbox::mysql::MySqlInbox;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    let pool = sqlx::MySqlPool::connect(&url).await?;
    store::process_a_message(MySqlInbox::new(pool)).await
}
