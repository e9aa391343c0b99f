//! A consumer without ordering options keeps the order of the broker's keys, although its handler fails at random and
//! its process is killed. The test starts its own binary as that process.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use inbox_consumer::{Broker, Consumer};
use inbox_core::{BoxError, Error, Inbox, Message, MessageId};
use inbox_postgres::PostgresInbox;
use inbox_test_servers::Postgres;
use inbox_test_support::{Random, Wait};
use sqlx::PgPool;
use sqlx::error::DatabaseError;

const KEYS: i32 = 8;
const PER_KEY: i32 = 25;
/// The message with this number becomes a dead letter, for keys 0 and 1.
const BROKEN: i32 = 10;

const WAIT: Wait = Wait::seconds(180).every_millis(20);
const DATABASE: &str = "INBOX_TEST_CHILD_DATABASE";
const ARGUMENTS: [&str; 2] = ["INBOX_TEST_CHILD_SERVER", "INBOX_TEST_CHILD_SOURCE"];

/// Returns the messages to publish, in order. Each has the id `KEY-NUMBER`.
pub(crate) fn messages(subject: &str) -> Vec<Message> {
    let message = |n: i32| {
        let id = format!("{}-{}", n % KEYS, n / KEYS);
        let mut message = Message::new(MessageId::new(&id).unwrap(), id.as_str());
        (message.original_id, message.subject) = (id, subject.into());
        message.headers.push(Message::KEY_HEADER, (n % KEYS).to_string());
        message
    };
    (0..KEYS * PER_KEY).map(message).collect()
}

/// Returns the arguments of [`check`] if this process is the consumer.
pub(crate) fn child_arguments() -> Option<[String; 2]> {
    let [server, source] = ARGUMENTS.map(std::env::var);
    Some([server.ok()?, source.ok()?])
}

pub(crate) async fn consume(broker: impl Broker) {
    let store = PostgresInbox::connect(&std::env::var(DATABASE).unwrap()).await.unwrap();
    let random = Random::new(std::process::id().into());
    let consumer = Consumer::new(broker, Inbox::new(store, "billing").unwrap()).concurrency(4);
    let run = consumer.run(async |tx, message| -> Result<(), BoxError> {
        let (key, number) = message.original_id.split_once('-').unwrap();
        let (key, number): (i32, i32) = (key.parse()?, number.parse()?);
        let insert = sqlx::query("INSERT INTO effects (key, number) VALUES ($1, $2)");
        let inserted = insert.bind(key).bind(number).execute(&mut **tx).await;
        if let Err(error) = inserted {
            let is_broken = error.as_database_error().is_some_and(DatabaseError::is_check_violation);
            return Err(if is_broken {
                Error::poison(error).into()
            } else {
                error.into()
            });
        }
        // Uneven work lets an unordered message overtake, and lets the kill interrupt open transactions.
        tokio::time::sleep(Duration::from_millis(10) + random.millis(30)).await;
        if random.below(8) == 0 {
            return Err("test failure".into());
        }
        Ok(())
    });
    run.await.unwrap();
}

/// Receives `SIGKILL` when it is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Runs `test` as the consumer of the published [`messages`], and checks its effects.
pub(crate) async fn check(test: &str, arguments: [&str; 2]) {
    let database = Postgres::start();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let table = "CREATE TABLE effects (
                     position serial, key int, number int, CONSTRAINT broken CHECK (key > 1 OR number <> 10))";
    sqlx::raw_sql(table).execute(&pool).await.unwrap();
    let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing").unwrap();
    inbox.setup().await.unwrap();
    let start = || {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", test]).stdout(Stdio::null());
        command
            .env(DATABASE, database.url())
            .envs(ARGUMENTS.into_iter().zip(arguments));
        Process(command.spawn().unwrap())
    };
    let effects = async || {
        let query = sqlx::query_as::<_, (i32, i32)>("SELECT key, number FROM effects ORDER BY key, position");
        query.fetch_all(&pool).await.unwrap()
    };
    let all = || (0..KEYS).flat_map(|key| (0..PER_KEY).map(move |number| (key, number)));

    let first = start();
    WAIT.eventually("some effects", async || effects().await.len() >= 40)
        .await;
    drop(first);
    let _second = start();

    let before_dead_letters: Vec<_> = all().filter(|&(key, number)| key > 1 || number < BROKEN).collect();
    WAIT.eventually("each message to finish or wait behind a dead letter", async || {
        let (done, pending) = (effects().await.len(), inbox.count_pending().await.unwrap());
        let stored = usize::try_from(pending.dead + pending.waiting).unwrap();
        pending.dead == 2 && done >= before_dead_letters.len() && done + stored >= all().count()
    })
    .await;
    assert_eq!(effects().await, before_dead_letters);

    let repair = sqlx::raw_sql("ALTER TABLE effects DROP CONSTRAINT broken");
    repair.execute(&pool).await.unwrap();
    let id = |key: i32| MessageId::new(format!("{key}-{BROKEN}")).unwrap();
    assert!(inbox.retry_checked(id(0)).await.unwrap());
    assert!(inbox.discard(id(1)).await.unwrap());
    let expected: Vec<_> = all().filter(|&message| message != (1, BROKEN)).collect();
    WAIT.eventually("the other effects", async || effects().await.len() >= expected.len())
        .await;
    assert_eq!(effects().await, expected);
}
