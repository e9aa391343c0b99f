//! Deletes old records, either once or periodically. Both kinds of purge use the step implementation in [`once`].

// Declared first, so that rustdoc lists `Inbox::purge` before `Inbox::purge_every`.
mod once;
mod seal;

pub(crate) mod background;
mod step_size;
