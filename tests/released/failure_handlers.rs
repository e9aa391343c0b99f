//! A consumer with failure handlers shares its tables with a released process that has none.

use inbox::{Consumer, Inbox};
use inbox_system_tests::flaky_orders::configure;
use inbox_system_tests::outcomes::{AnyStore, assert_one_outcome_each, enqueue, idle, routes};
use inbox_system_tests::program::Store;

use crate::deployment::Process;
use crate::deployment::Version::Released;

const ORDERS_PER_ROUND: u32 = 70;
const MAX_ROUNDS: u32 = 50;
/// How many orders each version must finish while the other is running.
const MIN_SHARE: u64 = 40;

#[tokio::test(flavor = "multi_thread")]
async fn each_message_has_one_of_three_outcomes_beside_a_released_process() {
    let store = Store::sqlite();
    let url = store.url();
    let sqlite = inbox::sqlite::SqliteInbox::open(&url["sqlite:".len()..]).await.unwrap();
    Box::pin(share_the_work(sqlite, &url)).await;
    #[cfg(feature = "postgres")]
    {
        let server = inbox_test_servers::Postgres::start();
        let postgres = inbox::postgres::PostgresInbox::connect(&server.url()).await.unwrap();
        Box::pin(share_the_work(postgres, &server.url())).await;
    }
}

async fn share_the_work<S: AnyStore>(store: S, url: &str) {
    let inbox = Inbox::new(store, "orders").unwrap();
    inbox.setup().await.unwrap();
    let mut released = Process(Released.command("examples/jobs", url).spawn().unwrap());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let today = configure(Consumer::from_store(inbox.clone()))
        .dead_letters_release_keys()
        .until(async { drop(stopped.await) });
    let counts = today.counts();
    // Either version can win the race for a round's keys, so continue until both have had their share.
    let producer = async {
        let _stop = stop;
        for orders in (1..=MAX_ROUNDS).map(|round| round * ORDERS_PER_ROUND) {
            enqueue(&inbox, orders - ORDERS_PER_ROUND..orders).await;
            idle(&inbox).await;
            let counts = counts.get();
            let by_today = counts.processed + counts.dead;
            let by_released = u64::from(orders).saturating_sub(by_today);
            if by_today.min(by_released) >= MIN_SHARE && counts.handled_failures > 0 {
                println!("today's version finished {by_today} orders, and the released version {by_released}");
                return orders;
            }
        }
        panic!("one version did nearly all the work: {:?}", counts.get());
    };
    let (ended, orders) = tokio::join!(Box::pin(today.run_parallel(routes(&inbox))), producer);
    ended.unwrap();
    assert_eq!(released.0.try_wait().unwrap(), None, "the released process has exited");
    assert_one_outcome_each(&inbox, orders).await;
}
