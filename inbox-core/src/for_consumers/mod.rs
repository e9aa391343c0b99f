//! Low-level transaction operations for authors of consumers. Applications use [`Inbox::process`] instead.
//!
//! These functions ignore the inbox's retry policy and timeout, and do not count messages in the [metrics](meter). Each
//! times out ten seconds after the store's [`longest_wait`](Transactions::longest_wait). They are as cancel safe as the
//! store methods that they call.

#[doc(hidden)]
pub mod local_enqueues;
pub mod meter;
mod uncounted;

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use tokio::sync::watch;

pub use crate::checkpoints::{Canary, CheckpointParts, CheckpointTable, GroupNotes};
#[doc(hidden)]
pub use crate::checkpoints::{DatabaseName, Evidence, Numbers, Rereadable, Unexplained, heartbeat};
use crate::claim::{Claim, Processed};
use crate::error::{ErrorKind, Result};
pub use crate::error::{HandlerProgress, Remains, is_early_end};
use crate::inbox::Inbox;
use crate::inbox::deadline::Deadline;
#[doc(hidden)]
pub use crate::inbox::erase::{erase, erase_upkeep};
pub use crate::inbox::registry::Reading;
pub use crate::inbox::registry::wakeups::Wakeup;
#[doc(hidden)]
pub use crate::message::age::AgeHint;
#[doc(hidden)]
pub use crate::message::step::StepControl;
use crate::message::{Delivery, Lease, MessageId};
#[doc(hidden)]
pub use crate::pending::canceled_ids::remember_canceled;
pub use crate::pending::id_conflicts::Enqueuing;
#[doc(hidden)]
pub use crate::running_handler::{Cancels, handling};
#[doc(hidden)]
pub use crate::status::{RESERVATION_PREFIX, status_of};
use crate::store::types::Resolution;
use crate::store::{Transactions, Update};
pub use crate::upkeep::purge::background::purge_from_start;

/// The storage format of timers and schedules. Only for this project's crates.
#[doc(hidden)]
pub mod timers {
    pub use crate::timers::change::{Rest, TimerChange};
    pub use crate::timers::check_timer_name;
    pub use crate::timers::slot::{Content, FIRED, Recurrence, Slot, TICK, Version, whole};
}

/// The storage format of lanes and notes. Only for this project's crates.
#[doc(hidden)]
pub mod queue {
    pub use crate::store::types::{BeforeDiscard, IdNote, Lane, Notes, Owner, ProgressNote, StartMark};
}

/// Support for message ids that sort by a number, such as a timestamp. Only for this project's crates.
#[doc(hidden)]
pub mod ordered {
    pub use crate::group_state::rows::IdOrder;
    pub use crate::message::ordered::{number_in, number_of, with_number};
}

/// Group-wide state in the checkpoint table, such as pauses and rate limits. Only for this project's crates.
#[doc(hidden)]
pub mod state {
    pub use crate::group_state::rows::{
        GroupState, HomeRole, HomeRow, INTERVAL_AFTER_REFUSAL, IdOrderRow, IdSourceRow, LimitRow, OldCollisions, Pause,
        Rows, StateRow, Term, TimerState, is_refusal,
    };
}

/// Begins a transaction and claims messages in it, by inserting their deduplication records. Returns one result per
/// delivery, in the same order.
///
/// A delivery [with a lease](Delivery::with_lease) is a message that is already pending in the store. We [delete its
/// pending row](crate::Pending::settle_batch) in the transaction instead. Its result is [`Claim::InFlight`] if the
/// lease was lost.
///
/// If an id occurs twice, the second result is [`Claim::Duplicate`]. That result is valid only if the transaction
/// commits.
///
/// # Errors
///
/// Returns the errors of [`Transactions::begin`] and [`Inbox::try_claim_batch`], after a rollback.
pub async fn begin<S: Transactions>(inbox: &Inbox<S>, deliveries: &[Delivery]) -> Result<(S::Tx, Vec<Result<Claim>>)> {
    Ok(inbox.begin(deliveries, None, deadline(inbox)).await?)
}

