mod store;

use inbox::postgres::PostgresInbox;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    store::process_a_message(PostgresInbox::connect(&url).await?).await
}
