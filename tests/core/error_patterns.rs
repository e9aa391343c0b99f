//! Error patterns for JSON decode errors, which contained the invalid value until version 0.1.8.

use std::time::Duration;

use inbox_core::reading::json_problem;
use inbox_core::{
    ConsumerGroup, Inbox, MemoryInbox, Message, PendingFilter, PendingMessage, PendingState, Transactions,
};
use inbox_test_support::OneMessage;

use crate::store::id;

/// A payload that is not a `u64`, and the cause in its pattern.
const CASES: [(&str, &str); 4] = [
    (r#""a \"b\"""#, r#"invalid type: string "*""#),
    ("-17", "invalid value: integer `*`"),
    ("2.5", "invalid type: floating point `*`"),
    ("true", "invalid type: boolean `*`"),
];

fn pattern(cause: &str) -> String {
    format!("the field `cents` of its JSON is invalid: {cause}, expected * at line * column *")
}

/// Stores two dead letters per case: one with the error text of version 0.1.8, and one with the current text.
async fn dead_letters() -> Inbox<MemoryInbox> {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let mut tx = inbox.store().begin().await.unwrap();
    for (payload, ..) in CASES {
        let error = serde_json::from_str::<u64>(payload).unwrap_err();
        let with_value = format!("the field `cents` of its JSON is invalid: {error}");
        for error in [with_value, json_problem(payload.as_bytes(), &error, Some("cents"))] {
            assert!(inbox.try_claim(&mut tx, id(&error)).await.unwrap().is_new());
            let message = Message::new(id(&error), payload);
            let mut dead = PendingMessage::new(inbox.group().clone(), message, PendingState::Dead);
            dead.error = error;
            inbox.store().park(&mut tx, &dead, Duration::ZERO).await.unwrap();
        }
    }
    inbox.store().commit(tx).await.unwrap();
    inbox
}

#[tokio::test]
async fn pattern_selects_the_dead_letters_of_both_releases() {
    let inbox = dead_letters().await;
    for (payload, cause) in CASES {
        let saved = pattern(cause);
        for filter in [
            PendingFilter::new().error_group(&saved),
            PendingFilter::new().error(&saved),
        ] {
            let found = inbox.search(&filter, None, 10).await.unwrap();
            assert_eq!(found.len(), 2, "{filter:?}");
            for dead in found {
                let whole = inbox.find_pending(dead.message.id).await.unwrap().unwrap();
                assert_eq!(whole.message.payload, payload.as_bytes(), "{filter:?}");
            }
        }
    }
}

/// If a pattern selected more than its group, the group's snapshot would not confirm a bulk retry.
#[tokio::test]
async fn dead_letters_of_both_releases_form_one_group() {
    let inbox = dead_letters().await;
    let groups = inbox.group_errors(&PendingFilter::new(), 10).await.unwrap().groups;
    assert_eq!(groups.len(), CASES.len(), "{groups:#?}");
    for group in groups {
        let filter = PendingFilter::new().error_group(&group.pattern);
        let selection = inbox.select(&filter).await.unwrap();
        assert_eq!((group.count, selection.snapshot()), (2, group.snapshot));
    }
}

/// `unwrap` prints an error's text in quotes. If that text had its own group, the pattern of the other quoted errors
/// would select more dead letters than their group shows.
#[test]
fn quoted_decode_error_stays_in_the_group_of_other_quoted_errors() {
    let group = ConsumerGroup::new("billing").unwrap();
    let mut dead = PendingMessage::new(group, Message::new(id("a"), ""), PendingState::Dead);
    for text in ["timeout", "its JSON is invalid: invalid type: string, expected u64"] {
        dead.error = format!("Error {{ message: {text:?} }}");
        assert_eq!(dead.error_pattern(), r#"Error { message: "*" }"#, "{text}");
    }
}