/// Like [`begin`], but lets the server roll the transaction back if it [stays idle](Transactions::begin_limited) for
/// too long. The timeout is long enough for a handler that runs for `handler_time`.
#[doc(hidden)]
pub async fn begin_limited<S: Transactions>(
    inbox: &Inbox<S>,
    deliveries: &[Delivery],
    handler_time: Duration,
) -> Result<(S::Tx, Vec<Result<Claim>>)> {
    Ok(inbox.begin(deliveries, Some(handler_time), deadline(inbox)).await?)
}

/// Claims messages like [`begin`], but in the existing transaction `tx`, which must be empty. Use this if you [begin a
/// transaction early](Transactions::can_begin_early), while the previous one is still committing.
///
/// # Errors
///
/// Returns the errors of [`Inbox::try_claim_batch`], after a rollback.
pub async fn claim<S: Transactions>(
    inbox: &Inbox<S>,
    tx: S::Tx,
    deliveries: &[Delivery],
) -> Result<(S::Tx, Vec<Result<Claim>>)> {
    Ok(inbox.claim_or_abort(tx, deliveries, deadline(inbox)).await?)
}

/// Stores how a message ended in its record, for [`Inbox::find`]. `tx` must have claimed or settled the message. Writes
/// nothing if the store or its table keeps no answers.
///
/// Call this before the handler, or the resolution replaces an [answer](Inbox::write_answer) that the handler stores.
///
/// Success needs no call, with one exception. If an earlier attempt [may have committed
/// effects](crate::PendingMessage::may_have_effects), it may also have committed its resolution. Pass
/// [`Resolution::Processed`] to replace that.
///
/// # Errors
///
/// Returns the errors of [`InboxStore::write_outcome`](crate::InboxStore::write_outcome).
pub async fn record_resolution<S: Transactions>(
    inbox: &Inbox<S>,
    tx: &mut S::Tx,
    id: MessageId,
    resolution: &Resolution,
) -> Result<()> {
    let (key, outcome) = (inbox.key(id), resolution.to_bytes());
    answer(inbox, inbox.store().write_outcome(tx, &key, &outcome)).await
}

/// Commits a transaction.
///
/// # Errors
///
/// Returns the errors of [`Transactions::commit`], and [`ErrorKind::OutcomeUnknown`] if the store does not respond.
pub async fn commit<S: Transactions>(inbox: &Inbox<S>, tx: S::Tx) -> Result<()> {
    Ok(inbox.commit(tx, deadline(inbox)).await?)
}

/// Like [`commit`], but uses [`Transactions::commit_and_chain`], which may also begin the next transaction in the same
/// round trip.
#[doc(hidden)]
pub async fn commit_and_chain<S: Transactions>(
    inbox: &Inbox<S>,
    tx: S::Tx,
    idle_limit: Duration,
) -> Result<Option<S::Tx>> {
    let commit = inbox.store().commit_and_chain(tx, idle_limit);
    Ok(inbox.await_commit(commit, deadline(inbox)).await?)
}

/// Rolls back a transaction. Waits at most five seconds, because the store can finish the rollback in the background.
///
/// # Errors
///
/// Returns the errors of [`Transactions::rollback`], and [`ErrorKind::Unavailable`] if the store does not respond.
pub async fn roll_back<S: Transactions>(inbox: &Inbox<S>, tx: S::Tx) -> Result<()> {
    inbox.roll_back(tx).await
}

/// Awaits an arbitrary store call, with the same timeout as the other functions in this module.
///
/// # Errors
///
/// Returns the error of `call`, or [`ErrorKind::Unavailable`] if the store does not respond.
pub async fn answer<S: Transactions, T>(inbox: &Inbox<S>, call: impl Future<Output = Result<T>>) -> Result<T> {
    deadline(inbox).await_store(call, ErrorKind::Unavailable).await
}

/// Returns a message's record if the message has been processed.
///
/// Returns `None` if there is no record, or if the message is still pending in the store, for example awaiting a retry.
///
/// # Errors
///
/// Returns the errors of [`begin`], and [`ErrorKind::Unsupported`] if the store does not keep pending messages.
pub async fn find_processed<S: Transactions>(inbox: &Inbox<S>, delivery: Delivery) -> Result<Option<Processed>> {
    answer(inbox, inbox.find_processed(delivery)).await
}

