//! [`Capability`], an optional part of a store.

use std::fmt;

use crate::Law;

/// Generates [`Capability`] from `Variant "name" [laws] "what users lose without it";`.
macro_rules! capabilities {
    ($($(#[$doc:meta])* $capability:ident $name:literal [$($law:ident),*] $loss:literal;)*) => {
        /// An optional part of a store. A store that lacks it still keeps the guarantee.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Capability {
            $($(#[$doc])* $capability,)*
        }

        impl Capability {
            /// All capabilities, in the order in which the guide adds them.
            pub const ALL: &'static [Self] = &[$(Self::$capability),*];

            /// Returns the name that the report prints.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$capability => $name,)*
                }
            }

            /// Returns the laws that test the capability. A store has it if the first of them applies.
            pub const fn laws(self) -> &'static [Law] {
                match self {
                    $(Self::$capability => &[$(Law::$law),*],)*
                }
            }

            /// Returns what users lose if the store lacks the capability, as the rest of "Without it, ..".
            pub const fn without_it(self) -> &'static str {
                match self {
                    $(Self::$capability => $loss,)*
                }
            }
        }
    };
}

capabilities! {
    /// A record can hold an answer for duplicates.
    Answers "answers" [Answers]
        "`process_with_answer` and the HTTP layer do not work";
    /// The store implements [`Pending`](inbox_core::Pending).
    PendingMessages "pending messages" [
        Park, Take, Settle, DeadLetters, OrderingKeys, Leases, Retention, TakeBatch, PendingBatches, Scan, Changes,
        Enqueue, BusyKeys, LongPurge, RandomTakes, EnqueueBatch, Replace, Timers, Limits, Races, Model, Tokens,
        Durations, Sizes, Backlogs
    ]
        "failed messages return to the broker forever, and there are no dead letters, leases, ordering keys or outbox";
    /// No commit stores the record of a failed enqueue without its message.
    WholeEnqueues "whole enqueues" [EnqueueFailed]
        "a caller that ignores a failed enqueue and commits can lose that message";
    /// A dead letter can hold back the later messages with its ordering key.
    BlockingKeys "blocking keys" [Blocking]
        "dead letters cannot block their ordering key";
    /// A message can wait without using an attempt.
    Postponing "postponing" [Postpone]
        "postponing a message uses an attempt";
    /// The store implements [`Checkpoints`](inbox_core::Checkpoints).
    Checkpoints "checkpoints" [Checkpoints]
        "lost commits go unnoticed, records must outlive every replay, and operators cannot pause a group";
    /// The store lists its groups, and counts their records.
    Statistics "statistics" [Statistics]
        "operators see no groups or numbers, and the web page does not work";
    /// The store knows the ages of its oldest and newest record.
    RecordAges "record ages" [RecordAges]
        "a consumer does not purge from its start, or report the age of the oldest record";
    /// The store counts what a purge would delete.
    PurgePreview "purge preview" [CountOld]
        "operators cannot see what a purge would delete";
    /// Operators can replace the content of a pending message.
    Repair "repair" [Repair]
        "operators cannot correct the payload of a dead letter";
    /// Operators can undo a discard.
    Restore "restore" [Restore]
        "operators can undo a discard only by a retry";
    /// A take ends when its payloads have enough bytes.
    SmallTakes "small takes" [TakeBytes]
        "a take of large messages needs much memory";
    /// Interrupted messages are taken together if the caller allows it.
    JointTakes "joint takes" [TakeTogether]
        "after a crash, a relay takes its messages one by one";
    /// Enqueuing the id of a running message does not wait for its handler.
    PromptEnqueues "prompt enqueues" [EnqueueRunning]
        "enqueuing a running message waits for its handler, and can deadlock with it";
    /// Batches lock the ids that they enqueue in one order.
    OrderedLocks "ordered locks" [EnqueueLocks]
        "batches that enqueue the same ids can deadlock";
    /// A commit wakes the consumers of other processes.
    WakeUps "wake-ups" [Listen]
        "a consumer finds the messages of other processes only at its next poll";
}

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// What the suite has found out about a [`Capability`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Support {
    /// The store has it, and obeys all its laws that apply.
    Passed,
    /// The store breaks one of its laws, or lacks it although the fixture [promises](crate::Fixture::promises) it.
    Failed,
    /// The store lacks it, or the fixture [cannot](crate::Fixture::cannot) test it.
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
