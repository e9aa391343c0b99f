//! The arguments and columns of the statements on pending messages. Times are in microseconds since 1970.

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
        /// 1 if an interrupted message is taken alone, and otherwise 0.
        isolates: i64,
        /// How many waiting messages to look at.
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
        /// How many waiting messages to look at.
        scan_limit: i64,
    }
}

arguments! {
    HandOverArguments, HandOverPlaceholders after TOKENS {
        /// The distinct keys of the new leases.
        keys: Vec<String>,
        /// The last leased position of each key.
        last_positions: Vec<String>,
        /// The messages that were running before.
        interrupted: Vec<Uuid>,
        /// What the take has returned as [`take_row::FIRST_DUE_AT`].
        first_due_at: Option<i64>,
        /// 1 if the take had bounds, and otherwise 0.
        has_bounds: i64,
    }
}

// A whole message: the fragment `COLUMNS`, headers and payload.
columns! { message_row {
    ID, STATE, ATTEMPTS, TOKEN, ORIGINAL_ID, ERROR, SUBJECT, ORIGIN, ORDERING_KEY,
    PUBLISHED_AT, CREATED_AT, AVAILABLE_AT, HEADERS, PAYLOAD,
} }

// What follows a whole message that was leased.
columns! { leased_row after message_row { POSITION, HAS_STANDBYS } }

// What follows those in a take without keys.
columns! { without_keys_row after leased_row { TABLE_SIZE } }

// What follows those in a take of any messages.
columns! { take_row after leased_row {
    /// If nothing was leased, there is one row, in which this column and all before it are NULL.
    PREVIOUS_STATE,
    /// The number of waiting messages that it has looked at.
    SCANNED,
    /// How many of those lack a hint.
    UNHINTED,
    TABLE_SIZE,
    /// The due time of the first waiting message that it has leased.
    FIRST_DUE_AT,
} }

columns! { probe_row {
    /// The state of a message that may be due, where `running` comes first.
    DUE_STATE,
    /// Whether any message has an ordering key. With bounds, it does not look for keys.
    HAS_KEYS,
} }

columns! { sweep_row {
    /// The key to continue with, or NULL at the end.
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
