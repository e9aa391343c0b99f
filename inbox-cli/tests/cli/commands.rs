//! Commands that read and change messages.

use std::io::Read;
use std::process::Stdio;
use std::time::Duration;

use inbox::sqlite::SqliteInbox;
use inbox::sqlite::rusqlite::Connection;
use inbox::{Error, Inbox, MessageId, PendingState, Transactions};
use inbox_test_support::OneMessage;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::on_each_store;
use crate::page::Page;
use crate::store::{Ran, Store, block_on, dead, failed};

on_each_store! {
    stats_counts_the_messages_of_each_group,
    show_tells_what_happened,
    list_shows_pending_messages,
    retry_by_error_accepts_a_printed_line,
    retry_and_discard_change_certain_messages,
    discarding_all_needs_confirmation,
    purge_deletes_only_old_records,
    forget_deletes_one_record,
    check_and_setup,
    hostile_messages_are_harmless,
    the_page_is_served,
}

fn stats_counts_the_messages_of_each_group(store: &Store) {
    assert_eq!(store.run(["stats"]).success(), "No messages have been processed yet.\n");
    assert!(store.run(["stats", "--json"]).json().is_empty());

    store.process("mail", &["a"]);
    store.process("billing", &["a", "b", "c"]);
    store.park(
        "billing",
        vec![dead("d", "boom"), failed("e", PendingState::Waiting, "boom")],
    );
    let stats = store.run(["stats", "--json"]).json();
    let fields =
        |index: usize| ["group", "done", "waiting", "running", "dead"].map(|field| stats[index][field].clone());
    assert_eq!(fields(0), [json!("billing"), json!(3), json!(1), json!(0), json!(1)]);
    assert_eq!(fields(1), [json!("mail"), json!(1), json!(0), json!(0), json!(0)]);
    let minute = ["per_minute", "done_per_minute", "failed_per_minute"].map(|field| stats[0][field].clone());
    assert_eq!(minute, [5, 3, 2]);
    assert!(stats[0]["oldest_dead"].as_str().unwrap().ends_with('Z'), "{stats:?}");
    assert_eq!(stats[0]["oldest_running"], json!(null));

    let text = store.run(["stats"]).success();
    assert!(text.starts_with("GROUP    DEAD    WAITING "), "{text}");
    assert!(text.contains("  3 done, 2 failed\n"), "{text}");
    assert!(
        text.contains("\nbilling  1 (") && text.contains("pending list --by-error"),
        "{text}"
    );
    assert_eq!(store.run(["stats", "--group", "mail", "--json"]).json().len(), 1);
    store
        .run(["stats", "--group", "Mail"])
        .fails(3, "there is no group Mail; the groups are: billing, mail");
}

fn show_tells_what_happened(store: &Store) {
    store.process("mail", &["order-17"]);
    let mut retry = failed("order-18", PendingState::Waiting, "timeout\ndetails");
    retry.notes = r#"{"source":"topic orders"}"#.into();
    store.park("billing", vec![dead("order-17", "no such customer"), retry]);
    let uuid = MessageId::new("order-17").unwrap().to_string();
    for id in ["order-17", &uuid] {
        let text = store.run(["show", id]).success();
        let first_line = "billing: dead letter after 2 attempts; it was stored at 2";
        assert!(text.starts_with(first_line), "{text}");
        assert!(text.contains("\nmail: processed at 2"), "{text}");
        assert!(
            text.contains("error      no such customer\n  try again  inbox pending retry order-17\n"),
            "{text}"
        );
        assert!(text.contains("  \"cents\":12345678901234567890\n"), "{text}");
    }
    let text = store.run(["show", "order-18"]).success();
    assert!(text.starts_with("billing: waiting for attempt 3 at 2"), "{text}");
    assert!(text.contains("  source     topic orders\n"), "{text}");
    for command in ["show order-18 --json", "pending export order-18"] {
        assert_eq!(store.shell(command).json()[0]["source"], "topic orders");
    }

    let json = store.run(["show", "order-17", "--json"]).json();
    assert_eq!((&json[0]["state"], &json[1]["state"]), (&json!("dead"), &json!("done")));
    assert_eq!(json[0]["headers"], json!([["Nats-Msg-Id", "order-17"]]));
    assert!(json[1]["processed_at"].is_string() && json[1]["message_id"] == "order-17");

    assert_eq!(
        store.run(["show", "order-17", "--payload"]).success(),
        json[0]["payload"].as_str().unwrap()
    );
    store
        .run(["show", "order-19"])
        .fails(3, "the message order-19 is unknown; check the spelling");
    store
        .run(["show", "billing"])
        .fails(3, "billing is a consumer group, and not the id of a message");
    store
        .run(["show", "order-17", "--payload", "--group", "mail"])
        .fails(3, "the payload of order-17 is not stored");

    // If several groups have the message, the hints say which one, and its content is shown once.
    store.park("stock", vec![dead("order-17", "no such customer")]);
    let text = store.run(["show", "order-17"]).success();
    for group in ["billing", "stock"] {
        let hint = format!("inbox pending retry order-17 --group {group}\n");
        assert!(text.contains(&hint), "{text}");
    }
    assert_eq!(text.matches("orders.created").count(), 1, "{text}");
}

