//! A store of each kind, and the program `inbox` on it.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use inbox::mysql::{MySqlInbox, sqlx::MySqlPool};
use inbox::postgres::{PostgresInbox, sqlx::PgPool};
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::store::internal::AnyStore;
use inbox::{
    Checkpoints, ConsumerGroup, InboxStore, Message, MessageId, Pending, PendingMessage, PendingState, Timer,
    Transactions, Upkeep,
};
use inbox_test_servers::{mysql_url, postgres_url, redis_url, unique_name};
use inbox_test_support::OneMessage;
use serde_json::Value;
use tempfile::TempDir;

/// A store with its own table.
pub(crate) struct Store {
    pub(crate) url: String,
    pub(crate) table: String,
    /// For a database file, and for what a test needs.
    pub(crate) folder: TempDir,
}

impl Store {
    pub(crate) fn sqlite() -> Self {
        let store = Self::new(String::new());
        let url = format!("sqlite:{}", store.path("inbox.db").display());
        Self { url, ..store }.set_up()
    }

    pub(crate) fn postgres() -> Self {
        Self::new(postgres_url()).set_up()
    }

    pub(crate) fn mysql() -> Self {
        Self::new(mysql_url()).set_up()
    }

    pub(crate) fn redis() -> Self {
        Self::new(redis_url()).set_up()
    }

    /// Runs a test on a store of each kind, at the same time.
    pub(crate) fn each(test: fn(&Self)) {
        std::thread::scope(|scope| {
            let run = |name: &str, open: fn() -> Self| {
                // A panic prints the thread's name.
                let thread = std::thread::Builder::new().name(name.into());
                thread.spawn_scoped(scope, move || test(&open())).unwrap();
            };
            run("sqlite", Self::sqlite);
            run("postgres", Self::postgres);
            run("mysql", Self::mysql);
            run("redis", Self::redis);
        });
    }

