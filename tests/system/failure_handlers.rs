//! Failure handlers on each store. `separate/on_mongodb` has the test for MongoDB.

use inbox::sqlite::SqliteInbox;
use inbox_system_tests::outcomes::check;
use inbox_system_tests::program::Store;

#[tokio::test(flavor = "multi_thread")]
async fn each_message_has_one_of_three_outcomes_and_keys_stay_in_order() {
    for store in Store::one_of_each() {
        let url = store.url();
        match url.split_once(':').unwrap() {
            ("sqlite", path) => Box::pin(check(SqliteInbox::open(path).await.unwrap())).await,
            #[cfg(feature = "mysql")]
            ("mysql", _) => {
                let pool = sqlx::MySqlPool::connect(&url).await.unwrap();
                Box::pin(check(inbox::mysql::MySqlInbox::new(pool))).await;
            }
            #[cfg(feature = "postgres")]
            ("postgres", _) => Box::pin(check(inbox::postgres::PostgresInbox::connect(&url).await.unwrap())).await,
            #[cfg(feature = "redis")]
            ("redis", _) => Box::pin(check(inbox::redis::RedisInbox::connect(&*url).await.unwrap())).await,
            _ => panic!("no store for {url}"),
        }
    }
}
