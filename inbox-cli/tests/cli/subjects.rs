//! Counting and selecting messages by subject.

use inbox::{PendingMessage, PendingState};
use serde_json::json;

use crate::on_each_store;
use crate::store::{Store, dead, failed};

on_each_store! {
    waiting_messages_are_counted_by_subject,
    wildcards_select_as_in_routes,
    printed_subject_selects_only_itself,
}

fn about(subject: &str, mut pending: PendingMessage) -> PendingMessage {
    pending.message.subject = subject.into();
    pending
}

/// Stores a dead letter for each subject, with the subject as its id.
fn park_dead(store: &Store, subjects: &[&str]) {
    let messages = subjects.iter().map(|subject| about(subject, dead(subject, "timeout")));
    store.park("jobs", messages.collect());
}

/// Returns the cells of a table, without the column at `age`.
fn cells(table: &str, age: usize) -> Vec<String> {
    let line = |line: &str| {
        let mut cells: Vec<&str> = line.split_whitespace().collect();
        cells.remove(age);
        cells.join(" ")
    };
    table.lines().map(line).collect()
}

pub(crate) fn sorted(store: &Store, options: &str) -> String {
    let listed = store.listed(options);
    let mut ids: Vec<&str> = listed.split(' ').collect();
    ids.sort_unstable();
    ids.join(" ")
}

fn waiting_messages_are_counted_by_subject(store: &Store) {
    let waiting = |(id, subject, error)| about(subject, failed(id, PendingState::Waiting, error));
    let messages = [
        ("a", "export", "timeout"),
        ("b", "mail.welcome", "timeout"),
        ("c", "mail.welcome", ""),
        ("d", "mail.welcome", "timeout"),
        ("e", "", "timeout"),
    ];
    store.park("jobs", messages.map(waiting).into());
    park_dead(store, &["mail.receipt"]);

    let text = store.shell("pending list --by-subject").success();
    assert_eq!(
        cells(&text, 2),
        [
            "COUNT SCHEDULED GROUP SUBJECT",
            "3 1 jobs mail.welcome",
            "1 0 jobs -",
            "1 0 jobs export"
        ]
    );
    assert!(text.contains("OLDEST") && text.contains("s  "), "{text}");
    let oldest = &store.shell("pending list --json --subject mail.welcome").json()[0]["created_at"];
    assert_eq!(
        store
            .shell("pending list --by-subject --subject 'mail.*' --json")
            .json(),
        [json!({
            "group": "jobs", "subject": "mail.welcome", "filter": "mail.welcome", "count": 3, "scheduled": 1,
            "oldest": oldest,
        })]
    );
    let text = store.shell("pending list --by-subject --dead").success();
    assert_eq!(cells(&text, 1), ["COUNT GROUP SUBJECT", "1 jobs mail.receipt"]);
    assert_eq!(
        store.shell("pending list --by-subject --subject sms").success(),
        "No waiting messages.\n"
    );

    let ran = store.shell("pending list --by-subject --limit 1");
    assert_eq!(cells(&ran.stdout, 2)[1..], ["3 1 jobs mail.welcome"]);
    assert_eq!(
        ran.stderr,
        "inbox: not shown: 2 messages with other subjects; use --limit\n"
    );

    let text = store.shell("pending list --dead").success();
    assert_eq!(
        cells(&text, 3),
        [
            "ID GROUP STATE SUBJECT ERROR",
            "mail.receipt jobs dead mail.receipt timeout"
        ]
    );
    assert!(!store.shell("pending list --subject ''").success().contains("SUBJECT"));
}

fn wildcards_select_as_in_routes(store: &Store) {
    park_dead(store, &["mail", "mail.a", "mail.a.b", "mailer.a", "sms.a"]);
    for (pattern, expected) in [
        ("mail", "mail"),
        ("mail.*", "mail.a"),
        ("mail.>", "mail.a mail.a.b"),
        ("*.a", "mail.a mailer.a sms.a"),
        (">", "mail mail.a mail.a.b mailer.a sms.a"),
    ] {
        assert_eq!(sorted(store, &format!("--subject '{pattern}'")), expected, "{pattern}");
    }
    // A route would reject these patterns, so they must not select more than the operator meant.
    for pattern in ["mail*", "mail.>.b"] {
        let ran = store.shell(&format!("pending discard --yes --subject '{pattern}'"));
        assert!(
            ran.code == Some(3) && ran.stderr.contains("is a wildcard only alone"),
            "{ran:?}"
        );
    }
    let preview = store.shell("pending discard --subject 'mail.>' --dry-run").success();
    assert!(
        preview.contains("SUBJECT") && preview.contains("2 messages would be"),
        "{preview}"
    );
    store.shell("pending discard --subject 'mail.>' --yes").success();
    store.shell("pending retry --subject '*.a' --no-wait").success();
    assert_eq!(sorted(store, "--discarded"), "mail.a mail.a.b");
    assert_eq!(sorted(store, "--waiting"), "mailer.a sms.a");
    assert_eq!(store.listed("--dead"), "mail");
}

fn printed_subject_selects_only_itself(store: &Store) {
    park_dead(store, &[">", "mail.*", "mail.a", "mail*"]);
    let text = store.shell("pending list --by-subject --dead").success();
    let counts = store.shell("pending list --by-subject --dead --json").json();
    assert_eq!(counts.len(), 4);
    for (line, count) in text.lines().skip(1).zip(counts) {
        let printed = line.rsplit(' ').next().unwrap();
        assert_eq!(count["filter"], printed);
        let ran = store.run(["pending", "discard", "--yes", "--subject", printed]);
        assert!(ran.stdout.starts_with("jobs: 1 message discarded"), "{ran:?}");
        store
            .run(["show", count["subject"].as_str().unwrap()])
            .success()
            .find("discarded")
            .unwrap();
    }
}
