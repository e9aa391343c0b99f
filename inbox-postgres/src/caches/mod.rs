//! What a store remembers between calls to save work. No answer depends on it.

pub(crate) mod backlog;
pub(crate) mod first_minute;
pub(crate) mod forecast;
pub(crate) mod table_size;
