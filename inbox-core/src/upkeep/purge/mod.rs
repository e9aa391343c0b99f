//! Deletes old records, either once or regularly. Both kinds of purge run the same steps, which are in [`once`].

// Comes first, so that the page of `Inbox` shows `purge` before `purge_every`.
mod once;

pub(crate) mod background;
mod step_size;
