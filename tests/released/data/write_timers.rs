//! Adds timers, schedules and rate limits to the fixtures from 84f0403 on. It compiles as an example of these commits:
//! see README.md.

mod timers;

use inbox::mongodb::MongoInbox;
use inbox::mysql::{MySqlInbox, sqlx};
use inbox::operators::TimerRequest;
use inbox::postgres::PostgresInbox;
use inbox::redis::RedisInbox;
use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Inbox, MessageId, NewMessage, Pending, Timer, Transactions, Upkeep};

use timers::{Calls, LIMITED, LIMITS, LONG, PAYLOAD, SCHEDULES, TIMERS, consume, future, past};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let url = std::env::args().nth(1).ok_or("pass the store's URL")?;
    match url.split_once(':').ok_or("the URL has no scheme")? {
        ("postgres", _) => write(PostgresInbox::new(sqlx::PgPool::connect(&url).await?)).await,
        ("mysql", _) => write(MySqlInbox::new(sqlx::MySqlPool::connect(&url).await?)).await,
        ("mongodb", _) => write(MongoInbox::connect(&url).await?).await,
        ("redis", _) => write(RedisInbox::connect(&*url).await?).await,
        ("sqlite", path) => write(SqliteInbox::open(path).await?).await,
        ("redb", path) => write(inbox_key_value::KeyValueInbox::new(custom_store::Redb::open(path)?)).await,
        _ => Err("unknown scheme".into()),
    }
}

async fn write<S: Transactions + Pending + Upkeep + Clone>(store: S) -> Result<(), BoxError> {
    store.setup().await?;
    write_timers(&Inbox::new(store.clone(), TIMERS)?).await?;
    write_schedules(&Inbox::new(store.clone(), SCHEDULES)?).await;
    write_limits(&Inbox::new(store, LIMITS)?).await
}

async fn write_timers<S: Transactions + Pending>(inbox: &Inbox<S>) -> Result<(), BoxError> {
    let set = async |name: &str, when: fn(Timer) -> Timer| {
        let timer = Timer::new(name, PAYLOAD)?.id(format!("{name}-id")).subject("remind");
        let timer = timer.header("Shop", "Zürich").ordering_key(name);
        let mut tx = inbox.store().begin().await?;
        inbox.set_timer(&mut tx, when(timer)).await?;
        inbox.store().commit(tx).await
    };
    set("poison", |timer| timer.at(past())).await?;
    let is_dead = async || inbox.count_pending().await.unwrap().dead == 1;
    consume(inbox, timers::timer_routes(&Calls::default()), is_dead).await;

    set("due", |timer| timer.at(past())).await?;
    set("delayed", |timer| timer.after(LONG)).await?;
    for name in ["later", "run", "cancel"] {
        set(name, |timer| timer.at(future())).await?;
    }
    inbox.request_timer("run", TimerRequest::Run).await?;
    inbox.request_timer("cancel", TimerRequest::Cancel).await?;
    Ok(())
}

async fn write_schedules<S: Transactions + Pending>(inbox: &Inbox<S>) {
    let calls = Calls::default();
    let has_run = async || calls.of("tick").len() >= 2;
    consume(inbox, timers::schedule_routes(&calls), has_run).await;
}

async fn write_limits<S: Transactions + Pending>(inbox: &Inbox<S>) -> Result<(), BoxError> {
    let mut tx = inbox.store().begin().await?;
    for id in LIMITED {
        let message = NewMessage::new(id, PAYLOAD)?.subject("limited");
        inbox.enqueue(&mut tx, message).await?;
    }
    let refused = NewMessage::new("refused", PAYLOAD)?.subject("held");
    inbox.enqueue(&mut tx, refused).await?;
    inbox.store().commit(tx).await?;

    let all_wait = async || {
        let pending = inbox.list_pending(None, None, 10).await.unwrap();
        pending.len() == 3 && pending.iter().all(|pending| !pending.error.is_empty())
    };
    consume(inbox, timers::limited_routes(&Calls::default(), 3600 * timers::SECOND), all_wait).await;
    assert!(inbox.find_pending(MessageId::new(LIMITED[0])?).await?.is_none());
    Ok(())
}
