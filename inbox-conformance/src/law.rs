//! [`Law`], a rule that the suite tests.

use std::fmt;

/// Holds the list of all conformance tests, from which both [`Law`] and [`laws!`](crate::laws) are generated.
///
/// Invokes the macro `$then` with the `$given` tokens, followed by one `Variant test_name "rule text";` entry per test.
#[doc(hidden)]
#[macro_export]
macro_rules! __each_law {
    ($then:ident! { $($given:tt)* }) => {
        $crate::$then! {
            $($given)*
            First first "The first claim of a message is New. Once that claim is committed, every later claim is \
                         Duplicate.";
            Rollback rollback "If a transaction ends without a commit, its claims are undone.";
            Together together "A record and the effects in its transaction are committed together or not at all.";
            Once once "If many consumers process the same message at once, exactly one of them commits.";
            Handover handover "While a claim may still roll back, no other claim of the message is answered with \
                               Duplicate.";
            Usable usable "After any answer except an error, the transaction can still be used.";
            SameTransaction same_transaction "A second claim of a message in the same transaction is Duplicate.";
            Groups groups "Groups and ids are compared byte for byte.";
            Batches batches "The answers to a batch are in the right order. Large and overlapping batches work.";
            Purge purge "A purge deletes all records that are old enough and no others, in steps of limited size.";
            Clock clock "A record contains the time of its claim, by the store's clock.";
            Isolation isolation "At every isolation level, a claim returns the right answer or a retryable error.";
            Setup setup "Setup can run repeatedly and concurrently. Without setup, errors say to call it.";
            Upgrade upgrade "Setup keeps the records of an existing table.";
            BadInput bad_input "An invalid name is rejected before any statement runs, with an error that contains it.";
            Fingerprint fingerprint "A claim's fingerprint is stored, and every Duplicate reports it.";
            Statistics statistics "The groups of the store and the numbers of their records are right.";
            Answers answers "An answer is part of its record: they are committed together and deleted together.";
            Park park "A parked message is committed with its claim and returned unchanged.";
            Take take "A due message is leased to one consumer at a time. After an interrupted run, it is returned \
                       alone.";
            Settle settle "Only the holder of a message can settle it, in the transaction of its effects.";
            DeadLetters dead_letters "A failed message waits for its next run or becomes a dead letter. Both can be \
                                      retried or discarded.";
            OrderingKeys ordering_keys "Of the messages with the same ordering key, only the first is returned.";
            Leases leases "A message that the broker still has is leased to one consumer at a time.";
            Retention retention "The record of a pending message is neither purged nor forgotten, unless the \
                                 message was discarded.";
            TakeBatch take_batch "Messages of one ordering key are taken from its first one, in order and \
                                  without a gap.";
            PendingBatches pending_batches "Parking, settling, renewing and releasing a batch does the same as \
                                            one call per message.";
            Scan scan "A scan returns each pending message once, and a queue names the message that blocks its key.";
            Changes changes "An operator changes only messages that are still as they were shown.";
            Repair repair "A repair replaces the content of a message that nobody holds, and keeps its record.";
            Enqueue enqueue "An id is enqueued once, together with its transaction, and is never dropped silently.";
            BusyKeys busy_keys "A message that gets in front of a running one with its ordering key waits for it.";
            EarlyEnd early_end "What a store reports of a transaction that its handler has ended is what is stored.";
            LongPurge long_purge "A purge gets past any number of records that it must keep, and skips none that it \
                                  must delete.";
            RecordAges record_ages "The ages of a group's oldest and newest record are right, by the store's clock.";
            Checkpoints checkpoints "A row of checkpoints changes only if it is as expected, and nothing else deletes it.";
            RandomTakes random_takes "In any sequence of calls, a key has one holder, nothing overtakes, and every \
                                      due message is returned.";
            EnqueueBatch enqueue_batch "Enqueuing a batch does the same as one call per message. Large and \
                                        overlapping batches work.";
            Blocking blocking "A dead letter that blocks its key holds later messages back until it is retried or \
                               discarded.";
            Postpone postpone "A postponed message waits, and holds its key. Its attempt should not count.";
            TakeBytes take_bytes "A take should end when its payloads have enough bytes, and leases only what it \
                                  returns.";
            TakeTogether take_together "Interrupted messages should be returned together if the caller needs no \
                                        isolation.";
            EnqueueRunning enqueue_running "The id of a running message is not enqueued again. The answer should not \
                                            wait for its handler.";
            EnqueueLocks enqueue_locks "Batches that enqueue the same ids in different orders should not deadlock.";
            Listen listen "A listener should be woken when another process has enqueued a message.";
            Restore restore "A discarded message that is restored is a dead letter as before.";
            CountOld count_old "A store counts the records that a purge would delete, and deletes none.";
            EnqueueFailed enqueue_failed "A commit after a failed enqueue should fail, or store no record without \
                                          its message.";
            Replace replace "A replace deletes or overwrites a pending message with its transaction, and keeps its \
                             record.";
            Timers timers "Whatever races with a cancel or a move, a timer fires once, or not at all after a \
                           committed cancel.";
            Limits limits "Long keys, similar ids, long texts and long queues work like short ones.";
            Races races "Two operations that overlap on one message have the result of one after the other.";
            Model model "Sequences of all operations give the same answers, and store the same, as a model.";
            KeyValue key_value "A database for the small trait orders its keys as bytes, its locks take turns, and the engine works on it.";
            Time time "The store's clock shows UTC, and runs as fast as this machine's.";
            Network network "If a connection breaks, all or nothing of its transaction is stored, and the result of \
                             the commit is true.";
            Tokens tokens "No method accepts a token that is out of date, however it has become so.";
            Durations durations "Each delay and lease counts from its call, and lasts as long as it was asked to.";
            Sizes sizes "Each method stores long texts and large payloads whole.";
            Backlogs backlogs "No method stops at a round number of messages.";
        }
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __law_enum {
    ($($law:ident $name:ident $promise:literal;)*) => {
        /// A rule that every implementation must follow, together with the test that checks it.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Law {
            $(#[doc = $promise] $law,)*
        }

        impl Law {
            /// All laws (conformance tests), in order. If several fail, fix the earliest one first.
            pub const ALL: &'static [Self] = &[$(Self::$law),*];

            /// Returns the name of the law, which is also the name of its test.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$law => stringify!($name),)*
                }
            }

            /// Returns the rule in one or two sentences.
            pub const fn promise(self) -> &'static str {
                match self {
                    $(Self::$law => $promise,)*
                }
            }
        }
    };
}

__each_law! { __law_enum! {} }

impl Law {
    /// Returns the law with this [`name`](Self::name).
    ///
    /// ```
    /// use inbox_conformance::Law;
    ///
    /// assert_eq!(Law::named("once"), Some(Law::Once));
    /// assert_eq!(Law::named("twice"), None);
    /// ```
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|law| law.name() == name)
    }
}

impl fmt::Display for Law {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
