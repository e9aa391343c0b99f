//! Tests the rules of the `KeyValue` trait, such as bytewise key order and the isolation that `lock` provides.

use inbox_core::{ErrorKind, Result};
use inbox_key_value::{Entry, KeyValue, Scan};

use super::support::{Store, open};
use crate::any_database::{AnyDatabase, AnyTx as Tx};
use crate::context::{Because, Check, Context, Problem, Tasks, describe, expect};
use crate::key_value::{NOT_REALLY_EMBEDDED, SUITE_KEY_PREFIX};

pub(crate) async fn check(cx: &Context) -> Check {
    let one = open(cx).await?;
    let other = open(cx).await?;
    embedded_flag(cx, one.database())?;
    order(cx, one.database()).await?;
    own_writes(cx, one.database()).await?;
    for (number, exists) in [(1, true), (2, false)] {
        same_key(cx, [&one, &other], key(&[number]), exists).await?;
        crossed_keys(cx, [&one, &other], [key(&[number, 0]), key(&[number, 1])], exists).await?;
    }
    long_transaction(cx, [&one, &other]).await
}

fn embedded_flag(cx: &Context, database: &AnyDatabase) -> Check {
    cx.case("a database whose fixture has a server address", NOT_REALLY_EMBEDDED);
    let is_wrong = database.is_embedded() && cx.fixture().server_address().is_some();
    expect(!is_wrong, "`is_embedded` to return false", true)
}

/// Checks that the database detects a conflict with a long transaction.
///
/// Two open transactions increment the same key. The first commits, then 300 unrelated transactions commit, and then
/// the second tries to commit. No increment may be lost. Passes trivially if the database never lets the two
/// transactions overlap.
async fn long_transaction(cx: &Context, [one, other]: [&Store; 2]) -> Check {
    cx.case(
        "two overlapping transactions that increment one key, where the second commits after 300 other commits",
        "the database forgets a commit while an overlapping transaction is still open, so it misses their conflict",
    );
    let database = one.database();
    let counter = key(&[8]);
    let mut first = database.begin().await?;
    let second = tokio::time::timeout(5 * cx.head_start(), async {
        let mut second = other.database().begin().await?;
        other
            .database()
            .lock(&mut second, &counter)
            .await
            .map(|value| (second, value))
    });
    let Ok(Ok((second, seen))) = second.await else {
        return Ok(());
    };
    let Ok(Ok(value)) = tokio::time::timeout(5 * cx.head_start(), database.lock(&mut first, &counter)).await else {
        return Ok(());
    };
    let add = async |store: &Store, tx, value| {
        let database = store.database();
        has_committed(
            async {
                database
                    .commit(finish_copy(database, tx, (&counter, value), &counter).await?)
                    .await
            }
            .await,
        )
    };
    let mut commits = u8::from(add(one, first, value).await?);
    for number in 0..300_u16 {
        store_all(database, &[(key(&[7]), number.to_be_bytes().into())]).await?;
    }
    commits += u8::from(add(other, second, seen).await?);
    let found = read(database, &counter).await?;
    expect(
        found == Some(vec![commits]),
        format!("a counter equal to the number of successful commits, {commits}"),
        format!("{found:?}"),
    )
}

pub(super) fn key(rest: &[u8]) -> Vec<u8> {
    [&[SUITE_KEY_PREFIX + 1], rest].concat()
}

pub(super) async fn store_all(database: &AnyDatabase, entries: &[Entry]) -> Result<()> {
    let mut tx = database.begin().await?;
    let writes = entries.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
    database.write(&mut tx, writes.collect()).await?;
    database.commit(tx).await
}

pub(super) async fn read(database: &AnyDatabase, key: &[u8]) -> Result<Option<Vec<u8>>> {
    let scan = Scan::new(key.into()..[key, &[0]].concat(), 1);
    Ok(database.scan(scan).await?.pop().map(|(_, value)| value))
}

async fn order(cx: &Context, database: &AnyDatabase) -> Check {
    cx.case(
        "keys that differ only in case, in trailing bytes, in bytes above 127, or in their 400th byte",
        "the database does not sort keys as unsigned bytes, truncates keys, or ignores a scan's bounds, limit or \
         direction",
    );
    let long = |last| [&[b'x'; 397][..], &[last]].concat();
    let ends: [&[u8]; 13] = [
        &[],
        &[0],
        &[0, 0],
        &[0, 255],
        b"A",
        b"B",
        b"a",
        b"a ",
        &long(0),
        &long(1),
        &[127],
        &[128],
        &[255, 255],
    ];
    let entry = |(number, end): (u8, &[u8])| (key(&[&[0], end].concat()), vec![0, number, 255, 0]);
    let entries: Vec<Entry> = (0..).zip(ends).map(entry).collect();
    let mut shuffled = entries.clone();
    shuffled.rotate_left(5);
    store_all(database, &shuffled)
        .await
        .map_err(Problem::from)
        .because("the database treats different keys as equal")?;
    for (start, end, limit) in [(0, 12, 100), (1, 4, 3), (2, 12, 8), (3, 3, 1)] {
        for is_descending in [false, true] {
            let mut scan = Scan::new(entries[start].0.clone()..entries[end].0.clone(), limit);
            scan.is_descending = is_descending;
            cx.step(format!(
                "scanned from key {start} to before key {end}; limit {limit}, descending: {is_descending}"
            ));
            let expected = scan.select(entries[start..end].iter().cloned());
            let found = database.scan(scan).await?;
            let numbers = |entries: &[Entry]| {
                format!(
                    "{:?}",
                    entries.iter().map(|(_, value)| value.get(1)).collect::<Vec<_>>()
                )
            };
            expect(
                found == expected,
                format!("the unchanged entries {}", numbers(&expected)),
                numbers(&found),
            )?;
        }
    }
    Ok(())
}

