//! Wrong arguments, and stores that do not work.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Stdio;

use inbox::postgres::sqlx::{AssertSqlSafe, Connection, PgConnection, raw_sql};
use inbox_test_servers::{free_port, postgres_url, redis_url, unique_name};

use crate::store::{Ran, Store, block_on, dead, inbox};

#[test]
fn passwords_are_never_printed() {
    let closed = format!("127.0.0.1:{}", free_port());
    let urls = [
        "postgres://u:s3cret@CLOSED/db",
        "mysql://u:s3cret@CLOSED/db",
        "postgres://u:s3cret@host:port/db",
        "postgres://u:s3cret@CLOSED/db?sslmode=s",
        "postgres://CLOSED/db?password=s3cret",
        "redis://:s3cret@CLOSED/",
        "redis://:s3cret@CLOSED/database",
        "u:s3cret@host",
        "host=h password=s3cret",
    ];
    for url in urls {
        let url = &*url.replace("CLOSED", &closed);
        let option = format!("--store={url}");
        let misspelled = format!("--stor={url}");
        let without_value = format!("--json={url}");
        let commands = [
            vec!["stats", "--store", url],
            vec![&option, "check"],
            vec!["exec", &option, "id", "true"],
            vec!["stats", url],
            vec![url],
            vec!["stats", &misspelled],
            vec!["stats", &without_value],
        ];
        for arguments in commands {
            let ran = Ran::new(inbox(&arguments).output().unwrap());
            assert!(ran.code != Some(0) && !ran.stderr.is_empty(), "{arguments:?}: {ran:?}");
            assert!(
                !ran.stderr.contains("s3cret") && !ran.stdout.contains("s3cret"),
                "{arguments:?}: {ran:?}"
            );
        }
        let help = Ran::new(inbox(["stats", "--help"]).env("INBOX_STORE", url).output().unwrap()).success();
        assert!(!help.contains("s3cret"), "{help}");
    }
}

#[test]
fn empty_password_does_not_hide_the_error() {
    let ran = Ran::new(inbox(["ui", "--password="]).output().unwrap());
    ran.fails(2, "unexpected argument '--password' found");
}

#[test]
fn wrong_values_are_explained() {
    for (arguments, text) in [
        (["show", ""], "invalid value '' for '<ID>': it is blank"),
        (["ui", "--listen=8080"], "such as 127.0.0.1:8080"),
        (["purge", "--older-than=30"], "write an age such as 30d"),
        (["list", "--limit=0"], "0 is not in 1.."),
    ] {
        Ran::new(inbox(arguments).output().unwrap()).fails(2, text);
    }
}

#[test]
fn wrong_stores_are_explained() {
    let fails = |url: &str, code, text: &str| Store::new(url.into()).run(["stats"]).fails(code, text);
    fails("", 2, "no store specified; set INBOX_STORE or --store");
    fails(
        "oracle://host/db",
        2,
        "invalid store URL: unknown scheme; use postgres://",
    );
    fails("postgres://host:port/db", 2, "invalid port number");
    fails("sqlite:", 2, "it has no path");
    let closed = format!("127.0.0.1:{}", free_port());
    for (scheme, name) in [("postgres", "PostgreSQL"), ("redis", "Redis")] {
        let text = format!("could not connect to {name} at {closed}: ");
        fails(&format!("{scheme}://{closed}/0"), 1, &text);
    }
    fails(
        &format!("{}_missing", postgres_url()),
        1,
        r#"database "postgres_missing" does not exist"#,
    );

    let store = Store::new(String::new());
    let path = store.path("typo.db");
    fails(
        &format!("sqlite:{}", path.display()),
        1,
        "typo.db does not exist; check the path",
    );
    assert!(!path.exists());
    std::fs::write(&path, "this is not a database, but a text of some length").unwrap();
    fails(&format!("sqlite://{}", path.display()), 1, "file is not a database");
}

/// Servers that accept connections and never answer, and servers that do not understand TLS.
#[test]
fn servers_that_do_not_answer_are_reported() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let confused = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = confused.local_addr().unwrap();
    std::thread::spawn(move || {
        for connection in confused.incoming() {
            let mut connection = connection.unwrap();
            // To PostgreSQL's clients, this means that the server supports TLS.
            let _ = connection
                .read_exact(&mut [0; 8])
                .and_then(|()| connection.write_all(b"S"));
            let _ = connection
                .read(&mut [0; 100])
                .and_then(|_| connection.write_all(b"no TLS"));
        }
    });
    let silent = silent.local_addr().unwrap();
    let urls = [
        format!("postgres://{silent}/db"),
        format!("redis://{silent}/"),
        format!("postgres://{address}/db?sslmode=require"),
        format!("rediss://{address}/"),
    ];
    let start = |url| {
        inbox(["stats", "--store", url])
            .stderr(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let processes: Vec<_> = urls.iter().map(|url| start(url)).collect();
    for process in processes {
        Ran::new(process.wait_with_output().unwrap()).fails(1, "could not connect to ");
    }
}

#[test]
fn a_role_that_can_only_read_sees_everything() {
    let store = Store::postgres();
    store.process("billing", &["a"]);
    store.park("billing", vec![dead("b", "x")]);
    let role = unique_name();
    let sql = format!(
        "CREATE ROLE {role} LOGIN; GRANT SELECT ON {0}, {0}_pending TO {role}; REVOKE CREATE ON SCHEMA public FROM PUBLIC",
        store.table
    );
    block_on(async {
        let mut connection = PgConnection::connect(&store.url).await.unwrap();
        raw_sql(AssertSqlSafe(sql)).execute(&mut connection).await.unwrap();
    });
    let url = store.url.replacen("postgres@", &format!("{role}@"), 1);
    let reader = Store { url, ..store };
    assert_eq!(reader.run(["stats", "--json"]).json()[0]["dead"], 1);
    assert_eq!(reader.run(["pending", "list", "--json"]).json().len(), 1);
    assert!(
        reader
            .run(["show", "a"])
            .success()
            .starts_with("billing: processed at ")
    );
    reader.run(["pending", "retry", "b"]).fails(1, "was denied: ");
    reader
        .run(["forget", "a"])
        .fails(1, "grant SELECT, INSERT, UPDATE and DELETE on them");
    assert_eq!(reader.run(["check"]).code, Some(4));
    let setup = reader.run(["setup", "--table", "other"]);
    assert_eq!(setup.code, Some(1));
    assert!(
        setup.stderr.contains("run the following SQL as a privileged role"),
        "{setup:?}"
    );
    assert!(setup.stderr.contains("\nCREATE TABLE"), "{setup:?}");
}

#[test]
fn a_closed_pipe_ends_the_output_silently() {
    let store = Store::new(redis_url());
    store.process("billing", &["a"]);
    for arguments in [
        vec!["stats"],
        vec!["stats", "--json"],
        vec!["completions", "bash"],
        vec!["--help"],
    ] {
        let mut process = store
            .inbox(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        drop(process.stdout.take());
        let ran = Ran::new(process.wait_with_output().unwrap());
        assert_eq!((ran.code, &*ran.stderr), (Some(0), ""));
    }
}

#[test]
fn completions_are_valid_scripts() {
    let script = Ran::new(inbox(["completions", "bash"]).output().unwrap()).success();
    assert!(script.contains("--older-than") && !script.contains("become-command"));
}
