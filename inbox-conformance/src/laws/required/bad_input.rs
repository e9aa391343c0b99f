//! Tests that an invalid table name is never executed as SQL, and that the error message shows the name.

use inbox_core::{Error, ErrorKind};

use crate::context::{Check, Context, describe, expect};
use crate::gap::Hook;

/// Names for a table or key prefix that are malicious, unusual or invalid.
const NAMES: &[&str] = &[
    "",
    "a\0b",
    "a\nb",
    "x\"; DROP TABLE inbox_events; --",
    "x'; DROP TABLE inbox_events; --",
    "\"quoted\"",
    "with-dash",
    "no_such_schema.events",
    "Capitals",
    "select",
    "caf\u{e9}",
    "{braces}",
    "star*",
    "back\\slash",
];

pub(crate) async fn law(cx: &Context) -> Check {
    let ordinary = cx.consumer("bad_input").await?;
    let id = cx.new_id();
    ordinary.expect_new(id).await?;
    let long = "n".repeat(300);
    for &name in NAMES.iter().chain([&&*long]) {
        cx.case(
            format!("a store with the table name or key prefix {name:?}"),
            "the store neither validates nor quotes the name before using it in statements",
        );
        let connected = match cx.fixture().connect_named(name).await {
            None => return Err(cx.cannot_verify(Hook::ConnectNamed, "a table name is executed as part of a statement")),
            Some(Ok(store)) => store.setup().await.map(|()| store),
            Some(Err(error)) => Err(error),
        };
        match connected {
            Ok(store) => cx.consumer_of(store, "bad_input").expect_new(cx.new_id()).await?,
            Err(error) => expect_rejected(name, &error)?,
        }
    }
    cx.case(
        format!("message {id}, processed before stores with malicious names were opened"),
        "a name was executed as part of a statement, or stores with different names share a table",
    );
    ordinary.expect_duplicate(id).await.map(drop)
}

fn expect_rejected(name: &str, error: &Error) -> Check {
    // The error may contain only the beginning of a long name, and may escape it.
    let head: String = name.chars().take(12).collect();
    let text = error.to_string();
    let escaped = format!("{head:?}");
    let shown = text.contains(&head) || text.contains(escaped.trim_matches('"'));
    expect(
        error.kind() == ErrorKind::InvalidInput && shown,
        "a working store, or an `ErrorKind::InvalidInput` error whose message contains the name",
        describe(error),
    )
}
