//! The functions for plain SQL.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::uuid::Uuid;
use inbox_core::{Enqueued, Inbox, MessageId, NewMessage, Pending, PendingMessage, Priority};
use inbox_test_servers::{postgres_url, unique_name};
use inbox_test_support::eventually;
use sqlx::{query, query_scalar};

use crate::consumer::run_during;
use crate::database::{Database, Store, id};

const HOSTILE: &str = "'); DROP TABLE effects; -- %s %1$s \\ \" $$ é";

/// Extensions belong to a database, so each test has its own.
async fn database(has_pgcrypto: bool) -> (Database, Inbox<Store>, String) {
    let name = unique_name();
    Database::new(1).await.run(&format!("CREATE DATABASE {name}")).await;
    let url = format!("{}/{name}", postgres_url().rsplit_once('/').unwrap().0);
    let database = Database::on(&url, 8).await;
    if has_pgcrypto {
        database.run("CREATE EXTENSION pgcrypto SCHEMA public").await;
    }
    let inbox = database.inbox_with(|builder| builder.sql_functions(true)).await;
    (database, inbox, url)
}

async fn id_in_sql(database: &Database, text: &str) -> sqlx::Result<Uuid> {
    query_scalar("SELECT inbox_message_id($1)")
        .bind(text)
        .fetch_one(&database.pool)
        .await
}

#[tokio::test]
async fn ids_are_those_of_rust_or_refused() {
    let (database, ..) = database(false).await;
    let (uuid, nil) = ("67E55044-10b1-426f-9247-bb680e5fe0c8", Uuid::nil());
    assert_eq!(id_in_sql(&database, uuid).await.unwrap(), id(uuid).as_uuid());
    assert!(
        id_in_sql(&database, "order-17")
            .await
            .unwrap_err()
            .to_string()
            .contains("pgcrypto")
    );

    database.run("CREATE EXTENSION pgcrypto").await;
    let mut texts = Vec::from(["", "order-17", "0", HOSTILE].map(String::from));
    for uuid in [uuid.parse().unwrap(), nil] {
        let urn = uuid.urn().to_string();
        texts.extend([
            uuid.to_string(),
            uuid.simple().to_string(),
            uuid.braced().to_string(),
            urn.to_uppercase(),
            urn,
        ]);
        texts.extend([format!("{uuid}\n"), format!(" {uuid}")]);
    }
    let characters = ('\u{1}'..='\u{ff}')
        .chain('\u{1fff}'..='\u{2060}')
        .chain(['\u{1680}', '\u{3000}', '\u{feff}']);
    texts.extend(characters.map(|character| format!(" {character}")));
    for text in texts {
        let expected = MessageId::new(&text).ok().map(|id| id.as_uuid());
        assert_eq!(id_in_sql(&database, &text).await.ok(), expected, "{text:?}");
    }
}

#[tokio::test]
async fn python_a_trigger_and_rust_keep_one_order_per_key() {
    let (database, inbox, url) = database(true).await;
    let trigger = "
        CREATE TABLE orders (id text, customer text, note text);
        CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM inbox_enqueue('billing', NEW.id, 'orders', NEW.note, ordering_key => NEW.customer); RETURN NULL;
        END $$;
        CREATE TRIGGER announce AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION announce()";
    database.run(trigger).await;
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("enqueue.py"), &url, &database.schema]);
    let mut python = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut input, mut answers) = (
        python.stdin.take().unwrap(),
        BufReader::new(python.stdout.take().unwrap()).lines(),
    );

    let keys = [HOSTILE.to_owned(), "é".repeat(1_500)];
    let messages = (0..90)
        .map(|number| (format!("{number:02} {HOSTILE}"), &keys[number % 2]))
        .collect::<Vec<_>>();
    let done = Mutex::new(Vec::new());
    let consumer = Consumer::new(MemoryBroker::new(), inbox.clone()).run(async |_, message| {
        assert_eq!(message.original_id.as_bytes(), message.payload);
        tokio::time::sleep(Duration::from_millis(10)).await;
        done.lock().unwrap().push(message.original_id.clone());
        Ok::<_, inbox_core::Error>(())
    });
    let write = async {
        // Each message is written twice, by different writers.
        for (turn, (text, key)) in messages.iter().flat_map(|message| [message; 2]).enumerate() {
            let is_new = turn % 2 == 0;
            if turn % 3 == 0 {
                writeln!(input, "{:?}", [text, key, text]).unwrap();
                assert_eq!(answers.next().unwrap().unwrap(), is_new.to_string());
            } else if turn % 3 == 1 {
                let insert = query("INSERT INTO orders VALUES ($1, $2, $1)").bind(text).bind(key);
                insert.execute(&database.pool).await.unwrap();
            } else {
                let (mut tx, message) = (
                    database.pool.begin().await.unwrap(),
                    NewMessage::new(text, &**text).unwrap(),
                );
                let answer = inbox
                    .enqueue(&mut tx, message.subject("orders").ordering_key(*key))
                    .await;
                assert_eq!(answer.unwrap() == Enqueued::New, is_new);
                tx.commit().await.unwrap();
            }
        }
        eventually("all have run", async || {
            database.number("SELECT count(*) FROM inbox_pending").await == 0
        })
        .await;
    };
    run_during(consumer, write).await;
    drop(input);
    assert!(python.wait().unwrap().success());
    let mut done = done.into_inner().unwrap();
    done.sort_by_key(|text| text.as_bytes()[1] % 2);
    let expected = [0, 1].into_iter().flat_map(|first| messages[first..].iter().step_by(2));
    assert_eq!(done, expected.map(|(text, _)| text.clone()).collect::<Vec<_>>());
}

