//! The statements for setup, checks, purges and lookups.

pub(super) mod access;
pub(super) mod functions;
pub(super) mod indexes;
pub(super) mod lookups;
pub(super) mod positions;
pub(super) mod purge;
pub(super) mod setup;
