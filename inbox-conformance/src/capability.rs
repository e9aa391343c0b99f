//! [`Capability`], an optional store feature.

use std::fmt;

use crate::Law;

/// Generates [`Capability`] from `Variant "name" [laws] "what users lose without it";`.
macro_rules! capabilities {
    ($($(#[$doc:meta])* $capability:ident $name:literal [$($law:ident),*] $loss:literal;)*) => {
        /// An optional store feature. A store without it still applies each message's effect exactly once.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Capability {
            $($(#[$doc])* $capability,)*
        }

        impl Capability {
            /// All capabilities, in the order in which the guide introduces them.
            pub const ALL: &'static [Self] = &[$(Self::$capability),*];

            /// Returns the name that the report prints.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$capability => $name,)*
                }
            }

            /// Returns the conformance tests for this capability. The first test decides whether a store has the
            /// capability: if that test is skipped as not applicable, the capability counts as absent.
            pub const fn laws(self) -> &'static [Law] {
                match self {
                    $(Self::$capability => &[$(Law::$law),*],)*
                }
            }

            /// Returns what users lose if the store lacks this capability, phrased to complete the sentence "Without
            /// it, ...".
            pub const fn without_it(self) -> &'static str {
                match self {
                    $(Self::$capability => $loss,)*
                }
            }
        }
    };
}

capabilities! {
    /// The store can save a handler's result with the message's record, and return that result for duplicates.
    Answers "answers" [Answers]
        "`process_with_answer` and the HTTP layer do not work";
    /// The store implements [`Pending`](inbox_core::Pending).
    PendingMessages "pending messages" [
        Park, Take, Settle, DeadLetters, OrderingKeys, Leases, Retention, TakeBatch, PendingBatches, Scan, Changes,
        Enqueue, BusyKeys, LongPurge, RandomTakes, EnqueueBatch, Replace, Timers, Limits, Races, Model, Tokens,
        Durations, Sizes, Backlogs, Blocking, Updates, Notes, Lanes, Outcomes, Restore
    ]
        "the broker redelivers failed messages forever, and there are no dead letters, leases, ordering keys or outbox";
    /// An enqueue writes both a deduplication record and the message. If the enqueue fails and the caller commits
    /// anyway, the record is never stored without the message.
    WholeEnqueues "whole enqueues" [EnqueueFailed]
        "a caller that ignores a failed enqueue and commits can lose that message";
    /// The store implements [`Checkpoints`](inbox_core::Checkpoints).
    Checkpoints "checkpoints" [Checkpoints]
        "lost commits go unnoticed, records must outlive every replay, and operators cannot pause a group";
    /// The store can list its consumer groups and count their records.
    Statistics "statistics" [Statistics]
        "operators cannot list groups or count records, and the web UI does not work";
    /// The store can report the ages of a group's oldest and newest records.
    RecordAges "record ages" [RecordAges]
        "consumers cannot purge right after startup, or report the age of the oldest record";
    /// The store can count the records that a purge would delete.
    PurgePreview "purge preview" [CountOld]
        "operators cannot see what a purge would delete";
    /// Operators can replace the content of a pending message.
    Repair "repair" [Repair]
        "operators cannot correct the payload of a dead letter";
    /// A dequeue (`take_batch`) stops once the payloads reach the requested byte limit.
    SmallTakes "small takes" [TakeBytes]
        "dequeuing large messages can use a lot of memory";
    /// Enqueuing the id of a running message does not wait for that message's handler.
    PromptEnqueues "prompt enqueues" [EnqueueRunning]
        "enqueuing a running message waits for its handler, and can deadlock with it";
    /// Batch enqueues lock their ids in a consistent order, which prevents deadlocks.
    OrderedLocks "ordered locks" [EnqueueLocks]
        "batches that enqueue the same ids can deadlock";
    /// A commit notifies consumers in other processes, so they need not wait for their next poll.
    WakeUps "wake-ups" [Listen]
        "consumers find messages that other processes enqueue only at their next poll";
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The suite's verdict on a [`Capability`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Support {
    /// The store has the capability, and passes all of the capability's tests that apply.
    Passed,
    /// The store fails one of the capability's tests, or lacks the capability even though
    /// [`Fixture::promises`](crate::Fixture::promises) declares it.
    Failed,
    /// The store lacks the capability, or [`Fixture::cannot`](crate::Fixture::cannot) opts out of testing it.
    Absent,
}

impl fmt::Display for Support {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Passed => "passed",
            Self::Failed => "FAILED",
            Self::Absent => "absent",
        })
    }
}
