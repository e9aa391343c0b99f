//! Tests the table of checkpoints, in which consumers save their progress through a broker's log. Only a successful
//! compare-and-swap may change or delete a row.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use inbox_core::{
    CheckpointRows, CheckpointSwap, Checkpoints, Claim, Delivery, ErrorKind, Fingerprint, Key, MessageId, Processed,
    Purge, to_ticks,
};

use crate::Law;
use crate::applicability::can_test;
use crate::consumer::Consumer;
use crate::context::{Because, Check, Context, Problem, Tasks, describe, expect};
use crate::pending::HOUR;

const NAME: &str = "state/log/1";

pub(super) async fn law(cx: &Context) -> Check {
    without_setup(cx).await?;
    let one = cx.consumer("checkpoints").await?;
    let other = cx.consumer("checkpoints").await?;
    swaps(cx, &one, &other).await?;
    timeline(cx, &one, &other).await?;
    one_winner(cx).await?;
    names_and_groups(cx, &one).await?;
    large_text(cx, &one.of_group("large")).await?;
    upkeep(cx, &one.of_group("upkeep")).await?;
    redating(cx, &one.of_group("seal"), &other.of_group("seal")).await?;
    redating_keeps_contents(cx, &one.of_group("reused")).await?;
    recorded_ids(cx, &one.of_group("old"), &other.of_group("old")).await?;
    processed_messages(cx, &one.of_group("new")).await?;
    clock(cx, &one.of_group("clock")).await
}

async fn without_setup(cx: &Context) -> Check {
    cx.case(
        "a store whose `setup` has not run",
        "a missing table is not reported as `ErrorKind::Schema`, so consumers cannot tell that checkpoints are \
         unavailable",
    );
    let consumer = cx.consumer_of(cx.fixture().connect().await?, "checkpoints");
    let table = consumer.checkpoints()?;
    cx.step("read the checkpoint rows");
    let read = cx.retry(|| async {
        match table.read_checkpoints(&consumer.group, "").await {
            Err(error) if error.is_retryable() => Err(error),
            read => Ok(read.err()),
        }
    });
    read.await?.map_or(Ok(()), |error| {
        let expected = "no rows, or an `ErrorKind::Schema` error";
        expect(error.kind() == ErrorKind::Schema, expected, describe(&error))
    })
}

async fn swaps(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    const TEXT: &str = r#"{"a":"x"}"#;
    const NEXT: &str = r#"{"a":"X"}"#;
    cx.case(
        "a checkpoint row that is created, replaced and deleted",
        "the swap does not compare the old text byte for byte, or does not report whether it changed the row",
    );
    for new in [Some(NEXT), None] {
        one.swap(NAME, Some(TEXT), new, false).await?;
    }
    other.expect_rows("", &[]).await?;
    one.swap(NAME, None, Some(TEXT), true).await?;
    other.swap(NAME, None, Some(NEXT), false).await?;
    other.swap(NAME, None, Some(TEXT), false).await?;
    for wrong in [NEXT, r#"{"a":"x"} "#, r#"{"a": "x"}"#] {
        for new in [Some("{}"), None] {
            other.swap(NAME, Some(wrong), new, false).await?;
        }
    }
    other.expect_rows("", &[(NAME, TEXT)]).await?;
    other.swap(NAME, Some(TEXT), Some(NEXT), true).await?;
    one.expect_rows("", &[(NAME, NEXT)]).await?;
    one.swap(NAME, Some(NEXT), None, true).await?;
    other.expect_rows("", &[]).await
}