fn list_shows_pending_messages(store: &Store) {
    store.process("mail", &["x"]);
    assert_eq!(store.run(["pending", "list"]).success(), "No messages.\n");
    store.park(
        "billing",
        vec![
            dead("a", "boom"),
            failed("b", PendingState::Waiting, "timeout"),
            dead("$(reboot)", ""),
        ],
    );
    let list = store.run(["pending", "list", "--json"]).json();
    assert_eq!(list.len(), 3);
    let waiting = list.iter().find(|message| message["message_id"] == "b").unwrap();
    let uuid = MessageId::new("b").unwrap().to_string();
    assert!(waiting["available_at"].is_string() && waiting["created_at"].is_string());
    assert_eq!(
        *waiting,
        json!({
            "id": uuid, "message_id": "b", "group": "billing", "state": "waiting", "attempts": 2, "error": "timeout",
            "is_scheduled": false, "subject": "orders.created", "available_at": waiting["available_at"], "created_at": waiting["created_at"],
            "blocks_key": false, "waits_for": null, "priority": "normal", "progress": null,
        })
    );
    assert_eq!(store.run(["pending", "list", "--dead", "--json"]).json().len(), 2);
    assert_eq!(store.run(["pending", "list", "--running", "--json"]).json().len(), 0);

    // Nobody should copy this id into a shell.
    let text = store.run(["pending", "list", "--dead"]).success();
    let uuid = MessageId::new("$(reboot)").unwrap().to_string();
    assert!(text.contains(&uuid) && !text.contains("reboot"), "{text}");

    let text = store.run(["pending", "list", "--waiting"]).success();
    let columns: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(
        (&columns[..3], &columns[4..]),
        (
            &["b", "billing", "waiting"][..],
            &["59m", "orders.created", "timeout"][..]
        )
    );

    let cut = store.run(["pending", "list", "--limit", "2", "--json"]);
    assert_eq!(
        (cut.stdout.lines().count(), &*cut.stderr),
        (2, "inbox: there are more messages; use --limit\n")
    );
}

fn retry_by_error_accepts_a_printed_line(store: &Store) {
    let customer = |number| {
        dead(
            &format!("order-{number}"),
            &format!("customer {number}'s \u{1b}[31m \"name\"\nis empty"),
        )
    };
    store.park(
        "billing",
        vec![
            customer(1001),
            customer(1002),
            dead("a", "timeout"),
            dead("b", "a timeout occurred"),
        ],
    );
    let text = store.run(["pending", "list", "--by-error"]).success();
    let line = text.lines().nth(1).unwrap();
    let error = r#"customer *'s \u001b[* "*""#;
    assert!(
        line.starts_with("2 ") && line.ends_with(&format!("  billing  {error}")),
        "{text}"
    );

    // The hint is a command for the shell.
    let hint = text.lines().last().unwrap().split_once("inbox ").unwrap().1;
    let mut shell = std::process::Command::new("sh");
    shell
        .arg("-c")
        .arg(format!("{} {hint} --no-wait", env!("CARGO_BIN_EXE_inbox")));
    shell.env("INBOX_STORE", &store.url).env("INBOX_TABLE", &store.table);
    assert_eq!(
        Ran::new(shell.output().unwrap()).success(),
        "billing: 2 messages retried\n"
    );
    store
        .run(["pending", "retry", "--error", "'s"])
        .fails(3, "no dead letter has this error, but 2 waiting messages do");
    let again = store.run(["retry", "--error", "'s", "--waiting", "--no-wait"]);
    assert_eq!(again.success(), "billing: 2 messages retried\n");
    store
        .run(["pending", "retry", "--error", "typo"])
        .fails(3, "no dead letter has this error; ");

    let discarded = store
        .run(["pending", "discard", "--error", " timeout ", "--yes", "--json"])
        .json();
    assert_eq!(
        discarded,
        [json!({"group": "billing", "result": "discarded", "count": 2})]
    );
    assert_eq!(
        store.run(["pending", "retry", "--all"]).success(),
        "There are no dead letters.\n"
    );
    store.run(["pending", "retry", "--error", " "]).fails(2, "it is blank");
}

