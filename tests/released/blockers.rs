//! The released command knows nothing of dead letters that block their key, and must not repeat their effects.

use std::time::Duration;

use inbox::sqlite::SqliteInbox;
use inbox::{ConsumerGroup, Message, MessageId, Pending, PendingMessage, PendingState, Transactions, Upkeep};
use inbox_system_tests::program::Store;

use crate::deployment::Version::{Released, Today};
use crate::deployment::{Version, released_commit, succeed};

#[tokio::test]
async fn only_todays_command_retries_a_blocking_dead_letter_that_may_have_effects() {
    // The command of 0a1ab31 cannot open today's tables, and later ones know such dead letters.
    if released_commit() != "09cf252" {
        inbox_test_servers::skip("it concerns only the commit 09cf252");
        return;
    }
    for store in Store::one_of_each() {
        let url = store.url();
        match url.split_once(':').unwrap() {
            ("sqlite", path) => retry(SqliteInbox::open(path).await.unwrap(), &url).await,
            #[cfg(feature = "mysql")]
            ("mysql", _) => {
                let pool = inbox::mysql::sqlx::MySqlPool::connect(&url).await.unwrap();
                retry(inbox::mysql::MySqlInbox::new(pool), &url).await;
            }
            #[cfg(feature = "postgres")]
            ("postgres", _) => {
                let pool = inbox::postgres::sqlx::PgPool::connect(&url).await.unwrap();
                retry(inbox::postgres::PostgresInbox::new(pool), &url).await;
            }
            #[cfg(feature = "redis")]
            ("redis", _) => {
                retry(inbox::redis::RedisInbox::connect(&*url).await.unwrap(), &url).await;
            }
            _ => panic!("no store for {url}"),
        }
    }
}

async fn retry(store: impl Transactions + Pending + Upkeep, url: &str) {
    store.setup().await.unwrap();
    let message = Message::new(MessageId::new("order-17").unwrap(), "{}");
    let mut letter = PendingMessage::new(ConsumerGroup::new("billing").unwrap(), message, PendingState::Dead);
    (letter.ordering_key, letter.blocks_key) = (Some("customer-1".into()), true);
    letter.error = PendingMessage::CHECK_EFFECTS.into();
    let mut tx = store.begin().await.unwrap();
    let claim = store.try_claim(&mut tx, &letter.group, letter.delivery());
    let _ = claim.await.unwrap();
    assert!(store.park(&mut tx, &letter, Duration::ZERO).await.unwrap());
    store.commit(tx).await.unwrap();

    let command = |version: Version, arguments: &str| {
        let mut command = version.command("inbox", arguments);
        command.env("INBOX_STORE", url);
        command
    };
    let state = async || store.find_pending(&letter.key()).await.unwrap().unwrap().state;
    let retry = "pending retry order-17 --group billing --no-wait";
    assert!(succeed(command(Released, "show order-17 --group billing")).contains("customer-1"));
    for version in [Released, Today] {
        assert!(!command(version, retry).output().unwrap().status.success(), "{url}");
        assert_eq!(state().await, PendingState::Dead, "{url}");
    }
    succeed(command(Today, &format!("{retry} --effects-checked")));
    assert_eq!(state().await, PendingState::Waiting, "{url}");
}
