//! [`Routes`]: one handler for each type of message.

mod candidate;
mod effects;
mod endpoint;
mod failure;
mod functions;
mod keys;
mod payload;
mod policies;
mod route;
mod untyped;

use std::any::type_name;
use std::borrow::Cow;
use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::{BoxError, Error, ErrorKind, Message, Result};

use self::candidate::Candidate;
use self::endpoint::{Direct, StatefulWrapperFn, Stateless, WithState, WithStep, Wrapper};
pub use self::endpoint::{Next, WrapperFn};
pub use self::failure::Failed;
use self::failure::{Handlers, OnFailure};
pub use self::functions::{RouteFn, StepFn};
use self::keys::Keys;
use self::payload::Decode;
#[cfg(feature = "json")]
pub use self::payload::Json;
pub use self::payload::Payload;
use self::route::{KeyFn, key_fn};
pub use self::route::{Route, RouteFor};
use self::untyped::require_type;
use crate::engine::job::Stepped;
use crate::engine::options::Selector;
use crate::engine::options::unrouted::{Unrouted, no_route_error};
use crate::handler::Handler;
use crate::handler::plan::{GroupName, Plan};
use crate::timers::schedule::Schedule;

/// A route without handlers ignores its messages.
type Entry<Tx> = (Route, Option<Handlers<Tx>>);

/// The handlers of the matching route, and the message to pass to them. For a CloudEvent route, that message has the
/// event's data as its payload.
type Selected<'a, Tx> = (&'a Handlers<Tx>, Cow<'a, Message>);

/// One `async fn` for each type of message. Run them with [`Consumer::run_parallel`](crate::Consumer::run_parallel), or in
/// one task with [`Consumer::routes`](crate::Consumer::routes).
///
/// A handler takes the transaction and the decoded [payload](Payload). It can also take the shared state, and after that the
/// whole message:
///
/// ```
/// use inbox_consumer::{Consumer, MemoryBroker, Routes};
/// use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, Message};
///
/// type Tx = MemoryTx<Vec<String>>;
/// struct Shop { name: String }
///
/// async fn created(tx: &mut Tx, item: String, shop: &Shop) -> Result<(), BoxError> {
///     let line = format!("{} sells {item}", shop.name);
///     tx.apply(|lines| lines.push(line));
///     Ok(())
/// }
///
/// async fn cancelled(tx: &mut Tx, (): (), _: &Shop, message: &Message) -> Result<(), BoxError> {
///     let line = format!("{} is cancelled", message.original_id);
///     tx.apply(|lines| lines.push(line));
///     Ok(())
/// }
///
/// # #[tokio::main] async fn main() -> inbox_core::Result<()> {
/// # let (broker, inbox) = (MemoryBroker::new(), Inbox::new(MemoryInbox::with_state(Vec::new()), "billing")?);
/// # broker.publish("orders.created", "order-17", "a pen");
/// # let drained = broker.clone();
/// let routes = Routes::new(Shop { name: "Ink & Co".into() })
///     .on("orders.created", created)
///     .on("orders.*.cancelled", cancelled)
///     .ignore("orders.viewed");
/// Consumer::new(broker, inbox.clone())
/// #   .until(async move { drained.drained().await })
///     .run_parallel(routes)
///     .await?;
/// # assert_eq!(inbox.store().state(Clone::clone), ["Ink & Co sells a pen"]);
/// # Ok(()) }
/// ```
///
/// The first [matching](Route) route gets the message. If that route cannot decode the payload, the message becomes a
/// dead letter immediately. A consumer fails to start if a route can never match.
///
/// A message that matches no route waits in the store until an instance with a matching route runs it, and so do later
/// messages with its ordering key. A broker's message becomes a dead letter instead in these cases:
///
/// - Its type cannot be read, because it is malformed, or because no route matches on the subject and it has none of
///   the values that the routes do match on.
/// - It has an ordering key that its dead letter [releases](crate::Consumer::dead_letters_release_keys).
/// - Some route has a [key function](Route::in_order_of), and no [shared one](Self::in_order_of) gives it a key.
#[must_use = "routes do nothing until a consumer runs them"]
pub struct Routes<Tx, State = ()> {
    state: Arc<State>,
    table: Vec<Entry<Tx>>,
    wrappers: Vec<Box<dyn Wrapper<Tx>>>,
    key: Option<KeyFn>,
    ignores_unknown: bool,
    group: GroupName,
    has_steps: bool,
    lease: Option<Duration>,
    schedules: Vec<Schedule>,
    /// The first wrong call of `or_else`. A builder method cannot fail, so the consumer reports this at startup.
    misuse: Option<String>,
}

