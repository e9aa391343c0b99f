//! Keeps OpenSSL usable until the process has ended.

/// Initializes OpenSSL so that it does not free its state when the process exits. Does nothing without the feature
/// `tls`.
///
/// Otherwise, a client that is still leaving its group can crash the exiting process, even if it does not use TLS.
///
/// This crate calls the function before it creates a client. But only the first use of OpenSSL counts, so call it
/// yourself if you create another rdkafka client before that, such as an admin client.
pub fn init_openssl() {
    #[cfg(feature = "tls")]
    openssl_sys::init();
}
