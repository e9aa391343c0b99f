mod own_tls;
mod store;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    own_tls::around_the_store(rustls::crypto::ring::default_provider()).await
}