async fn own_writes(cx: &Context, database: &AnyDatabase) -> Check {
    cx.case(
        "a transaction that writes, overwrites and deletes a key, and is dropped",
        "`lock` does not see the transaction's own writes, or `scan` returns uncommitted writes",
    );
    let key = key(&[9]);
    let mut tx = database.begin().await?;
    for value in [None, Some(vec![1]), None, Some(vec![2]), Some(vec![3])] {
        cx.step(format!("wrote {value:?}, locked the key, and scanned it"));
        database.write(&mut tx, vec![(key.clone(), value.clone())]).await?;
        let found = (database.lock(&mut tx, &key).await?, read(database, &key).await?);
        expect(
            found == (value.clone(), None),
            format!("{value:?} from `lock`, and None from `scan`"),
            format!("{found:?}"),
        )?;
    }
    drop(tx);
    cx.step("dropped the transaction, and locked the key in another one");
    let found = database.lock(&mut database.begin().await?, &key).await?;
    expect(found.is_none(), "None", format!("{found:?}")).because("dropping a transaction does not roll it back")
}

/// Begins a transaction that locks `from` and writes its value plus one to `to`, which may be the same key. Returns the
/// transaction uncommitted.
async fn copy(database: &AnyDatabase, from: &[u8], to: &[u8]) -> Result<Tx> {
    let mut tx = database.begin().await?;
    let value = database.lock(&mut tx, from).await?;
    finish_copy(database, tx, (from, value), to).await
}

async fn finish_copy(
    database: &AnyDatabase,
    mut tx: Tx,
    (from, value): (&[u8], Option<Vec<u8>>),
    to: &[u8],
) -> Result<Tx> {
    database.lock(&mut tx, to).await?;
    let number = value.as_ref().and_then(|value| value.first().copied()).unwrap_or(0);
    let mut writes = vec![(to.to_vec(), Some(vec![number + 1]))];
    writes.extend((value.is_none() && from != to).then(|| (from.to_vec(), None)));
    database.write(&mut tx, writes).await.map(|()| tx)
}

/// Runs two overlapping transactions: one writes `a + 1` to key `b`, and the other writes `b + 1` to key `a`. Returns
/// how many of them committed.
async fn overlap(cx: &Context, [one, other]: [&Store; 2], [a, b]: &[Vec<u8>; 2], exists: bool) -> Check<u8> {
    if exists {
        for key in [a, b] {
            store_all(one.database(), &[(key.clone(), vec![0])]).await?;
        }
    }
    cx.step("the first transaction locked its key");
    let mut tx = one.database().begin().await?;
    let value = one.database().lock(&mut tx, a).await?;
    cx.step("the second transaction locked its key, wrote and committed");
    let other = other.clone();
    let keys = (b.clone(), a.clone());
    let mut competitor = Tasks::start([async move {
        let database = other.database();
        has_committed(async { database.commit(copy(database, &keys.0, &keys.1).await?).await }.await)
    }]);
    let mut results = competitor.within(5 * cx.head_start()).await?;
    cx.step("the first transaction wrote and committed");
    let first = async {
        one.database()
            .commit(finish_copy(one.database(), tx, (a, value), b).await?)
            .await
    };
    results.push(has_committed(first.await)?);
    results.extend(competitor.join().await?);
    Ok(results.into_iter().map(u8::from).sum())
}

fn has_committed(result: Result<()>) -> Check<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if matches!(error.kind(), ErrorKind::Conflict | ErrorKind::Busy) => Ok(false),
        Err(error) => Err(Problem::new("Ok, Conflict or Busy", describe(&error))
            .because("the database reports a conflict with the wrong error kind; return `Conflict` or `Busy`")),
    }
}

async fn same_key(cx: &Context, stores: [&Store; 2], key: Vec<u8>, exists: bool) -> Check {
    cx.case(
        format!(
            "two transactions that each increment a key that {}",
            if exists { "exists" } else { "is absent" }
        ),
        "the isolation is too weak, because `lock` does not lock this key; or `commit` ignores a conflict and returns \
         Ok",
    );
    let commits = overlap(cx, stores, &[key.clone(), key.clone()], exists).await?;
    let found = read(stores[0].database(), &key).await?;
    expect(
        commits > 0 && found == Some(vec![commits]),
        format!("a counter equal to the number of successful commits, {commits}"),
        format!("{found:?}"),
    )
}

async fn crossed_keys(cx: &Context, stores: [&Store; 2], keys: [Vec<u8>; 2], exists: bool) -> Check {
    cx.case(
        "two transactions that each lock one key, and write its value plus one to the other transaction's key",
        "the isolation is too weak: with snapshot isolation, a key that is only read is not protected, so `lock` must write it",
    );
    let commits = overlap(cx, stores, &keys, exists).await?;
    let database = stores[0].database();
    let highest = read(database, &keys[0]).await?.max(read(database, &keys[1]).await?);
    let is_right = highest.as_ref().and_then(|value| value.first()).copied().unwrap_or(0) == commits;
    expect(
        is_right,
        format!("the number of successful commits, {commits}, in the key that was written last"),
        format!("{highest:?}"),
    )
}
