//! Connection support shared by consumers and producers: logging, OAuth and OpenSSL initialization.

pub(crate) mod logs;
pub(crate) mod oauth;
pub(crate) mod openssl;
