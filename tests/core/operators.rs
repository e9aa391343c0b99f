//! `Inbox::stats`, `Inbox::group_errors`, `Inbox::group_subjects`, `Inbox::scan` and `Inbox::retry_outcome`.

use std::time::Duration;

use inbox_core::{
    AfterUpdate, Error, ErrorCount, Inbox, MemoryInbox, Message, MessageId, PendingFilter, PendingMessage,
    PendingState, Transactions, Update,
};
use inbox_test_support::OneMessage;

use crate::store::{id, ids};

const MINUTE: Duration = Duration::from_secs(60);

async fn dead_errors(inbox: &Inbox<MemoryInbox>) -> Vec<ErrorCount> {
    let dead = PendingFilter::new().state(PendingState::Dead);
    inbox.group_errors(&dead, usize::MAX).await.unwrap().groups
}

async fn dead_ids(
    inbox: &Inbox<MemoryInbox>,
    select: impl Fn(&PendingMessage) -> bool,
) -> Result<Vec<MessageId>, Error> {
    let mut scan = inbox.scan(&PendingFilter::new().state(PendingState::Dead));
    let mut selected = Vec::new();
    while let Some(pending) = scan.next().await? {
        selected.extend(select(&pending).then_some(pending.message.id));
    }
    Ok(selected)
}

/// Parks a message whose last attempt failed with `error`.
pub(crate) async fn park(inbox: &Inbox<MemoryInbox>, id: MessageId, state: PendingState, error: &str) {
    let store = inbox.store();
    let mut tx = store.begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id).await.unwrap().is_new());
    let mut message = PendingMessage::new(inbox.group().clone(), Message::new(id, "payload"), state);
    message.error = error.into();
    assert!(store.park(&mut tx, &message, MINUTE).await.unwrap());
    store.commit(tx).await.unwrap();
}

/// Creates an inbox with three dead letters, of which two have similar errors.
async fn with_dead_letters() -> Inbox<MemoryInbox> {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let errors = ["no customer", "order 1017: timeout", "order 1018: timeout"];
    for (id, error) in ids(3).into_iter().zip(errors) {
        park(&inbox, id, PendingState::Dead, error).await;
        inbox.store().advance_clock(MINUTE);
    }
    inbox
}

#[tokio::test(start_paused = true)]
async fn stats_contain_every_group() {
    let billing = with_dead_letters().await;
    let shipping = billing.for_group("shipping").unwrap();
    park(&billing, id("waiting"), PendingState::Waiting, "timeout").await;
    for id in ids(2) {
        let outcome = shipping.process(id, async |_| Ok::<_, Error>(())).await;
        assert!(outcome.unwrap().may_acknowledge());
    }
    let done = billing.process(id("done"), async |_| Ok::<_, Error>(())).await;
    assert!(done.unwrap().may_acknowledge());

    let stats = shipping.stats().await.unwrap();
    let groups: Vec<_> = stats.iter().map(|stats| (stats.group.as_str(), stats.done())).collect();
    assert_eq!(groups, [("billing", 1), ("shipping", 2)]);
    let (records, pending) = (&stats[0].records, &stats[0].pending);
    assert_eq!(records.total, 5);
    assert_eq!(records.per_minute[..5], [2, 1, 1, 1, 0]);
    assert_eq!((pending.waiting, pending.running, pending.dead), (1, 0, 3));
    assert_eq!(pending.oldest_dead, records.oldest);
}

#[tokio::test]
async fn similar_errors_are_counted_together() {
    let inbox = with_dead_letters().await;
    let dead = inbox.list_pending(PendingState::Dead, None, 10).await.unwrap();
    let errors = dead_errors(&inbox).await;
    let errors = errors
        .iter()
        .map(|error| (error.pattern.as_str(), error.count, error.oldest));
    let expected = [
        ("order *: timeout", 2, dead[1].created_at),
        ("no customer", 1, dead[0].created_at),
    ];
    assert_eq!(errors.collect::<Vec<_>>(), expected);
}

/// Runs in a spawned task, because a web server's handlers do.
#[tokio::test]
async fn selected_dead_letters_are_retried_or_discarded() {
    let inbox = with_dead_letters().await;
    let operator = inbox.clone();
    let task = tokio::spawn(async move {
        let is_timeout = |message: &PendingMessage| message.error_pattern() == "order *: timeout";
        for id in dead_ids(&operator, is_timeout).await? {
            assert!(operator.retry_checked(id).await?);
        }
        for id in dead_ids(&operator, |_| true).await? {
            assert!(operator.discard(id).await?);
        }
        Ok::<_, Error>(())
    });
    task.await.unwrap().unwrap();
    let counts = inbox.count_pending().await.unwrap();
    assert_eq!((counts.waiting, counts.dead, counts.discarded), (2, 0, 1));
    assert_eq!(inbox.stats().await.unwrap()[0].done(), 0);
    assert!(inbox.find(id("m0")).await.unwrap().is_some());
}

#[tokio::test]
async fn all_pages_of_dead_letters_are_read() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    for id in ids(1_001) {
        park(&inbox, id, PendingState::Dead, "timeout").await;
    }
    assert_eq!(dead_errors(&inbox).await[0].count, 1_001);
    let selected = dead_ids(&inbox, |_| true).await.unwrap();
    assert_eq!(selected.len(), 1_001);
}

