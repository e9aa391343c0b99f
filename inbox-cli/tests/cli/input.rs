//! Files and arguments that are too long, or in another encoding.

use std::fs;

use crate::page::Page;
use crate::store::{Store, dead};

fn as_windows_writes(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect()
}

#[test]
fn payload_is_converted_or_refused() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("a", "x")]);
    let repair = |file: Vec<u8>| {
        fs::write(store.path("new"), file).unwrap();
        store.shell("pending repair a --payload new --no-wait")
    };
    repair(b"[\"M\xfcller\"]".into()).fails(2, "the payload is not UTF-8 text");
    for (file, stored) in [(as_windows_writes("[\"ü\"]"), "[\"ü\"]"), ("\u{feff}[1]".into(), "[1]")] {
        repair(file).success();
        assert_eq!(store.shell("show a --payload").success(), stored);
    }
}

#[test]
fn password_is_converted_or_refused() {
    let (store, file) = (Store::sqlite(), "password");
    let serve = |file| store.shell(&format!("ui --listen 127.0.0.1:0 --password-file {file}"));
    for (content, problem) in [
        (&b"s\xe9cret"[..], "the password is not UTF-8 text"),
        (b"a\nb", "one line"),
        (&[b'a'; 5_000], "too long"),
    ] {
        fs::write(store.path(file), content).unwrap();
        serve(file).fails(2, problem);
    }
    serve("/dev/zero").fails(2, "too long");
    fs::write(store.path(file), as_windows_writes("sécret\r\n")).unwrap();
    let page = Page::serve(&store, &["--password-file", store.path(file).to_str().unwrap()]);
    assert!(page.ask("GET /groups", "").starts_with("HTTP/1.1 200"));
}

#[test]
fn refusals_are_short_and_printable() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("a", "x")]);
    let closed = format!("127.0.0.1:{}", inbox_test_servers::free_port());
    for length in [4_000, 50_000] {
        let long = format!("\u{202e}\u{2060}{}", "x".repeat(length));
        for command in [
            "LONG",
            "stats LONG",
            "stats --LONG",
            "stats --json=LONG",
            "stats --group LONG",
            "stats --table LONG",
            "stats --store sqlite:LONG",
            &format!("stats --store postgres://{closed}/db?sslmode=LONG"),
            &format!("stats --store postgres://{closed}/db?LONG=a"),
            "stats --log LONG",
            "show LONG",
            "show --LONG",
            "forget LONG",
            "retry LONG",
            "retry --text LONG",
            "list --since LONG",
            "purge --older-than 1LONG",
            "pending repair a --payload LONG",
            "ui --password-file LONG",
            "exec job LONG",
            "completions LONG",
        ] {
            let ran = store.run(command.split(' ').map(|argument| argument.replace("LONG", &long)));
            assert!(
                ran.code != Some(0) && (1..1_000).contains(&ran.stderr.len()),
                "{command}: {ran:?}"
            );
            assert!(!ran.stderr.contains(['\u{202e}', '\u{2060}']), "{command}: {ran:?}");
        }
    }
}

#[test]
fn invisible_characters_are_escaped_and_can_be_typed() {
    const ID: &str = "a\u{3164}\u{200d}\u{e0041}";
    const SHOWN: &str = r"a\u3164\u200d\udb40\udc41";
    let store = Store::sqlite();
    store.park(ID, vec![dead(ID, ID), dead("b\u{3164}", "x")]);
    for command in [
        "stats",
        "list",
        "list --by-error",
        "list --json",
        "pending export",
        "discard --all --yes --log -",
    ] {
        let ran = store.shell(command);
        let output = ran.stdout + &ran.stderr;
        assert!(output.is_ascii() && output.contains(SHOWN), "{command}: {output}");
    }
    assert!(store.run(["show", SHOWN]).success().is_ascii());
    assert_eq!(store.run(["show", SHOWN, "--json"]).json()[0]["message_id"], ID);
}
