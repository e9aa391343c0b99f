//! The AMQP representation of inbox messages.

pub(crate) mod properties;
pub(crate) mod withheld;