impl<Tx: Send + 'static, State: Send + Sync + 'static> Routes<Tx, State> {
    /// Creates routes whose handlers share `state`. Pass `()` if they need none.
    pub fn new(state: State) -> Self {
        Self {
            state: Arc::new(state),
            table: Vec::new(),
            wrappers: Vec::new(),
            key: None,
            ignores_unknown: false,
            group: GroupName::default(),
            has_steps: false,
            lease: None,
            schedules: Vec::new(),
            misuse: None,
        }
    }

    /// Adds the handler for a [`Route`], such as the subject `"orders.created"` or [`Route::of`] a type.
    pub fn on<P: 'static, Shape: 'static>(
        mut self,
        route: impl RouteFor<P>,
        handler: impl for<'a> RouteFn<'a, Tx, P, State, Shape>,
    ) -> Self {
        let (route, decoder) = route.into_parts();
        let endpoint = Direct::new(handler, Arc::clone(&self.state), decoder);
        self.table.push((route, Some(Handlers::new(Box::new(endpoint)))));
        self
    }

    /// Adds a handler with a *step*: a function that runs **before** the transaction opens. Use it for slow work, such
    /// as a call to another service. The step receives the payload, and the handler receives the step's result instead
    /// of the payload.
    ///
    /// As with [`Consumer::prepare`](crate::Consumer::prepare), the step runs again on each attempt. It waits for
    /// earlier messages with its ordering key, and does not run for a duplicate of a committed message.
    ///
    /// ```
    /// # use inbox_consumer::Routes;
    /// # use inbox_core::{BoxError, MemoryTx};
    /// async fn price(item: String) -> Result<u64, BoxError> {
    ///     Ok(250) // asks another service
    /// }
    ///
    /// async fn bill(tx: &mut MemoryTx<u64>, cents: u64) -> Result<(), BoxError> {
    ///     tx.apply(move |total| *total += cents);
    ///     Ok(())
    /// }
    ///
    /// let routes = Routes::new(()).on_prepared("orders.created", price, bill);
    /// ```
    pub fn on_prepared<P: 'static, T: Clone + Send + Sync + 'static, StepShape: 'static, Shape: 'static>(
        mut self,
        route: impl RouteFor<P>,
        step: impl for<'a> StepFn<'a, P, State, T, StepShape>,
        handler: impl for<'a> RouteFn<'a, Tx, T, State, Shape>,
    ) -> Self {
        let (mut route, decoder) = route.into_parts();
        let endpoint = WithStep::new(step, handler, Arc::clone(&self.state), decoder);
        route.has_step = true;
        self.table.push((route, Some(Handlers::new(Box::new(endpoint)))));
        self.has_steps = true;
        self
    }

    /// Adds a route for work that writes nothing to your database. The route has no handler, only a
    /// [step](Self::on_prepared): a function that runs before the transaction. The transaction then records the message
    /// and runs any [wrappers](Self::around).
    ///
    /// **The step runs at least once, not exactly once.** It runs again if it fails, or if the process exits before the
    /// commit. Without a [lease](Self::leased), it can also run for two duplicates that arrive at the same time. If the
    /// service that you call accepts an idempotency key, pass the message's [id](Message::id).
    ///
    /// ```
    /// # use inbox_consumer::Routes;
    /// # use inbox_core::{BoxError, MemoryTx};
    /// async fn send_mail(address: String) -> Result<(), BoxError> {
    ///     Ok(()) // calls the mail service
    /// }
    ///
    /// let routes: Routes<MemoryTx<()>> = Routes::new(()).on_step("mails.send", send_mail);
    /// ```
    pub fn on_step<P: 'static, Shape: 'static>(
        self,
        route: impl RouteFor<P>,
        step: impl for<'a> StepFn<'a, P, State, (), Shape>,
    ) -> Self {
        let mut routes = self.on_prepared(route, step, |_: &mut Tx, (): ()| ready(Ok::<(), BoxError>(())));
        if let Some((route, _)) = routes.table.last_mut() {
            route.is_step_only = true;
        }
        routes
    }

