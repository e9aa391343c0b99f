//! Checks that `Inbox::check` needs few enough round trips to work with a distant database.

use inbox_core::{Inbox, Upkeep};

/// The round trip limit for the store's check. At 50 ms each, 38 round trips fit in the timeout of `Inbox::check`. The
/// rest of that time is left for the server's work.
const MOST_FOR_STORE: usize = 32;

/// The round trip limit for the group's check: one transaction, plus the requests that the pool and the store send
/// before it.
const MOST_FOR_GROUP: usize = 8;

/// Asserts a round trip limit for each of the two checks that `Inbox::check` runs concurrently. We call them directly,
/// without a timeout, so that a busy machine cannot fail the test.
///
/// `round_trips` must return the number of round trips since its last call. The inbox's connection should be new, so
/// that it has no prepared statements yet.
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