fn retry_and_discard_change_certain_messages(store: &Store) {
    store.process("billing", &["done"]);
    store.park(
        "billing",
        vec![
            dead("a", "x"),
            dead("both", "x"),
            failed("running", PendingState::Running, ""),
        ],
    );
    store.park("mail", vec![dead("b", "x"), dead("both", "x")]);
    store.run(["pending", "retry", "a", "done"]).fails(
        3,
        "nothing was changed, because billing has already processed the message done at 2",
    );
    store
        .run(["pending", "retry", "a", "A"])
        .fails(3, "the message A is unknown; check the spelling");
    store
        .run(["pending", "retry", "both"])
        .fails(2, "billing, mail; choose one with --group");
    assert_eq!(store.run(["pending", "list", "--dead", "--json"]).json().len(), 4);

    assert_eq!(
        store.run(["pending", "retry", "--no-wait", "a", "b"]).success(),
        "billing: 1 message retried\nmail: 1 message retried\n"
    );
    store
        .run(["pending", "retry", "running"])
        .fails(1, "because a consumer is processing it");
    let uuid = MessageId::new("both").unwrap().to_string();
    let discarded = store
        .run(["pending", "discard", &uuid, "--group", "mail", "--json"])
        .json();
    assert_eq!(discarded, [json!({"group": "mail", "result": "discarded", "count": 1})]);
    let waiting = store.run(["pending", "list", "--waiting", "--json"]).json();
    assert_eq!((waiting.len(), &waiting[0]["attempts"]), (2, &json!(0)));
    assert!(
        store
            .run(["show", "both", "--group", "mail"])
            .success()
            .starts_with("mail: discarded at ")
    );
    assert_eq!(
        store.run(["pending", "list", "--group", "mail", "--json"]).json().len(),
        1
    );
    let discarded = store.run(["pending", "list", "--discarded", "--json"]).json();
    assert_eq!((discarded.len(), &discarded[0]["message_id"]), (1, &json!("both")));
    let undone = store.run(["pending", "retry", "both", "--group", "mail", "--no-wait"]);
    assert_eq!(undone.success(), "mail: 1 message retried\n");
}

#[test]
fn retry_reports_the_outcome() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("a", "x"), dead("b", "x")]);
    let start = || {
        let mut retry = store.inbox(["pending", "retry", "a", "b"]);
        let mut retry = retry.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut first = [0; 28];
        retry.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
        assert_eq!(&first, b"billing: 2 messages retried\n");
        retry
    };
    // After Ctrl-C, it reports what it knows.
    let retry = start();
    kill_process(Pid::from_child(&retry), Signal::INT).unwrap();
    assert_eq!(
        Ran::new(retry.wait_with_output().unwrap()).success(),
        "billing: 2 still waiting; is a consumer of this group running?\n"
    );

    let retry = start();
    block_on(async {
        let store = SqliteInbox::builder().table(&store.table).open(store.path("inbox.db"));
        let inbox = Inbox::new(store.await.unwrap(), "billing").unwrap();
        let taken = inbox
            .store()
            .take(inbox.group(), 2, Duration::from_mins(1))
            .await
            .unwrap();
        let [first, second] = &taken[..] else {
            panic!("{taken:?}")
        };
        let mut tx = inbox.store().begin().await.unwrap();
        let settled = inbox.store().settle(&mut tx, &first.key(), first.message.token).await;
        assert!(settled.unwrap().is_some());
        inbox.store().commit(tx).await.unwrap();
        let key = second.key();
        let failed = inbox.store().fail(&key, second.message.token, "new", None);
        assert!(failed.await.unwrap());
    });
    let ran = Ran::new(retry.wait_with_output().unwrap());
    assert_eq!(
        (ran.code, &*ran.stdout, &*ran.stderr),
        (Some(1), "billing: 1 processed, 1 failed again: new\n", "")
    );
}

fn discarding_all_needs_confirmation(store: &Store) {
    store.park("billing", vec![dead("a", "x"), dead("b", "x")]);
    store.run(["pending", "discard", "--all"]).fails(2, "needs --yes");
    let text = store.run(["pending", "discard", "--all", "--yes"]).success();
    assert_eq!(
        text.split_once("To undo it").unwrap().0,
        "billing: 2 messages discarded\n"
    );
    assert_eq!(store.run(["pending", "list"]).success(), "No messages.\n");
}

