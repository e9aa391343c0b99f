mod store;

use inbox::redis::RedisInbox;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let servers = std::env::var("URL")?.parse()?;
    store::process_a_message(RedisInbox::builder().connect_to(&servers).await?).await
}
