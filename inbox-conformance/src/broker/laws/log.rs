//! Tests of a broker's [`Log`] implementation.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use inbox_consumer::broker::{Excerpt, Log, LogProgress};
use inbox_consumer::{Broker, FetchLimit, Fetched};
use inbox_core::{Headers, Result};
use tokio::time::{Instant, sleep};

use super::messages::BINARY;
use crate::broker::client::{Client, Delivery};
use crate::broker::context::{Checked, Context, POLL_INTERVAL, Stop, WAIT_TIMEOUT, ensure};
use crate::broker::fixture::Fixture;

const ALL: FetchLimit = FetchLimit::new(100, 1 << 20);

/// A number of log positions (offsets) that is large enough to cover all messages that a test publishes.
const LARGE_SPAN: u64 = 1_000;

/// A test client for a broker with a replayable log, such as Kafka. Remembers the partition of its last delivery.
struct Reader<'c, F: Fixture> {
    cx: &'c Context<F>,
    client: Client<'c, F>,
    log: Arc<dyn Log>,
    partition: Arc<str>,
}

impl<'c, F: Fixture> Reader<'c, F> {
    async fn connect(cx: &'c Context<F>) -> Checked<Self> {
        let client = Client::connect(cx).await?;
        let Some(log) = client.broker.log() else {
            return Err(Stop::DoesNotApply("the broker has no log".into()));
        };
        cx.step("ask for the progress before the first fetch");
        with_retries(|| log.progress()).await?;
        Ok(Self {
            cx,
            client,
            log,
            partition: "".into(),
        })
    }

    async fn close(self) -> Checked {
        self.cx.step("close the client");
        Ok(self.client.broker.close().await?)
    }

    async fn receive(&mut self, id: &str) -> Checked<(u64, Delivery<F>)> {
        let delivery = self.client.receive(id).await?;
        self.locate(delivery)
    }

    fn locate(&mut self, delivery: Delivery<F>) -> Checked<(u64, Delivery<F>)> {
        let Some(at) = &delivery.position else {
            return Err(Stop::Broken("a delivery without a position".into()));
        };
        self.partition = Arc::clone(&at.partition);
        Ok((at.position, delivery))
    }

    async fn progress(&self) -> Checked<LogProgress> {
        let all = with_retries(|| self.log.progress()).await?;
        let own = all.iter().find(|progress| progress.partition == self.partition);
        own.cloned().ok_or_else(|| {
            Stop::Broken(format!(
                "the log reported no progress for partition {}, only {all:?}",
                self.partition
            ))
        })
    }

    /// Waits until the broker has confirmed the acks of all messages up to and including `position`. The `floor` is
    /// like Kafka's committed offset. Keeps fetching meanwhile, because some clients only send their acks during a
    /// fetch.
    async fn until_floor_passes(&mut self, position: u64) -> Checked<LogProgress> {
        self.cx
            .step(format!("wait until the ack floor passes position {position}"));
        let start = Instant::now();
        loop {
            let progress = self.progress().await?;
            if progress.floor > position {
                return Ok(progress);
            }
            ensure!(
                start.elapsed() < WAIT_TIMEOUT,
                "the ack floor did not advance: {progress:?}"
            );
            self.client.fetch_for(Duration::ZERO).await?;
        }
    }

    /// Reads one batch of messages from the log, and checks that the batch stays within `positions` and the message
    /// limit.
    async fn read(&self, positions: Range<u64>, limit: FetchLimit) -> Checked<Excerpt> {
        self.cx.step(format!("read {positions:?} with {limit:?}"));
        let excerpt = with_retries(|| self.log.read(&self.partition, positions.clone(), limit)).await?;
        let (found, end) = (positions_of(&excerpt.messages), excerpt.end);
        ensure!(
            positions.start < end && end <= positions.end,
            "the read ended at position {end}"
        );
        ensure!(
            found.iter().all(|position| (positions.start..end).contains(position)),
            "the read returned positions {found:?}, but reported its end as {end}"
        );
        ensure!(
            found.len() <= limit.messages,
            "the read returned {} messages",
            found.len()
        );
        Ok(excerpt)
    }

    async fn read_all(&self, mut positions: Range<u64>, limit: FetchLimit) -> Checked<Vec<Fetched<u64>>> {
        let mut messages = Vec::new();
        while !positions.is_empty() {
            let excerpt = self.read(positions.clone(), limit).await?;
            positions.start = excerpt.end;
            messages.extend(excerpt.messages);
        }
        Ok(messages)
    }
}

async fn with_retries<T, Fut: Future<Output = Result<T>>>(call: impl Fn() -> Fut) -> Checked<T> {
    let start = Instant::now();
    loop {
        match call().await {
            Err(error) if error.is_retryable() && start.elapsed() < WAIT_TIMEOUT => sleep(POLL_INTERVAL).await,
            result => return Ok(result?),
        }
    }
}

fn positions_of(messages: &[Fetched<u64>]) -> Vec<u64> {
    messages.iter().map(|fetched| fetched.receipt).collect()
}