    /// Adds a recurring message and its handler. The handler can take the run's scheduled time as its payload.
    ///
    /// ```
    /// # use std::time::{Duration, SystemTime};
    /// # use inbox_consumer::{Routes, Schedule};
    /// # use inbox_core::{BoxError, MemoryTx};
    /// async fn close_hour(tx: &mut MemoryTx<Vec<SystemTime>>, end: SystemTime) -> Result<(), BoxError> {
    ///     tx.apply(move |closed| closed.push(end));
    ///     Ok(())
    /// }
    ///
    /// let routes = Routes::new(()).schedule(Schedule::every("close-hour", Duration::from_secs(3600))?, close_hour);
    /// # Ok::<_, inbox_core::Error>(())
    /// ```
    ///
    /// If the scheduled work needs a [step](Self::on_prepared) before its transaction, do not use this method. Pass the
    /// schedule to [`Consumer::schedule`](crate::Consumer::schedule), and add a route whose subject is the schedule's
    /// name.
    pub fn schedule<P: Payload, Shape: 'static>(
        mut self,
        schedule: Schedule,
        handler: impl for<'a> RouteFn<'a, Tx, P, State, Shape>,
    ) -> Self {
        let route = Route::exactly(schedule.name());
        self.schedules.push(schedule);
        self.on(route, handler)
    }

    /// Gives the preceding route a *failure handler*, which runs when a message has used up its attempts or returned a
    /// [poison](Error::poison) error. **Either the handler's effects commit or the failure handler's do, never both.**
    ///
    /// A failure handler has the arguments of a handler, with [`Failed`] around the payload. It runs in a new
    /// transaction. If it succeeds, the message is processed and **leaves no dead letter to retry**. A bug or an outage
    /// can make every message fail, so accept only the errors that you recognize:
    ///
    /// ```
    /// # use inbox_consumer::{Failed, Routes};
    /// # use inbox_core::{BoxError, MemoryTx};
    /// # type Tx = MemoryTx<Vec<String>>;
    /// # #[derive(Debug, thiserror::Error)]
    /// # #[error("the card was declined")]
    /// # struct Declined;
    /// # async fn bill(_: &mut Tx, _: String) -> Result<(), BoxError> { Err(Declined.into()) }
    /// async fn cancel(tx: &mut Tx, failed: Failed<String>) -> Result<(), BoxError> {
    ///     if failed.error.downcast_ref::<Declined>().is_none() {
    ///         return Err(failed.error.into());
    ///     }
    ///     tx.apply(|canceled| canceled.push(failed.payload));
    ///     Ok(())
    /// }
    ///
    /// let routes = Routes::new(()).on("orders.placed", bill).or_else(cancel);
    /// ```
    ///
    /// If the failure handler fails, panics, times out or postpones, the message normally becomes a dead letter with
    /// the handler's error. After a conflict or a store outage, the failure handler reruns as a handler would. It keeps
    /// the order of its key, runs inside the [wrappers](Self::around), and bypasses rate and concurrency limits.
    ///
    /// With the default [attempts](crate::Consumer::attempts), the failure handler runs after the tenth failure. If it
    /// fails with an error that is not poison, the slow attempts follow, and it runs again only on poison or after the
    /// last of them.
    ///
    /// The failure handler does not run if the route cannot decode the payload, if the message [may have had
    /// effects](Error::may_have_effects) or [was reread](Message::is_reread), if its id is missing or reused, or if it
    /// is stored in the wrong shard.
    ///
    /// The consumer fails to start with [`ErrorKind::InvalidInput`] if no route precedes this call, or if that route is
    /// [ignored](Self::ignore) or already has a failure handler. It also fails if the failure handler takes a
    /// [typed message](inbox_core::TypedMessage) with another subject than the route's.
    pub fn or_else<P: Decode<Kind>, Shape: 'static, Kind>(
        mut self,
        handler: impl for<'a> RouteFn<'a, Tx, Failed<P>, State, Shape>,
    ) -> Self {
        let decoder = P::DECODER;
        let problem = match self.table.last_mut() {
            Some((route, Some(_))) if decoder.subject.is_some() && decoder.subject != route.subject_pattern() => {
                let taken = type_name::<P>();
                format!("the failure handler of the route {route} takes `{taken}`; take the route's own type")
            }
            Some((route, Some(handlers))) if !route.has_failure_handler => {
                route.has_failure_handler = true;
                handlers.on_failure = Some(Box::new(OnFailure::new(handler, Arc::clone(&self.state), decoder)));
                return self;
            }
            Some((route, Some(_))) => format!("the route {route} has two failure handlers; call `or_else` only once"),
            Some((route, None)) => {
                format!("`or_else` follows the ignored route {route}; move it directly after the route that it is for")
            }
            None => "`or_else` comes before any route; move it directly after the route that it is for".into(),
        };
        self.misuse.get_or_insert(problem);
        self
    }

    /// Makes the consumer take a lease on each message before it runs the message's step (the function that runs before
    /// the transaction), like [`Prepared::leased`](crate::Prepared::leased).
    ///
    /// A step then runs in one worker at a time, even if duplicates arrive together. This applies to all routes, and
    /// costs two extra transactions per message.
    pub const fn leased(mut self, lease: Duration) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Derives each message's [ordering key](crate::Consumer::in_order_of) from its payload.
    ///
    /// The function serves all message types, so have it take a type that contains only their shared key field. If any
    /// route matches [CloudEvents](Route::cloud_event), the function receives each event's data instead of its
    /// envelope.
    ///
    /// Unless [`ignore_unknown`](Self::ignore_unknown) drops them, the function also runs for messages that match no
    /// route. Such a message waits for an instance that has one, ahead of later messages with its key.
    ///
    /// There are some exceptions:
    ///
    /// - A route's [own key function](Route::in_order_of) takes precedence.
    /// - If the payload cannot be decoded, the consumer warns and falls back to its own key function, if it has one.
    /// - A [tombstone](Message::is_tombstone) gets the key from the consumer's own function, or else its Kafka key. It
    ///   becomes a dead letter if that key has differed from the payload's in another message of its topic.
    /// - The function does not run for [ignored](Self::ignore) messages.
    /// - Enqueued messages keep the key that they were enqueued with.
    ///
    /// ```
    /// # use inbox_consumer::Routes;
    /// # let routes = Routes::<inbox_core::MemoryTx<()>>::new(());
    /// // Each payload begins with its account, as in "account-7 250".
    /// let routes = routes.in_order_of(|text: String| text.split(' ').next().unwrap_or_default().to_owned());
    /// ```
    pub fn in_order_of<P: Payload, K: ToString>(mut self, key: impl Fn(P) -> K + Send + Sync + 'static) -> Self {
        self.key = Some(key_fn(key));
        self
    }

    /// Marks messages that match `route` as processed, without running a handler.
    pub fn ignore(mut self, route: impl Into<Route>) -> Self {
        self.table.push((route.into(), None));
        self
    }

    /// [Ignores](Self::ignore) all messages that match no route.
    ///
    /// Ignored messages count as processed, so a route that you add later does not receive them. If you remove a route,
    /// its pending retries are ignored too, with a warning for each.
    ///
    /// Some messages are not ignored:
    ///
    /// - If your handlers' routes match on a header, a [field](Route::json_field) or a [CloudEvent](Route::cloud_event)
    ///   type, a message that has none of them becomes a dead letter, because its type is unknown. Examples are a
    ///   compressed payload, malformed JSON and a Kafka tombstone. To drop such messages, [`ignore`](Self::ignore) them
    ///   by their subject or a header.
    /// - An [enqueued](inbox_core::Inbox::enqueue) message waits for a consumer that has a route for it, as a newer
    ///   version might during a rolling deployment.
    pub const fn ignore_unknown(mut self) -> Self {
        self.ignores_unknown = true;
        self
    }

    /// Adds a wrapper (middleware) around all handlers, inside their transaction. The first wrapper added is the
    /// outermost.
    ///
    /// ```
    /// # use inbox_consumer::{Next, Routes};
    /// # use inbox_core::{BoxError, Error, MemoryTx, Message};
    /// # type Tx = MemoryTx<String>;
    /// async fn as_tenant(tx: &mut Tx, message: &Message, next: Next<'_, Tx>) -> Result<(), BoxError> {
    ///     let tenant = message.headers.get("Tenant").ok_or_else(|| Error::poison("no tenant"))?.to_owned();
    ///     tx.apply(|current| *current = tenant);
    ///     next.run(tx).await
    /// }
    ///
    /// let routes = Routes::new(()).around(as_tenant);
    /// ```
    pub fn around(mut self, wrapper: impl for<'a> WrapperFn<'a, Tx>) -> Self {
        self.wrappers.push(Box::new(Stateless(wrapper)));
        self
    }

    /// Like [`around`](Self::around), for a wrapper with its own state, which it receives as the argument before
    /// `next`.
    ///
    /// ```
    /// # use std::collections::HashSet;
    /// # use inbox_consumer::{Next, Routes};
    /// # use inbox_core::{BoxError, Error, MemoryTx, Message};
    /// # type Tx = MemoryTx<()>;
    /// type Tenants = HashSet<String>;
    ///
    /// async fn only_known(tx: &mut Tx, message: &Message, known: &Tenants, next: Next<'_, Tx>) -> Result<(), BoxError> {
    ///     match message.headers.get("Tenant") {
    ///         Some(tenant) if known.contains(tenant) => next.run(tx).await,
    ///         _ => Err(Error::poison("unknown tenant").into()),
    ///     }
    /// }
    ///
    /// let routes = Routes::new(()).around_with(Tenants::from(["acme".into()]), only_known);
    /// ```
    pub fn around_with<W: Send + Sync + 'static>(
        mut self,
        state: W,
        wrapper: impl for<'a> StatefulWrapperFn<'a, Tx, W>,
    ) -> Self {
        self.wrappers.push(Box::new(WithState { wrapper, state }));
        self
    }

    /// Finds the first route that matches `message`, and returns its handlers. Returns `None` if the message is
    /// ignored.
    fn handlers<'a>(&'a self, message: &'a Message) -> Result<Option<Selected<'a, Tx>>> {
        let candidate = Candidate::new(message);
        let mut entries = self.table.iter();
        let Some((route, handlers)) = entries.find(|(route, _)| route.matches(&candidate)) else {
            return self.unknown(&candidate).map(|()| None);
        };
        let mut later = entries.filter_map(|(route, handlers)| handlers.is_some().then_some(route));
        route.warn_if_shadowing(&mut later, &candidate, &self.group);
        match handlers {
            Some(handlers) => Ok(Some((handlers, route.read(&candidate, &self.group)?))),
            None => Ok(None),
        }
    }

    /// Handles a message that matches no route. Returns a poison error unless the message can be ignored.
    fn unknown(&self, candidate: &Candidate<'_>) -> Result<()> {
        if self.ignores_unknown {
            let handled = self.table.iter().filter(|(_, handlers)| handlers.is_some());
            return require_type(handled.map(|(route, _)| route), candidate);
        }
        candidate.require_readable()?;
        let facts = candidate.describe(self.table.iter().flat_map(|(route, _)| route.facts(candidate)));
        Err(no_route_error(&facts))
    }

    /// Returns a function that tells whether a message that matches no route has a type that we can read.
    fn has_type(&self) -> Selector<bool> {
        let handled = self.table.iter().filter(|(_, handlers)| handlers.is_some());
        let handled: Vec<Route> = handled.map(|(route, _)| route.clone()).collect();
        // If some routes match on the subject, the message may be of a new type that its subject names. That is reason
        // enough to keep the message waiting, but not to drop it.
        let is_subject_enough = !self.ignores_unknown && handled.iter().any(|route| route.subject_pattern().is_some());
        Selector(Arc::new(move |message: &Message| {
            is_subject_enough || require_type(handled.iter(), &Candidate::new(message)).is_ok()
        }))
    }

    /// Returns a function that describes a message if it matches no route.
    fn unknown_type(&self) -> Selector<Option<String>> {
        let routes: Vec<Route> = self.table.iter().map(|(route, _)| route.clone()).collect();
        Selector(Arc::new(move |message: &Message| {
            let candidate = Candidate::new(message);
            // Waiting for a newer version would not help a message that cannot be parsed.
            let is_unknown =
                !routes.iter().any(|route| route.matches(&candidate)) && candidate.require_readable().is_ok();
            is_unknown.then(|| candidate.describe(routes.iter().flat_map(|route| route.facts(&candidate))))
        }))
    }

    fn config_error(&self) -> Option<String> {
        if self.misuse.is_some() {
            return self.misuse.clone();
        }
        if self.table.iter().all(|(_, handlers)| handlers.is_none()) {
            return Some("there is no route with a handler; add one with `on`".into());
        }
        self.table.iter().enumerate().find_map(|(index, (route, _))| {
            let earlier = self.table[..index].iter().find(|(earlier, _)| earlier.covers(route));
            let shadowed = earlier.map(|(earlier, _)| {
                format!("the route {route} can never match, because {earlier} comes first; remove it, or move it up")
            });
            route.config_error().or(shadowed)
        })
    }
}

