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
            Delivery delivery "A message arrives with its id, headers and payload unchanged, and a new message is not \
                               marked as a crash suspect.";
            Limit limit "`fetch` returns at most the requested number of messages, and does not block forever on an \
                         empty subscription.";
            Unacknowledged unacknowledged "An unacked message is redelivered after its client stops or crashes.";
            Acknowledged acknowledged "An acked message is not redelivered after its client stops.";
            AnyOrder any_order "Messages can be acked in any order, and each ack covers only its own message.";
            Nack nack "A nacked message is redelivered after its delay, and does not hold up other messages.";
            Unlimited unlimited "A message is redelivered no matter how often it has been delivered before.";
            Extend extend "A message is redelivered after its ack deadline, unless the consumer keeps extending the \
                           deadline.";
            Reconnect reconnect "After a lost connection, errors are retryable, and the client reconnects by itself.";
            StaleReceipts stale_receipts "A receipt from a lost connection never acks a different message.";
            BinaryHeaders binary_headers "A header value that is not UTF-8 arrives unchanged.";
            MissingId missing_id "A message without an id is delivered as invalid, with a unique substitute id.";
            Crashes crashes "A message that was unacked during four crashes is marked as a crash suspect, or has a \
                             delivery count above 2.";
            Order order "If the broker promises ordering, no message overtakes the unacked messages of a crashed \
                         client.";
            Publish publish "Once a publisher confirms a message, the message arrives with its id, headers and \
                             payload.";
            Rejection rejection "A message that the broker can never accept fails with `InvalidInput`, and the rest \
                                 of its batch is published.";
            LogPositions log_positions "Deliveries have ascending log positions, and the log reports progress for \
                                        their partition.";
            LogRead log_read "Reading the log returns the messages that were delivered, and does not change the \
                              subscription.";
            LogRanges log_ranges "A log read respects its range and its limit, and does not block if the range \
                                  extends past the end of the log.";
            LogFloor log_floor "The ack floor moves only past acked messages. Once all are acked, it equals \
                                `delivered_until` and `end`.";
            LogClose log_close "After `close`, the reported progress is marked as over, and its ack floor includes \
                                the last acks.";
            LogNumbers log_numbers "If deliveries are numbered, each number is unique, and the reported progress \
                                    includes the highest number.";
            LogDatabases log_databases "Acks made for another database, or for an unknown one, are never attributed \
                                        to this database.";
        }
    };
}

__each_broker_law! { __law_enum! {} }

impl fmt::Display for Law {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
