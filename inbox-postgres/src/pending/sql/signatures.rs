//! The arguments and result columns of the statements on the pending table. Times are in microseconds since the Unix
//! epoch.

use inbox_core::uuid::Uuid;

use super::placeholder::arguments;
use crate::connection::columns;
use crate::transaction::identity_row;

arguments! {
    TakeArguments, TakePlaceholders after GROUP {
        limit: i64,
        per_key: i64,
        lease_micros: i64,
        skipped_keys: Vec<String>,
        max_bytes: i64,
        /// 1 if a message whose lease expired must be dequeued on its own, and 0 otherwise.
        isolates: i64,
        /// The maximum number of waiting messages to scan.
        scan_limit: i64,
    }
}

arguments! {
    WithoutKeysArguments, WithoutKeysPlaceholders after GROUP {
        limit: i64,
        lease_micros: i64,
        max_bytes: i64,
    }
}

arguments! {
    HintsArguments, HintsPlaceholders after GROUP {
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
        /// The dequeue's [`take_row::FIRST_DUE_AT`] column.
        first_due_at: Option<i64>,
        /// 1 if the dequeue used scan bounds, and 0 otherwise.
        has_bounds: i64,
    }
}

// A complete message: the `COLUMNS` fragment, followed by the headers and payload.
columns! { message_row {
    ID, STATE, ATTEMPTS, TOKEN, ORIGINAL_ID, ERROR, SUBJECT, ORIGIN, ORDERING_KEY,
    PUBLISHED_AT, CREATED_AT, AVAILABLE_AT, HEADERS, PAYLOAD,
} }

// A newly leased message.
columns! { leased_row after message_row { POSITION, HAS_STANDBYS } }

// A row of the dequeue statements for groups without ordering keys.
columns! { without_keys_row after leased_row { TABLE_SIZE } }

// A row of the general dequeue statement.
columns! { take_row after leased_row {
    /// The message's state before it was leased. If nothing was leased, the statement returns one row, in which this
    /// and all preceding columns are NULL.
    PREVIOUS_STATE,
    /// The number of waiting messages that the statement scanned.
    SCANNED,
    /// How many scanned messages were skipped because they queue behind a waiting message, but aren't flagged
    /// `is_behind` yet.
    UNHINTED,
    TABLE_SIZE,
    /// The due time of the first waiting message that the statement leased.
    FIRST_DUE_AT,
} }

columns! { probe_row {
    /// The state of the messages that may be due, or NULL if none is. `running` takes priority over `waiting`.
    DUE_STATE,
    /// Whether any message has an ordering key. Always false while scan bounds are in use, because the check is
    /// skipped.
    HAS_KEYS,
} }

columns! { sweep_row {
    /// The ordering key at which to resume, or NULL if the sweep has reached the last key.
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
columns! { count_row { STATE, COUNT, OLDEST } }
columns! { oldest_row { ID, CREATED_AT } }
columns! { queue_row { FIRST, LENGTH } }
