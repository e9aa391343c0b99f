mod store;

use inbox::mysql::MySqlInbox;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    store::process_a_message(MySqlInbox::connect(&url).await?).await
}
