//! Randomized test of ordering keys and lanes. In any sequence of calls, each key is leased to at most one consumer, no
//! message overtakes an earlier one, and every due message is eventually dequeued.
//!
//! No step depends on timing: every delay and lease is either zero or longer than the test.

mod model;

use std::time::Duration;

use inbox_core::{AfterUpdate, Enqueued, LaneQuota, PendingMessage, PendingState, Take, Taken, Update};

use self::model::{Model, Row, State};
use super::enqueue::enqueue_in;
use crate::consumer::Consumer;
use crate::context::{Check, Context};
use crate::pending::{Change, EXPIRED, HOUR, LONG, describe_take, from_lanes, ids_of, leases_of, list};

const STEPS: usize = 80;

/// Keep few messages pending, so that most steps touch an ordering key that earlier steps have changed.
const MAX_MESSAGES: usize = 9;

const LANES: [&str; 3] = ["", "a", "b"];

pub(crate) async fn law(cx: &Context) -> Check {
    let consumers = [cx.consumer("random").await?, cx.consumer("random").await?];
    for seed in 1..=cx.scale(4, 150) {
        cx.case(
            format!("random operations with seed {seed}"),
            "a method does not change the message as documented, or a lease expires too early or too late",
        );
        let [one, other] = consumers
            .each_ref()
            .map(|consumer| consumer.of_group(&format!("seed {seed}")));
        let mut run = Run {
            one,
            other,
            model: Model::default(),
            // A store may dequeue differently while only the default lane is in use.
            lanes: if seed % 4 == 1 { &LANES[..1] } else { &LANES },
            random: seed as u64,
        };
        for _ in 0..STEPS {
            run.step().await?;
        }
        run.drain().await?;
    }
    Ok(())
}

struct Run {
    one: Consumer,
    /// A second simulated process, which performs about half of the dequeues.
    other: Consumer,
    model: Model,
    lanes: &'static [&'static str],
    random: u64,
}

