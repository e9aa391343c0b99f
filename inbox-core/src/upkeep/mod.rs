//! Maintenance methods: schema setup, purges and health checks.

// Rustdoc lists the methods of `Inbox` in the order of these modules. The blank lines stop rustfmt from sorting them.
mod records;

pub(crate) mod purge;

mod check;
mod clock;
mod probe;
