//! Warns if a stored message would get a different ordering key today, because a deployment changed the key function.
//!
//! The stored message keeps its old key, while related messages that arrive later get the new key. They do not wait for
//! the stored message, and can overtake it.

use inbox_core::store::internal::cut_text;
use inbox_core::stored_ordering_key;

use super::skips::is_enqueued;
use crate::engine::job::{BatchLimit, Job, Task};
use crate::engine::options::Options;
use crate::panics::{Callback, catch_panic};

pub(super) fn warn_if_changed(options: &Options, job: &Job) {
    let Some(ordering_key) = new_key(options, job) else {
        return;
    };
    tracing::warn!(
        code = "out_of_order_key_changed",
        group = %job.pending.group, message_id = &*cut_text(&job.message().original_id),
        stored_key = job.key().map(cut_text).as_deref(), ordering_key = &*cut_text(&ordering_key),
        help = "Newer messages with `ordering_key` do not wait for this one, which was stored under `stored_key`. Have \
                the developers check the data of `ordering_key` for stale updates, and whether a deployment changed \
                how the key is computed.",
        "a message may be processed out of order, because its ordering key changed while it waited in the database"
    );
}

/// Returns the ordering key that the message would get if it were delivered now, if that differs from its stored key.
fn new_key(options: &Options, job: &Job) -> Option<String> {
    let select = options.ordering_key.as_ref()?;
    let will_run = matches!(job.task, Task::Handle);
    // Do not call the key function for a message suspected of causing crashes. With `panic = "abort"`, that function
    // may be what crashed.
    let is_suspect = job.batch_limit == BatchLimit::Alone;
    if !will_run || is_suspect || is_enqueued(options, job.message()) {
        return None;
    }
    let derive = || {
        catch_panic(Callback::OrderingKey, || select.0(job.message()))
            .ok()
            .flatten()
    };
    // Keys that contain NUL cannot be compared, because each store replaces NUL differently.
    let key = derive().filter(|key| !key.contains('\0'))?;
    let needs_no_key = key.is_empty() && options.ignores(job.message());
    if needs_no_key || job.key().map(stored_ordering_key) == Some(stored_ordering_key(&key)) {
        return None;
    }
    // Derive the key twice and ignore it if it changes. An application may give random keys to messages that need no
    // ordering.
    derive().filter(|again| *again == key)
}