    /// A store without tables.
    pub(crate) fn new(url: String) -> Self {
        // In memory if possible, because these tests never crash the machine.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        Self {
            url,
            table: unique_name(),
            folder: folder.unwrap(),
        }
    }

    fn set_up(self) -> Self {
        assert_eq!(self.run(["setup"]).success(), "The inbox is ready.\n");
        self
    }

    pub(crate) fn is_redis(&self) -> bool {
        self.url.starts_with("redis")
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns a command that runs `inbox` with this store.
    pub(crate) fn inbox(&self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
        let mut command = inbox(arguments);
        command.env("INBOX_STORE", &self.url).env("INBOX_TABLE", &self.table);
        command
    }

    pub(crate) fn run(&self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Ran {
        Ran::new(self.inbox(arguments).output().unwrap())
    }

    /// Runs `inbox` with arguments as a user types them into a shell.
    pub(crate) fn shell(&self, arguments: &str) -> Ran {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!(r#""$0" {arguments}"#), env!("CARGO_BIN_EXE_inbox")]);
        shell
            .env("INBOX_STORE", &self.url)
            .env("INBOX_TABLE", &self.table)
            .env_remove("INBOX_LOG");
        Ran::new(shell.current_dir(&self.folder).output().unwrap())
    }

    /// Returns the ids that `pending list` prints with these options, separated by spaces.
    pub(crate) fn listed(&self, options: &str) -> String {
        let messages = self.shell(&format!("pending list --json {options}")).json();
        let ids: Vec<&str> = messages
            .iter()
            .map(|message| message["message_id"].as_str().unwrap())
            .collect();
        ids.join(" ")
    }

    /// Turns the waiting messages into dead letters.
    pub(crate) fn let_waiting_die(&self) {
        self.shell("pending discard --waiting --all --yes").success();
        self.shell("pending restore --all --to dead").success();
    }

    /// Writes records of processed messages.
    pub(crate) fn process(&self, group: &str, ids: &[&str]) {
        let ids = ids.iter().map(|id| (MessageId::new(id).unwrap(), None));
        self.write(group, ids.collect());
    }

    /// Writes pending messages. Those that wait are due after an hour.
    pub(crate) fn park(&self, group: &str, messages: Vec<PendingMessage>) {
        let messages = messages.into_iter().map(|message| (message.message.id, Some(message)));
        self.write(group, messages.collect());
    }

    pub(crate) fn set_timers(&self, group: &str, timers: Vec<Timer>) {
        async fn set(store: impl Transactions, group: &str, timers: Vec<Timer>) {
            let inbox = inbox::Inbox::new(store, group).unwrap();
            let mut tx = inbox.store().begin().await.unwrap();
            for timer in timers {
                inbox.set_timer(&mut tx, timer).await.unwrap();
            }
            inbox.store().commit(tx).await.unwrap();
        }
        block_on(async {
            match self.open().await {
                Opened::Sqlite(store) => set(store, group, timers).await,
                Opened::Redis(store) => set(store, group, timers).await,
                Opened::MySql(store) => set(store, group, timers).await,
                Opened::Postgres(store) => set(store, group, timers).await,
            }
        });
    }

    /// Runs `work` with the store's checkpoints.
    pub(crate) fn with_checkpoints<T>(&self, work: impl AsyncFnOnce(&dyn Checkpoints) -> T) -> T {
        block_on(async {
            match self.open().await {
                Opened::Sqlite(store) => work(store.checkpoints().unwrap()).await,
                Opened::Redis(store) => work(store.checkpoints().unwrap()).await,
                Opened::MySql(store) => work(store.checkpoints().unwrap()).await,
                Opened::Postgres(store) => work(store.checkpoints().unwrap()).await,
            }
        })
    }

    fn write(&self, group: &str, messages: Vec<(MessageId, Option<PendingMessage>)>) {
        let group = ConsumerGroup::new(group).unwrap();
        block_on(async {
            match self.open().await {
                Opened::Sqlite(store) => write(store, group, messages).await,
                Opened::Redis(store) => write(store, group, messages).await,
                Opened::MySql(store) => write(store, group, messages).await,
                Opened::Postgres(store) => write(store, group, messages).await,
            }
        });
    }

    /// Returns an inbox of one type for all kinds of store, so that a test compiles its consumer once.
    pub(crate) async fn erased(&self, group: &str) -> inbox::Inbox<AnyStore> {
        fn erase(store: impl Transactions, group: &str) -> inbox::Inbox<AnyStore> {
            inbox::for_consumers::erase(&inbox::Inbox::new(store, group).unwrap())
        }
        match self.open().await {
            Opened::Sqlite(store) => erase(store, group),
            Opened::Redis(store) => erase(store, group),
            Opened::MySql(store) => erase(store, group),
            Opened::Postgres(store) => erase(store, group),
        }
    }

    async fn open(&self) -> Opened {
        let (url, table) = (&self.url, &self.table);
        if let Some(path) = url.strip_prefix("sqlite:") {
            Opened::Sqlite(SqliteInbox::builder().table(table).open(path).await.unwrap())
        } else if self.is_redis() {
            Opened::Redis(RedisInbox::builder().prefix(table).connect(url.as_str()).await.unwrap())
        } else if url.starts_with("mysql") {
            let pool = MySqlPool::connect(url).await.unwrap();
            Opened::MySql(MySqlInbox::builder(pool).table(table).build().unwrap())
        } else {
            let pool = PgPool::connect(url).await.unwrap();
            Opened::Postgres(PostgresInbox::builder(pool).table(table).build().unwrap())
        }
    }
}

enum Opened {
    Sqlite(SqliteInbox),
    Redis(RedisInbox),
    MySql(MySqlInbox),
    Postgres(PostgresInbox),
}

/// Runs a future on this thread.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.unwrap().block_on(future)
}

async fn write<S: Transactions + Upkeep + Pending>(
    store: S,
    group: ConsumerGroup,
    messages: Vec<(MessageId, Option<PendingMessage>)>,
) {
    for (id, pending) in messages {
        let mut tx = store.begin().await.unwrap();
        assert!(store.try_claim(&mut tx, &group, id.into()).await.unwrap().is_new());
        if let Some(mut pending) = pending {
            pending.group = group.clone();
            assert!(store.park(&mut tx, &pending, Duration::from_hours(1)).await.unwrap());
        }
        store.commit(tx).await.unwrap();
    }
}

/// A message that failed twice.
pub(crate) fn failed(id: &str, state: PendingState, error: &str) -> PendingMessage {
    let mut message = Message::new(
        MessageId::new(id).unwrap(),
        r#"{"order":17,"cents":12345678901234567890}"#,
    );
    message.original_id = id.into();
    message.subject = "orders.created".into();
    message.headers.push("Nats-Msg-Id", id);
    message.attempt = 2;
    let mut pending = PendingMessage::new(ConsumerGroup::new("any").unwrap(), message, state);
    pending.error = error.into();
    pending
}

pub(crate) fn dead(id: &str, error: &str) -> PendingMessage {
    failed(id, PendingState::Dead, error)
}

/// Returns a command that runs `inbox`.
pub(crate) fn inbox(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_inbox"));
    for variable in [
        "INBOX_STORE",
        "INBOX_TABLE",
        "INBOX_LOG",
        "INBOX_UI_PASSWORD",
        "INBOX_ACCEPT_RISKS",
        "NO_COLOR",
    ] {
        command.env_remove(variable);
    }
    command.args(arguments).stdin(Stdio::null());
    command
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Ran {
    pub(crate) fn new(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Returns standard output of a command that succeeded.
    #[track_caller]
    pub(crate) fn success(self) -> String {
        assert_eq!((self.code, &*self.stderr), (Some(0), ""), "{self:?}");
        self.stdout
    }

    /// Returns the JSON objects of a command that succeeded.
    #[track_caller]
    pub(crate) fn json(self) -> Vec<Value> {
        self.success()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// Expects this exit code, and one line on standard error with this text. Wrong arguments lead to more lines.
    #[track_caller]
    pub(crate) fn fails(self, code: i32, text: &str) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(
            self.stderr.starts_with("inbox: ") && self.stderr.contains(text),
            "{self:?}"
        );
        assert!(
            self.stderr.lines().count() == 1 || self.stderr.contains("try '--help'"),
            "{self:?}"
        );
    }
}
