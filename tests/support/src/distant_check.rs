//! Counts the round trips of a check.

use inbox_core::{Inbox, Upkeep};

/// At 50 ms each, 38 fit into the limit of `Inbox::check`. The rest is for the server's work.
const MOST_FOR_STORE: usize = 32;

/// One transaction, with what the pool and the store ask before it.
const MOST_FOR_GROUP: usize = 8;

/// Counts the two parts that `Inbox::check` runs side by side. They have no time limit, so a busy machine does not matter.
/// `round_trips` returns those since its last call.
/// The inbox's connection should be new, so that it has prepared nothing.
pub async fn assert_few_round_trips(inbox: &Inbox<impl Upkeep>, round_trips: impl Fn() -> usize) {
    round_trips();
    let mut health = inbox.store().check().await.unwrap();
    let of_store = round_trips();
    inbox.check_consumers(&mut health).await.unwrap();
    let of_group = round_trips();
    assert!(health.is_healthy(), "{health}");
    assert!(of_store <= MOST_FOR_STORE, "{of_store} round trips for the store");
    assert!(of_group <= MOST_FOR_GROUP, "{of_group} round trips for the group");
}
