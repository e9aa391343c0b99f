//! [`Service`]: one start and one stop for the parts of a program.

mod probes;
mod signals;

use std::collections::HashMap;
use std::fmt;
use std::mem;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, select};
use inbox_core::{BoxError, Error, ErrorKind, Result, Transactions};
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

pub use self::probes::Probes;
use self::signals::Signals;
use crate::broker::Broker;
use crate::consumer::Consumer;
use crate::counts::ConsumerCounts;
use crate::handler::Handler;
use crate::outbox::{self, Relay};
use crate::publisher::Publisher;

/// How long relays may publish what the last requests and messages have sent. The next process publishes the rest.
const LAST_MESSAGES: Duration = Duration::from_secs(2);

/// Completes when a [server](Service::server) should stop.
pub type Stop = WaitForCancellationFutureOwned;

/// The parts stop in this order, so that those which create work end before those which do it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    ServersAndConsumers,
    Relays,
    Tasks,
}

struct Part {
    name: String,
    stage: Stage,
    /// Takes the time limit for a server's shutdown.
    start: Box<dyn FnOnce(Duration) -> BoxFuture<'static, Result<()>> + Send>,
}

/// Runs the consumers, relays, servers and background tasks of a program, and stops them together.
///
/// ```
/// use inbox_consumer::{Consumer, MemoryBroker, Outbox, Service, handler_fn};
/// # use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, Message};
/// # async fn bill(_: &mut MemoryTx<()>, _: &Message) -> Result<(), BoxError> { Ok(()) }
/// # async fn serve(stop: inbox_consumer::Stop) -> std::io::Result<()> { Ok(stop.await) }
///
/// # #[tokio::main] async fn main() -> inbox_core::Result<()> {
/// # let (broker, publisher, inbox) = (MemoryBroker::new(), MemoryBroker::new(), Inbox::new(MemoryInbox::new(), "billing")?);
/// Service::new()
/// #   .until(async {})
///     .relay(Outbox::new(&inbox)?.relay(publisher))
///     .consumer(Consumer::new(broker, inbox), handler_fn(bill))
///     .server(|stop| serve(stop)) // such as `axum::serve(listener, app).with_graceful_shutdown(stop)`
///     .run()
///     .await
/// # }
/// ```
///
/// The shutdown begins with SIGTERM or Ctrl-C, or when any part ends:
///
/// 1. The service is no longer [ready](Probes). Servers finish their requests, and consumers their messages.
/// 2. Relays get two seconds to publish what these have sent, and stop.
/// 3. Tasks are dropped.
///
/// A second signal cancels whatever still runs. That loses no message, but leases then have to expire.
#[must_use = "a service does nothing until it runs"]
pub struct Service {
    parts: Vec<Part>,
    stops: [CancellationToken; 3],
    probes: Probes,
    until: Option<BoxFuture<'static, ()>>,
    server_timeout: Duration,
}

impl Service {
    /// Creates a service without parts.
    pub fn new() -> Self {
        let stops: [CancellationToken; 3] = Default::default();
        Self {
            parts: Vec::new(),
            probes: Probes::new(stops[Stage::ServersAndConsumers as usize].clone()),
            stops,
            until: None,
            server_timeout: Duration::from_secs(30),
        }
    }

    /// Returns the readiness and liveness of all consumers and relays, including those that you add later.
    pub fn probes(&self) -> Probes {
        self.probes.clone()
    }

    /// Adds a consumer, which runs a handler such as [`Routes`](crate::Routes) on [all cores](Consumer::run_parallel).
    pub fn consumer<B: Broker, S: Transactions>(self, consumer: Consumer<B, S>, handler: impl Handler<S::Tx>) -> Self {
        self.consumer_with(consumer, |consumer| consumer.run_parallel(handler))
    }

    /// Adds a consumer with another way to run it, such as `|consumer| consumer.run_batches(..)`. Do not call
    /// [`until`](Consumer::until) in `run`, because the service could then not stop the consumer.
    pub fn consumer_with<B: Broker, S: Transactions, F>(
        mut self,
        mut consumer: Consumer<B, S>,
        run: impl FnOnce(Consumer<B, S>) -> F,
    ) -> Self
    where
        F: Future<Output = Result<ConsumerCounts>> + Send + 'static,
    {
        let stage = Stage::ServersAndConsumers;
        let name = self.watch("consumer", &mut consumer, self.stop_of(stage));
        let running = run(consumer).map(|ended| ended.map(drop)).boxed();
        self.add(name, stage, |_| running);
        self
    }

    /// Adds a relay.
    pub fn relay<P: Publisher, S: Transactions>(mut self, mut relay: Relay<P, S>) -> Self {
        let (stop, inbox) = (self.stop_of(Stage::Relays), relay.consumer.inboxes[0].clone());
        let stop = async move {
            stop.await;
            let _ = timeout(LAST_MESSAGES, outbox::drained(&inbox)).await;
        };
        let name = self.watch("relay", &mut relay.consumer, stop);
        self.add(name, Stage::Relays, |_| {
            relay.run().map(|ended| ended.map(drop)).boxed()
        });
        self
    }

