//! [`View`]: a snapshot of everything that a caller can read about a consumer group.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::{Duration, SystemTime};

use inbox_core::{ErrorKind, MessageId, PendingMessage, PendingState, Result, ScanPage, to_ticks};

use crate::Law;
use crate::applicability::can_test;
use crate::consumer::Consumer;
use crate::context::{Check, Problem};
use crate::operation::KEY;

/// How far timestamps may differ between the store and the model, which runs each step slightly earlier. All delays and
/// leases in this test are either zero or far longer than this.
const TOLERANCE_MILLIS: u64 = 20 * 60 * 1_000;

/// Identifies one field in the result of a store method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct FieldId {
    /// Sorts per-message fields before group-level ones. We report the first mismatch, and a wrong group total usually
    /// just follows from a wrong message.
    is_group_level: bool,
    method: &'static str,
    message: Option<MessageId>,
    field: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Value {
    Text(String),
    /// A timestamp, in milliseconds since the start of the operation sequence.
    Time(i64),
}

impl Value {
    fn describe(&self) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Time(millis) => format!("{millis} ms after the start"),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct View(BTreeMap<FieldId, Value>);

impl View {
    /// Compares this snapshot of the store with the reference model's snapshot. Skips fields that only one of them has,
    /// because some store methods are optional.
    ///
    /// `before` is `[store, model]` from before the call to `last_method`. A field that did not change in the model
    /// must keep its exact value in the store.
    pub(super) fn compare(&self, model: &Self, before: &[Self; 2], last_method: &str) -> Check {
        for (name, got) in &self.0 {
            let Some(modelled) = model.0.get(name) else { continue };
            let [own_before, modelled_before] = before.each_ref().map(|view| view.0.get(name));
            let unchanged = own_before.filter(|_| modelled_before == Some(modelled));
            let expected = unchanged.unwrap_or(modelled);
            let is_right = match (got, expected) {
                (Value::Time(got), Value::Time(new)) if unchanged.is_none() => got.abs_diff(*new) < TOLERANCE_MILLIS,
                _ => got == expected,
            };
            if !is_right {
                let FieldId { method, field, .. } = name;
                let owner = name.message.map_or("the group".into(), |id| format!("message {id}"));
                let expected = format!("the {field} of {owner} to be {}", expected.describe());
                let cause =
                    format!("`{last_method}` stores the wrong {field}, or `{method}` does not return what is stored");
                return Err(Problem::new(expected, got.describe()).because(cause));
            }
        }
        Ok(())
    }
}

/// Adds the fields of one result to a view.
struct Fields<'v> {
    view: &'v mut View,
    start: SystemTime,
    method: &'static str,
    message: Option<MessageId>,
}

impl Fields<'_> {
    fn add(&mut self, field: &'static str, value: Value) {
        let method = self.method;
        let message = self.message;
        self.view.0.insert(
            FieldId {
                is_group_level: message.is_none(),
                method,
                message,
                field,
            },
            value,
        );
    }

    fn text(&mut self, field: &'static str, value: impl Debug) {
        self.add(field, Value::Text(format!("{value:?}")));
    }

    fn time(&mut self, field: &'static str, time: Option<SystemTime>) {
        let millis = |time| to_ticks(time, Duration::from_millis(1));
        match time {
            Some(time) => self.add(field, Value::Time(millis(time).saturating_sub(millis(self.start)))),
            None => self.text(field, time),
        }
    }

    fn pending(&mut self, pending: &PendingMessage, is_whole: bool) {
        let message = &pending.message;
        self.text("state", Some(pending.state));
        self.text("group", &pending.group);
        self.text("attempts", message.attempt);
        // A store may change an overdue message's due time to a later time that is still in the past, so that other
        // ordering keys go first. We therefore treat all past due times as equal.
        let soon = self.start + Duration::from_millis(TOLERANCE_MILLIS);
        let is_due = pending.state == PendingState::Waiting && pending.available_at.is_some_and(|at| at < soon);
        self.time(
            "due time or lease expiry",
            if is_due { Some(self.start) } else { pending.available_at },
        );
        if pending.state == PendingState::Leased {
            return;
        }
        self.time("creation time", Some(pending.created_at));
        self.text("error", &pending.error);
        self.text("lane", &pending.lane);
        self.text("notes", &pending.notes);
        self.text("ordering key", &pending.ordering_key);
        self.text("`blocks_key`", pending.blocks_key && pending.ordering_key.is_some());
        self.text(
            "original id, subject or origin",
            [&message.original_id, &message.subject, &message.origin],
        );
        self.text("publication time", message.published_at);
        if is_whole {
            self.text("headers", &message.headers);
            self.text("payload", String::from_utf8_lossy(&message.payload));
        }
    }
}

/// Reads the views of one group.
pub(super) struct Reader {
    consumer: Consumer,
    ids: Vec<MessageId>,
    /// When the operation sequence started, on the store's clock.
    start: SystemTime,
}

