//! Costs that must not grow with the backlog, or stay after it.

use inbox_core::{Inbox, NewMessage, Pending, ScanPage, Take, Transactions, Upkeep};
use inbox_postgres::PostgresInbox;
use inbox_test_servers::postgres_url;
use inbox_test_support::OneMessage;

use crate::database::Database;
use crate::support::driver::{Driver, for_each_driver};
use crate::without_keys::{HOUR, park};

for_each_driver!(connection_is_replaced_only_if_it_would_keep_a_large_buffer);

async fn connection_is_replaced_only_if_it_would_keep_a_large_buffer<D: Driver>() {
    for (bytes, is_large) in [(300_000, false), (3_000_000, true)] {
        let database = Database::new(1).await;
        database.inbox().await;
        let pool = D::connect(&postgres_url(), &[database.search_path()], 1).await;
        let inbox = Inbox::new(PostgresInbox::new(pool.unwrap()), "billing").unwrap();
        let store = inbox.store();
        let begin = async || {
            let mut tx = store.begin().await.unwrap();
            D::run(&mut tx, "INSERT INTO effects VALUES (pg_backend_pid())")
                .await
                .unwrap();
            tx
        };
        store.ready().await.unwrap();
        let mut tx = begin().await;
        let message = NewMessage::new("scan", vec![7; bytes]).unwrap();
        inbox.enqueue(&mut tx, message).await.unwrap();
        store.commit(tx).await.unwrap();
        store.commit(begin().await).await.unwrap();
        let taken = store.take(inbox.group(), 1, HOUR).await.unwrap();
        assert_eq!(taken[0].message.payload.len(), bytes);
        store.commit(begin().await).await.unwrap();
        let connections = database.number("SELECT count(DISTINCT id) FROM effects").await;
        assert_eq!(connections, if is_large && D::KEEPS_BUFFERS { 3 } else { 1 });
    }
}

/// The allocator returns blocks of this size to the system at once. The test runs again in a process of its own, because
/// other tests would change the figure.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn idle_connection_of_sqlx_keeps_no_buffer() {
    const NAME: &str = "growth::idle_connection_of_sqlx_keeps_no_buffer";
    const KILOBYTES: usize = 40_000;
    if std::env::var_os("INBOX_TEST_ALONE").is_none() {
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        let output = test
            .args(["--exact", NAME])
            .env("INBOX_TEST_ALONE", postgres_url())
            .output()
            .unwrap();
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("1 passed"),
            "{output:?}"
        );
        return;
    }
    let resident = || -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let mut words = status.split_whitespace().skip_while(|word| *word != "RssAnon:");
        words.nth(1).unwrap().parse().unwrap()
    };
    let database = Database::on(&std::env::var("INBOX_TEST_ALONE").unwrap(), 1).await;
    let inbox = database.inbox().await;
    let limit = resident() + KILOBYTES / 2;
    let mut tx = database.pool.begin().await.unwrap();
    let message = NewMessage::new("scan", vec![7; KILOBYTES * 1024]).unwrap();
    inbox.enqueue(&mut tx, message).await.unwrap();
    tx.commit().await.unwrap();
    assert!(resident() < limit, "after the enqueue");
    assert_eq!(inbox.store().take(inbox.group(), 1, HOUR).await.unwrap().len(), 1);
    inbox_test_support::eventually("the take's buffer is free", async || {
        inbox.store().ready().await.unwrap();
        resident() < limit
    })
    .await;
}

#[tokio::test]
async fn long_errors_count_towards_the_bytes_of_a_take_and_stay_whole() {
    for count in [10, 100] {
        let database = Database::new(1).await;
        let inbox = database.inbox().await;
        park(&inbox, 0..count, None, b"").await;
        database
            .run("UPDATE inbox_pending SET error = repeat('x', 200000)")
            .await;
        let page = inbox
            .store()
            .scan_pending(inbox.group(), ScanPage::new(None, None, 2))
            .await;
        let lengths: Vec<usize> = page.unwrap().iter().map(|one| one.pending.error.len()).collect();
        assert_eq!(lengths, [200_000; 2]);
        let take = Take::new(count, HOUR).bytes(500_000);
        assert_eq!(
            inbox
                .store()
                .take_batch(inbox.group(), &take)
                .await
                .unwrap()
                .messages
                .len(),
            3
        );
    }
}

#[tokio::test]
async fn start_of_a_consumer_does_not_read_the_backlog() {
    const READ: &str = "SELECT sum(seq_tup_read + idx_tup_fetch)::bigint FROM pg_stat_user_tables \
                        WHERE schemaname = current_schema()";
    for count in [2_000, 20_000] {
        let database = Database::new(1).await;
        let inbox = database.inbox().await;
        let fill = format!(
            "INSERT INTO inbox_events (event_id, consumer_group)
             SELECT md5(n::text)::uuid, 'billing' FROM generate_series(1, {count}) n;
             INSERT INTO inbox_pending (event_id, consumer_group, state, attempts, token, available_at)
             SELECT event_id, consumer_group, 'waiting', 0, 0, now() FROM inbox_events"
        );
        database.run(&fill).await;
        let before = database.statistic(READ).await;
        inbox.store().ready().await.unwrap();
        assert!(!inbox.store().newest_record_age(inbox.group()).await.unwrap().is_zero());
        let read = database.statistic(READ).await - before;
        assert!(read <= 1_100, "{read} rows of {count}");
    }
}
