//! Checks and statistics.

use inbox_core::{ErrorKind, Inbox, Outcome, RetryPolicy, Risk, Upkeep};
use inbox_redis::RedisInbox;
use inbox_redis::redis::cmd;
use inbox_test_servers::Redis;

use crate::Database;

#[tokio::test]
async fn check_reports_settings_that_lose_records() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    assert_eq!(database.inbox.check().await.unwrap().to_string(), "healthy");
    for setting in ["appendfsync everysec", "appendonly no", "maxmemory-policy allkeys-lru"] {
        database.run_words("CONFIG SET maxmemory 1gb").await;
        database.run_words(&format!("CONFIG SET {setting}")).await;
        let health = database.inbox.check().await.unwrap();
        let name = setting.split(' ').next().unwrap();
        assert!(!health.is_healthy() && health.to_string().contains(name), "{health}");
    }

    // If Redis has no memory left, it runs no command of a transaction.
    database.run_words("CONFIG SET maxmemory-policy noeviction").await;
    database.run_words("CONFIG SET maxmemory 1mb").await;
    let once = database.inbox.clone().with_retry(RetryPolicy::never());
    let error = database.process(&once, "a").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    database.run_words("CONFIG SET maxmemory 0").await;
    assert!(matches!(database.process(&once, "a").await, Ok(Outcome::Processed(()))));
    assert_eq!(database.count_effects("a").await, 1);
}

#[tokio::test]
async fn check_names_the_commands_that_a_user_may_not_run() {
    let database = Database::new().await;
    let user = &database.prefix;
    database
        .run_words(&format!(
            "ACL SETUSER {user} on >secret ~{user}:* +@all -config -info -del -watch"
        ))
        .await;
    let url = database.url.replace("redis://", &format!("redis://{user}:secret@"));
    let without_info = RedisInbox::builder().accept_risk(Risk::NonAtomicCommit);
    let health = database
        .inbox_with(without_info.clone(), &url)
        .await
        .check()
        .await
        .unwrap();
    assert!(
        !health.is_healthy() && health.to_string().contains("rejects WATCH, DEL"),
        "{health}"
    );
    assert!(health.to_string().contains("INFO"), "{health}");

    // The check also reports keys that the user may not access.
    let foreign = without_info.connect(url.as_str()).await.unwrap();
    let health = Inbox::new(foreign, "group").unwrap().check().await.unwrap();
    assert!(
        health.to_string().contains("MGET") && health.to_string().contains("start with `inbox`"),
        "{health}"
    );
    let error = RedisInbox::connect(url.replace("secret", "wrong")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
}

#[tokio::test]
async fn cluster_needs_a_hash_tag() {
    let server = Redis::start(&[
        "--cluster-enabled",
        "yes",
        "--appendonly",
        "yes",
        "--appendfsync",
        "always",
    ]);
    let database = Database::on(&server.url()).await;
    database.run_words("CLUSTER ADDSLOTSRANGE 0 16383").await;
    while !database
        .run::<String>(cmd("CLUSTER").arg("INFO"))
        .await
        .contains("cluster_state:ok")
    {
        tokio::task::yield_now().await;
    }
    let health = database.inbox.check().await.unwrap();
    assert!(
        !health.is_healthy() && health.to_string().contains("hash tag"),
        "{health}"
    );
    let error = database.process(&database.inbox, "a").await.unwrap_err();
    assert!(error.to_string().contains("hash tag"), "{error}");

    let tagged = Database {
        prefix: "{billing}:inbox".into(),
        ..database
    };
    let inbox = tagged.inbox_with(RedisInbox::builder(), &tagged.url).await;
    assert_eq!(inbox.check().await.unwrap().to_string(), "healthy");
    assert!(matches!(tagged.process(&inbox, "a").await, Ok(Outcome::Processed(()))));
}

#[tokio::test]
async fn statistics_of_a_large_database_are_estimates() {
    const FILL: &str = "for i = ARGV[2], ARGV[2] + 9999 do
        local id = string.format('%08x-0000-4000-8000-000000000000', i)
        redis.call('SET', ARGV[1] .. ':' .. id .. ':group', '2026-01-01T00:00:00Z')
    end";
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    for first in (0..80_000).step_by(10_000) {
        let fill = cmd("EVAL").arg(FILL).arg(0).arg(&database.prefix).arg(first).take();
        let () = database.run(&fill).await;
    }
    let (store, group) = (database.inbox.store(), database.inbox.group());
    let counts = store.count_records(group).await.unwrap();
    assert!(
        counts.is_estimate && counts.total.abs_diff(80_000) < 2_000,
        "{counts:?}"
    );
    assert_eq!(counts.per_minute, [0; 60]);
}

#[tokio::test]
async fn check_reads_disk_settings_with_both_protocols_or_says_that_it_cannot() {
    let server = Redis::start(&Redis::DURABLE);
    for protocol in ["resp2", "resp3"] {
        let database = Database::on(&format!("{}?protocol={protocol}", server.url())).await;
        for (name, risky, safe) in [
            ("appendfsync", "everysec", "always"),
            ("no-appendfsync-on-rewrite", "yes", "no"),
        ] {
            server.run(&format!("CONFIG SET {name} {risky}"));
            let health = database.inbox.check().await.unwrap();
            assert!(!health.is_healthy() && health.to_string().contains(name), "{health}");
            server.run(&format!("CONFIG SET {name} {safe}"));
            assert_eq!(database.inbox.check().await.unwrap().to_string(), "healthy");
        }
    }
    let managed = Redis::start(&["--appendonly", "yes", "--rename-command", "CONFIG", ""]);
    let health = Database::on(&managed.url()).await.inbox.check().await.unwrap();
    assert!(health.to_string().contains("could not be checked"), "{health}");
}

#[tokio::test]
async fn user_needs_no_keys_outside_the_prefix_and_no_optional_commands() {
    let server = Redis::start(&Redis::DURABLE);
    server.run("ACL SETUSER user on >secret ~{billing}:inbox:* +@all -scan -evalsha");
    let database = Database {
        prefix: "{billing}:inbox".into(),
        ..Database::on(&server.url()).await
    };
    let inbox = database
        .inbox_with(RedisInbox::builder(), &server.url().replace("//", "//user:secret@"))
        .await;
    inbox.setup().await.unwrap();
    inbox.probe().await.unwrap();
    assert!(matches!(
        database.process(&inbox, "a").await,
        Ok(Outcome::Processed(()))
    ));
    let health = inbox.check().await.unwrap();
    assert!(health.is_healthy() && health.to_string().contains("SCAN"), "{health}");
}
