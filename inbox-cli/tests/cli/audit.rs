//! Who the audit log names.

use std::fs;

use crate::page::Page;
use crate::store::{Ran, Store, dead};

#[test]
fn only_commands_are_attributed_to_the_os_user() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("a", "no amount"), dead("b", "no amount")]);
    let log = store.path("log");
    let log = log.to_str().unwrap();

    let mut command = store.inbox(["pending", "discard", "a", "--log", log]);
    Ran::new(command.env("SUDO_USER", "ann").output().unwrap()).success();
    let page = Page::serve(&store, &["--log", log]);
    for (request, form) in [
        ("POST /discard", "group=billing&all=dead"),
        ("POST /pause", "group=billing"),
    ] {
        assert!(page.ask(request, form).starts_with("HTTP/1.1 303"));
    }

    let text = fs::read_to_string(log).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert!(lines.len() == 3 && lines[0].contains(r#"user="ann""#), "{text}");
    for line in &lines[1..] {
        assert!(line.contains(r#"via="web UI""#) && !line.contains("user="), "{line}");
    }
}