async fn timeline(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "swaps that expect a different timeline than the store's",
        "the swap does not compare the timeline, so a checkpoint can cover commits that a failover has lost",
    );
    let before = one.read("").await?;
    one.process_all(&[cx.new_id()]).await?;
    one.swap(NAME, None, Some("1"), true).await?;
    let read = other.read("").await?;
    let expected = format!("the timeline {:?} in both stores", before.timeline);
    expect(read.timeline == before.timeline, expected, &read.timeline)
        .because("the timeline differs between connections, or changes with each commit")?;

    let wrong = format!("{}1", read.timeline);
    for (name, new) in [("state/log/2", Some("2")), (NAME, Some("2")), (NAME, None)] {
        let mut swap = read.swap(name, new);
        swap.timeline = &wrong;
        cx.step(format!("swapped {name} to {new:?} in the timeline {wrong:?}"));
        expect(!one.try_swap(swap).await?, "false", true)?;
    }
    one.expect_rows("", &[(NAME, "1")]).await?;
    one.swap(NAME, Some("1"), None, true).await
}

async fn one_winner(cx: &Context) -> Check {
    let mut consumers = Vec::new();
    for _ in 0..cx.scale(4, 12) {
        consumers.push(cx.consumer("race").await?);
    }
    for round in 0..cx.scale(6, 300) {
        cx.case(
            format!("{} consumers that swap the same row at once", consumers.len()),
            "the swap reads the row and then writes it, instead of comparing the old text in the write itself",
        );
        let read = consumers[0].read("").await?;
        // Each row lives for three rounds: the consumers race to create it, then to replace it, and finally to either
        // replace or delete it.
        let text_of = |index: usize| (round % 3 < 2 || index % 2 == 1).then(|| format!("[{round},{index}]"));
        let name = format!("state/log/{}", round / 3);
        cx.step(format!(
            "all consumers swapped {name}, expecting {:?}",
            read.rows.get(&name)
        ));
        let tasks = consumers.iter().cloned().enumerate().map(|(index, consumer)| {
            let read = read.clone();
            let name = name.clone();
            let text = text_of(index);
            async move {
                let has_won = consumer.try_swap(read.swap(&name, text.as_deref())).await?;
                Ok(has_won.then_some(text))
            }
        });
        let mut winners: Vec<_> = Tasks::start(tasks).join().await?.into_iter().flatten().collect();
        expect(
            winners.len() == 1,
            "exactly one swap to succeed",
            format!("{} swaps succeeded", winners.len()),
        )?;
        let written = winners.remove(0);
        let stored = consumers[0].read(&name).await?.rows.remove(&name);
        expect(stored == written, format!("{written:?}"), format!("{stored:?}"))?;
    }
    Ok(())
}

async fn names_and_groups(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "checkpoint rows with similar names in similar groups",
        "the query ignores the prefix or the group, treats one as a pattern, or does not compare it byte for byte",
    );
    let longest = format!("state/{}", "z".repeat(58));
    let inside = ["state/", "state/-", "state/a", "state/a/0", &longest].map(|name| (name, "{}"));
    let outside = ["a/state/a", "state", "state-a", "state0", "statea"].map(|name| (name, "{}"));
    let all = [inside, outside].concat();
    for &(name, text) in &all {
        consumer.swap(name, None, Some(text), true).await?;
    }
    for group in [
        "Checkpoints",
        "checkpoints ",
        "checkpoints2",
        "checkpoint%",
        "checkpoint_",
        "chéckpoints",
    ] {
        let similar = consumer.of_group(group);
        similar.expect_rows("", &[]).await?;
        similar.swap("state/a", Some("{}"), None, false).await?;
        similar.swap("state/a", None, Some("[]"), true).await?;
    }
    consumer.expect_rows("", &all).await?;
    consumer.expect_rows("state/", &inside).await?;
    consumer.expect_rows("state/a", &inside[2..4]).await?;
    consumer.expect_rows(&longest, &inside[4..]).await?;
    consumer.expect_rows("state/b", &[]).await
}

