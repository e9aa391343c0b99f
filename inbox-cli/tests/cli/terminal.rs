//! What differs on a terminal, and Ctrl-C.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use inbox::PendingState;
use inbox::sqlite::rusqlite::Connection;
use inbox_test_servers::Redis;
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};
use serde_json::Value;

use crate::store::{Ran, Store, dead, failed};

/// A terminal with 80 columns that runs a program.
struct Terminal {
    side: File,
    process: Child,
}

impl Terminal {
    fn run(command: &mut Command) -> Self {
        let side = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&side).unwrap();
        unlockpt(&side).unwrap();
        let window = Winsize {
            ws_row: 24,
            ws_col: 80,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        tcsetwinsize(&side, window).unwrap();
        let path = ptsname(&side, Vec::new()).unwrap().into_string().unwrap();
        let open = || Stdio::from(File::options().read(true).write(true).open(&path).unwrap());
        let process = command
            .stdin(open())
            .stdout(open())
            .stderr(open())
            .env("TERM", "xterm")
            .spawn()
            .unwrap();
        // Otherwise, the terminal would stay open after the program has ended.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Self {
            side: side.into(),
            process,
        }
    }

    /// Reads until `text` appears.
    fn wait_for(&mut self, text: &str) -> String {
        let mut output = Vec::new();
        while !String::from_utf8_lossy(&output).contains(text) {
            let mut buffer = [0; 1000];
            let length = self.side.read(&mut buffer).unwrap_or_else(|error| {
                panic!("the program has ended ({error}): {}", String::from_utf8_lossy(&output))
            });
            output.extend(&buffer[..length]);
        }
        String::from_utf8_lossy(&output).into_owned()
    }

    /// Returns the exit code and the remaining output.
    fn finish(mut self) -> (Option<i32>, String) {
        let mut output = Vec::new();
        let _ = self.side.read_to_end(&mut output); // fails when the program ends
        (
            self.process.wait().unwrap().code(),
            String::from_utf8_lossy(&output).into_owned(),
        )
    }
}

#[test]
fn discarding_asks_for_confirmation() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("a", "x"), dead("b", "x")]);
    for (answer, code, result) in [
        ("\n", 1, "nothing was discarded"),
        ("y\n", 0, "billing: 2 messages discarded"),
    ] {
        let mut terminal = Terminal::run(&mut store.inbox(["pending", "discard", "--all"]));
        let question = terminal.wait_for("[y/N]");
        assert!(question.contains("2 messages of billing"), "{question}");
        terminal.side.write_all(answer.as_bytes()).unwrap();
        let (ended, output) = terminal.finish();
        assert!(ended == Some(code) && output.contains(result), "{ended:?} {output}");
    }
}

#[test]
fn messages_that_die_during_the_question_are_not_discarded() {
    let store = Store::sqlite();
    store.park(
        "billing",
        vec![
            failed("older", PendingState::Waiting, "x"),
            dead("a", "x"),
            dead("b", "x"),
        ],
    );
    let mut terminal = Terminal::run(&mut store.inbox(["pending", "discard", "--all"]));
    terminal.wait_for("[y/N]");
    store.let_waiting_die();
    store.park("billing", vec![dead("newer", "x")]);
    terminal.side.write_all(b"y\n").unwrap();
    assert_eq!(terminal.finish().0, Some(0));
    assert_eq!(store.listed("--dead"), "older newer");
}

#[test]
fn purging_young_records_asks_for_confirmation() {
    let store = Store::sqlite();
    store.process("billing", &["a"]);
    let make_older = format!("UPDATE {} SET processed_at = processed_at - 3600000", store.table);
    Connection::open(store.path("inbox.db"))
        .unwrap()
        .execute_batch(&make_older)
        .unwrap();
    let purge = |age| Terminal::run(&mut store.inbox(["purge", "--older-than", age]));
    assert!(purge("6months").finish().1.contains("0 records deleted"));
    for (answer, result) in [("\n", "nothing was deleted"), ("y\n", "1 record deleted")] {
        let mut terminal = purge("6m");
        let question = terminal.wait_for("[y/N]");
        assert!(question.contains("older than 6 minutes, from before 2"), "{question}");
        terminal.side.write_all(answer.as_bytes()).unwrap();
        assert!(terminal.finish().1.contains(result));
    }
}

