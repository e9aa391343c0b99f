//! Sends requests through the application's client, and repeats those that the SDK does not.

pub(crate) mod queue;
pub(crate) mod region;
pub(crate) mod retries;
