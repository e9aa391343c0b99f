//! [`Service`]: starts and stops an application's consumers, relays, servers and tasks together.

mod probes;
mod signals;
mod stopping;
mod watchdog;

use std::panic::Location;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, join_all, select};
use inbox_core::{BoxError, Error, ErrorKind, Result, Transactions, for_consumers};
use tokio::time::sleep;
use tokio_util::sync::WaitForCancellationFutureOwned;

pub use self::probes::Probes;
use self::signals::{Signal, Signals};
use self::stopping::{Kind, Running, StopTokens, failure, total_shutdown_timeout};
use self::watchdog::Watchdog;
use crate::broker::Broker;
use crate::broker::publisher::Publisher;
use crate::consumer::Consumer;
use crate::engine::counts::ConsumerCounts;
use crate::engine::store::AnyInbox;
use crate::handler::Handler;
use crate::outbox::{self, Relay};

/// The default time for which servers keep accepting requests after SIGTERM. Kubernetes usually needs a second or two
/// to stop routing requests to a pod.
const DRAIN_TIME: Duration = Duration::from_secs(5);

/// Completes when a [server](Service::server) should stop.
pub type Stop = WaitForCancellationFutureOwned;

struct Part {
    name: String,
    kind: Kind,
    start: Box<dyn FnOnce(Start) -> BoxFuture<'static, Result<()>> + Send>,
}

/// What a part needs to start, but is known only once all parts have been added.
#[derive(Clone)]
struct Start {
    server_timeout: Duration,
    /// Completes when all consumers have [declared](Broker::declared) their subscriptions.
    declared: Shared<BoxFuture<'static, ()>>,
}

/// Runs an application's consumers, relays, servers and background tasks (its *parts*), and stops them together.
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
/// Shutdown begins on SIGTERM or Ctrl-C, or when any part exits:
///
/// 1. The [readiness probe](Probes) starts failing, and consumers finish their current messages. Servers keep accepting
///    requests for the [drain time](Self::drain_time), and then finish those in flight.
/// 2. Relays get up to two seconds to publish what the consumers and servers have sent, and then stop.
/// 3. Background tasks are dropped.
///
/// All steps share **one deadline**, 32 s by default. It is two seconds more than the longest of these timeouts:
///
/// - the [`server_timeout`](Self::server_timeout), if the service has a server
/// - each consumer's and relay's `shutdown_timeout`
///
/// The deadline or a second signal cancels whatever is still running. No message is lost, but leased messages must wait
/// for their leases to expire.
///
/// Code that blocks its thread cannot be cancelled. Unless you call [`until`](Self::until), the service therefore
/// **exits the process** with code 130 or 143 if it is still running one second after a second signal. It exits with
/// code 1 if a part or a handler is still blocking one second after the deadline.
#[must_use = "a service does nothing until it runs"]
pub struct Service {
    parts: Vec<Part>,
    declarations: Vec<BoxFuture<'static, ()>>,
    stops: StopTokens,
    probes: Probes,
    until: Option<BoxFuture<'static, ()>>,
    server_timeout: Duration,
    drain_time: Option<Duration>,
}

