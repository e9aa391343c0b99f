//! Keeps OpenSSL usable while the process exits.

/// Initializes OpenSSL so that it does not free its state at process exit. Does nothing without the `tls` feature.
///
/// Without this call, a client that is still leaving its group can crash the exiting process, even if that client does
/// not use TLS.
///
/// This crate calls `init_openssl` before it creates a client. However, only the first initialization of OpenSSL takes
/// effect, so call it yourself if you create another rdkafka client earlier, such as an admin client.
pub fn init_openssl() {
    #[cfg(feature = "tls")]
    openssl_sys::init();
}
