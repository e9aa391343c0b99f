mod store;

use inbox::redis::RedisInbox;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    store::process_a_message(RedisInbox::connect(url).await?).await
}
