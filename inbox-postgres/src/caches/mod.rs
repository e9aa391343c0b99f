//! What a store remembers between calls to save work. No answer depends on it.

#[path = "../pending/backlog.rs"]
pub(crate) mod backlog;
#[path = "../upkeep/first_minute.rs"]
pub(crate) mod first_minute;
#[path = "../claim/forecast.rs"]
pub(crate) mod forecast;
#[path = "../connection/table_size.rs"]
pub(crate) mod table_size;
