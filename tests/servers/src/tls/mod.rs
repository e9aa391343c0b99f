//! Certificates, and servers that use them.

mod certificates;
mod redis;
mod sql;

pub use self::certificates::Certificates;
pub use self::redis::RedisWithTls;
