//! The wire format of inbox messages in SQS and SNS.

pub(crate) mod envelope;
pub(crate) mod fifo;
pub(crate) mod format;
pub(crate) mod system_attributes;
pub(crate) mod xray;