#[tokio::test]
async fn send_stores_what_the_outbox_stores_with_any_search_path() {
    let (database, inbox, _) = database(true).await;
    let (key, long_id) = ("é".repeat(1_500), "x".repeat(256));
    let outboxes = ["billing", "rust"].map(|group| Outbox::new(&inbox.for_group(group).unwrap()).unwrap());
    let mut tx = database.pool.begin().await.unwrap();
    query("SET LOCAL search_path = ''").execute(&mut *tx).await.unwrap();
    let send = format!(
        "SELECT {}.inbox_send('billing', $1, $2, $3::bytea, $4, jsonb_build_object('inbox-key', 'x', $2, $2), '1 hour')",
        database.schema
    );
    let send = query(sqlx::AssertSqlSafe(send))
        .bind(&long_id)
        .bind(HOSTILE)
        .bind([0_u8, 255])
        .bind(&key);
    send.execute(&mut *tx).await.unwrap();
    let message = NewMessage::new(&long_id, [0, 255])
        .unwrap()
        .subject(HOSTILE)
        .header(HOSTILE, HOSTILE);
    outboxes[1].send(&mut tx, message.ordering_key(key)).await.unwrap();
    tx.commit().await.unwrap();

    let stored = async |outbox: &Outbox<Store>| {
        let key = outbox.inbox().key(id(&long_id));
        let mut found: PendingMessage = inbox.store().find_pending(&key).await.unwrap().unwrap();
        assert_eq!(found.message.headers.get("Inbox-Outbox"), Some(key.group().as_str()));
        found.message.headers.remove("Inbox-Outbox");
        let mut headers = found.message.headers.iter().collect::<Vec<_>>();
        headers.sort_unstable();
        found.message.headers = headers.into_iter().collect();
        let delay = found
            .available_at
            .unwrap()
            .duration_since(found.created_at)
            .unwrap_or_default();
        ((found.message, found.ordering_key), (delay.as_secs() + 30) / 60)
    };
    assert_eq!(stored(&outboxes[0]).await, (stored(&outboxes[1]).await.0, 60));
}

#[tokio::test]
async fn priority_chooses_the_lane_that_rust_chooses() {
    let (database, inbox, _) = database(true).await;
    let outbox = Outbox::new(&inbox).unwrap();
    for (function, inbox) in [("enqueue", &inbox), ("send", outbox.inbox())] {
        for priority in Priority::ALL {
            let name = priority.as_str();
            let call = format!("SELECT inbox_{function}('billing', '{name}', 's', 'p', priority => '{name}')");
            database.run(&call).await;
            let in_rust = NewMessage::new(name, "p").unwrap().priority(priority);
            let stored = inbox.find_pending(id(name)).await.unwrap().unwrap();
            assert_eq!(stored.lane, in_rust.into_pending(inbox.group().clone()).0.lane);
        }
    }
}

#[tokio::test]
async fn bad_input_is_refused_and_stores_nothing() {
    let (database, inbox, _) = database(true).await;
    let _lease = inbox
        .store()
        .acquire(&inbox.key(id("leased")), Duration::from_hours(1))
        .await
        .unwrap();
    for (call, text) in [
        ("enqueue('', 'a', 's', 'p')", "consumer group"),
        ("enqueue(E'a\\n', 'a', 's', 'p')", "consumer group"),
        ("send(NULL, 'a', 's', 'p')", "consumer group"),
        ("enqueue('billing', NULL, 's', 'p')", "message id"),
        ("enqueue('billing', 'a', 's', NULL)", "payload"),
        ("enqueue('billing', 'a', 's', 'p', delay => '-1 s')", "delay"),
        ("enqueue('billing', 'a', 's', 'p', headers => '[]')", "headers"),
        ("send('billing', 'a', 's', 'p', headers => '[]')", "headers"),
        (
            "send('billing', 'a', 's', 'p', headers => '{\"a\": [\"b\"]}')",
            "headers",
        ),
        ("enqueue('billing', 'a', 's', 'p', priority => 'urgent')", "priority"),
        ("send('billing', 'a', ' ', 'p')", "subject"),
        ("enqueue('billing', 'leased', 's', 'p')", "lease"),
    ] {
        let called = sqlx::raw_sql(sqlx::AssertSqlSafe(format!("SELECT inbox_{call}")));
        let error = called.execute(&database.pool).await.unwrap_err().to_string();
        assert!(error.contains("inbox: ") && error.contains(text), "{call}: {error}");
    }
    assert_eq!(database.counts().await.0, 0);
}

#[tokio::test]
async fn script_installs_them_for_any_name_and_a_role_without_ownership_can_set_up() {
    let database = Database::new(2).await;
    let builder = Store::builder(database.pool.clone()).sql_functions(true);
    let script = builder.table("a'\"%1$s $inbox$\\").build().unwrap().setup_sql();
    database.run(&script).await;
    database.run(&script).await;
    let call = r#"SELECT "a'""%1$s $inbox$\_send"('billing', md5('')::uuid::text, 's', 'p')::int::bigint"#;
    assert_eq!((database.number(call).await, database.number(call).await), (1, 0));

    database.inbox_with(|builder| builder.sql_functions(true)).await;
    let pool = sqlx::PgPool::connect(&database.application().await).await.unwrap();
    let store = Store::builder(pool.clone()).sql_functions(true).build().unwrap();
    Inbox::new(store, "billing").unwrap().setup().await.unwrap();
    for is_new in [true, false] {
        let call = query_scalar::<_, bool>("SELECT inbox_enqueue('billing', md5('')::uuid::text, 's', 'p')");
        assert_eq!(call.fetch_one(&pool).await.unwrap(), is_new);
    }
}
