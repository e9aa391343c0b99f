//! Settings that break no guarantee, but slow consumers down or starve them.

use inbox_core::{Inbox, Upkeep};
use inbox_test_servers::postgres_url;
use inbox_test_support::Logs;

use crate::database::{Database, Pool, Store};
use crate::support::driver::Driver;

/// Returns whether `check` warns of `setting`.
async fn names(store: &Store, setting: &str) -> bool {
    let health = store.check().await.unwrap();
    assert!(health.is_healthy(), "{health}");
    health.to_string().contains(setting)
}

#[tokio::test]
async fn check_names_a_timeout_that_ends_the_listener() {
    const SETTING: &str = "idle_session_timeout";
    let database = Database::new(1).await;
    assert!(!names(database.inbox().await.store(), SETTING).await);
    let exists = format!("SELECT count(*) FROM pg_settings WHERE name = '{SETTING}'");
    if database.number(&exists).await == 0 {
        inbox_test_servers::skip("servers before version 14 lack the setting");
        return;
    }
    for (timeout, is_named) in [("9s", true), ("1min", false)] {
        let options = [database.search_path(), format!("{SETTING}={timeout}")];
        let pool = <Pool as Driver>::connect(&postgres_url(), &options, 1).await.unwrap();
        assert_eq!(names(&Store::new(pool), SETTING).await, is_named, "{timeout}");
    }
}

#[tokio::test]
async fn check_and_the_log_name_a_limit_that_leaves_no_room_for_spare_connections() {
    const SETTING: &str = "CONNECTION LIMIT";
    let database = Database::new(1).await;
    let url = database.application().await;
    let (warnings, _collecting) = Logs::warnings();
    let open = async || Store::new(<Pool as Driver>::connect(&url, &[], 1).await.unwrap());
    let limit = async |limit: i32| {
        let alter = format!("ALTER ROLE {} {SETTING} {limit}", database.schema);
        database.run(&alter).await;
    };
    for (connections, is_named) in [(-1, false), (6, false), (5, true)] {
        limit(connections).await;
        let inbox = Inbox::new(open().await, "billing").unwrap();
        assert_eq!(names(inbox.store(), SETTING).await, is_named, "{connections}");
        for _ in 0..2 {
            inbox.probe().await.unwrap();
        }
        assert_eq!(warnings.count("code=postgres_connection_limit"), usize::from(is_named));
        inbox.store().pool().close().await;
    }

    // The limit is enough for one process, but others use it up.
    limit(-1).await;
    let mut processes = Vec::new();
    for _ in 0..6 {
        processes.push(open().await);
    }
    limit(6).await;
    assert!(names(&processes[0], SETTING).await);
}