#[test]
fn resetting_checkpoints_asks_for_confirmation() {
    let store = Store::sqlite();
    crate::checkpoints::write(&store, "billing", "orders/0", true);
    for (answer, result) in [("\n", "nothing was reset"), ("y\n", "billing: 1 checkpoint reset")] {
        let mut terminal = Terminal::run(&mut store.inbox(["checkpoints", "reset", "--group", "billing"]));
        let question = terminal.wait_for("[y/N]");
        assert!(
            question.contains("repeats the effects of all messages of billing"),
            "{question}"
        );
        terminal.side.write_all(answer.as_bytes()).unwrap();
        assert!(terminal.finish().1.contains(result));
    }
}

#[test]
fn output_fits_the_terminal() {
    let store = Store::sqlite();
    let mut message = dead("a", &"long ".repeat(100));
    message.message.payload = b"\x1b[2J".into();
    store.park("billing", vec![message]);
    let (_, output) = Terminal::run(&mut store.inbox(["pending", "list"])).finish();
    assert!(
        output.lines().all(|line| line.chars().count() <= 80) && output.contains('…'),
        "{output}"
    );
    let (code, output) = Terminal::run(&mut store.inbox(["show", "a", "--payload"])).finish();
    assert!(
        code == Some(2) && output.contains("write it to a file") && !output.contains("\x1b[2J"),
        "{output:?}"
    );

    let red = "\x1b[31m1 (";
    assert!(Terminal::run(&mut store.inbox(["stats"])).finish().1.contains(red));
    assert!(
        !Terminal::run(store.inbox(["stats"]).env("NO_COLOR", "1"))
            .finish()
            .1
            .contains(red)
    );
}

#[test]
fn watching_refreshes_in_place() {
    let store = Store::sqlite();
    store.process("billing", &["a"]);
    let mut terminal = Terminal::run(&mut store.inbox(["stats", "--watch"]));
    terminal.wait_for("In parentheses");
    store.process("billing", &["b"]);
    let update = terminal.wait_for("  2 (");
    assert!(update.contains("\x1b[3A") || update.contains("\x1b[1A"), "{update:?}");
    // Programs that a script starts in the background ignore SIGINT.
    kill_process(Pid::from_child(&terminal.process), Signal::TERM).unwrap();
    assert_eq!(terminal.finish().0, None);
}

#[test]
fn watching_continues_after_an_outage() {
    let mut server = Redis::start(&Redis::DURABLE);
    let store = Store::new(server.url());
    store.process("billing", &["a"]);
    let mut watch = store.inbox(["stats", "--watch", "--json"]);
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut output = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut errors = BufReader::new(watch.stderr.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&output.next().unwrap().unwrap()).unwrap();
    assert_eq!(next()["done"], 1);
    server.kill();
    let error = errors.next().unwrap().unwrap();
    assert!(
        error.starts_with("inbox: ") && error.ends_with("; trying again"),
        "{error}"
    );
    server.start_again();
    store.process("billing", &["b"]);
    while next()["done"] != 2 {}
    watch.kill().unwrap();
    watch.wait().unwrap();
}

#[test]
fn an_interrupted_purge_reports_what_it_deleted() {
    const RECORDS: i64 = 20_000;
    let store = Store::sqlite();
    let database = Connection::open(store.path("inbox.db")).unwrap();
    database.busy_timeout(Duration::from_mins(1)).unwrap();
    let fill = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {RECORDS})
         INSERT INTO {0} (event_id, consumer_group, processed_at) SELECT randomblob(16), 'billing', 0 FROM n;
         CREATE TRIGGER slow BEFORE DELETE ON {0} BEGIN
             SELECT count(*) FROM (SELECT 1 FROM {0} LIMIT 1000);
         END",
        store.table
    );
    database.execute_batch(&fill).unwrap();
    let count = || {
        database.query_row(&format!("SELECT count(*) FROM {}", store.table), [], |row| {
            row.get::<_, i64>(0)
        })
    };

    let purge = store
        .inbox(["purge", "--older-than", "1d"])
        .stderr(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let purge = purge.unwrap();
    while count().unwrap() == RECORDS {}
    kill_process(Pid::from_child(&purge), Signal::INT).unwrap();
    let ran = Ran::new(purge.wait_with_output().unwrap());
    let deleted = RECORDS - count().unwrap();
    assert!(deleted < RECORDS);
    ran.fails(
        130,
        &format!("interrupted: {deleted} records deleted; run the command again to continue"),
    );
}
