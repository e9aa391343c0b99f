//! Timers, a schedule and a backlog behind a limit go through an upgrade and a rollback.

use std::time::SystemTime;

use inbox::for_consumers::timers::Slot;
use inbox::{Inbox, MessageId, Pending, PendingMessage, Transactions, Upkeep};
use inbox_system_tests::program::Store;
use inbox_test_support::Wait;

use crate::deployment::Process;
use crate::deployment::Version::Released;
use crate::shop::{self, MESSAGES, TICK};

const WAIT: Wait = Wait::seconds(120).every_millis(50);

#[tokio::test]
async fn schedules_and_limits_outlast_an_upgrade_and_a_rollback() {
    let store = Store::sqlite();
    let url = store.url();
    let sqlite = inbox::sqlite::SqliteInbox::open(&url["sqlite:".len()..]).await.unwrap();
    upgrade(Inbox::new(sqlite, "shop").unwrap(), &url).await;
    #[cfg(feature = "postgres")]
    {
        let server = inbox_test_servers::Postgres::start();
        let postgres = inbox::postgres::PostgresInbox::connect(&server.url()).await.unwrap();
        upgrade(Inbox::new(postgres, "shop").unwrap(), &server.url()).await;
    }
}

async fn upgrade<S: Transactions + Pending + Upkeep>(inbox: Inbox<S>, url: &str) {
    let mut command = Released.command("examples/timers", &format!("{url} run"));
    let mut released = Process(command.spawn().unwrap());
    // Requests fail until the released process has created the tables.
    let has_backlog = async || {
        let pending = inbox.list_pending(None, None, 100).await;
        pending.is_ok_and(|all| all.iter().any(PendingMessage::is_throttled))
    };
    WAIT.eventually("the backlog", has_backlog).await;
    let first = WAIT.find(async || inbox.find_timer("tick").await.unwrap()).await.next;

    inbox.setup().await.unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let today = shop::run(inbox.clone(), async { drop(stopped.await) });
    let side_by_side = async {
        let _stop = stop;
        work_is_done(&inbox, "released").await;
        shop::add_work(&inbox, "today").await.unwrap();
        WAIT.eventually("the next backlog", has_backlog).await;
    };
    tokio::join!(Box::pin(today), side_by_side).0.unwrap();

    // Only the released process is left.
    work_is_done(&inbox, "today").await;
    let (mut time, end) = (first, SystemTime::now());
    while time < end {
        processed(&inbox, &Slot::run_id("tick", time)).await;
        time += TICK;
    }
    assert_eq!(released.0.try_wait().unwrap(), None, "the released process has exited");
    assert_eq!(inbox.count_pending().await.unwrap().dead, 0);
}

/// Waits for the messages that [`shop::add_work`] has added under this name.
pub(crate) async fn work_is_done<S: Pending + Upkeep>(inbox: &Inbox<S>, name: &str) {
    for kind in ["label", "remind"] {
        for number in 0..MESSAGES {
            processed(inbox, &format!("{kind}-{name}-{number}")).await;
        }
    }
}

async fn processed<S: Pending + Upkeep>(inbox: &Inbox<S>, name: &str) {
    let id = MessageId::new(name).unwrap();
    let is_processed = async || inbox.status(id).await.unwrap().record().is_some();
    WAIT.eventually(name, is_processed).await;
}