impl Run {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        choices[(self.random >> 33) as usize % choices.len()]
    }

    /// Returns the index of a random model row that satisfies `is_wanted`.
    fn pick_row(&mut self, is_wanted: fn(&Row) -> bool) -> Option<usize> {
        let rows = &self.model.rows;
        let indexes: Vec<usize> = (0..rows.len()).filter(|&index| is_wanted(&rows[index])).collect();
        (!indexes.is_empty()).then(|| self.pick(&indexes))
    }

    async fn step(&mut self) -> Check {
        match self.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]) {
            0 | 1 if self.model.rows.len() < MAX_MESSAGES => self.add().await,
            2..=4 => self.use_lease(|row| row.state.has_valid_lease()).await,
            5 => self.use_lease(|row| row.lease.is_some()).await,
            0 | 6 => self.operate().await,
            _ => {
                let take = Take::new(self.pick(&[1, 2, 10]), self.pick(&[LONG, LONG, EXPIRED]))
                    .per_key(self.pick(&[1, 2, 10]))
                    .lanes(self.pick_quotas());
                self.take(take).await.map(drop)
            }
        }
    }

    fn pick_quotas(&mut self) -> Vec<LaneQuota> {
        if self.lanes.len() == 1 {
            return vec![LaneQuota::new("", u32::MAX)];
        }
        let lanes: [&[&str]; 7] = [
            &[],
            &[""],
            &["a"],
            &["b", ""],
            &["", "a", "b"],
            &["a", "", "b"],
            &["b", "a", ""],
        ];
        let lanes = self.pick(&lanes).iter();
        lanes
            .map(|&lane| LaneQuota::new(lane, self.pick(&[1, 2, u32::MAX])))
            .collect()
    }

    /// Parks or enqueues a few messages in one transaction.
    async fn add(&mut self) -> Check {
        let mut tx = self.one.begin().await?;
        for _ in 0..self.pick(&[1, 2, 3]) {
            let key = self.pick(&[Some("a"), Some("a"), Some("a"), Some("b"), Some("b"), None]);
            let state = self.pick(&[
                State::Due,
                State::Due,
                State::Due,
                State::Due,
                State::Delayed,
                State::Dead,
            ]);
            let delay = if state == State::Delayed { HOUR } else { Duration::ZERO };
            let lane = self.pick(self.lanes);
            let mut message = self.one.messages_in(&[lane], key).remove(0);
            let id = message.message.id;
            self.one
                .cx
                .step(format!("chose the ordering key {key:?} and the lane {lane:?}"));
            if state == State::Dead {
                message.state = PendingState::Dead;
            }
            if state == State::Dead || self.pick(&[true, false]) {
                self.one.claim_new(&mut tx, id).await?;
                self.one.park_in(&mut tx, &message, delay, true).await?;
            } else {
                enqueue_in(&self.one, &mut tx, &message, delay, Enqueued::New).await?;
            }
            self.model.rows.push(Row {
                id,
                key,
                lane,
                state,
                lease: None,
            });
        }
        self.one.commit(tx).await
    }

    async fn take(&mut self, take: Take) -> Check<Vec<PendingMessage>> {
        let consumer = if self.pick(&[true, false]) {
            &self.one
        } else {
            &self.other
        };
        consumer.cx.step(describe_take(&take));
        let Taken {
            messages: taken,
            has_named_lanes,
        } = consumer.dequeue(&take).await?;
        self.model.check(&take, &taken)?;
        consumer.cx.step(format!("got {}", list(&ids_of(&taken))));
        let state = if take.lease == EXPIRED {
            State::Expired
        } else {
            State::Held
        };
        for revoked in self.model.lease(&taken, state) {
            self.one.change(Change::Renew(revoked), false).await?;
        }
        self.model
            .check_lanes(&consumer.lanes(None, 9).await?, has_named_lanes)?;
        Ok(taken)
    }

    /// Applies a random lease operation, such as fail, move, renew or settle, to a random message. If the lease is
    /// no longer valid, the operation must change nothing.
    async fn use_lease(&mut self, is_wanted: fn(&Row) -> bool) -> Check {
        let Some(index) = self.pick_row(is_wanted) else {
            return Ok(());
        };
        let Row {
            state,
            lease: Some(lease),
            ..
        } = self.model.rows[index]
        else {
            return Ok(());
        };
        let is_valid = state.has_valid_lease();
        let (delay, waiting) = self.pick(&[(Duration::ZERO, State::Due), (HOUR, State::Delayed)]);
        let (change, next) = match self.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]) {
            0 => (Some(Change::Fail(lease, Some(delay))), waiting),
            1 => (Some(Change::Release(lease)), State::Due),
            2 => (Some(Change::Renew(lease)), State::Held),
            3 => (Some(Change::Block(lease)), State::Blocking),
            4 => (Some(Change::Fail(lease, None)), State::Dead),
            5 | 6 => (None, waiting),
            7 => (None, state),
            _ => {
                let mut tx = self.one.begin().await?;
                self.one
                    .settle(&mut tx, lease, is_valid.then_some(PendingState::Running))
                    .await?;
                if !is_valid || self.pick(&[true, false, false, false]) {
                    return self.one.rollback(tx).await;
                }
                self.model.rows.remove(index);
                return self.one.commit(tx).await;
            }
        };
        if let Some(change) = change {
            self.one.change(change, is_valid).await?;
        } else {
            let lane = self.pick(self.lanes);
            let then = if next == state {
                AfterUpdate::KeepLease
            } else {
                AfterUpdate::Due(delay)
            };
            self.one
                .cx
                .step(format!("chose to move message {} to the lane {lane:?}", lease.id));
            self.one
                .update_batch(&[Update::new(lease, then).lane(lane)], &[is_valid])
                .await?;
            if is_valid {
                self.model.rows[index].lane = lane;
            }
        }
        if is_valid {
            self.model.rows[index].state = next;
        }
        Ok(())
    }

    /// Retries or discards a random message, as an operator would.
    async fn operate(&mut self) -> Check {
        let Some(index) = self.pick_row(|row| row.state != State::Revoked) else {
            return Ok(());
        };
        let Row { id, state, .. } = self.model.rows[index];
        let retry = (Change::Retry(id), State::Due);
        let (change, next) = self.pick(&[retry, retry, (Change::Discard(id), State::Discarded)]);
        let applies = !state.has_valid_lease() && (state, next) != (State::Discarded, State::Discarded);
        if applies {
            self.model.rows[index].state = next;
        }
        self.one.change(change, applies).await
    }

    /// Makes all messages due, and processes them.
    async fn drain(&mut self) -> Check {
        for row in &mut self.model.rows {
            let change = match (row.state, row.lease) {
                (state, _) if state.is_due() => continue,
                (State::Held, Some(lease)) => Change::Release(lease),
                _ => Change::Retry(row.id),
            };
            self.one.change(change, true).await?;
            row.state = State::Due;
        }
        while !self.model.rows.is_empty() {
            let taken = self.take(from_lanes(self.lanes, LONG).per_key(10)).await?;
            self.one.settle_all(&leases_of(&taken)).await?;
            self.model.rows.retain(|row| row.state != State::Held);
        }
        self.take(from_lanes(self.lanes, LONG)).await.map(drop)
    }
}