async fn large_text(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "checkpoint texts of almost 64 KiB that differ only at the end",
        "the column is too small, the swap compares only the start of the text, or the database parses the text",
    );
    let text_with = |end: char| {
        let start = r#"{"z": 1.0, "a": "\u0000\\ \" ' % ? $1 "#;
        format!("{start}{}{end}\"}}", "x".repeat(64 * 1024 - 4 - start.len()))
    };
    let [first, second] = ['1', '2'].map(text_with);
    consumer.swap(NAME, None, Some(&first), true).await?;
    consumer.expect_rows("", &[(NAME, &first)]).await?;
    consumer.swap(NAME, Some(&second), None, false).await?;
    consumer.swap(NAME, Some(&first), Some(&second), true).await?;
    consumer.expect_rows("", &[(NAME, &second)]).await
}

async fn upkeep(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a checkpoint row during purges and a second `setup`",
        "a purge or `setup` deletes checkpoints, which must outlive the records",
    );
    consumer.swap(NAME, None, Some("{}"), true).await?;
    consumer.process_all(&[cx.new_id()]).await?;
    // Let the clock tick past the record's timestamp before purging. Some stores have only millisecond resolution.
    tokio::time::sleep(Duration::from_millis(2)).await;
    cx.step("purged all records, and called `setup`");
    for mut purge in [
        Purge::everything().of_group(consumer.group.clone()),
        Purge::everything(),
    ] {
        while consumer.purge_step(&mut purge).await?.more {}
    }
    consumer.store.setup().await?;
    consumer.expect_rows("", &[(NAME, "{}")]).await
}

async fn redating(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "a record whose timestamp is changed with `redate_record`",
        "`redate_record` does not compare the old timestamp in its write, so consumers can miss a database restore",
    );
    let id = cx.new_id();
    let similar_group = one.of_group("seal2");
    one.process_all(&[id]).await?;
    let first = other.time_of(id).await?;
    let seconds = to_ticks(first, Duration::from_secs(1)).unsigned_abs();
    let [second, third] = [2, 3].map(|later| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds + later));

    cx.step("called `redate_record` with the wrong old timestamp, the wrong group and the wrong id");
    let wrong = [
        one.redate(id, second, third).await?,
        similar_group.redate(id, first, second).await?,
        one.redate(cx.new_id(), first, second).await?,
    ];
    expect(wrong == [None; 3], "None from each call", format!("{wrong:?}"))?;

    for (expected, new) in [(first, second), (second, third)] {
        cx.step(format!("two consumers changed {expected:?} to {new:?} at once"));
        let (a, b) = tokio::join!(one.redate(id, expected, new), other.redate(id, expected, new));
        let winners: Vec<_> = a?.into_iter().chain(b?).collect();
        expect(
            winners == [new],
            "exactly one of the two calls to set the new timestamp",
            format!("{winners:?}"),
        )?;
        let stored = other.time_of(id).await?;
        expect(
            stored == new,
            format!("Duplicate with the timestamp {new:?}"),
            format!("{stored:?}"),
        )?;
    }
    cx.step("moved the record's timestamp a day ahead, and purged all records older than now");
    one.redate(id, third, third + 24 * HOUR).await?;
    one.try_advance_clock(HOUR).await?;
    let mut purge = Purge::everything().of_group(one.group.clone());
    while one.purge_step(&mut purge).await?.more {}
    let checked = one.expect_records(&[id], 1).await;
    checked.because(
        "`redate_record` leaves the old timestamp in an index, so a purge deletes the marker record that detects \
         restores",
    )
}