pub(super) async fn positions<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("`fetch` does not set `position`, or counts deliveries instead of messages");
    let mut reader = Reader::connect(cx).await?;
    cx.publish(&["a", "b"]).await?;
    let (a, first) = reader.receive("a").await?;
    let (b, _) = reader.receive("b").await?;
    ensure!(
        a < b,
        "message a has position {a}, and the later message b has position {b}"
    );
    reader.client.nack(&first, Duration::ZERO).await?;
    let (again, _) = reader.receive("a").await?;
    ensure!(
        again == a,
        "the position of message a changed from {a} to {again} on redelivery"
    );

    cx.likely_cause("`delivered_until` is the position of the last delivery instead of the position after it");
    cx.step("ask for the progress");
    let progress = reader.progress().await?;
    ensure!(
        progress.delivered_until > b,
        "message b has position {b}, which is outside {progress:?}"
    );
    Ok(())
}

pub(super) async fn read<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("`read` converts messages differently from `fetch`");
    let mut reader = Reader::connect(cx).await?;
    let headers = Headers::from_iter([("City", "Zürich"), ("Via", "one"), ("Via", "two")]);
    let mut deliveries = Vec::new();
    for (id, payload) in [(Some("a"), BINARY), (None, b"no id"), (Some("empty"), b"")] {
        let what = id.unwrap_or("a message without an id");
        cx.step(format!("publish {what}"));
        cx.fixture.publish(id, &headers, payload).await?;
        let has_payload = |delivery: &Delivery<F>| delivery.message.payload == payload;
        let delivery = reader.client.receive_where(what, has_payload).await?;
        deliveries.push(reader.locate(delivery)?);
    }
    reader.client.ack(&deliveries[0].1).await?;
    cx.publish(&["b"]).await?;

    let first = deliveries[0].0;
    let all = reader.read_all(first..first + LARGE_SPAN, ALL).await?;
    ensure!(
        all.len() == 4,
        "the read returned positions {:?} instead of four messages",
        positions_of(&all)
    );
    for ((position, delivery), in_range) in deliveries.iter().zip(&all) {
        let alone = reader.read(*position..position + 1, ALL).await?.messages;
        ensure!(alone.len() == 1, "the read returned no message at position {position}");
        for read in [in_range, &alone[0]] {
            let is_same = read.message == delivery.message && read.invalid.is_some() == delivery.invalid.is_some();
            ensure!(
                is_same && read.receipt == *position,
                "the log returned {read:?}, which differs from the delivery at position {position}: {:?}",
                delivery.message
            );
        }
        let single = with_retries(|| reader.log.message_at(&reader.partition, *position)).await?;
        ensure!(
            single.as_ref() == Some(&delivery.message),
            "`message_at({position})` returned {single:?}"
        );
    }

    cx.likely_cause("`read` consumes from the subscription itself, or commits the offsets that it reads");
    let mut client = reader.client.restart().await?;
    client.receive_all(&["empty", "b"]).await.map(drop)
}

pub(super) async fn ranges<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "`read` returns everything that the client has buffered, or `end` skips messages that the limit left out",
    );
    let mut reader = Reader::connect(cx).await?;
    let ids = ["a", "b", "c", "d", "e"];
    cx.publish(&ids).await?;
    let mut at = Vec::new();
    for id in ids {
        at.push(reader.receive(id).await?.0);
    }
    for limit in [ALL, FetchLimit::new(2, ALL.bytes), FetchLimit::new(ALL.messages, 1)] {
        let found = positions_of(&reader.read_all(at[1]..at[4], limit).await?);
        ensure!(
            found == at[1..4],
            "the read returned positions {found:?} instead of {:?}",
            &at[1..4]
        );
    }

    cx.likely_cause("`read` rejects position 0, where a consumer starts its search for older messages");
    reader.read(0..1, ALL).await?;

    cx.likely_cause("`read` waits for new messages, or starts at another position if the requested one does not exist");
    let last = at[4];
    let found = positions_of(&reader.read_all(last..last + LARGE_SPAN, ALL).await?);
    ensure!(
        found == [last],
        "the read returned positions {found:?} instead of {last}"
    );
    for beyond in [
        last + LARGE_SPAN..last + LARGE_SPAN + 1,
        last + LARGE_SPAN..last + 2 * LARGE_SPAN,
    ] {
        let found = positions_of(&reader.read_all(beyond, ALL).await?);
        ensure!(
            found.is_empty(),
            "the read returned positions {found:?} instead of none"
        );
    }
    Ok(())
}

