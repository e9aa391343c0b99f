//! Tests `examples/jobs.rs`, and floods on each store.

use std::process::Command;

use inbox::sqlite::SqliteInbox;
use inbox_system_tests::floods::check;
use inbox_system_tests::program::{Store, example};

#[test]
fn example_ends_by_itself_with_the_last_version_in_the_index() {
    let output = Command::new(example("jobs")).output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(
        stdout.contains("has version 20 of product 17") && stdout.contains("video-6 is"),
        "{stdout}"
    );
    assert_eq!(stdout.matches("video-3 is rejected").count(), 1, "{stdout}");
    let (_, rest) = stdout.split_once("has waited for ").unwrap();
    assert!(
        rest.split(' ').next().unwrap().parse::<u32>().unwrap() < 100,
        "{stdout}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_flood_starves_a_tenant_or_a_job() {
    for store in Store::one_of_each() {
        let url = store.url();
        match url.split_once(':').unwrap() {
            (name @ "sqlite", path) => check(name, SqliteInbox::open(path).await.unwrap()).await,
            #[cfg(feature = "mysql")]
            (name @ "mysql", _) => {
                let pool = sqlx::MySqlPool::connect(&url).await.unwrap();
                check(name, inbox::mysql::MySqlInbox::new(pool)).await;
            }
            #[cfg(feature = "postgres")]
            (name @ "postgres", _) => check(name, inbox::postgres::PostgresInbox::connect(&url).await.unwrap()).await,
            #[cfg(feature = "redis")]
            (name @ "redis", _) => check(name, inbox::redis::RedisInbox::builder().connect(&*url).await.unwrap()).await,
            _ => panic!("no store for {url}"),
        }
    }
}
