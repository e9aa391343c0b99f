//! Converts SQS deliveries, and keeps them invisible to other consumers until they are acked.

pub(crate) mod convert;
pub(crate) mod receipt;
pub(crate) mod visibility;
