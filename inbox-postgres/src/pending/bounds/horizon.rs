//! [`Horizon`]: what no open transaction can still commit. No I/O.
//!
//! A transaction locks the table of pending messages before it reads the clock or gets a position, and until its commit is
//! visible. So once all that had this lock at some moment have ended, the times and positions up to that moment are *settled*.

use crate::pending::sql::bounds::PREPARED;

/// A time in microseconds since 1970, and a position that was assigned before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Moment {
    pub(super) time: i64,
    pub(super) position: Option<i64>,
}

#[derive(Default)]
pub(super) struct Horizon {
    settled: Option<Moment>,
    /// The next moment to be settled, and the transactions that were writing just after it.
    open: Option<(Moment, Vec<String>)>,
}

impl Horizon {
    pub(super) const fn settled(&self) -> Option<Moment> {
        self.settled
    }

    /// Takes a moment, and the transactions that were writing just after it. Returns the latest moment that is settled for the
    /// statements that begin from now on.
    pub(super) fn advance(&mut self, now: Moment, writers: Vec<String>) -> Option<Moment> {
        // A transaction gets another name when it is prepared.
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
