//! The MongoDB store.

pub use mongodb;
