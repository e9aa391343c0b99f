//! Opens connections to RabbitMQ, and filters incoming frames before lapin parses them.

pub(crate) mod endpoint;
pub(crate) mod wire;