impl Service {
    /// Creates a service without parts.
    pub fn new() -> Self {
        let stops = StopTokens::default();
        Self {
            parts: Vec::new(),
            declarations: Vec::new(),
            probes: Probes::new(stops.shutdown.clone()),
            stops,
            until: None,
            server_timeout: Duration::from_secs(30),
            drain_time: None,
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

    /// Adds a consumer that is started by a custom function, such as `|consumer| consumer.run_batches(..)`. Do not call
    /// [`until`](Consumer::until) in `run`, or the service cannot stop the consumer.
    pub fn consumer_with<B: Broker, S: Transactions, F>(
        mut self,
        mut consumer: Consumer<B, S>,
        run: impl FnOnce(Consumer<B, S>) -> F,
    ) -> Self
    where
        F: Future<Output = Result<ConsumerCounts>> + Send + 'static,
    {
        let name = self.watch("consumer", &mut consumer, self.stops.shutdown.clone().cancelled_owned());
        self.declarations.extend(consumer.broker.declared());
        let running = run(consumer).map(|ended| ended.map(drop)).boxed();
        self.add(name, Kind::Consumer, |_| running);
        self
    }

    /// Adds a relay.
    ///
    /// A relay that publishes to RabbitMQ starts only after all of the service's RabbitMQ consumers have declared their
    /// queues, so that they receive the service's own events. Its messages wait in the outbox until then.
    pub fn relay<P: Publisher, S: Transactions>(mut self, mut relay: Relay<P, S>) -> Self {
        let stop = self.relay_stop_signal(for_consumers::erase(&relay.consumer.inboxes[0]));
        let name = self.watch("relay", &mut relay.consumer, stop);
        let start = |Start { declared, .. }| async move {
            if relay.publisher.needs_subscriptions() {
                tokio::select! {
                    biased;
                    () = declared => {}
                    () = relay.consumer.shutdown.get_mut() => return Ok(()),
                }
            }
            relay.run().await.map(drop)
        };
        self.add(name, Kind::Relay, |context| start(context).boxed());
        self
    }

    /// Returns the future that tells a relay to stop. During shutdown, it first waits for consumers and servers to
    /// finish. It then completes once the outbox is empty, or after at most two more seconds.
    fn relay_stop_signal(&self, outbox: AnyInbox) -> BoxFuture<'static, ()> {
        let if_idle = self.stops.idle_relays.clone();
        let stop = self.stops.relays.clone();
        Box::pin(async move {
            if_idle.cancelled().await;
            let _ = stop.run_until_cancelled(outbox::drained(&outbox)).await;
        })
    }

    /// Adds a server, or any other part that shuts down gracefully when its [`Stop`] completes. Logs name it by the
    /// file and line of this call.
    #[track_caller]
    pub fn server<F, E>(mut self, serve: impl FnOnce(Stop) -> F) -> Self
    where
        F: IntoFuture<Output = Result<(), E>, IntoFuture: Send + 'static>,
        E: Into<BoxError>,
    {
        let serving = serve(self.stops.servers.clone().cancelled_owned()).into_future();
        let shutdown = self.stops.shutdown.clone().cancelled_owned();
        let start = |limit| async move {
            tokio::select! {
                ended = serving => ended.map_err(|error| failure("a server has failed".into(), error)),
                () = shutdown.then(|()| sleep(limit)) => {
                    tracing::warn!(
                        code = "server_shutdown_timed_out",
                        ?limit,
                        help = "Committed work is safe, but a client may have missed its response. Look for slow \
                                requests or long-lived connections. If they need more time than `limit`, raise \
                                `Service::server_timeout`.",
                        "the application's server (such as HTTP) outlasted the shutdown timeout and was canceled; \
                         clients may need to retry open requests"
                    );
                    Ok(())
                }
            }
        };
        self.add(name_from_caller("server"), Kind::Server, |context| {
            start(context.server_timeout).boxed()
        });
        self
    }

    /// Adds a background task that runs forever and is safe to drop at any time, such as
    /// [`Inbox::purge_every`](inbox_core::Inbox::purge_every).
    ///
    /// **If it returns, the service stops**, with a warning that names the task by the file and line of this call.
    #[track_caller]
    pub fn task(mut self, task: impl Future<Output = ()> + Send + 'static) -> Self {
        let stop = self.stops.tasks.clone().cancelled_owned();
        let running = select(task.boxed(), stop.boxed()).map(|_| Ok(()));
        self.add(name_from_caller("task"), Kind::Task, |_| running.boxed());
        self
    }

    /// Begins the shutdown when `shutdown` completes, **instead of** after a signal.
    pub fn until(mut self, shutdown: impl Future<Output = ()> + Send + 'static) -> Self {
        self.until = Some(shutdown.boxed());
        self
    }

    /// Sets how long servers keep accepting requests after shutdown begins and the readiness probe starts failing.
    ///
    /// This gives load balancers time to route requests elsewhere. The drain time counts toward the
    /// [`server_timeout`](Self::server_timeout), and must be shorter than it.
    ///
    /// By default, servers drain only after SIGTERM, for 5 s or half the `server_timeout`, whichever is less. An
    /// explicit drain time applies to every shutdown, including after Ctrl-C or [`until`](Self::until). A service
    /// without a server never drains.
    pub const fn drain_time(mut self, time: Duration) -> Self {
        self.drain_time = Some(time);
        self
    }

    /// Limits how long servers may run after the shutdown has begun. The default is 30 s. Consumers and relays have their own
    /// limits.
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
    /// Returns the first error from any part, after all parts have stopped. Server errors, panics and a second signal
    /// are reported as [`ErrorKind::Handler`]. Returns [`ErrorKind::InvalidInput`] if the service has no parts, or if
    /// the [drain time](Self::drain_time) is too long.
    pub async fn run(self) -> Result<()> {
        self.run_boxed().await
    }

    /// Boxes the future so that it is compiled once in this crate. An `async fn` body would be recompiled in every
    /// application that awaits it.
    fn run_boxed(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(self.run_parts())
    }

    async fn run_parts(self) -> Result<()> {
        if self.parts.is_empty() {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "the service has nothing to run; add a consumer, a relay or a server",
            ));
        }
        if let Some(time) = self
            .drain_time
            .filter(|time| !time.is_zero() && *time >= self.server_timeout)
        {
            let text = format!(
                "the drain time of {time:?} leaves servers no time to finish their requests; raise `server_timeout` from {:?}",
                self.server_timeout
            );
            return Err(Error::new(ErrorKind::InvalidInput, text));
        }
        let has_server = self.parts.iter().any(|part| part.kind == Kind::Server);
        let server_timeout = if has_server {
            self.server_timeout
        } else {
            Duration::ZERO
        };
        let alive = Arc::new(());
        let watchdog = Watchdog {
            probes: self.probes.clone(),
            server_timeout,
            service: Arc::downgrade(&alive),
        };
        let mut signals = match self.until {
            Some(until) => Signals::from_future(until),
            None => watchdog.start()?,
        };
        let context = Start {
            server_timeout,
            declared: join_all(self.declarations).map(drop).boxed().shared(),
        };
        let mut running = Running::default();
        for Part { name, kind, start } in self.parts {
            let alive = Arc::clone(&alive);
            running.spawn(name, kind, start(context.clone()).inspect(|_| drop(alive)));
        }
        let signal = tokio::select! {
            signal = signals.next() => Some(signal),
            () = running.wait_for_first_exit() => None,
        };
        tracing::info!("the service is stopping");

