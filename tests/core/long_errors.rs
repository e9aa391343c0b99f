//! New errors are cut, and operators cope with the long ones that earlier versions have stored.

use std::sync::atomic::{AtomicUsize, Ordering};

use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox, Message, PendingFilter, PendingMessage, PendingState, Result};

use crate::operators::park;
use crate::store::{id, ids};

const LONGEST: usize = 4_096;

/// The phrases that tell an operator whether to retry.
const SIGNS: [&str; 2] = [
    "the message can never be processed",
    "effects of this message may be stored, so check them before you retry it",
];

/// One of the phrases by which earlier versions stored that a message may have effects.
const OLD_SIGN: &str = "; the other commands ran";

fn error(text: String) -> Error {
    Error::new(ErrorKind::Handler, text)
}

fn dead(error: String) -> PendingMessage {
    let group = "billing".try_into().unwrap();
    let mut dead = PendingMessage::new(group, Message::new(id("a"), ""), PendingState::Dead);
    dead.error = error;
    dead
}

#[test]
fn cut_error_keeps_its_beginning_its_root_cause_and_its_end() {
    let lengths = [0, 380, 440, 1_000, 5_000, 50_000];
    for before in lengths {
        for within in lengths {
            let root = error(format!("HTTP 503 {} try later", "📦".repeat(within)));
            let outer = error(format!("cannot bill {}", "📦".repeat(before))).with_source(root);
            let whole = format!("{outer:#}");
            let text = outer.stored_text();
            assert!(text.len() <= LONGEST && text == outer.details());
            assert_eq!(text == whole, whole.len() <= LONGEST);
            assert!(text.starts_with("cannot bill") && text.contains("HTTP 503") && text.ends_with("try later"));
            assert!(!dead(text).may_have_effects());

            let marked = outer.with_possible_effects().stored_text();
            assert!(marked.len() <= LONGEST && marked.contains("HTTP 503"));
            assert!(dead(marked).may_have_effects());
        }
    }
}

#[test]
fn signs_survive_wherever_they_are() {
    for position in (0..8_000).step_by(19) {
        for signs in SIGNS.chunks(1).chain([&SIGNS[..]]) {
            let mut whole = "x".repeat(8_000);
            whole.insert_str(position, &signs.concat());
            let text = error(whole).with_source("y".repeat(2_000)).stored_text();
            assert!(text.len() <= LONGEST);
            for sign in SIGNS {
                assert_eq!(text.contains(sign), signs.contains(&sign), "{sign} at {position}");
            }
        }
    }
}

#[test]
fn quoted_value_of_any_length_has_one_pattern_whether_it_is_cut_or_not() {
    for length in [1, 2_000, 20_000] {
        for shift in 0..12 {
            let value = format!("{0}{1}{0}", "x".repeat(shift), r#"{"a":"ä"}"#.repeat(length));
            let whole = format!("invalid type: string {value:?}, expected a number");
            for text in [error(whole.clone()).stored_text(), whole] {
                assert_eq!(
                    dead(text).error_pattern(),
                    r#"invalid type: string "*", expected a number"#
                );
            }
        }
    }
}

#[derive(Default)]
struct Pages(AtomicUsize);

impl Hook<MemoryInbox> for Pages {
    async fn around<T: Send>(
        &self,
        _: &MemoryInbox,
        _: Call,
        work: impl Future<Output = Result<T>> + Send,
    ) -> Result<T> {
        self.0.fetch_add(1, Ordering::Relaxed);
        work.await
    }
}

#[tokio::test]
async fn long_stored_errors_are_read_in_smaller_pages_and_stay_whole() {
    for (bytes, pages) in [(20_000, 2), (200_000, 4)] {
        let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
        let text = format!("refused \"{0}{OLD_SIGN}{0}\"", "x".repeat(bytes / 2));
        for id in ids(160) {
            park(&inbox, id, PendingState::Dead, &text).await;
        }
        let counted = inbox.with_store(Hooked {
            store: inbox.store().clone(),
            hook: Pages::default(),
        });
        let groups = counted.group_errors(&PendingFilter::new(), 1).await.unwrap().groups;
        assert_eq!((&*groups[0].pattern, groups[0].count), ("refused \"*\"", 160));
        assert_eq!(counted.store().hook.0.load(Ordering::Relaxed), pages);

        let filter = PendingFilter::new().error_group(&groups[0].pattern);
        let found = inbox.search(&filter, None, 1).await.unwrap();
        assert!(found[0].error == text && found[0].may_have_effects());
    }
}