pub(super) async fn floor<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "the ack floor follows the deliveries or the highest ack, or is the last acked position instead of the next \
         position",
    );
    let mut reader = Reader::connect(cx).await?;
    cx.publish(&["a", "b", "c"]).await?;
    let (a, first) = reader.receive("a").await?;
    let (b, second) = reader.receive("b").await?;
    let (c, third) = reader.receive("c").await?;
    cx.step("ask for the progress");
    let before = reader.progress().await?;
    ensure!(
        before.floor <= a,
        "the ack floor moved past the unacked message a at position {a}: {before:?}"
    );

    reader.client.ack(&third).await?;
    reader.client.ack(&first).await?;
    let between = reader.until_floor_passes(a).await?;
    ensure!(
        between.floor <= b,
        "the ack floor moved past the unacked message b at position {b}: {between:?}"
    );

    reader.client.ack(&second).await?;
    let after = reader.until_floor_passes(c).await?;
    ensure!(
        after.floor == after.delivered_until,
        "all messages are acked, but the progress is {after:?}"
    );
    ensure!(
        after.since.is_none_or(|since| since <= a),
        "message a has position {a}, which is before the start of {after:?}"
    );

    cx.likely_cause(
        "`end` is the position of the last message instead of the position after it, or ignores the filter",
    );
    cx.step("ask for the end of the log");
    let end = with_retries(|| reader.log.end(&reader.partition)).await?;
    ensure!(c < end, "message c has position {c}, but the end is {end}");
    reader.until_floor_passes(end - 1).await?;
    Ok(())
}

pub(super) async fn close<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("`close` does not update the log's progress, or makes the log forget its partitions");
    let mut reader = Reader::connect(cx).await?;
    cx.publish(&["a", "b"]).await?;
    let (a, first) = reader.receive("a").await?;
    let (b, _) = reader.receive("b").await?;
    cx.step("ask for the progress");
    let open = reader.progress().await?;
    ensure!(!open.is_over, "the progress is marked as over before `close`: {open:?}");
    reader.client.ack(&first).await?;
    cx.step("close the client, and ask for the progress again");
    reader.client.broker.close().await?;
    let closed = reader.progress().await?;
    ensure!(
        closed.is_over,
        "the progress is not marked as over after `close`: {closed:?}"
    );
    ensure!(
        a < closed.floor && closed.floor <= b,
        "the message at position {a} is acked and the message at {b} is not, but the progress is {closed:?}"
    );
    Ok(())
}

pub(super) async fn numbers<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause("`number` is the message's position, or each client counts its deliveries separately");
    let mut reader = Reader::connect(cx).await?;
    cx.publish(&["a"]).await?;
    let (_, first) = reader.receive("a").await?;
    reader.client.nack(&first, Duration::ZERO).await?;
    let (_, again) = reader.receive("a").await?;
    reader.client.ack(&again).await?;
    reader.close().await?;

    let mut reader = Reader::connect(cx).await?;
    cx.publish(&["b"]).await?;
    let (_, other) = reader.receive("b").await?;
    cx.step("ask for the progress");
    let last = reader.progress().await?.last_number;
    let numbers = [first.number, again.number, other.number];
    if last.is_none() && numbers == [None; 3] {
        return Ok(());
    }
    ensure!(
        Some(0) < numbers[0] && numbers.is_sorted_by(|earlier, later| earlier < later),
        "the deliveries have the numbers {numbers:?}"
    );

    cx.likely_cause("`last_number` is not set, or does not count redeliveries");
    ensure!(
        last >= other.number,
        "`last_number` is {last:?} after deliveries with the numbers {numbers:?}"
    );
    Ok(())
}

pub(super) async fn databases<F: Fixture>(cx: &Context<F>) -> Checked {
    cx.likely_cause(
        "the database name is not stored with the acks, or a client keeps the name that an earlier client stored",
    );
    let mut acked: Vec<(u64, Option<&str>)> = Vec::new();
    let blue = Some("blue");
    for (id, database) in [
        ("a", blue),
        ("b", blue),
        ("c", Some("green")),
        ("d", None),
        ("e", Some("green")),
    ] {
        let mut reader = Reader::connect(cx).await?;
        cx.step(format!("call `work_for` with the database {database:?}"));
        reader.log.work_for(database);
        cx.publish(&[id]).await?;
        let (position, delivery) = reader.receive(id).await?;
        reader.client.ack(&delivery).await?;
        let progress = reader.until_floor_passes(position).await?;
        reader.close().await?;
        acked.push((position, database));

        let is_own = |position| progress.own_since.is_some_and(|since| since <= position);
        for &(position, author) in &acked {
            ensure!(
                !is_own(position) || (author.is_some() && author == database),
                "position {position} was acked for {author:?}, but is attributed to this database in {progress:?}"
            );
        }
        let last_foreign = acked.iter().rposition(|(_, author)| *author != database);
        let first_own = acked.get(last_foreign.map_or(0, |index| index + 1));
        ensure!(
            first_own.is_none_or(|(position, _)| database.is_none() || progress.foreign_until <= *position),
            "this database's acks from {first_own:?} on are attributed to another database in {progress:?}"
        );
        if progress.own_since.is_none() && acked.len() == 1 {
            // A broker may store the name of the consumer's database with each ack, and report it through `own_since`.
            // This broker did not do so for the first ack, so there is nothing more to test.
            break;
        }
    }
    Ok(())
}
