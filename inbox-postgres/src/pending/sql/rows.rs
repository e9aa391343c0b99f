//! The result columns of the statements on the pending table. Times are in microseconds since the Unix epoch.

use crate::connection::columns;
use crate::transaction::identity_row;

// A complete message: the `message_columns` fragment, followed by the headers and payload.
columns! { message_row {
    ID, STATE, ATTEMPTS, TOKEN, ORIGINAL_ID, ERROR, SUBJECT, ORIGIN, ORDERING_KEY, LANE, NOTES,
    PUBLISHED_AT, CREATED_AT, AVAILABLE_AT, HEADERS, PAYLOAD,
} }

// A newly leased message.
columns! { leased_row after message_row { POSITION, HAS_STANDBYS } }

// A row of the dequeue statements for groups without ordering keys.
columns! { without_keys_row after leased_row { TABLE_SIZE, HAS_NAMED_LANES } }

// A row of the general dequeue statement.
columns! { take_row after leased_row {
    /// The message's state before it was leased. If nothing was leased, the statement returns one row, in which this
    /// and all preceding columns are NULL.
    PREVIOUS_STATE,
    /// The number of waiting messages that the statement scanned.
    SCANNED,
    /// How many scanned messages couldn't run because an earlier message with their ordering key is waiting. Flagging
    /// them `is_behind` would save later dequeues from scanning them again.
    UNHINTED,
    TABLE_SIZE,
    /// The due time of the first waiting message that the statement leased.
    FIRST_DUE_AT,
    HAS_NAMED_LANES,
} }

columns! { probe_row {
    /// Whether a running message's lease has expired.
    HAS_INTERRUPTED,
    /// The numbers of the listed lanes in which a waiting message is due, separated by spaces. The first lane is 1.
    DUE_LANES,
    /// Whether a waiting or running message has an ordering key. Always false if the probe was given scan bounds: the
    /// table then has many deleted rows, which would make this check slow.
    HAS_KEYS,
    /// Whether a named lane has waiting messages. Like `HAS_KEYS`, always false with scan bounds.
    HAS_NAMED_LANES,
} }

columns! { sweep_row {
    /// The ordering key at which to resume the search for stuck messages, or NULL if it has reached the last key.
    NEXT_KEY,
    CLEARED_HINTS,
} }

columns! { parked_row after identity_row { IDS, TABLE_SIZE } }
columns! { enqueued_row after identity_row { NEW, LEASED, TABLE_SIZE } }
columns! { settled_row after identity_row { STATE } }
columns! { settled_batch_row after identity_row { RUNNING, LEASED } }
columns! { replaced_row after message_row { POSITION, IS_DONE, TABLE_SIZE, IDENTITY } }
columns! { scanned_row after message_row { IS_WHOLE } }
columns! { acquired_row { ATTEMPTS, TOKEN, HAS_STANDBYS } }
columns! { updated_row { ID, HAS_STANDBYS } }
columns! { count_row { STATE, COUNT, OLDEST } }
columns! { oldest_row { ID, CREATED_AT } }
columns! { queue_row { FIRST, LENGTH } }

columns! { server_row {
    TIMELINE,
    /// The oldest transaction id that any snapshot still needs, or NULL if that id is recent.
    OLDEST_XID,
    NEXT_TRANSACTION,
    NOW,
    HAS_RUNNING_INDEX,
} }

columns! { oldest_xid_row { TIMELINE, OLDEST_XID } }
columns! { times_row {
    /// One time for each lane, separated by spaces.
    WAITING,
    RUNNING,
} }

columns! { writers_row {
    NOW,
    NEWEST_POSITION,
    /// The transactions that may be writing messages, separated by spaces.
    WRITERS,
} }