/// Asks for few messages one by one, and for many with pages of all pending messages.
#[tokio::test(start_paused = true)]
async fn outcome_of_a_retry_is_reported() {
    for count in [4, 1_001] {
        let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
        let ids = ids(count);
        for id in &ids {
            park(&inbox, *id, PendingState::Dead, "old").await;
        }
        for id in &ids {
            assert!(inbox.retry_checked(*id).await.unwrap());
        }
        let outcome = inbox.retry_outcome(&ids).await.unwrap();
        assert!(outcome.is_open());
        assert_eq!(outcome.to_string(), format!("{count} still waiting"));

        let store = inbox.store();
        let mut leases = store.take(inbox.group(), 3, MINUTE).await.unwrap().into_iter();
        let mut next = || leases.next().unwrap().message;
        let (first, second) = (next(), next());
        let dead = first.id;
        for (message, pause) in [(first, None), (second, Some(MINUTE))] {
            let update = Update::new(message.lease(), pause.map_or(AfterUpdate::Dead, AfterUpdate::Due));
            let update = update.attempts(1).error("new\ndetails");
            assert!(store.update_one(inbox.group(), update).await.unwrap());
        }
        let outcome = inbox.retry_outcome(&ids).await.unwrap();
        let left = count - 3;
        assert_eq!(
            outcome.to_string(),
            format!("1 running, {left} still waiting, 2 failed again: new")
        );
        assert!(inbox.discard(dead).await.unwrap());
        let outcome = inbox.retry_outcome(&ids).await.unwrap().to_string();
        assert_eq!(
            outcome,
            format!("1 running, {left} still waiting, 1 discarded, 1 failed again: new")
        );
        assert_eq!(
            inbox.retry_outcome(&[id("done")]).await.unwrap().to_string(),
            "1 processed"
        );
    }
}

fn pattern(error: &str) -> String {
    let mut message = PendingMessage::new(
        "billing".parse().unwrap(),
        Message::new(id("a"), ""),
        PendingState::Dead,
    );
    message.error = error.into();
    message.error_pattern()
}

#[test]
fn pattern_keeps_the_cause_and_drops_the_values() {
    for (error, expected) in [
        ("", ""),
        (
            "order e519b160-7c2d of c-1 not found: HTTP 404\ndetails",
            "order * of * not found: HTTP 404",
        ),
        (
            "missing field `amount` at line 1 column 503",
            "missing field `amount` at line * column *",
        ),
        (
            "unknown variant `GBP`, expected `EUR`",
            "unknown variant `*`, expected `*`",
        ),
        (r#"invalid type: string "a \"b\"""#, r#"invalid type: string "*""#),
        (
            "can't find 'O'Neil' or “Ann”, it's 5\"",
            "can't find '*' or “*”, it's *\"",
        ),
        (
            r#"violates constraint "positive" (os error 28)"#,
            r#"violates constraint "positive" (os error 28)"#,
        ),
        ("-12.50 for [1, 2, 3] at 2026-12-01T10:30:05.25Z", "* for [*] at *"),
        (
            "mailbox o'neil@example.com: full, to=<a.b@example.org>",
            "mailbox *: full, to=<*>",
        ),
        (
            "GET (https://example.com/ann?a=b): status: 503",
            "GET (https://example.com/*): status: 503",
        ),
    ] {
        assert_eq!(pattern(error), expected);
    }
    // A pattern must fit into a URL.
    let long = format!("{} {} at the end", "x".repeat(100_000), "SELECT ".repeat(1_000));
    assert_eq!(pattern(&long), format!("* {}…", "SELECT ".repeat(43)));
    assert!(pattern(&"“".repeat(100_000)).len() < 400);
}

#[tokio::test]
async fn errors_of_serde_with_one_cause_are_one_group() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    for (number, id) in ids(120).into_iter().enumerate() {
        let json = format!("{}\"{}\"", "\n".repeat(number), "a".repeat(number));
        let error = serde_json::from_str::<bool>(&json).unwrap_err();
        park(&inbox, id, PendingState::Dead, &error.to_string()).await;
    }
    let errors = dead_errors(&inbox).await;
    assert_eq!((errors.len(), errors[0].count), (1, 120));
    assert!(errors[0].example.ends_with("at line 1 column 2"), "{errors:?}");
}

#[tokio::test]
async fn failures_are_not_counted_as_done() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    for id in ids(1_001) {
        park(&inbox, id, PendingState::Waiting, "timeout").await;
    }
    park(&inbox, id("delayed"), PendingState::Waiting, "").await;
    let done = inbox.process(id("done"), async |_| Ok::<_, Error>(())).await;
    assert!(done.unwrap().may_acknowledge());
    let stats = inbox.group_stats(60).await.unwrap();
    let sums = [stats.done_per_minute, stats.failed_per_minute].map(|minutes| minutes.iter().sum::<u64>());
    assert_eq!(sums, [1, 1_001]);
}

#[tokio::test(start_paused = true)]
async fn counts_are_exact_with_more_subjects_than_are_tracked() {
    let inbox = Inbox::new(MemoryInbox::new(), "jobs").unwrap();
    let store = inbox.store();
    for (index, id) in ids(6_000).into_iter().enumerate() {
        let mut tx = store.begin().await.unwrap();
        assert!(inbox.try_claim(&mut tx, id).await.unwrap().is_new());
        let mut job = PendingMessage::new(inbox.group().clone(), Message::new(id, ""), PendingState::Waiting);
        job.message.subject = match index % 100 {
            99 => "mail".into(),
            _ => format!("export.{index}"),
        };
        assert!(store.park(&mut tx, &job, MINUTE).await.unwrap());
        store.commit(tx).await.unwrap();
    }
    for (limit, left_out) in [(2, 5_939), (2_000, 3_941), (usize::MAX, 0)] {
        let subjects = inbox.group_subjects(&PendingFilter::new(), limit).await.unwrap();
        let mail = &subjects.groups[0];
        assert_eq!((&*mail.subject, mail.count, mail.scheduled), ("mail", 60, 60));
        assert_eq!((subjects.groups.len(), subjects.left_out), (limit.min(5_941), left_out));
    }
}