/// Returns whether a message's record says that it was [canceled](Inbox::cancel). Returns `false` if the store keeps no
/// answers or does not respond.
#[doc(hidden)]
pub async fn is_canceled<S: Transactions>(inbox: &Inbox<S>, id: MessageId) -> bool {
    inbox.is_canceled(id, deadline(inbox)).await
}

/// Runs `work` without a timeout, while periodically renewing `leases` for `duration` at a time.
///
/// If all leases are lost, drops `work` and returns `None`. Applications use [`Inbox::process_leased`] instead.
///
/// If you drop the future, the leases are released in the background. Requires a tokio runtime.
pub async fn renew_during<S: Transactions, T>(
    inbox: &Inbox<S>,
    leases: &[Lease],
    duration: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    inbox.renew_during(leases, duration, work).await
}

/// Writes to leased messages, and then keeps or ends each lease. Returns the number of leases that were still valid.
///
/// # Errors
///
/// Returns the errors of [`Pending::update_batch`](crate::Pending::update_batch). The leases then expire.
pub async fn update<S: Transactions>(inbox: &Inbox<S>, updates: &[Update]) -> Result<usize> {
    // The store accepts each message once, and only the newest of several leases can still be valid.
    let mut updates = Cow::Borrowed(updates);
    let newest: HashSet<Lease> = Lease::newest(updates.iter().map(Update::lease).collect())
        .into_iter()
        .collect();
    if newest.len() < updates.len() {
        updates.to_mut().retain(|update| newest.contains(&update.lease()));
    }
    let results = answer(inbox, inbox.pending()?.update_batch(inbox.group(), &updates)).await?;
    Ok(results.into_iter().filter(|is_valid| *is_valid).count())
}

/// Ends leases, and makes their messages due immediately.
///
/// # Errors
///
/// Returns the errors of [`update`].
pub async fn release<S: Transactions>(inbox: &Inbox<S>, leases: &[Lease]) -> Result<()> {
    let updates: Vec<Update> = leases.iter().copied().map(Update::release).collect();
    update(inbox, &updates).await.map(drop)
}

/// Deletes leased pending messages whose work was completed outside the store, such as messages that an outbox relay
/// has published.
///
/// # Errors
///
/// Returns the errors of [`Transactions::finish_batch`].
pub async fn finish<S: Transactions>(inbox: &Inbox<S>, leases: &[Lease]) -> Result<()> {
    let leases = Lease::newest(leases.to_vec());
    answer(inbox, inbox.store().finish_batch(inbox.group(), &leases)).await
}

/// Returns whether an operator has [paused](Inbox::pause) the inbox's group.
///
/// # Errors
///
/// Returns the same errors as [`Inbox::pause`], including an error if the checkpoint table is missing.
pub async fn is_paused<S: Transactions>(inbox: &Inbox<S>) -> Result<bool> {
    Ok(answer(inbox, inbox.read_pause(state::Pause::OfGroup)).await?.is_some())
}

/// Subscribes to in-process notifications that messages have been enqueued for the inbox's group.
pub fn wakeups<S: Transactions>(inbox: &Inbox<S>) -> watch::Receiver<Wakeup> {
    inbox.wakeups.subscribe(inbox.group())
}

/// Registers that a consumer of this inbox reads from `source`, such as a topic or a stream.
///
/// # Errors
///
/// Returns [`InvalidInput`](crate::ErrorKind::InvalidInput) if another consumer of the same group reads from a
/// different source, unless both set `shares_group`. Only consumers that use this inbox or a clone of it are compared.
pub fn reading<S: Transactions>(inbox: &Inbox<S>, source: &str, shares_group: bool) -> Result<Reading> {
    inbox.registry.register_source(inbox.group(), source, shares_group)
}

fn deadline<S: Transactions>(inbox: &Inbox<S>) -> Deadline {
    Deadline::after(Duration::MAX, inbox.store().longest_wait())
}
