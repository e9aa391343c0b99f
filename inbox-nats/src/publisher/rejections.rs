//! Decides which of the server's errors reject one message for good. Does no I/O.
//!
//! The codes come from `server/errors.json` in nats-server 2.15. They are numbers, because the oldest supported
//! async-nats lacks names for many of them. The codes not mentioned here concern requests other than a publish.

use async_nats::jetstream::ErrorCode;
use inbox_core::Message;

/// The size from which a message may exceed the 32 MiB limit of file storage. It leaves room for the subject, the
/// largest header block and the server's framing.
const UNSTORABLE_SIZE: usize = (32 << 20) - (128 << 10);

/// Returns whether the server would reject `message` again until someone changes it or the stream.
///
/// Everything else is an outage, including unknown codes. The HTTP-like status beside the code is no guide: a full
/// account (10002) has 400, and a forbidden rollup (10111) has 500. The other temporary errors are:
///
/// - No leader, or an offline stream: 10008, 10009, 10118, 10194.
/// - No resources or no quota: 10023, 10028, 10047, 10120.
/// - An earlier message is still being replicated: 10158, 10163.
/// - Too many requests: 10167, 10210, 10211.
pub(super) fn is_permanent(code: ErrorCode, message: &Message) -> bool {
    match code.0 {
        // The message or its headers are too large.
        10054 | 10097
        // A `Nats-Expected-` header is not met, or is incomplete.
        | 10060 | 10070 | 10071 | 10164 | 10193
        // The stream is sealed.
        | 10109
        // A rollup or a TTL is invalid or not allowed.
        | 10111 | 10165 | 10166
        // The message does not fit a counter, or the stream has no counters.
        | 10168..=10172
        // A batch is invalid or not allowed.
        | 10174..=10177 | 10179 | 10199..=10201 | 10205..=10208
        // The message requires a newer server.
        | 10185
        // A schedule is invalid or not allowed.
        | 10188..=10192 | 10203 | 10212 | 10223
        // Only the server may set `Nats-Stream-Source`.
        | 10227 => true,
        // The stream did not store the message. This code covers both a full stream and an oversized message.
        10077 => message.size() >= UNSTORABLE_SIZE,
        _ => false,
    }
}
