//! The arguments and result columns of the statements on the pending table. Times are in microseconds since the Unix
//! epoch.

use inbox_core::uuid::Uuid;

use super::placeholder::arguments;
use crate::connection::columns;
use crate::transaction::identity_row;

arguments! {
    TakeArguments, TakePlaceholders after LANES {
        limit: i64,
        per_key: i64,
        lease_micros: i64,
        skipped_keys: Vec<String>,
        max_bytes: i64,
        /// The maximum number of waiting messages to scan.
        scan_limit: i64,
    }
}

arguments! {
    WithoutKeysArguments, WithoutKeysPlaceholders after LANES {
        limit: i64,
        lease_micros: i64,
        max_bytes: i64,
    }
}

arguments! {
    HintsArguments, HintsPlaceholders after LANES {
        /// The maximum number of waiting messages to scan.
        scan_limit: i64,
    }
}

arguments! {
    HandOverArguments, HandOverPlaceholders after TOKENS {
        /// The distinct ordering keys of the new leases.
        keys: Vec<String>,
        /// The highest leased position for each entry of `keys`.
        last_positions: Vec<String>,
        /// The messages that were already `running`, with an expired lease, before this dequeue.
        interrupted: Vec<Uuid>,
        /// The first lane that the dequeue leased from, and that statement's [`take_row::FIRST_DUE_AT`] column.
        lane: String,
        first_due_at: Option<i64>,
        /// 1 if the dequeue's index scans started at a lower bound to skip deleted rows, and 0 otherwise.
        has_bounds: i64,
    }
}

// A complete message: the `COLUMNS` fragment, followed by the headers and payload.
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
