//! What an existing application needs: its migrations, its repository, and its way to test.

use std::process::Command;
use std::time::Duration;

use actix_web::rt::time::{sleep, timeout};
use inbox::postgres::{PostgresInbox, PostgresTx};
use inbox::{BoxError, Consumer, Inbox, MessageId, Routes, TestKit};
use inbox_test_servers::Postgres;
use sqlx::migrate::Migrator;
use sqlx::{Executor, PgPool};

#[path = "../src/orders.rs"]
mod orders;

type Result<T = ()> = std::result::Result<T, BoxError>;

async fn open(pool: &PgPool) -> Result<orders::Mails> {
    pool.execute(orders::TABLES).await?;
    let store = PostgresInbox::builder(pool.clone()).sql_functions(true).build()?;
    let mails = Inbox::new(store, "mails")?;
    mails.setup().await?;
    Ok(mails)
}

fn routes() -> Routes<PostgresTx<PgPool>> {
    async fn store_mail(tx: &mut PostgresTx<PgPool>, text: String) -> Result {
        tx.execute(sqlx::query("INSERT INTO mails VALUES ($1)").bind(text))
            .await?;
        Ok(())
    }
    Routes::new(()).on("mail", store_mail)
}

async fn count(pool: &PgPool, rows: &str) -> i64 {
    let count = format!("SELECT count(*) FROM {rows}");
    sqlx::query_scalar(&count).fetch_one(pool).await.unwrap()
}

#[sqlx::test]
#[ignore = "the next test starts it, with a server"]
async fn leaves_a_consumer_running(pool: PgPool) -> Result {
    let mails = open(&pool).await?;
    tokio::spawn(Consumer::from_store(mails.clone()).run_parallel(routes()));
    orders::insert(&mut *pool.acquire().await?, &mails, "a bell").await?;
    let listeners = "pg_stat_activity WHERE query = 'LISTEN inbox_wakeups'";
    let is_at_work = async {
        while count(&pool, "mails").await == 0 || count(&pool, listeners).await == 0 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    Ok(timeout(Duration::from_secs(60), is_at_work).await?)
}

/// If it cannot, sqlx only prints that, and its test still passes.
#[actix_web::test]
async fn sqlx_test_drops_its_database_after_a_spawned_consumer() -> Result {
    let server = Postgres::start();
    let mut test = Command::new(std::env::current_exe()?);
    test.args(["leaves_a_consumer_running", "--ignored", "--nocapture"]);
    let output = test.env("DATABASE_URL", server.url()).output()?;
    assert!(
        String::from_utf8_lossy(&output.stdout).contains(" 1 passed"),
        "{output:?}"
    );
    let pool = PgPool::connect(&server.url()).await?;
    let left = count(&pool, "pg_database WHERE datname LIKE '_sqlx_test%'").await;
    assert_eq!(left, 0, "{output:?}");
    Ok(())
}

#[actix_web::test]
async fn a_function_that_takes_a_connection_fits_handlers_and_transactions() -> Result {
    let server = Postgres::start();
    let pool = PgPool::connect(&server.url()).await?;
    let inbox = open(&pool).await?;
    let mut tx = pool.begin().await?;
    let order = orders::insert(&mut tx, &inbox, "a bell").await?;
    orders::count_payment(&mut tx, order).await?;
    tx.commit().await?;
    let id = MessageId::new("payment-2")?;
    for _delivery in 0..2 {
        let outcome = inbox.process(id, async |tx| orders::count_payment(tx, order).await);
        assert!(outcome.await?.may_acknowledge());
    }
    assert_eq!(count(&pool, "orders WHERE payments = 2").await, 1);
    Ok(())
}

#[actix_web::test]
async fn sqlx_migrates_with_a_script_that_needs_no_server() -> Result {
    let script = PostgresInbox::new(PgPool::connect_lazy_with(Default::default())).setup_sql();
    let migrations = tempfile::tempdir()?;
    std::fs::write(migrations.path().join("1_inbox.sql"), script)?;

    let server = Postgres::start();
    let pool = PgPool::connect(&server.url()).await?;
    Migrator::new(migrations.path()).await?.run(&pool).await?;
    pool.execute(orders::TABLES).await?;
    let mails = Inbox::new(PostgresInbox::new(pool.clone()), "mails")?;
    orders::insert(&mut *pool.acquire().await?, &mails, "a bell").await?;
    assert_eq!(mails.count_pending().await?.waiting, 1);
    Ok(())
}

const NEWSLETTER: &str = "SELECT count(inbox_enqueue('mails', 'issue-7-to-' || id, 'mail', email)) FROM subscribers";

#[actix_web::test]
async fn one_statement_enqueues_for_each_row_and_the_kit_drains_the_queue() -> Result {
    let server = Postgres::start();
    let pool = PgPool::connect(&server.url()).await?;
    let mails = open(&pool).await?;
    pool.execute("CREATE EXTENSION pgcrypto; CREATE TABLE subscribers (id serial, email text)")
        .await?;
    let subscribe = "INSERT INTO subscribers (email) SELECT n || '@example.com' FROM generate_series(1, $1) n";

    pool.execute(sqlx::query(subscribe).bind(20)).await?;
    pool.execute(NEWSLETTER).await?;
    let delivered = TestKit::new(&mails, routes()).deliver([]).await?;
    assert_eq!((delivered.processed, count(&pool, "mails").await), (20, 20));

    // The first subscribers get no second mail.
    pool.execute(sqlx::query(subscribe).bind(100_000)).await?;
    pool.execute(NEWSLETTER).await?;
    assert_eq!(count(&pool, "inbox_pending").await, 100_000);
    Ok(())
}
