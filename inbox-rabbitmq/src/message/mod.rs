//! How a message of the inbox looks in AMQP.

pub(crate) mod properties;
pub(crate) mod withheld;