async fn redating_keeps_contents(cx: &Context, consumer: &Consumer) -> Check {
    const ANSWER: &[u8] = b"created";
    cx.case(
        "records with a fingerprint and a stored answer or a pending message, whose timestamps are changed",
        "`redate_record` skips a record that holds more than a timestamp, or changes more than the timestamp",
    );
    let fingerprint = Fingerprint::of("first");
    let redate = async |id| {
        let first = consumer.time_of(id).await?;
        let seconds = to_ticks(first, Duration::from_secs(1)).unsigned_abs();
        let new = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds + 2);
        let kept = consumer.expect_duplicate(id).await?.fingerprint;
        let result = consumer.redate(id, first, new).await?;
        let record = consumer.expect_duplicate(id).await?;
        expect(
            (result, record.at, record.fingerprint) == (Some(new), Some(new), kept),
            format!("the timestamp {new:?}, and the fingerprint {kept:?}"),
            format!("{result:?}, and {record:?}"),
        )
    };

    let key = consumer.key(cx.new_id());
    let has_answers = consumer.store.find_answer(&key).await.is_ok();
    let mut tx = consumer.begin().await?;
    consumer
        .claim_new(&mut tx, Delivery::new(key.id()).with_fingerprint(fingerprint))
        .await?;
    if has_answers {
        consumer.store.write_answer(&mut tx, &key, ANSWER).await?;
    }
    consumer.commit(tx).await?;
    redate(key.id()).await?;
    if has_answers {
        let answer = cx.retry(|| consumer.store.find_answer(&key)).await?;
        expect(
            answer.as_deref() == Some(ANSWER),
            "the stored answer",
            format!("{answer:?}"),
        )?;
    }

    if consumer.store.pending().is_none() || !can_test(Law::Park, cx) {
        return Ok(());
    }
    let messages = consumer.messages(&[None]);
    let id = messages[0].message.id;
    consumer.park(&messages, HOUR).await?;
    let before = consumer.find_pending(id).await?;
    redate(id).await?;
    let after = consumer.find_pending(id).await?;
    expect(after == before, format!("{before:?}"), format!("{after:?}"))
}

async fn recorded_ids(cx: &Context, one: &Consumer, other: &Consumer) -> Check {
    cx.case(
        "500 ids, some of which have a record",
        "`may_have_records` misses a record, so a replay after a purge repeats that message's effect",
    );
    let ids: Vec<_> = (0..500).map(|_| cx.new_id()).collect();
    let recorded = [ids[0], ids[250], ids[499]];
    one.process_all(&recorded).await?;
    let table = other.checkpoints()?;
    let found = cx.retry(|| table.may_have_records(&other.group, &ids)).await?;
    let missed: Vec<_> = recorded.iter().filter(|id| !found.contains(id)).collect();
    expect(
        missed.is_empty(),
        "a result that includes every id that has a record",
        format!("a result without {missed:?}"),
    )
}

async fn processed_messages(cx: &Context, consumer: &Consumer) -> Check {
    cx.case(
        "a new group that first gets waiting messages, and then processes one",
        "`has_processed_messages` counts another group's records or a pending message, so a new group cannot use \
         ordered ids",
    );
    consumer.of_group("New").process_all(&[cx.new_id()]).await?;
    expect_processed(consumer, false).await?;
    let add_waiting = || async {
        if consumer.store.pending().is_none() || !can_test(Law::Park, cx) {
            return Ok(());
        }
        consumer.park(&consumer.messages(&[None; 10]), HOUR).await
    };
    add_waiting().await?;
    expect_processed(consumer, false).await?;
    consumer.process_all(&[cx.new_id()]).await?;
    add_waiting().await?;
    let found = expect_processed(consumer, true).await;
    found.because("`has_processed_messages` misses a record, so switching to ordered ids repeats that message's effect")
}

/// Checks the result of `has_processed_messages`. `Unsupported` always passes, because a store may be unable to tell.
async fn expect_processed(consumer: &Consumer, expected: bool) -> Check {
    let table = consumer.checkpoints()?;
    consumer.cx.step("asked whether the group has processed messages");
    let call = || async {
        match table.has_processed_messages(&consumer.group).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(None),
            result => result.map(Some),
        }
    };
    let result = consumer.cx.retry(call).await?;
    result.map_or(Ok(()), |result| {
        expect(
            result == expected,
            format!("`has_processed_messages` to return {expected}"),
            result,
        )
    })
}

