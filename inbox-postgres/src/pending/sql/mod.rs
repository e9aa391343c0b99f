//! The statements on the pending table. The `.sql` files in this directory define and explain them, and each store loads
//! them once, with its own table names.

mod loader;
pub(crate) mod rows;

use std::sync::OnceLock;

pub(crate) use self::loader::{Loader, Statement};
use super::wakeup::HOLD_LOCK;
use crate::claim::{find_records, write_answer};
use crate::schema::catalog::{has_running_index, timeline};
use crate::schema::{Names, regclass};
use crate::transaction::{HAS_STANDBYS, IDENTITY};

/// A snapshot only counts as old if its `xmin` is more than this many transactions in the past. Smaller ages are
/// normal, because a few recent transactions are always open.
pub(crate) const RECENT_TRANSACTIONS: i64 = 100;

/// The name under which we list every prepared (two-phase) transaction among those that may be writing messages.
pub(crate) const PREPARED: &str = "prepared";

/// Declares structs whose fields are the statements with the same names.
macro_rules! statements {
    ($($type:ident { $($name:ident),+ $(,)? })+) => {$(
        #[derive(Debug)]
        pub(crate) struct $type {
            $(pub(crate) $name: Statement,)+
        }

        impl $type {
            fn load(loader: &Loader) -> Self {
                Self { $($name: loader.load(stringify!($name)),)+ }
            }
        }
    )+};
}

statements! {
    TakeSql { take, interrupted_without_keys }
    LaneScans { probe, any_unlocked, waiting_without_keys }
    OrderingSql { set_hints, clear_hints, sweep, after_removal, after_discard, blocked_keys }
    InsertSql { park, count_fingerprints }
    Enqueues { enqueue_one, enqueue_batch }
    SettleSql { settle_one, settle_batch, finish, may_write_outcome }
    LeasesSql { acquire, remaining, renew, update, undo }
    ReplaceSql { replace, delete }
    LanesSql { last_lanes, lanes_before, lanes_within_bounds }
    OperatorsSql { find, list, scan, count, queues, lock_for_changes, change, repair }
    BoundsSql { oldest_xid, server, entries_read, scan_entries, writers, times, positions, oldest, count_within_bounds }
}

#[derive(Debug)]
pub(crate) struct Statements {
    pub(crate) names: Names,
    pub(crate) take: TakeSql,
    pub(crate) one_lane: LaneScans,
    pub(crate) many_lanes: LaneScans,
    pub(crate) ordering: OrderingSql,
    pub(crate) hand_over: Statement,
    /// Avoids scanning deleted rows, and requires the `running` index.
    pub(crate) hand_over_within_bounds: Statement,
    pub(crate) insert: InsertSql,
    with_fingerprints: Enqueues,
    without_fingerprints: Enqueues,
    /// The cached result of `count_fingerprints`.
    pub(crate) has_fingerprints: OnceLock<bool>,
    pub(crate) settle: SettleSql,
    pub(crate) leases: LeasesSql,
    pub(crate) replace: ReplaceSql,
    pub(crate) lanes: LanesSql,
    pub(crate) operators: OperatorsSql,
    pub(crate) bounds: BoundsSql,
    /// Statements of the `claim` module, for the records table that `names` specifies.
    pub(crate) find_records: String,
    pub(crate) write_outcome: String,
    /// Also sets the record's time, which settling a new job leaves as it is.
    pub(crate) write_outcome_with_time: String,
}

impl Statements {
    pub(crate) fn new(names: Names) -> Self {
        let (pending_oid, records_oid) = (regclass(&names.pending), regclass(&names.table));
        let loader = Loader::default()
            .value("pending", &names.pending)
            .value("records", &names.table)
            .value("pending_oid", &pending_oid)
            .value("records_oid", &records_oid)
            .value("timeline", &timeline(&pending_oid, &records_oid))
            .value("has_running_index", &has_running_index(&names))
            .value("identity", IDENTITY)
            .value("has_standbys", HAS_STANDBYS)
            .value("hold_lock", HOLD_LOCK)
            .value("recent_transactions", &RECENT_TRANSACTIONS.to_string())
            .value("prepared", PREPARED);
        let enqueues = |column, value| {
            let loader = loader.clone().value("and_fingerprint", column);
            Enqueues::load(&loader.value("and_its_value", value))
        };
        let write_outcome = write_answer(&names.table);
        Self {
            take: TakeSql::load(&loader),
            one_lane: LaneScans::load(&loader.choose("lanes", "one_lane")),
            many_lanes: LaneScans::load(&loader.choose("lanes", "many_lanes")),
            ordering: OrderingSql::load(&loader),
            hand_over: loader.choose("rivals", "running_among_all").load("hand_over"),
            hand_over_within_bounds: loader.choose("rivals", "running_by_key").load("hand_over"),
            insert: InsertSql::load(&loader),
            with_fingerprints: enqueues(
                ", fingerprint",
                ", nullif(fingerprint, '00000000-0000-0000-0000-000000000000')",
            ),
            without_fingerprints: enqueues("", ""),
            has_fingerprints: OnceLock::new(),
            settle: SettleSql::load(&loader),
            leases: LeasesSql::load(&loader),
            replace: ReplaceSql::load(&loader),
            lanes: LanesSql::load(&loader),
            operators: OperatorsSql::load(&loader),
            bounds: BoundsSql::load(&loader),
            find_records: find_records(&names.table, "$2"),
            write_outcome_with_time: write_outcome.replacen(" SET ", " SET processed_at = clock_timestamp(), ", 1),
            write_outcome,
            names,
        }
    }

    /// Returns the statement that enqueues this many messages.
    pub(crate) const fn enqueue(&self, has_fingerprints: bool, messages: usize) -> &Statement {
        let enqueues = if has_fingerprints {
            &self.with_fingerprints
        } else {
            &self.without_fingerprints
        };
        match messages {
            1 => &enqueues.enqueue_one,
            _ => &enqueues.enqueue_batch,
        }
    }
}
