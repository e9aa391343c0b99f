//! Costs that must stay the same with ten times the data.

use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use inbox_core::{NewMessage, Pending, PendingChange, PendingState, Revision, ScanPage, Take, Transactions, Upkeep};
use inbox_test_servers::mysql_url;
use inbox_test_support::{OneMessage, eventually};

use crate::database::Database;
use crate::messages::{HOUR, park, waiting};

const KIB: usize = 1_024;

/// Returns the bytes that the pool's only connection has received.
async fn bytes_received(database: &Database) -> i64 {
    let counter = "SELECT CAST(variable_value AS SIGNED) FROM /*M! information_schema.session_status */ \
                   /*!80000 performance_schema.session_status */ WHERE variable_name = 'Bytes_sent'";
    database.number(counter).await
}

#[tokio::test]
async fn start_does_not_read_all_data() {
    let mut rows = Vec::new();
    for count in [100, 1_000] {
        let (database, _turn) = Database::alone().await;
        let inbox = database.inbox().await;
        let backlog: Vec<_> = (0..count).map(|number| waiting(&number.to_string(), "a")).collect();
        park(&inbox, &backlog, HOUR).await;

        let before = database.rows_read().await;
        let restarted = database.inbox().await;
        restarted.store().ready().await.unwrap();
        let age = restarted.store().newest_record_age(inbox.group()).await.unwrap();
        assert!(!age.is_zero() && age < HOUR);
        rows.push(database.rows_read().await - before);
    }
    println!("rows: {rows:?}");
    assert!(rows[1] < rows[0] + 100);
}

#[tokio::test]
async fn operators_receive_only_the_long_errors_of_their_page() {
    let error = "e".repeat(200 * KIB);
    for count in [3, 30] {
        let database = Database::new(1).await;
        let inbox = database.inbox().await;
        let mut dead: Vec<_> = (0..count).map(|number| waiting(&number.to_string(), "a")).collect();
        for pending in &mut dead {
            pending.state = PendingState::Dead;
            pending.error.clone_from(&error);
        }
        park(&inbox, &dead, Duration::ZERO).await;

        let store = inbox.store();
        let before = bytes_received(&database).await;
        let page = store.scan_pending(inbox.group(), ScanPage::new(None, None, 1)).await;
        assert_eq!(page.unwrap()[0].pending.error, error);
        let page = store.list_pending(inbox.group(), None, None, 1).await;
        assert_eq!(page.unwrap()[0].error, error);
        assert_eq!(inbox.count_pending().await.unwrap().dead, count);
        let all: Vec<_> = dead.iter().map(Revision::from).collect();
        let retried = store.change_batch(inbox.group(), PendingChange::Retry, &all).await;
        assert_eq!(retried.unwrap(), vec![true; all.len()]);
        let bytes = bytes_received(&database).await - before;
        println!("bytes: {bytes}");
        assert!(bytes < 500_000);
    }
}

fn resident_bytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<usize>().unwrap() * KIB
}

/// Sends large messages through a transaction of the store and one of the application, and takes them again.
async fn send_burst(database: &Database, count: usize) {
    let inbox = database.inbox().await;
    let message = |name: String| NewMessage::new(&name, vec![0; 128 * KIB]).unwrap();
    let messages = |name: &str| -> Vec<_> {
        (0..count)
            .map(|number| message(format!("{name} {number} of {count}")))
            .collect()
    };
    let mut own = database.pool.begin().await.unwrap();
    let mut tx = inbox.store().begin().await.unwrap();
    let _ = inbox.enqueue_batch(&mut own, messages("own")).await.unwrap();
    let _ = inbox.enqueue_batch(&mut tx, messages("store")).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    let take = Take::new(100, HOUR).bytes(128 * KIB);
    assert_eq!(
        inbox
            .store()
            .take_batch(inbox.group(), &take)
            .await
            .unwrap()
            .messages
            .len(),
        1
    );
    inbox.store().take(inbox.group(), 100, HOUR).await.unwrap();
    own.commit().await.unwrap();
    eventually("both connections are idle", async || database.pool.num_idle() == 2).await;
}

#[tokio::test]
async fn idle_connections_keep_no_large_buffers() {
    const SERVER: &str = "INBOX_TEST_BUFFERS_ON";
    let Ok(url) = env::var(SERVER) else {
        // In a process of its own, whose allocator returns each large block to the system.
        let mut child = Command::new(env::current_exe().unwrap());
        child.args([
            "--exact",
            "growth::idle_connections_keep_no_large_buffers",
            "--nocapture",
        ]);
        child.env(SERVER, mysql_url()).env("MALLOC_MMAP_THRESHOLD_", "65536");
        let output = child.output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        println!("{report}");
        assert!(report.contains("1 passed"), "{output:?}");
        return;
    };
    let database = Database::on(&url, 2).await;
    send_burst(&database, 1).await;
    let after_small = resident_bytes();
    send_burst(&database, 10).await;
    let growth = resident_bytes().saturating_sub(after_small);
    println!("bytes: {growth}");
    assert!(growth < 1_500 * KIB);
}