async fn clock(cx: &Context, consumer: &Consumer) -> Check {
    /// Tolerance for stores that round timestamps to whole seconds.
    const ROUNDING: Duration = Duration::from_secs(1);
    cx.case(
        "a message that is processed between two reads of the checkpoints",
        "`CheckpointRows::now` and the records' timestamps come from different clocks",
    );
    consumer.try_advance_clock(2 * HOUR).await?;
    let id = cx.new_id();
    let before = consumer.read("").await?.now;
    consumer.process_all(&[id]).await?;
    let after = consumer.read("").await?.now;
    let at = consumer.find(id).await?.and_then(|record| record.processed_at);
    expect(
        at.is_none_or(|at| before <= at + ROUNDING && at <= after + ROUNDING),
        format!("a record with a timestamp between {before:?} and {after:?}"),
        format!("{at:?}"),
    )
}

impl Consumer {
    fn checkpoints(&self) -> Check<&dyn Checkpoints> {
        let expected = "`InboxStore::checkpoints` to return the store on every call";
        self.store.checkpoints().ok_or_else(|| Problem::new(expected, "None"))
    }

    async fn read(&self, prefix: &str) -> Check<CheckpointRows> {
        let table = self.checkpoints()?;
        self.cx.retry(|| table.read_checkpoints(&self.group, prefix)).await
    }

    async fn try_swap(&self, swap: CheckpointSwap<'_>) -> Check<bool> {
        let table = self.checkpoints()?;
        self.cx.retry(|| table.swap_checkpoint(&self.group, swap)).await
    }

    async fn redate(&self, id: MessageId, expected: SystemTime, new: SystemTime) -> Check<Option<SystemTime>> {
        let table = self.checkpoints()?;
        let key = Key::new(self.group.clone(), id);
        self.cx.retry(|| table.redate_record(&key, expected, new)).await
    }

    /// Reads a record's timestamp the way consumers do: from the `Duplicate` result of a claim that is then rolled
    /// back.
    async fn time_of(&self, id: MessageId) -> Check<SystemTime> {
        let lookup = || async {
            let mut tx = self.store.begin().await?;
            let claim = self.store.try_claim(&mut tx, &self.group, id.into()).await?;
            self.store.rollback(tx).await.map(|()| claim)
        };
        match self.cx.retry(lookup).await? {
            Claim::Duplicate(Processed { at: Some(at), .. }) => Ok(at),
            claim => Err(Problem::new("Duplicate with a timestamp", format!("{claim:?}"))),
        }
    }

    /// Runs a compare-and-swap on the row `name`, and checks that it returns `should_swap`.
    ///
    /// A swap must also name the database's timeline, a value that changes on failover. We read the current one first.
    async fn swap(&self, name: &str, expected: Option<&str>, new: Option<&str>, should_swap: bool) -> Check {
        let read = self.read(name).await?;
        let mut swap = read.swap(name, new);
        swap.expected = expected;
        let [from, to] = [expected, new].map(|text| text.map_or_else(|| "no row".into(), abbreviate));
        self.cx
            .step(format!("swapped {name} of group {} from {from} to {to}", self.group));
        let swapped = self.try_swap(swap).await?;
        expect(
            swapped == should_swap,
            format!("the swap to return {should_swap}"),
            swapped,
        )
    }

    async fn expect_rows(&self, prefix: &str, expected: &[(&str, &str)]) -> Check {
        self.cx.step(format!(
            "read the rows of group {} that begin with {prefix:?}",
            self.group
        ));
        let read = self.read(prefix).await?;
        let got: BTreeMap<&str, &str> = read.rows.iter().map(|(name, text)| (&**name, &**text)).collect();
        let expected: BTreeMap<&str, &str> = expected.iter().copied().collect();
        expect(got == expected, listed(&expected), listed(&got))
    }
}

fn listed(rows: &BTreeMap<&str, &str>) -> String {
    let rows: Vec<String> = rows
        .iter()
        .map(|(name, text)| format!("{name}: {}", abbreviate(text)))
        .collect();
    format!("[{}]", rows.join(", "))
}

fn abbreviate(text: &str) -> String {
    if text.len() <= 60 {
        return format!("`{text}`");
    }
    let end = text.get(text.len() - 8..).unwrap_or_default();
    format!("{} bytes that end with `{end}`", text.len())
}
