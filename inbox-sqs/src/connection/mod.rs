//! Sends requests through the application's AWS client, and adds the retries that the SDK lacks.

pub(crate) mod queue;
pub(crate) mod region;
pub(crate) mod retries;