impl Reader {
    pub(super) async fn new(consumer: Consumer, ids: &[MessageId]) -> Check<Self> {
        Ok(Self {
            start: consumer.now().await?,
            consumer,
            ids: ids.into(),
        })
    }

    pub(super) async fn read(&self) -> Check<View> {
        let attempt = || async {
            let mut view = View::default();
            for &id in &self.ids {
                self.message(&mut view, id).await?;
            }
            self.lists(&mut view).await?;
            self.totals(&mut view).await?;
            Ok(view)
        };
        self.consumer.cx.retry(attempt).await
    }

    const fn fields<'v>(&self, view: &'v mut View, method: &'static str, message: Option<MessageId>) -> Fields<'v> {
        Fields {
            view,
            start: self.start,
            method,
            message,
        }
    }

    /// Awaits a call to an optional store method. Returns `None` if that method's test, `law`, is disabled for this
    /// store, or if the store returns `Unsupported`.
    async fn optional<T>(&self, law: Law, call: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        if !can_test(law, &self.consumer.cx) {
            return Ok(None);
        }
        match call.await {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(None),
            result => result.map(Some),
        }
    }

    async fn message(&self, view: &mut View, id: MessageId) -> Result<()> {
        let store = &self.consumer.store;
        let key = self.consumer.key(id);
        let record = store.find(&key).await?;
        let mut fields = self.fields(view, "find", Some(id));
        fields.text("record", record.as_ref().map(|record| &record.key));
        if let Some(record) = record {
            fields.time("record timestamp", record.processed_at);
            if can_test(Law::Fingerprint, &self.consumer.cx) {
                fields.text("fingerprint", record.fingerprint);
            }
        }
        if let Some(answer) = self.optional(Law::Answers, store.find_answer(&key)).await? {
            self.fields(view, "find_answer", Some(id)).text("answer", answer);
        }
        let mut fields = self.fields(view, "find_pending", Some(id));
        match self.consumer.try_pending()?.find_pending(&key).await? {
            Some(pending) => fields.pending(&pending, true),
            None => fields.text("state", None::<PendingState>),
        }
        Ok(())
    }

    async fn lists(&self, view: &mut View) -> Result<()> {
        let store = self.consumer.try_pending()?;
        let group = &self.consumer.group;
        let mut listed = Vec::new();
        // Keep reading pages, because a store may return fewer messages than requested.
        while listed.len() < self.ids.len() {
            let page = store.list_pending(group, None, listed.last(), 10).await?;
            if page.is_empty() {
                break;
            }
            listed.extend(page);
        }
        self.page(view, "list_pending", listed.iter().map(|pending| (pending, false)));
        let page = ScanPage::new(None, None, 10).whole_below(1_000);
        if let Some(page) = self.optional(Law::Scan, store.scan_pending(group, page)).await? {
            self.page(
                view,
                "scan_pending",
                page.iter().map(|scanned| (&scanned.pending, scanned.is_whole)),
            );
        }
        Ok(())
    }

    fn page<'p>(&self, view: &mut View, method: &'static str, page: impl Iterator<Item = (&'p PendingMessage, bool)>) {
        let mut ids = Vec::new();
        for (pending, is_whole) in page {
            self.fields(view, method, Some(pending.message.id))
                .pending(pending, is_whole);
            ids.push(pending.message.id);
        }
        ids.sort_unstable();
        self.fields(view, method, None).text("messages", ids);
    }

    async fn totals(&self, view: &mut View) -> Result<()> {
        let Consumer { store, group, .. } = &self.consumer;
        let pending = self.consumer.try_pending()?;
        let counts = pending.count_pending(group).await?;
        let mut fields = self.fields(view, "count_pending", None);
        let numbers = [
            counts.waiting,
            counts.running,
            counts.dead,
            counts.discarded,
            counts.leased,
        ];
        fields.text(
            "numbers",
            PendingState::ALL.into_iter().zip(numbers).collect::<Vec<_>>(),
        );
        fields.time("oldest waiting message", counts.oldest_waiting);
        fields.time("oldest running message", counts.oldest_running);
        fields.time("oldest dead letter", counts.oldest_dead);
        if let Some(queues) = self.optional(Law::Scan, pending.queues(group, None, 10)).await? {
            self.fields(view, "queues", None).text("queues", queues);
        }
        // Skip `count_records` for stores whose records expire automatically, because they may have to scan the whole
        // server to count.
        if store.retention(group).is_none() {
            if let Some(counts) = self.optional(Law::Statistics, store.count_records(group)).await? {
                self.fields(view, "count_records", None)
                    .text("number of records", counts.total);
            }
        }
        let mut tx = store.begin().await?;
        let blocked = pending.blocked_keys(&mut tx, group, &[KEY.into()]).await?;
        self.fields(view, "blocked_keys", None).text("blocked keys", blocked);
        store.rollback(tx).await
    }
}