impl<Tx: Send + 'static, State: Send + Sync + 'static> Handler<Tx> for Routes<Tx, State> {
    type Error = BoxError;

    /// **A call of this method does not compile.** A handler that wrapped the routes would hide their ordering keys,
    /// steps, lease, limits, attempts, failure handlers and schedules from the consumer. Add middleware with
    /// [`Routes::around_with`], and test routes with a [`TestKit`](crate::TestKit).
    ///
    /// `cargo build` reports the error, but `cargo check` does not.
    ///
    /// ```compile_fail,E0080
    /// # use inbox_consumer::{Consumer, Handler, MemoryBroker, Routes};
    /// # use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, Message};
    /// struct Layer(Routes<MemoryTx>);
    ///
    /// impl Handler<MemoryTx> for Layer {
    ///     type Error = BoxError;
    ///
    ///     async fn handle(&self, tx: &mut MemoryTx, message: &Message) -> Result<(), BoxError> {
    ///         self.0.handle(tx, message).await
    ///     }
    /// }
    /// # #[tokio::main] async fn main() -> inbox_core::Result<()> {
    /// # let consumer = Consumer::new(MemoryBroker::new(), Inbox::new(MemoryInbox::new(), "billing")?);
    /// # consumer.until(async {}).run_parallel(Layer(Routes::new(()))).await?;
    /// # Ok(()) }
    /// ```
    fn handle(&self, _: &mut Tx, _: &Message) -> impl Future<Output = Result<(), BoxError>> + Send {
        const REASON: &str = "do not call `Routes::handle`, which hides the routes' order, limits and schedules from \
                              the consumer; pass the routes to the consumer or a `TestKit`, and add middleware with \
                              `Routes::around_with`";
        // This assertion always fails. It mentions `Tx` so that the compiler can evaluate it only once a program calls
        // this method. A plain `panic!` would break optimized builds of this crate. The consumer calls `route_handle`.
        const { assert!(size_of::<Tx>() == usize::MAX, "{}", REASON) };
        ready(Err(REASON.into()))
    }

