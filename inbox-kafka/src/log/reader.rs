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

use super::client::{Client, Found, Query};
use crate::connection::oauth::Tokens;
use crate::error;
use crate::fetch::state::spawn;

/// How long Kafka may be silent during a read.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long Kafka may be silent during a read of several partitions. After that, each is read alone.
const SHARED_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the client is kept after a read.
const CLOSE_AFTER_IDLE: Duration = Duration::from_secs(30);

/// How often an idle client is polled, which renews its OAuth token.
const TICK: Duration = Duration::from_millis(100);

type Request = (Query, oneshot::Sender<Result<Found>>);

/// The thread ends after this value is dropped.
pub(crate) struct Reader {
    login: Login,
    thread: Mutex<Option<mpsc::Sender<Request>>>,
}

impl Reader {
    pub(crate) fn new(config: ClientConfig, tokens: Tokens) -> Self {
        Self {
            login: Login { config, tokens },
            thread: Mutex::default(),
        }
    }

    /// Cancel safe.
    pub(crate) async fn read(&self, query: Query) -> Result<Found> {
        let (answer, answered) = oneshot::channel();
        self.thread()?.send((query, answer)).ok();
        answered.await.unwrap_or_else(|_| {
            *self.thread.lock() = None;
            Err(unavailable("its thread has panicked"))
        })
    }

    fn thread(&self) -> Result<mpsc::Sender<Request>> {
        let mut thread = self.thread.lock();
        if let Some(running) = &*thread {
            return Ok(running.clone());
        }
        let login = self.login.clone();
        let (sender, requests) = mpsc::channel();
        spawn("inbox-reader", move || login.serve(&requests)).map_err(unavailable)?;
        Ok(thread.insert(sender).clone())
    }
}

#[derive(Clone)]
struct Login {
    config: ClientConfig,
    tokens: Tokens,
}

impl Login {
    fn serve(&self, requests: &Receiver<Request>) {
        let mut client = None;
        let mut waiting = VecDeque::new();
        while let Some(oldest) = waiting.pop_front().or_else(|| next_request(requests, &mut client)) {
            waiting.extend(requests.try_iter());
            let batch = take_batch(oldest, &mut waiting);
            // One partition can make a shared read fail, and only that one should get the error.
            for (query, answer) in self.read_together(&mut client, batch) {
                if !answer.is_closed() {
                    answer.send(self.read_alone(&mut client, &query)).ok();
                }
            }
        }
    }

    /// Returns the requests that it has not answered.
    fn read_together(&self, client: &mut Option<Client>, batch: Vec<Request>) -> Vec<Request> {
        let [(first, _), _, ..] = &batch[..] else { return batch };
        let Ok(client) = self.ready(client) else { return batch };
        let Ok(leaders) = client.leaders(&first.partition.topic, SHARED_TIMEOUT) else {
            return batch;
        };
        let (led, mut rest): (Vec<_>, Vec<_>) = batch.into_iter().partition(|(query, _)| leaders.find(query).is_ok());
        let queries: Vec<_> = led.iter().map(|(query, _)| query).collect();
        match (!queries.is_empty()).then(|| client.read(&queries, SHARED_TIMEOUT)) {
            Some(Ok(all)) => (led.into_iter().zip(all)).for_each(|((_, answer), found)| drop(answer.send(Ok(found)))),
            _ => rest.extend(led),
        }
        rest
    }

    fn read_alone(&self, client: &mut Option<Client>, query: &Query) -> Result<Found> {
        let client = self.ready(client)?;
        (client.leaders(&query.partition.topic, TIMEOUT))
            .and_then(|leaders| leaders.find(query))
            .and_then(|()| Ok(client.read(&[query], TIMEOUT)?.remove(0)))
            .map_err(|error| error::of_reader(error, query.partition.as_str(), client.last_reason()))
    }

    fn ready<'c>(&self, client: &'c mut Option<Client>) -> Result<&'c mut Client> {
        let ready = match client.take().filter(|client| !client.may_be_stuck) {
            Some(client) => client,
            None => Client::connect(&self.config, self.tokens.clone())
                .map_err(|error| unavailable(error::of_settings(error)))?,
        };
        ready.forget_errors();
        Ok(client.insert(ready))
    }
}

/// Takes the oldest request for each partition of one topic. The client does not name the topic of a partition that has
/// ended.
fn take_batch(oldest: Request, waiting: &mut VecDeque<Request>) -> Vec<Request> {
    let topic = oldest.0.partition.topic.clone();
    let mut numbers = HashSet::new();
    let all = iter::once(oldest).chain(waiting.drain(..));
    let (batch, later): (Vec<_>, _) = (all.filter(|(_, answer)| !answer.is_closed()))
        .partition(|(query, _)| query.partition.topic == topic && numbers.insert(query.partition.number));
    *waiting = later.into();
    batch
}

/// Looks after the client while it waits. Returns `None` once the reader is dropped.
fn next_request(requests: &Receiver<Request>, client: &mut Option<Client>) -> Option<Request> {
    let began = Instant::now();
    while let Some(idle) = client {
        match requests.recv_timeout(TICK) {
            Err(RecvTimeoutError::Timeout) if began.elapsed() < CLOSE_AFTER_IDLE => idle.forget_errors(),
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
