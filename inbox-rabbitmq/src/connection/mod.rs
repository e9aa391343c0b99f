//! Connects to a node, and reads what it sends before the client does.

pub(crate) mod endpoint;
pub(crate) mod wire;