    fn route_plan(&self) -> Result<Plan> {
        if let Some(problem) = self.config_error() {
            return Err(Error::new(ErrorKind::InvalidInput, problem));
        }
        let policies = policies::of(self.table.iter().map(|(route, _)| route));
        let routes = self.table.iter();
        let keys = Arc::new(Keys {
            routes: routes
                .map(|(route, handlers)| (route.clone(), handlers.is_none()))
                .collect(),
            shared: self.key.clone(),
            drops: self.ignores_unknown.then(|| self.has_type()),
            group: self.group.clone(),
        });
        let unrouted = Unrouted {
            describe: self.unknown_type(),
            is_ignored: self.ignores_unknown,
            has_type: self.has_type(),
            has_key: Arc::clone(&keys).has_shared_key(),
        };
        Ok(Plan {
            has_steps: self.has_steps,
            lease: self.lease,
            has_handler: effects::has_handler(&keys.routes, self.ignores_unknown),
            type_headers: route::type_headers(&keys.routes),
            has_keys: keys.has_keys(),
            order: keys.into_selector(),
            unrouted: Some(unrouted),
            schedules: self.schedules.clone(),
            group: self.group.clone(),
            policies: policies.map_err(|problem| Error::new(ErrorKind::InvalidInput, problem))?,
        })
    }

    async fn route_step(&self, message: &Message) -> Result<Stepped, BoxError> {
        // This runs before the transaction, so we do not know yet whether the message is a duplicate. Ignore routing
        // errors here, because a duplicate should be skipped instead of failing. For a new message, `route_handle`
        // reports them.
        let selected = self.has_steps.then(|| self.handlers(message).ok()).flatten().flatten();
        let step = selected
            .as_ref()
            .and_then(|(handlers, message)| handlers.main.step(message));
        match step {
            Some(step) => step.await,
            None => Ok(Stepped::default()),
        }
    }

    async fn route_handle(&self, tx: &mut Tx, message: &Message, stepped: &Stepped) -> Result<(), BoxError> {
        let Some((handlers, message)) = self.handlers(message)? else {
            return Ok(());
        };
        let next = Next {
            wrappers: &self.wrappers,
            endpoint: handlers.select(&message, stepped)?,
            message: &message,
            stepped,
        };
        next.run(tx).await
    }
}

impl<Tx, State> fmt::Debug for Routes<Tx, State> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.table.iter().map(|(route, _)| route))
            .finish()
    }
}
