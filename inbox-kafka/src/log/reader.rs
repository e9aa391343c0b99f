//! [`Reader`]: reads ranges of a partition, without any effect on the group.
//!
//! It has a thread and a client of its own, which never joins the group and never commits. The thread starts with the
//! first read, and has a client only while there are reads. Those that wait are done together, because a rebalance asks
//! for hundreds of partitions at once.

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

/// How long Kafka may be silent during a read.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long Kafka may be silent during a read of several partitions. After that, each is read alone.
const BATCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the client is kept after a read.
const CLOSE_AFTER_IDLE: Duration = Duration::from_secs(30);

/// How often an idle client is polled, which renews its OAuth token.
const TICK: Duration = Duration::from_millis(100);

type Request = (Query, oneshot::Sender<Result<RawExcerpt>>);

/// The thread ends after this value is dropped.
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

    /// Cancel safe.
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
            // One partition can make a shared read fail, and only that one should get the error.
            for (query, reply) in self.read_batch(&mut client, batch) {
                if !reply.is_closed() {
                    reply.send(self.read_single(&mut client, &query)).ok();
                }
            }
        }
    }

    /// Returns the requests that it has not answered.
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

/// Takes the oldest request for each partition of one topic. The client does not name the topic of a partition that has
/// ended.
fn take_batch(oldest: Request, waiting: &mut VecDeque<Request>) -> Vec<Request> {
    let topic = oldest.0.partition.topic.clone();
    let mut numbers = HashSet::new();
    let all = iter::once(oldest).chain(waiting.drain(..));
    let (batch, later): (Vec<_>, _) = (all.filter(|(_, reply)| !reply.is_closed()))
        .partition(|(query, _)| query.partition.topic == topic && numbers.insert(query.partition.number));
    *waiting = later.into();
    batch
}

/// Looks after the client while it waits. Returns `None` once the reader is dropped.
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
