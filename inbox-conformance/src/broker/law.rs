//! [`Law`], a rule for brokers or publishers.

use std::fmt;

/// Invokes the macro `$then` with the list of all broker conformance tests. `$then` receives the `$given` tokens,
/// followed by one `EnumVariant function_name "description";` entry per test.
#[doc(hidden)]
#[macro_export]
macro_rules! __each_broker_law {
    ($then:ident! { $($given:tt)* }) => {
        $crate::$then! {
            $($given)*
            Delivery delivery "A message arrives with its id, headers and payload, and is not suspect.";
            Limit limit "A fetch returns at most as many messages as requested, and also returns if there are none.";
            Unacknowledged unacknowledged "An unacknowledged message returns after its client has stopped or crashed.";
            Acknowledged acknowledged "An acknowledged message does not return after its client has stopped.";
            AnyOrder any_order "Acks can come in any order. Each one covers only its own message.";
            Nack nack "After a nack, the message returns when the delay is over. Nothing else waits for it.";
            Unlimited unlimited "A message returns however often it was delivered.";
            Extend extend "A message returns after its ack deadline, but not while that is being extended.";
            Reconnect reconnect "After a lost connection, errors are retryable, and the same client continues.";
            StaleReceipts stale_receipts "A receipt from a lost connection never acknowledges another message.";
            BinaryHeaders binary_headers "A header value that is not UTF-8 arrives unchanged.";
            MissingId missing_id "A message without an id is delivered as invalid, with an id that no other one has.";
            Crashes crashes "A message that was open in four crashes is suspect, or has a delivery count above 2.";
            Order order "If the broker promises to keep the order, no message overtakes those of a crashed client.";
            Publish publish "A message that a publisher has confirmed arrives with its id, headers and payload.";
            Rejection rejection "A message that the broker never accepts fails as invalid input, and no other one does.";
            LogPositions log_positions "Deliveries have ascending positions, in a partition whose progress is reported.";
            LogRead log_read "The log has the same messages as the deliveries. Reading it does not change the subscription.";
            LogRanges log_ranges "A read stays within its positions and its limit, and also returns beyond the end of the log.";
            LogFloor log_floor "The floor passes only acknowledged messages, and reaches `delivered_until` and `end` when all are.";
            LogClose log_close "After `close`, the progress is over, and its floor has passed the last acks.";
            LogNumbers log_numbers "If deliveries have numbers, each has its own, and the progress knows the highest.";
            LogDatabases log_databases "Acks for another database, or for an unknown one, never count as this database's own.";
        }
    };
}

__each_broker_law! { __law_enum! {} }

impl fmt::Display for Law {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
