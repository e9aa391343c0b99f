//! Drains a backlog of jobs. One connection dequeues, and each worker keeps its own and chains its transactions.

use std::sync::Arc;

use futures_util::future::try_join;
use inbox::postgres::tokio_postgres::types::{ToSql, Type};
use inbox::uuid::Uuid;
use tokio::spawn;
use tokio::sync::{Mutex, mpsc};

use super::{BEGIN, COMMIT, Commits, connect, statement};
use crate::consume::ONE;
use crate::driver::MANY;
use crate::{Order, Result, WORKERS};

const BEGIN_DEQUEUE: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = 60000; \
    SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = 5000; SAVEPOINT inbox; \
    SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off; \
    SET LOCAL plan_cache_mode = force_generic_plan";

/// The size of a dequeue for single jobs.
const DEQUEUE: usize = 100;

/// How a job's settle reaches the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Settle {
    /// In its own round trip, as in the library.
    Separately,
    /// Right behind the request that commits the previous job, without waiting for its response. That is safe, because a
    /// settle that waits for a lock cannot withhold the commit's result. Only tokio-postgres can pipeline.
    Pipelined,
}

struct Job {
    id: Uuid,
    token: i64,
    number: i64,
}

#[derive(Clone)]
struct Batches(Arc<Mutex<mpsc::Receiver<Vec<Job>>>>);

impl Batches {
    fn of(size: usize) -> Self {
        let (batches, receiver) = mpsc::channel(DEQUEUE.div_ceil(size));
        spawn(async move { dequeue(size, batches).await.unwrap() });
        Self(Arc::new(Mutex::new(receiver)))
    }

    async fn next(&self) -> Option<Vec<Job>> {
        self.0.lock().await.recv().await
    }
}

async fn dequeue(size: usize, batches: mpsc::Sender<Vec<Job>>) -> Result {
    let (client, limit) = (connect().await?, i64::try_from(size.max(DEQUEUE))?);
    let (text, number) = (Type::TEXT, Type::INT8);
    let types = [&text, &number, &number, &text, &number, &number, &number, &number].map(Clone::clone);
    let sql = statement("pending.one_lane.waiting_without_keys");
    let take = client.prepare_typed(sql, &types).await?;
    let (no_floor, lease, bytes) = (None::<i64>, 30_000_000_i64, i64::MAX);
    let arguments: [&(dyn ToSql + Sync); 8] = [&"", &limit, &no_floor, &"billing", &limit, &no_floor, &bytes, &lease];
    loop {
        client.batch_execute(BEGIN_DEQUEUE).await?;
        let rows = client.query(&take, &arguments).await?;
        let commit = "SET LOCAL synchronous_commit = off; RELEASE SAVEPOINT inbox; COMMIT";
        client.batch_execute(commit).await?;
        if rows.is_empty() {
            return Ok(());
        }
        for rows in rows.chunks(size) {
            let jobs = rows.iter().map(|row| Job {
                id: row.get("event_id"),
                token: row.get("token"),
                number: serde_json::from_slice::<Order>(row.get("payload")).unwrap().n.into(),
            });
            batches.send(jobs.collect()).await?;
        }
    }
}

pub(crate) async fn singly(total: u32, settle: Settle) -> Result {
    let (batches, commits) = (Batches::of(1), Commits::default());
    for _ in 0..WORKERS {
        let work = work_singly(batches.clone(), commits.clone(), settle);
        spawn(async { work.await.unwrap() });
    }
    commits.report(total).await
}

async fn work_singly(batches: Batches, commits: Commits, how: Settle) -> Result {
    let (client, sql) = (connect().await?, statement("pending.settle.settle_one"));
    let settle = client.prepare_typed(sql, &[Type::UUID, Type::INT8, Type::TEXT]).await?;
    let effect = client.prepare(ONE).await?;
    let chain = format!("{COMMIT}; {BEGIN}");
    let mut uncommitted = 0;
    while let Some([job]) = batches.next().await.as_deref() {
        let begin = if uncommitted == 0 { BEGIN } else { &chain };
        let arguments: [&(dyn ToSql + Sync); 3] = [&job.id, &job.token, &"billing"];
        let (beginning, settling) = (client.batch_execute(begin), client.query_one(&settle, &arguments));
        if how == Settle::Pipelined {
            try_join(beginning, settling).await?;
            commits.add(uncommitted);
        } else {
            beginning.await?;
            commits.add(uncommitted);
            settling.await?;
        }
        client.execute(&effect, &[&job.number]).await?;
        uncommitted = 1;
    }
    if uncommitted > 0 {
        client.batch_execute(COMMIT).await?;
        commits.add(uncommitted);
    }
    Ok(())
}

pub(crate) async fn in_batches(total: u32, size: usize) -> Result {
    let (batches, commits) = (Batches::of(size), Commits::default());
    for _ in 0..3 {
        let work = work_in_batches(batches.clone(), commits.clone());
        spawn(async { work.await.unwrap() });
    }
    commits.report(total).await
}

async fn work_in_batches(batches: Batches, commits: Commits) -> Result {
    let (client, sql) = (connect().await?, statement("pending.settle.settle_batch"));
    let types = [Type::UUID_ARRAY, Type::TEXT_ARRAY, Type::TEXT];
    let (settle, effects) = (client.prepare_typed(sql, &types).await?, client.prepare(MANY).await?);
    let chain = format!("{COMMIT}; {BEGIN}");
    client.batch_execute(BEGIN).await?;
    while let Some(jobs) = batches.next().await {
        let ids: Vec<_> = jobs.iter().map(|job| job.id).collect();
        let tokens: Vec<_> = jobs.iter().map(|job| job.token.to_string()).collect();
        let numbers: Vec<_> = jobs.iter().map(|job| job.number).collect();
        client.query_one(&settle, &[&ids, &tokens, &"billing"]).await?;
        client.execute(&effects, &[&numbers]).await?;
        client.batch_execute(&chain).await?;
        commits.add(jobs.len());
    }
    Ok(())
}
