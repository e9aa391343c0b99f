//! A process is killed between writing a commit and syncing it. Another one acts on that commit, and the power fails.

use std::sync::LazyLock;

use inbox_core::{Cancellation, ConsumerGroup, Enqueued, Inbox, NewMessage, Risk};
use inbox_sqlite::rusqlite::config::DbConfig;
use inbox_sqlite::rusqlite::{Connection, Transaction};
use inbox_sqlite::{SqliteInbox, SqliteTable};
use inbox_test_servers::{Disk, skip};
use inbox_test_support::Logs;

use crate::{Database, id, is_duplicate};

static GROUP: LazyLock<ConsumerGroup> = LazyLock::new(|| ConsumerGroup::new("group").unwrap());

struct Machine {
    database: Database,
    disk: Disk,
}

impl Machine {
    /// Returns `None` if the test is skipped.
    fn new() -> Option<Self> {
        let disk = Disk::new().inspect_err(|reason| skip(&reason.to_string())).ok()?;
        let database = Database::in_folder(tempfile::tempdir_in(disk.path()).unwrap());
        SqliteTable::default().setup(&mut database.connect()).unwrap();
        disk.sync();
        Some(Self { database, disk })
    }

    /// Processes a message, and leaves the files as that kill does.
    fn commit_without_sync(&self, name: &str) {
        let mut connection = self.database.connect();
        connection.pragma_update(None, "synchronous", "OFF").unwrap();
        connection
            .set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
            .unwrap();
        let tx = connection.transaction().unwrap();
        let table = SqliteTable::default().accept_risk(Risk::LossOnPowerFailure);
        let claim = table.try_claim_in(&tx, &GROUP, id(name));
        assert!(claim.unwrap().is_new());
        tx.execute("INSERT INTO effects VALUES (?1)", [name]).unwrap();
        tx.commit().unwrap();
    }

    async fn open_without_setup(&self) -> Inbox<SqliteInbox> {
        Inbox::new(SqliteInbox::open(self.database.path()).await.unwrap(), "group").unwrap()
    }

    /// Returns how many effects are left if a new connection runs `read` between the kill and the power cut.
    fn effects_after(&self, name: &str, read: impl FnOnce(&Transaction<'_>)) -> u32 {
        self.commit_without_sync(name);
        let mut connection = self.database.connect();
        let tx = connection.transaction().unwrap();
        read(&tx);
        tx.commit().unwrap();
        self.disk.cut_power(|| drop(connection));
        self.database.effects(name)
    }
}

fn assert_sees_one_effect(tx: &Transaction<'_>) {
    assert_eq!(
        tx.query_row("SELECT count(*) FROM effects", [], |row| row.get(0)),
        Ok(1)
    );
}

#[test]
fn sqlite_alone_shows_the_commit_and_then_loses_it() {
    let Some(machine) = Machine::new() else { return };
    assert_eq!(machine.effects_after("a", assert_sees_one_effect), 0);
}

#[tokio::test]
async fn duplicate_of_the_store_keeps_its_effect() {
    let Some(machine) = Machine::new() else { return };
    machine.commit_without_sync("a");
    let inbox = machine.open_without_setup().await;
    assert!(is_duplicate(&inbox, "a").await);
    machine.disk.cut_power(|| drop(inbox));
    assert_eq!(machine.database.effects("a"), 1);
}

/// Look-ups, answers, checkpoints and claims through sqlx rely on this.
#[tokio::test]
async fn opening_the_store_syncs_what_another_connection_has_recovered() {
    let Some(machine) = Machine::new() else { return };
    machine.commit_without_sync("a");
    let mut other = machine.database.connect();
    assert_sees_one_effect(&other.transaction().unwrap());
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let inbox = machine.open_without_setup().await;
    machine.disk.cut_power(|| drop((inbox, other)));
    assert_eq!(machine.database.effects("a"), 1);
}

#[test]
fn answers_of_a_table_are_durable_on_each_new_connection() {
    let Some(machine) = Machine::new() else { return };
    let table = SqliteTable::default();
    let after_claim = machine.effects_after("a", |tx| {
        assert!(table.try_claim_in(tx, &GROUP, id("a")).unwrap().is_duplicate());
    });
    let after_enqueue = machine.effects_after("b", |tx| {
        let message = NewMessage::new("b", "").unwrap();
        assert_eq!(table.enqueue_in(tx, &GROUP, message).unwrap(), Enqueued::Duplicate);
    });
    let after_cancel = machine.effects_after("c", |tx| {
        assert_eq!(table.cancel_in(tx, &GROUP, id("c")).unwrap(), Cancellation::of(None));
    });
    let after_timer = machine.effects_after("d", |tx| {
        assert_eq!(table.cancel_timer_in(tx, &GROUP, "d").unwrap(), Cancellation::of(None));
    });
    assert_eq!([after_claim, after_enqueue, after_cancel, after_timer], [1; 4]);
}

#[test]
fn commit_on_a_default_connection_is_durable_only_after_setup() {
    let Some(Machine { disk, .. }) = &Machine::new() else {
        return;
    };
    for runs_setup in [false, true] {
        let mut table = SqliteTable::default();
        let path = disk.path().join(format!("{runs_setup}.db"));
        let mut connection = Connection::open(&path).unwrap();
        connection.execute_batch("CREATE TABLE effects (name TEXT)").unwrap();
        if runs_setup {
            table.setup(&mut connection).unwrap();
        } else {
            connection.execute_batch(&table.setup_sql()).unwrap();
            table = table.accept_risk(Risk::LossOnPowerFailure);
        }
        drop(connection);
        disk.sync();

        let mut connection = Connection::open(&path).unwrap();
        let tx = connection.transaction().unwrap();
        assert!(table.try_claim_in(&tx, &GROUP, id("a")).unwrap().is_new());
        tx.execute("INSERT INTO effects VALUES ('a')", []).unwrap();
        tx.commit().unwrap();
        disk.cut_power(|| drop(connection));

        let connection = Connection::open(&path).unwrap();
        let effects = connection.query_row("SELECT count(*) FROM effects", [], |row| row.get(0));
        assert_eq!(effects, Ok(u32::from(runs_setup)));
    }
}

#[test]
fn duplicates_warn_once_per_file_with_another_journal() {
    let folder = tempfile::tempdir().unwrap();
    for (mode, warnings) in [("wal", 0), ("delete", 1), ("truncate", 1)] {
        let (logs, _guard) = Logs::warnings();
        for delivery in 0..4 {
            let mut connection = Connection::open(folder.path().join(mode)).unwrap();
            connection.pragma_update(None, "journal_mode", mode).unwrap();
            connection.pragma_update(None, "synchronous", "EXTRA").unwrap();
            let table = SqliteTable::default();
            table.setup(&mut connection).unwrap();
            let tx = connection.transaction().unwrap();
            let claim = table.try_claim_in(&tx, &GROUP, id("a")).unwrap();
            assert_eq!(claim.is_new(), delivery == 0);
            tx.commit().unwrap();
        }
        assert_eq!(logs.count("code=sqlite_not_in_wal_mode"), warnings, "{mode}");
    }
}