fn purge_deletes_only_old_records(store: &Store) {
    store.process("billing", &["a", "b"]);
    store.process("mail", &["a"]);
    store.park("mail", vec![dead("b", "x")]);
    let purge = |options: &str, age: &str| {
        let text = store.shell(&format!("purge --older-than {options}")).success();
        assert!(
            text.starts_with(&format!("Records older than {age}, from before 2")),
            "{text}"
        );
        text.split_once('\n').unwrap().1.to_owned()
    };
    assert_eq!(
        purge("30D", "30 days"),
        "billing: 0 records deleted\nmail: 0 records deleted\n"
    );
    assert_eq!(
        purge("1ms --dry-run", "1 millisecond"),
        "billing: 2 records would be deleted\nmail: 1 record would be deleted\n"
    );
    let purged = store
        .run(["purge", "--older-than", "1ms", "--group", "billing", "--json"])
        .json();
    let cutoff = purged[0]["cutoff"].as_str().unwrap();
    assert_eq!(
        purged,
        [json!({
            "group": "billing", "records": 2, "deleted": true, "older_than": "1 millisecond", "cutoff": cutoff,
            "delay_seconds": 0,
        })]
    );
    store
        .run(["purge", "--older-than", "0s"])
        .fails(2, "would be processed again");
    assert_eq!(store.run(["stats", "--json"]).json()[0]["done"], 1);
}

fn forget_deletes_one_record(store: &Store) {
    store.process("billing", &["a", "b"]);
    store.park("billing", vec![dead("c", "x")]);
    let text = store.run(["forget", "a"]).success();
    assert_eq!(
        text,
        "a: forgotten. If it is delivered again, billing will process it again.\n"
    );
    store
        .run(["forget", "a"])
        .fails(3, "no group has processed the message a");
    store.run(["forget", "c"]).fails(1, "the message c is still pending");
    store.run(["show", "a"]).fails(3, "unknown");
}

fn check_and_setup(store: &Store) {
    let sql = store.run(["setup", "--print-sql"]).success();
    assert_eq!(
        store.run(["setup", "--print-sql", "--json"]).json(),
        [json!({"sql": sql})]
    );
    store.run(["setup"]).success();
    assert_eq!(store.run(["check"]).success(), "healthy\n");
    store.park("billing", vec![dead("a", "x")]);
    assert_eq!(
        store.run(["check"]).success(),
        "healthy\n1 dead letter: see `inbox pending list --by-error`\n"
    );
    let mut checked = store.run(["check", "--json"]).json();
    let notes = checked[0].as_object_mut().unwrap().remove("notes");
    assert_eq!(checked, [json!({"healthy": true, "findings": []})]);
    assert!(notes.is_some() || !store.url.starts_with("postgres"));
    if store.is_redis() {
        return;
    }
    let without_tables = ["--table", "missing"];
    let check = store.run(["check"].iter().chain(&without_tables));
    assert_eq!((check.code, &*check.stderr), (Some(4), ""), "{check:?}");
    assert!(
        check.stdout.starts_with("fault: ") && check.stdout.contains("missing"),
        "{check:?}"
    );
    store.run(["stats"].iter().chain(&without_tables)).fails(
        1,
        "or choose the consumer's database and table with --store and --table",
    );
}

#[test]
fn huge_payloads_are_cut() {
    let store = Store::sqlite();
    let deep = |depth| "[".repeat(depth) + &"]".repeat(depth);
    let payloads = [("deep", deep(5_000)), ("long", format!("[{}1]", "1,".repeat(200_000)))];
    let messages = payloads.map(|(id, payload)| {
        let mut message = dead(id, "x");
        message.message.payload = payload.into();
        message
    });
    store.park("billing", messages.into());
    for id in ["deep", "long"] {
        let text = store.run(["show", id]).success();
        assert!(
            text.len() < 100_000 && text.contains("--payload prints everything"),
            "{} bytes",
            text.len()
        );
    }
    assert_eq!(store.run(["show", "deep", "--payload"]).success(), deep(5_000));
}

