//! [`Reader`] reads offset ranges from partitions without affecting the consumer group.
//!
//! It uses a dedicated thread and client, which never joins the group or commits. The thread starts on the first read,
//! and closes the client when idle. Queued reads are batched, because a rebalance can trigger reads of hundreds of
//! partitions at once.

use std::collections::{HashSet, VecDeque};
use std::iter;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use inbox_core::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use rdkafka::ClientConfig;
use tokio::sync::oneshot;

use super::client::{Query, RawExcerpt, ReadClient};
use crate::connection::oauth::TokenProvider;
use crate::error;
use crate::fetch::state::spawn;

/// Inactivity timeout for reading a single partition.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Inactivity timeout for a batched read. If it expires, we retry each partition on its own.
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an idle client stays open after its last read.
const CLOSE_AFTER_IDLE: Duration = Duration::from_secs(30);

/// How often an idle client is polled, so that it can refresh its OAuth token.
const TICK: Duration = Duration::from_millis(100);

type Request = (Query, oneshot::Sender<Result<RawExcerpt>>);

/// Handle to the reader thread, which exits once the handle is dropped.
pub(crate) struct Reader {
    worker: Worker,
    thread: Mutex<Option<mpsc::Sender<Request>>>,
}

impl Reader {
    pub(crate) fn new(config: ClientConfig, tokens: TokenProvider) -> Self {
        Self {
            worker: Worker { config, tokens },
            thread: Mutex::default(),
        }
    }

    /// Sends the query to the reader thread and waits for the result. Cancel safe.
    pub(crate) async fn read(&self, query: Query) -> Result<RawExcerpt> {
        let (reply, response) = oneshot::channel();
        self.thread()?.send((query, reply)).ok();
        response.await.unwrap_or_else(|_| {
            *self.thread.lock() = None;
            Err(unavailable("its thread has panicked"))
        })
    }

    fn thread(&self) -> Result<mpsc::Sender<Request>> {
        let mut thread = self.thread.lock();
        if let Some(running) = &*thread {
            return Ok(running.clone());
        }
        let worker = self.worker.clone();
        let (sender, requests) = mpsc::channel();
        spawn("inbox-reader", move || worker.serve(&requests)).map_err(unavailable)?;
        Ok(thread.insert(sender).clone())
    }
}

#[derive(Clone)]
struct Worker {
    config: ClientConfig,
    tokens: TokenProvider,
}

impl Worker {
    fn serve(&self, requests: &Receiver<Request>) {
        let mut client = None;
        let mut waiting = VecDeque::new();
        while let Some(oldest) = waiting.pop_front().or_else(|| next_request(requests, &mut client)) {
            waiting.extend(requests.try_iter());
            let batch = take_batch(oldest, &mut waiting);
            // Retry individually whatever the batch did not complete. A single bad partition can fail the whole batch,
            // and only that partition's request should get the error.
            for (query, reply) in self.read_batch(&mut client, batch) {
                if !reply.is_closed() {
                    reply.send(self.read_single(&mut client, &query)).ok();
                }
            }
        }
    }

    /// Tries to serve all requests with one batched read. Returns the requests that still need a response.
    fn read_batch(&self, client: &mut Option<ReadClient>, batch: Vec<Request>) -> Vec<Request> {
        let [(first, _), _, ..] = &batch[..] else { return batch };
        let Ok(client) = self.ensure_client(client) else {
            return batch;
        };
        let Ok(leaders) = client.leaders(&first.partition.topic, BATCH_TIMEOUT) else {
            return batch;
        };
        let (ready, mut rest): (Vec<_>, Vec<_>) = batch.into_iter().partition(|(query, _)| leaders.find(query).is_ok());
        let queries: Vec<_> = ready.iter().map(|(query, _)| query).collect();
        match (!queries.is_empty()).then(|| client.read(&queries, BATCH_TIMEOUT)) {
            Some(Ok(all)) => (ready.into_iter().zip(all)).for_each(|((_, reply), found)| drop(reply.send(Ok(found)))),
            _ => rest.extend(ready),
        }
        rest
    }

    fn read_single(&self, client: &mut Option<ReadClient>, query: &Query) -> Result<RawExcerpt> {
        let client = self.ensure_client(client)?;
        (client.leaders(&query.partition.topic, TIMEOUT))
            .and_then(|leaders| leaders.find(query))
            .and_then(|()| Ok(client.read(&[query], TIMEOUT)?.remove(0)))
            .map_err(|error| error::from_reader(error, query.partition.as_str(), client.last_reason()))
    }

    fn ensure_client<'c>(&self, client: &'c mut Option<ReadClient>) -> Result<&'c mut ReadClient> {
        let ready = match client.take().filter(|client| !client.may_be_stuck) {
            Some(client) => client,
            None => ReadClient::connect(&self.config, self.tokens.clone())
                .map_err(|error| unavailable(error::from_settings(error)))?,
        };
        ready.clear_errors();
        Ok(client.insert(ready))
    }
}

/// Removes the next batch from the queue: the oldest request for each partition of `oldest`'s topic. A batch cannot
/// span topics, because rdkafka's end-of-partition event has only the partition number.
fn take_batch(oldest: Request, waiting: &mut VecDeque<Request>) -> Vec<Request> {
    let topic = oldest.0.partition.topic.clone();
    let mut numbers = HashSet::new();
    let all = iter::once(oldest).chain(waiting.drain(..));
    let (batch, later): (Vec<_>, _) = (all.filter(|(_, reply)| !reply.is_closed()))
        .partition(|(query, _)| query.partition.topic == topic && numbers.insert(query.partition.number));
    *waiting = later.into();
    batch
}

/// Waits for the next request. Meanwhile it polls the idle client, and closes it after [`CLOSE_AFTER_IDLE`]. Returns
/// `None` once the [`Reader`] is dropped.
fn next_request(requests: &Receiver<Request>, client: &mut Option<ReadClient>) -> Option<Request> {
    let began = Instant::now();
    while let Some(idle) = client {
        match requests.recv_timeout(TICK) {
            Err(RecvTimeoutError::Timeout) if began.elapsed() < CLOSE_AFTER_IDLE => idle.clear_errors(),
            Err(RecvTimeoutError::Timeout) => *client = None,
            request => return request.ok(),
        }
    }
    requests.recv().ok()
}

fn unavailable(cause: impl std::fmt::Display) -> Error {
    let text = format!("the client that reads messages from Kafka again does not work: {cause}");
    Error::new(ErrorKind::Unavailable, text)
}
