//! A shop with diesel 2.3 and diesel-async 0.9. It receives a payment twice, and stores one mail.

use std::time::Duration;

use diesel::{ExpressionMethods, QueryDsl};
use diesel_async::pooled_connection::AsyncDieselConnectionManager;
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl, SimpleAsyncConnection};
use inbox::postgres::{PostgresInbox, PostgresTx};
use inbox::{BoxError, Consumer, Inbox, MessageId, NewMessage, Routes};

type Pool = diesel_async::pooled_connection::deadpool::Pool<AsyncPgConnection>;
type Group = Inbox<PostgresInbox<Pool>>;

diesel::table!(payments (id) { id -> Text });
diesel::table!(mails (text) { text -> Text });

const TABLES: &str = "CREATE TABLE IF NOT EXISTS payments (id text); CREATE TABLE IF NOT EXISTS mails (text text)";

/// Claims and enqueues in the application's own transaction.
async fn book_payment(conn: &mut AsyncPgConnection, payments: &Group, mails: &Group, id: &str) -> Result<(), BoxError> {
    let transaction = conn.transaction(async |conn| {
        if !payments.is_duplicate(conn, MessageId::new(id)?).await? {
            diesel::insert_into(payments::table)
                .values(payments::id.eq(id))
                .execute(conn)
                .await?;
            let mail = NewMessage::new(id, "Thank you for your payment.")?.subject("mail");
            mails.enqueue(conn, mail).await?;
        }
        Ok(())
    });
    transaction.await
}

async fn store_mail(tx: &mut PostgresTx<Pool>, text: String) -> Result<(), BoxError> {
    diesel::insert_into(mails::table)
        .values(mails::text.eq(text))
        .execute(tx)
        .await?;
    Ok(())
}

async fn until_empty(group: Group) {
    while group
        .count_pending()
        .await
        .is_ok_and(|counts| counts.waiting + counts.running > 0)
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the numbers of payments and mails.
async fn run(url: &str) -> Result<(i64, i64), BoxError> {
    let pool = Pool::builder(AsyncDieselConnectionManager::new(url))
        .max_size(4)
        .build()?;
    let mut conn = pool.get().await?;
    conn.batch_execute(TABLES).await?;
    let payments = Inbox::new(PostgresInbox::new(pool.clone()), "payments")?;
    let mails = payments.for_group("mails")?;
    payments.setup().await?;
    // With diesel 2.3, this also checks that the server's errors are in English.
    let health = payments.check().await?;
    for finding in health.findings() {
        eprintln!("{}; {}", finding.problem, finding.remedy);
    }

    for _delivery in 0..2 {
        book_payment(&mut conn, &payments, &mails, "payment-17").await?;
    }
    let consumer = Consumer::from_store(mails.clone()).until(until_empty(mails));
    consumer.run_parallel(Routes::new(()).on("mail", store_mail)).await?;

    let payments = payments::table.count().get_result(&mut conn).await?;
    let mails = mails::table.count().get_result(&mut conn).await?;
    Ok((payments, mails))
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let url = std::env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL")?;
    let (payments, mails) = run(&url).await?;
    println!("payments: {payments}, mails: {mails}");
    Ok(())
}

#[tokio::test]
async fn second_delivery_has_no_effect() {
    assert_eq!(run(&inbox_test_servers::postgres_url()).await.unwrap(), (1, 1));
}
