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
            First first "The first claim of a message returns `New`. After it commits, every later claim returns \
                         `Duplicate`.";
            Rollback rollback "If a transaction ends without a commit, its claims are undone.";
            Together together "A message's record and its handler's writes are committed together or not at all.";
            Once once "If many consumers process one message at the same time, exactly one of them commits.";
            Handover handover "While a claim can still roll back, no other claim of that message returns `Duplicate`.";
            Usable usable "The transaction stays usable after a claim returns `New`, `Duplicate` or `InFlight`.";
            SameTransaction same_transaction "Claiming a message twice in one transaction returns `Duplicate` the \
                                              second time.";
            Groups groups "Consumer groups and message ids are compared byte for byte.";
            Batches batches "A batch claim returns its results in input order, and large or overlapping batches work.";
            Purge purge "A purge deletes exactly the records that are old enough, in steps of limited size.";
            Clock clock "A record's timestamp is the time of its claim, taken from the database's clock.";
            Isolation isolation "At every isolation level, a claim returns the correct result or a retryable error.";
            Setup setup "`setup` can run repeatedly and concurrently. Before it has run, errors tell the user to call \
                         it.";
            Upgrade upgrade "`setup` keeps the records in a table that an older version created.";
            BadInput bad_input "An invalid table name or key prefix is never executed, and the error message contains \
                                it.";
            Fingerprint fingerprint "A claim stores the payload's fingerprint, and every `Duplicate` result returns \
                                     it.";
            Statistics statistics "The store lists its consumer groups and counts their records correctly.";
            Answers answers "A handler's stored answer is committed and deleted together with the message's record.";
            Park park "A parked (persisted) message is committed together with its claim, and is read back unchanged.";
            Take take "`take_batch` leases each due message to one consumer at a time, counts no attempt, and returns \
                       interrupted messages first.";
            Settle settle "Only the lease holder can settle (complete) a message, and does so in the handler's \
                           transaction.";
            DeadLetters dead_letters "A failed message waits for its next attempt or becomes a dead letter. Operators \
                                      can retry or discard either.";
            OrderingKeys ordering_keys "By default, `take_batch` returns only the first of the messages that share \
                                        an ordering key.";
            Leases leases "`acquire` leases a message that is still at the broker to one consumer at a time.";
            Retention retention "`purge` and `forget` keep the record of a pending message, unless the message was \
                                 discarded.";
            TakeBatch take_batch "`take_batch` returns the messages of an ordering key in order, from the first and \
                                  without gaps.";
            PendingBatches pending_batches "Parking, settling, renewing or releasing a batch has the same result as \
                                            one call per message.";
            Scan scan "A scan returns each pending message once, and the queue of an ordering key names the message \
                       that blocks it.";
            Changes changes "An operator's change applies only to messages that have not changed since they were \
                             listed.";
            Repair repair "`repair` replaces the content of a message that is not running, and keeps its record.";
            Enqueue enqueue "An enqueue commits with its transaction, stores each id only once, and never drops a \
                             message silently.";
            BusyKeys busy_keys "A message waits while another with its ordering key is running, even if it is earlier \
                                in the queue.";
            EarlyEnd early_end "If a handler runs its own `COMMIT` or `ROLLBACK`, the store returns an error that \
                                matches what was stored.";
            LongPurge long_purge "A purge deletes every expired record, however many records it has to keep.";
            RecordAges record_ages "The store reports the ages of a group's oldest and newest records, by the \
                                    database's clock.";
            Checkpoints checkpoints "A checkpoint changes only through an atomic compare-and-swap, and survives \
                                     purges and `setup`.";
            RandomTakes random_takes "In random call sequences, each ordering key has one consumer at a time and \
                                      keeps its order, and every due message is dequeued.";
            EnqueueBatch enqueue_batch "Enqueuing a batch has the same result as one call per message, and large or \
                                        overlapping batches work.";
            Blocking blocking "A dead letter that blocks its ordering key delays later messages until it is retried \
                               or discarded.";
            Updates updates "`update_batch` writes the fields that each update sets, and then keeps or ends its lease.";
            Notes notes "Every write stores a message's lane and notes exactly, and every read returns them.";
            Lanes lanes "`take_batch` follows the order and the quotas of its lanes, and `lanes` lists those that have \
                         waiting messages.";
            Outcomes outcomes "A record keeps how its message ended, and a pending message keeps its failures.";
            TakeBytes take_bytes "`take_batch` should stop at the byte limit, and must lease only the messages that \
                                  it returns.";
            EnqueueRunning enqueue_running "Enqueuing the id of a running message returns `Duplicate`, and should not \
                                            wait for its handler.";
            EnqueueLocks enqueue_locks "Batches that enqueue the same ids in different orders should not deadlock.";
            Listen listen "A listener should be notified when another process enqueues a message.";
            Restore restore "Restoring a discarded dead letter makes it a dead letter again.";
            CountOld count_old "`count_old` counts the records that a purge would delete, without deleting any.";
            EnqueueFailed enqueue_failed "After a failed enqueue, `commit` should fail, or at least not store a \
                                          record without its message.";
            Replace replace "`replace` deletes or overwrites a pending message in the caller's transaction, and keeps \
                             its record.";
            Timers timers "Even if it is moved or canceled concurrently, a timer fires exactly once, or never if the \
                           cancellation commits.";
            Limits limits "The store handles long ordering keys, similar ids, long texts and long queues correctly.";
            Races races "Two concurrent operations on one message have the same result as running them one after the \
                         other.";
            Model model "Any sequence of operations returns and stores the same as it does on the in-memory store.";
            KeyValue key_value "A `KeyValue` database sorts keys as bytes, serializes access to locked keys, and \
                                works with `KeyValueInbox`.";
            Time time "The database's clock is in UTC, and runs at the same speed as this machine's.";
            Network network "If a connection breaks, its transaction is stored in full or not at all, and no call \
                             misreports the outcome.";
            Tokens tokens "Every method rejects a stale fencing token, however the lease was lost.";
            Durations durations "Each delay and lease starts at the time of the call, and lasts for the requested \
                                 duration.";
            Sizes sizes "Every method stores long texts and large payloads without truncating them.";
            Backlogs backlogs "No method silently stops at a fixed number of messages, such as 1,000.";
            FailedStatement failed_statement "If a handler ignores a failed statement, `commit` stores everything, \
                                              fails and stores nothing, or reports possible effects.";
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
