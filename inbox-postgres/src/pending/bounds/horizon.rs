//! [`Horizon`] tracks the point before which no open transaction can still commit a message. It performs no I/O.
//!
//! A message gets its timestamps and its position (a sequence number) when it is written, but only becomes visible at
//! commit. An old message can therefore still appear behind a scan that has already moved on.
//!
//! To rule that out, we use the table lock that every writer holds. A writer takes the lock before it reads the clock
//! or gets a position, and keeps it until its commit is visible. We note which transactions hold the lock at some
//! moment. Once they have all ended, no more rows can appear up to that moment, and we call the moment *settled*.

use crate::pending::sql::PREPARED;

/// A point in the pending table's history: a time in microseconds since the Unix epoch, and a message position
/// (sequence number) that was assigned before that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Moment {
    pub(super) time: i64,
    pub(super) position: Option<i64>,
}

#[derive(Default)]
pub(super) struct Horizon {
    settled: Option<Moment>,
    /// A moment, and the write transactions that were open just after it. Once those transactions have all ended, no
    /// earlier message can appear anymore, and the moment moves to `settled`.
    open: Option<(Moment, Vec<String>)>,
}

impl Horizon {
    pub(super) const fn settled(&self) -> Option<Moment> {
        self.settled
    }

    /// Records the write transactions that were open just after `now`. Returns the latest moment whose writers have all
    /// ended. Any later statement sees every message that was written up to that moment.
    pub(super) fn advance(&mut self, now: Moment, writers: Vec<String>) -> Option<Moment> {
        // A transaction's identifier changes when it is prepared for two-phase commit, so any prepared transaction
        // could be one of the earlier writers.
        let have_ended = |earlier: &[String]| {
            !writers
                .iter()
                .any(|writer| writer == PREPARED || earlier.contains(writer))
        };
        if let Some((moment, _)) = self.open.take_if(|(_, earlier)| have_ended(earlier)) {
            self.settle(moment);
        }
        if writers.is_empty() {
            self.settle(now);
        } else {
            self.open.get_or_insert((now, writers));
        }
        self.settled
    }

    fn settle(&mut self, Moment { time, position }: Moment) {
        let position = position.max(self.settled.and_then(|earlier| earlier.position));
        self.settled = Some(Moment { time, position });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moment_is_settled_once_its_writers_have_ended() {
        let mut horizon = Horizon::default();
        for (time, writers, settled) in [
            (1, "a b", None),
            (2, "b c", None),
            (3, "c d", Some(1)),
            (4, "prepared", Some(1)),
            (5, "e", Some(3)),
            (6, "", Some(6)),
        ] {
            let moment = |time| Moment {
                time,
                position: Some(10 * time),
            };
            let writers = writers.split_whitespace().map(Into::into).collect();
            assert_eq!(horizon.advance(moment(time), writers), settled.map(moment));
        }
    }
}