#[test]
fn retry_is_not_suggested_if_it_cannot_help() {
    let store = Store::sqlite();
    let poison = Error::poison("no amount").to_string();
    store.park("billing", vec![dead("a", &poison), dead("b", &poison), dead("c", " ")]);
    let text = store.run(["pending", "list", "--by-error"]).success();
    assert!(
        text.contains("no amount") && !text.contains("inbox pending retry"),
        "{text}"
    );
    let text = store.run(["show", "a"]).success();
    assert!(
        text.contains("try again  only after you fix the consumer: inbox pending retry a\n"),
        "{text}"
    );
}

#[test]
fn an_error_says_what_was_already_changed() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("a", "x"), dead("b", "x"), dead("c", "x")]);
    let failing = format!(
        "CREATE TRIGGER failing BEFORE UPDATE ON {0}_pending WHEN (SELECT count(*) FROM {0}_pending WHERE state = 'dead') = 2
         BEGIN SELECT RAISE(ABORT, 'no space'); END",
        store.table
    );
    Connection::open(store.path("inbox.db"))
        .and_then(|database| database.execute_batch(&failing))
        .unwrap();
    let retry = store.run(["pending", "retry", "--all"]);
    assert!(
        retry
            .stderr
            .starts_with("inbox: 1 message retried, and then the store failed: "),
        "{retry:?}"
    );
    retry.fails(1, "no space");
}

/// Control characters must not reach the terminal, and every id must be usable.
fn hostile_messages_are_harmless(store: &Store) {
    let long = "x".repeat(10_000);
    let ids = [
        "--all",
        "a\n\u{1b}]0;title\u{7}",
        "\u{9b}31m \u{202e}",
        "'; rm -rf /; '",
        &long,
        "%s %n",
        "ключ",
    ];
    let messages = ids.map(|id| {
        let mut message = dead(id, &format!("\u{1b}[2J{id}"));
        message.message.payload = format!("\u{1b}c\r\n\t{id}").into();
        message.message.subject = id.into();
        message.message.headers.push(id, id);
        message
    });
    store.park("billing \u{202e}", messages.into());
    let is_clean = |text: &str| !text.contains(|c: char| c.is_control() && c != '\n' && c != '\t' || c == '\u{202e}');
    for arguments in [
        ["pending", "list", "--dead"],
        ["pending", "list", "--json"],
        ["pending", "list", "--by-error"],
    ] {
        let text = store.run(arguments).success();
        assert!(is_clean(&text), "{text:?}");
        assert!(text.lines().count() > 4, "{text:?}");
    }
    let listed = store.run(["pending", "list", "--json"]).json();
    for id in ids {
        assert!(listed.iter().any(|message| message["message_id"] == id), "{id:?}");
        for option in ["--group=billing \u{202e}", "--json"] {
            let text = store.run(["show", option, "--", id]).success();
            assert!(is_clean(&text), "{text:?}");
        }
        let payload = store.run(["show", "--payload", "--", id]).success();
        assert_eq!(payload, format!("\u{1b}c\r\n\t{id}"));
    }
    let discarded = store.run(["pending", "discard", "--"].iter().chain(&ids)).success();
    assert!(
        is_clean(&discarded) && discarded.contains("7 messages discarded"),
        "{discarded}"
    );
    let unknown = store.run(["show", "\u{1b}[31m\n"]);
    assert_eq!(unknown.code, Some(3));
    assert!(
        unknown.stderr.contains(r"the message \u001b[31m\u000a is unknown"),
        "{unknown:?}"
    );
}

fn the_page_is_served(store: &Store) {
    store.process("billing", &["a"]);
    let page = Page::serve(store, &[]);
    let response = page.ask("GET /groups", "");
    assert!(
        response.starts_with("HTTP/1.1 200 ") && response.contains("billing"),
        "{response}"
    );
    assert_eq!(page.interrupt(), Some(0));
    store
        .run(["ui", "--listen", "0.0.0.0:0"])
        .fails(2, "the web UI needs a password");
}

/// Its status is unknown, but its record still rejects a request with another body.
#[test]
fn forget_deletes_the_reservation_of_an_http_request() {
    let store = Store::sqlite();
    block_on(async {
        let sqlite = SqliteInbox::builder().table(&store.table).open(store.path("inbox.db"));
        let inbox = Inbox::new(sqlite.await.unwrap(), "api").unwrap();
        let reserve = async |_: &mut _| Ok::<_, Error>("running; owner=1");
        let reserved = inbox.process_with_answer(MessageId::new("a").unwrap(), reserve);
        let _ = reserved.await.unwrap();
    });
    assert_eq!(store.run(["forget", "a", "--json"]).json()[0]["had_record"], true);
    store.run(["forget", "a"]).fails(3, "no group has processed");
}
