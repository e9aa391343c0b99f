//! Servers that stop answering in the middle of a command.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use inbox_test_servers::{Gateway, Reaction, Traffic};
use url::Url;

use crate::store::{Store, dead};

/// Returns the URL of a proxy that passes on no more requests, on any connection, once one contains `text`.
fn freezing_at(text: &str, url: &str) -> String {
    let (mut url, text) = (Url::parse(url).unwrap(), text.to_owned());
    let gateway = Gateway::before(url.host_str().unwrap(), url.port().unwrap());
    url.set_host(Some("127.0.0.1")).unwrap();
    url.set_port(Some(gateway.port())).unwrap();
    // The proxy cannot read encrypted requests.
    if !url.scheme().starts_with("redis") {
        url.set_query(Some(if url.scheme() == "mysql" {
            "ssl-mode=disabled"
        } else {
            "sslmode=disable"
        }));
    }
    let is_frozen = Arc::new(AtomicBool::new(false));
    gateway.speak(move || {
        let is_frozen = Arc::clone(&is_frozen);
        let text = text.clone();
        move |traffic: Traffic<'_>| {
            is_frozen.fetch_or(traffic.requests(&text), Ordering::SeqCst);
            match traffic {
                Traffic::Request(_) if is_frozen.load(Ordering::SeqCst) => Reaction::Drop,
                _ => Reaction::Forward,
            }
        }
    });
    url.into()
}

/// Runs commands at the same time. Each has a text at which the server freezes, and an exit code.
fn expect_ends(store: &Store, commands: &[(&str, &str, i32)]) {
    thread::scope(|scope| {
        for &(command, text, code) in commands {
            scope.spawn(move || {
                let ran = store.shell(&format!(
                    "--timeout 1s --store '{}' {command}",
                    freezing_at(text, &store.url)
                ));
                assert_eq!(ran.code, Some(code), "{command}: {ran:?}");
                // Redis has a time limit of its own, which can end first on a busy machine.
                assert!(
                    ran.stderr.contains("no response within") || store.is_redis(),
                    "{command}: {ran:?}"
                );
            });
        }
    });
}

#[test]
fn every_command_ends_if_the_server_freezes() {
    let store = Store::postgres();
    store.park("billing", vec![dead("a", "x")]);
    let table = store.table.as_str();
    let commands = [
        ("stats", "billing", 1),
        ("show a", "billing", 1),
        ("pending export", "billing", 1),
        ("checkpoints", "billing", 1),
        ("retry --all", "UPDATE", 1),
        ("forget a", "DELETE", 1),
        ("purge --older-than 30d", "DELETE", 1),
        ("exec job true", table, 125),
        ("check", table, 1),
        ("setup --table frozen", "pg_advisory", 1),
    ];
    expect_ends(&store, &commands);
}

#[test]
fn a_change_ends_if_mysql_or_redis_freezes() {
    for (store, text) in [(Store::mysql(), "UPDATE"), (Store::redis(), "created-dead")] {
        store.park("billing", vec![dead("a", "x")]);
        expect_ends(&store, &[("retry --all", text, 1)]);
        assert_eq!(store.listed("--dead"), "a");
    }
}
