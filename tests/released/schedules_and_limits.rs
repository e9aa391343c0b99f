//! Timers, a schedule and a backlog behind a limit go through an upgrade, while a released process keeps enqueuing.

use std::io::Write;
use std::process::Stdio;
use std::time::SystemTime;

use inbox::for_consumers::timers::Slot;
use inbox::{Inbox, MessageId, Pending, Transactions, Upkeep};
use inbox_system_tests::program::Store;
use inbox_test_support::Wait;

use crate::deployment::Process;
use crate::deployment::Version::Released;
use crate::shop::{self, MESSAGES, TICK};

const WAIT: Wait = Wait::seconds(120).every_millis(50);

#[tokio::test]
async fn schedules_and_limits_outlast_an_upgrade_beside_a_released_process() {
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
    let mut released = Process(command.stdin(Stdio::piped()).spawn().unwrap());
    let mut input = released.0.stdin.take().unwrap();
    writeln!(input, "before").unwrap();
    let prints = |arguments: &str, text: &str| {
        let output = Released.command("inbox", arguments).env("INBOX_STORE", url).output();
        String::from_utf8_lossy(&output.unwrap().stdout).contains(text)
    };
    WAIT.until("the backlog", || {
        prints("pending list --json", "it waits for the rate limit")
    })
    .await;
    WAIT.until("the schedule", || prints("timers --json", "tick")).await;

    inbox.setup().await.unwrap();
    let first = inbox.find_timer("tick").await.unwrap().unwrap().next;
    writeln!(input, "after").unwrap();

    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let today = shop::run(inbox.clone(), async { drop(stopped.await) });
    let finish = async {
        let _stop = stop;
        for kind in ["label-before", "remind-before", "label-after", "remind-after"] {
            for number in 0..MESSAGES {
                processed(&inbox, &format!("{kind}-{number}")).await;
            }
        }
        let (mut time, end) = (first, SystemTime::now());
        while time < end {
            processed(&inbox, &Slot::run_id("tick", time)).await;
            time += TICK;
        }
    };
    tokio::join!(Box::pin(today), finish).0.unwrap();
    assert_eq!(released.0.try_wait().unwrap(), None, "the released process has exited");
    assert_eq!(inbox.count_pending().await.unwrap().dead, 0);
}

async fn processed<S: Pending + Upkeep>(inbox: &Inbox<S>, name: &str) {
    let id = MessageId::new(name).unwrap();
    let is_processed =
        async || inbox.find(id).await.unwrap().is_some() && inbox.find_pending(id).await.unwrap().is_none();
    WAIT.eventually(name, is_processed).await;
}
