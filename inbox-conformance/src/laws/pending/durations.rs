//! Tests that every delay and lease starts at the call that sets it, and lasts for the requested duration.

use std::time::{Duration, SystemTime};

use inbox_core::PendingState::{Leased, Waiting};
use inbox_core::{Lease, Purge};

use super::retention::purge;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, UNKNOWN_CAUSE, expect};
use crate::operation::Operation::{
    self, Acquire, Delay, Enqueue, Fail, Move, Park, Renew, Set, Take, TakeFor, TakeFrom,
};
use crate::operation::{LANE, no_lease};
use crate::pending::{EXPIRED, HOUR, LONG};

const PARK: Operation = Park(Waiting, false);

/// Durations that expose rounding and overflow: just under a second, just over 2^32 microseconds, and over a year
/// (which also exceeds 2^32 milliseconds).
const DURATIONS: [Duration; 3] = [
    Duration::from_millis(999),
    Duration::from_millis(4_295_900),
    Duration::from_secs(367 * 24 * 60 * 60),
];

/// How much too early a delay or lease may end. This allows for clock skew between the nodes of a cluster.
const EARLY_TOLERANCE: Duration = Duration::from_millis(250);

/// How much too late a delay or lease may end. This allows for clock skew, and for rounding up to a whole second.
const LATE_TOLERANCE: Duration = Duration::from_millis(1_250);

/// We move the clock to this long before a deadline, and then to this long after it. A message must be available only
/// the second time. The margin is far longer than the test runs, and far shorter than the one-year duration that we
/// test this way.
const MARGIN: Duration = Duration::from_secs(2 * 60 * 60);

/// Returns each operation that takes a duration, paired with the operations that must precede it.
fn histories(duration: Duration) -> [(Vec<Operation>, Operation); 14] {
    [
        (vec![], Delay(duration)),
        (vec![], Enqueue(duration)),
        (vec![], Acquire(duration)),
        (vec![Set(HOUR)], Set(duration)),
        (vec![PARK], TakeFor(duration)),
        (vec![PARK, TakeFor(EXPIRED)], TakeFor(duration)),
        (vec![PARK, TakeFor(duration / 2)], Renew(duration)),
        (vec![PARK, TakeFor(EXPIRED), Renew(duration / 2)], Renew(duration)),
        (vec![PARK, Take], Fail(Some(duration))),
        (vec![PARK, Take], Move(LANE, duration)),
        (vec![Acquire(EXPIRED)], Acquire(duration)),
        (vec![Acquire(EXPIRED)], Delay(duration)),
        (vec![Acquire(duration / 2)], Renew(duration)),
        (vec![Acquire(LONG)], Fail(Some(duration))),
    ]
}

pub(crate) async fn law(cx: &Context) -> Check {
    let consumer = cx.consumer("durations").await?;
    let excluded = consumer.excluded_operations().await?;
    let [single, batch] = consumer.with_both_pending_methods();
    let mut cases = Vec::new();
    for duration in DURATIONS {
        for (history, operation) in histories(duration) {
            let mut forms = vec![&single, &batch];
            forms.dedup_by_key(|form| form.method_for(operation));
            for form in forms.into_iter().filter(|_| !excluded.contains(operation)) {
                let consumer = form.of_group(&format!("durations {}", cases.len()));
                cx.case(format!("a message that goes through {history:?}"), UNKNOWN_CAUSE);
                let lease = consumer.apply_history(&history, no_lease(cx.new_id())).await?;
                cases.push(Case {
                    consumer,
                    history: history.clone(),
                    operation,
                    duration,
                    lease,
                });
            }
        }
    }
    // Let ten minutes pass between preparing the messages and the calls under test. If a store wrongly counts a
    // duration from the preparation, its deadline is then ten minutes too early, and the test notices.
    consumer.try_advance_clock(HOUR / 6).await?;
    let mut now = consumer.now().await?;
    for case in &cases {
        now = case.begin(now).await?;
    }
    let longest = DURATIONS[2];
    for (time, is_over) in [(longest.saturating_sub(MARGIN), false), (2 * MARGIN, true)] {
        if !consumer.try_advance_clock(time).await? {
            return Ok(());
        }
        for case in cases.iter().filter(|case| case.duration == longest) {
            case.expect_over(is_over).await?;
        }
    }
    if excluded.contains(Operation::Purge) {
        return Ok(());
    }
    purge_at(&consumer, longest).await
}

struct Case {
    consumer: Consumer,
    history: Vec<Operation>,
    operation: Operation,
    duration: Duration,
    lease: Lease,
}

impl Case {
    fn start_case(&self) {
        let method = self.consumer.method_for(self.operation);
        self.consumer.cx.case(
            format!(
                "message {}, after {:?} and {:?}",
                self.lease.id, self.history, self.operation
            ),
            format!(
                "`{method}` does not count the duration from now (it may add to the old expiry), or truncates the \
                 duration"
            ),
        );
    }

    /// Performs the operation and checks the deadline that it sets. `before` is the store's time before the call.
    /// Returns the store's time after the call.
    async fn begin(&self, before: SystemTime) -> Check<SystemTime> {
        self.start_case();
        let consumer = &self.consumer;
        let succeeded = consumer
            .perform_with_retries(self.operation, self.lease)
            .await?
            .succeeded;
        expect(
            succeeded,
            "the call to change the message",
            "a call that changed nothing",
        )
        .because(UNKNOWN_CAUSE)?;
        let after = consumer.now().await?;
        let end = consumer
            .find_pending(self.lease.id)
            .await?
            .and_then(|found| found.available_at);
        let allowed = before + self.duration - EARLY_TOLERANCE..after + self.duration + LATE_TOLERANCE;
        let got = end.map(|end| end.duration_since(before).unwrap_or_default());
        expect(
            end.is_some_and(|end| allowed.contains(&end)),
            format!("an `available_at` that is {:?} from now", self.duration),
            format!("an `available_at` that is {got:?} from now"),
        )?;
        Ok(after)
    }

    async fn expect_over(&self, is_over: bool) -> Check {
        self.start_case();
        let consumer = &self.consumer;
        let side = if is_over { "after" } else { "before" };
        consumer.cx.step(format!(
            "advanced the clock to shortly {side} the expiry, and tried to get the message"
        ));
        let found = consumer.find_pending(self.lease.id).await?;
        let request = match found {
            Some(found) if found.state == Leased => Acquire(LONG),
            Some(found) if found.lane == LANE => TakeFrom(&[LANE]),
            _ => Take,
        };
        let is_available = consumer.perform_with_retries(request, self.lease).await?.succeeded;
        let describe = |is_available| {
            if is_available {
                "an available message"
            } else {
                "an unavailable message"
            }
        };
        expect(is_available == is_over, describe(is_over), describe(is_available))
    }
}

async fn purge_at(consumer: &Consumer, age: Duration) -> Check {
    let cx = &consumer.cx;
    let id = consumer.cx.new_id();
    cx.case(
        format!("a record shortly before and shortly after it reaches the age of {age:?}"),
        "`purge` truncates or rounds the age",
    );
    consumer.process_all(&[id]).await?;
    for (time, records) in [(age.saturating_sub(MARGIN), 1), (2 * MARGIN, 0)] {
        consumer.try_advance_clock(time).await?;
        purge(consumer, Purge::older_than(age)).await?;
        consumer.expect_records(&[id], records).await?;
    }
    Ok(())
}
