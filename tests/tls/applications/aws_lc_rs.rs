mod own_tls;
mod store;

#[tokio::main]
async fn main() -> Result<(), inbox::BoxError> {
    own_tls::around_the_store(rustls::crypto::aws_lc_rs::default_provider()).await
}
