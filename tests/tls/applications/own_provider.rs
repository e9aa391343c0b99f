mod store;

use inbox::redis::RedisInbox;
use rustls::crypto::{CryptoProvider, ring};

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    let url = std::env::var("URL")?;
    let mut provider = ring::default_provider();
    provider.cipher_suites.truncate(1);
    provider.install_default().unwrap();
    let store = RedisInbox::connect(url).await?;
    assert_eq!(CryptoProvider::get_default().unwrap().cipher_suites.len(), 1);
    store::process_a_message(store).await
}