    /// Adds a server, or any other part that shuts down gracefully when its [`Stop`] completes.
    pub fn server<F, E>(mut self, serve: impl FnOnce(Stop) -> F) -> Self
    where
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send + 'static>,
        E: Into<BoxError>,
    {
        let stage = Stage::ServersAndConsumers;
        let (serving, stop) = (serve(self.stop_of(stage)).into_future(), self.stop_of(stage));
        let start = |limit| async move {
            tokio::select! {
                ended = serving => ended.map_err(|error| failure("a server has failed".into(), error)),
                () = stop.then(|()| sleep(limit)) => {
                    tracing::warn!(?limit, "a server takes too long to shut down; cancelling it");
                    Ok(())
                }
            }
        };
        self.add("server".into(), stage, |limit| start(limit).boxed());
        self
    }

    /// Adds an endless task that can be dropped at any time, such as [`Inbox::purge_every`](inbox_core::Inbox::purge_every).
    pub fn task(mut self, task: impl Future<Output = ()> + Send + 'static) -> Self {
        let stop = self.stop_of(Stage::Tasks);
        let running = select(task.boxed(), stop.boxed()).map(|_| Ok(()));
        self.add("task".into(), Stage::Tasks, |_| running.boxed());
        self
    }

    /// Begins the shutdown when `shutdown` completes, **instead of** after a signal.
    pub fn until(mut self, shutdown: impl Future<Output = ()> + Send + 'static) -> Self {
        self.until = Some(shutdown.boxed());
        self
    }

    /// Limits how long servers may finish their requests. The default is 30 s. Consumers and relays have their own limits.
    pub const fn server_timeout(mut self, timeout: Duration) -> Self {
        self.server_timeout = timeout;
        self
    }

    /// Runs each part in a task of its own, until the shutdown is complete.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, all parts are cancelled, as after a second signal.
    ///
    /// # Errors
    ///
    /// Returns the first error of a part, after all have stopped. A server's error, a panic and a second signal have the kind
    /// [`ErrorKind::Handler`]. Returns [`ErrorKind::InvalidInput`] if there is no part.
    pub async fn run(self) -> Result<()> {
        if self.parts.is_empty() {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "the service has no part; add a consumer, a relay or a server",
            ));
        }
        let mut signals = match self.until {
            Some(until) => Signals::of(until),
            None => Signals::of_the_process()?,
        };
        let mut running = Running::default();
        for Part { name, stage, start } in self.parts {
            let task = running.tasks.spawn(start(self.server_timeout));
            running.parts.insert(task.id(), (name, stage));
        }
        let had_signal = tokio::select! {
            () = signals.next() => true,
            () = running.join_one() => false,
        };
        tracing::info!("the service is stopping");

        let stop_in_order = async {
            for stage in [Stage::ServersAndConsumers, Stage::Relays, Stage::Tasks] {
                self.stops[stage as usize].cancel();
                while running.parts.values().any(|(_, own)| *own == stage) {
                    running.join_one().await;
                }
            }
        };
        let second_signal = async {
            for _ in usize::from(had_signal)..2 {
                signals.next().await;
            }
        };
        tokio::select! {
            () = stop_in_order => {}
            () = second_signal => {
                running.error.get_or_insert(Error::new(ErrorKind::Handler, "a second signal has cancelled the shutdown"));
            }
        }
        running.error.map_or(Ok(()), Err)
    }

    fn stop_of(&self, stage: Stage) -> Stop {
        self.stops[stage as usize].clone().cancelled_owned()
    }

    /// Lets the probes see a consumer, and `stop` end it beside its own shutdown. Returns its name.
    fn watch<B: Broker, S: Transactions>(
        &self,
        kind: &str,
        consumer: &mut Consumer<B, S>,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> String {
        let own = mem::replace(&mut consumer.shutdown, async {}.boxed());
        consumer.shutdown = select(own, stop.boxed()).map(drop).boxed();
        let group = consumer.inboxes.first().map(|inbox| inbox.group().as_str());
        let name = format!("{kind} {}", group.unwrap_or_default());
        self.probes.add(name.clone(), consumer.status());
        name
    }

    fn add(
        &mut self,
        name: String,
        stage: Stage,
        start: impl FnOnce(Duration) -> BoxFuture<'static, Result<()>> + Send + 'static,
    ) {
        let start = Box::new(start);
        self.parts.push(Part { name, stage, start });
    }
}

impl Default for Service {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.parts.iter().map(|part| &part.name))
            .finish()
    }
}

#[derive(Default)]
struct Running {
    tasks: JoinSet<Result<()>>,
    parts: HashMap<Id, (String, Stage)>,
    error: Option<Error>,
}

impl Running {
    /// Waits until a part has ended. Cancel safe.
    async fn join_one(&mut self) {
        let Some(joined) = self.tasks.join_next_with_id().await else {
            return;
        };
        let id = joined.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let Some((part, _)) = self.parts.remove(&id) else {
            return;
        };
        let ended = joined.map_or_else(
            |panic| Err(failure(format!("the {part} has panicked"), panic)),
            |(_, ended)| ended,
        );
        match ended {
            Ok(()) => tracing::info!(part, "a part of the service has ended"),
            Err(error) => {
                tracing::error!(part, error = format!("{error:#}"), "a part of the service has failed");
                self.error.get_or_insert(error);
            }
        }
    }
}

fn failure(text: String, cause: impl Into<BoxError>) -> Error {
    Error::new(ErrorKind::Handler, text).with_source(cause)
}