        let drain_time = self.drain_time.unwrap_or(match signal {
            Some(Signal::Terminate) => DRAIN_TIME.min(server_timeout / 2),
            _ => Duration::ZERO,
        });
        let second_signal = async {
            for _ in usize::from(signal.is_some())..2 {
                signals.next().await;
            }
        };
        tokio::select! {
            () = running.stop(&self.stops, drain_time, total_shutdown_timeout(&self.probes, server_timeout)) => {}
            () = second_signal => {
                running.error.get_or_insert(Error::new(ErrorKind::Handler, "a second signal has cancelled the shutdown"));
            }
        }
        running.error.map_or(Ok(()), Err)
    }

    /// Registers a consumer with the probes, and makes it stop on `stop` as well as on its own shutdown future. Returns
    /// the consumer's name for logs and probes.
    fn watch<B: Broker, S: Transactions>(
        &self,
        kind: &str,
        consumer: &mut Consumer<B, S>,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> String {
        let shutdown = consumer.shutdown.get_mut();
        let previous = mem::replace(shutdown, async {}.boxed());
        *shutdown = select(previous, stop.boxed()).map(drop).boxed();
        let group = consumer.inboxes.first().map(|inbox| inbox.group().as_str());
        let name = format!("{kind} {}", group.unwrap_or_default());
        // The service computes its shutdown deadline from the timeout in each consumer's status. Set that timeout now,
        // because a shutdown can begin before the consumer has started running.
        consumer
            .status()
            .set_shutdown_timeout(consumer.options.shutdown_timeout);
        self.probes.add(name.clone(), consumer.status());
        name
    }

    fn add(
        &mut self,
        name: String,
        kind: Kind,
        start: impl FnOnce(Start) -> BoxFuture<'static, Result<()>> + Send + 'static,
    ) {
        let start = Box::new(start);
        self.parts.push(Part { name, kind, start });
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

/// Names a server or task after the file and line that added it, since it has no other name.
#[track_caller]
fn name_from_caller(kind: &str) -> String {
    let caller = Location::caller();
    format!("{kind} at {}:{}", caller.file(), caller.line())
}
