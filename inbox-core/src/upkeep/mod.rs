//! The methods that keep a store in order: its setup, purges and health checks.

// The page of `Inbox` shows its methods in the order of these modules. Empty lines keep rustfmt from sorting them.
mod records;

pub(crate) mod purge;

mod check;
mod clock;
mod probe;
