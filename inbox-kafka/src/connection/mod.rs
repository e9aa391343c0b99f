//! What all clients need to connect, whether they consume or publish.

pub(crate) mod logs;
pub(crate) mod oauth;
pub(crate) mod openssl;
