//! Runs closure handlers. Closures may borrow and need not be `Send`, so the engine cannot own them.
//!
//! Instead, the engine sends each batch over a channel to a small generic loop, which runs alongside the engine in the
//! caller's task.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use inbox_core::{BoxError, Message, Result, boxed};
use tokio::sync::{mpsc, oneshot};

use super::step_results::StepResults;
use crate::engine::counts::ConsumerCounts;
use crate::engine::job::Stepped;
use crate::engine::run::{Engine, Stopping};
use crate::engine::scheduler::Batch;
use crate::engine::store::AnyTx;
use crate::engine::worker::calls::{Application, Step, StepCall, run_steps};
use crate::engine::worker::{WorkerOutput, process};

/// A batch, and the channel on which to send its result to the engine.
type Assignment = (Batch, oneshot::Sender<Result<WorkerOutput>>);

/// Runs the engine and all its workers in the caller's task.
pub(crate) async fn run(engine: Engine, application: &impl Application) -> Result<ConsumerCounts> {
    let parts = Arc::clone(&engine.parts);
    let parts = &*parts;
    let (mut serving, mut assignments) = serve(engine);
    let mut workers = FuturesUnordered::new();
    let stopping = loop {
        tokio::select! {
            biased;
            stopping = &mut serving => break stopping?,
            Some((batch, result)) = assignments.recv() => workers.push(async move {
                let output = process(parts, application, batch).await;
                drop(result.send(output));
            }),
            Some(()) = workers.next() => {}
        }
    };
    drop((workers, assignments));
    stopping.close().await
}

fn serve(
    engine: Engine,
) -> (
    BoxFuture<'static, Result<Stopping>>,
    mpsc::UnboundedReceiver<Assignment>,
) {
    let (sender, assignments) = mpsc::unbounded_channel();
    let start_worker = move |batch| {
        let (result, output) = oneshot::channel();
        drop(sender.send((batch, result)));
        async {
            output
                .await
                .unwrap_or_else(|_| unreachable!("the shell outlasts the loop"))
        }
        .boxed()
    };
    (engine.serve(Box::new(start_worker)).boxed(), assignments)
}

/// Wraps a closure's error. If the bounds in this module used a generic error type or a plain [`BoxError`], the
/// compiler could not prove that the consumer's future is `Send`.
pub(crate) struct AnyError(BoxError);

impl AnyError {
    pub(crate) fn new(error: impl Into<BoxError> + 'static) -> Self {
        Self(boxed(error))
    }
}

/// A handler closure without a pre-transaction step.
pub(crate) struct Closure<H> {
    pub(crate) handler: H,
    pub(crate) messages_per_call: usize,
}

impl<H> Application for Closure<H>
where
    H: AsyncFnOnce(&mut AnyTx, &[&Message]) -> Result<(), AnyError> + Clone,
{
    fn messages_per_call(&self) -> usize {
        self.messages_per_call
    }

    async fn handle(&self, tx: &mut AnyTx, messages: &[&Message], _: &Stepped) -> Result<(), BoxError> {
        self.handler.clone()(tx, messages).await.map_err(|error| error.0)
    }
}

/// A pre-transaction step, and a handler closure that receives the step's result.
pub(crate) struct ClosureWithStep<P, H, T> {
    pub(crate) step: P,
    pub(crate) handler: H,
    pub(crate) results: StepResults<T>,
}

impl<P, H, T> Step for ClosureWithStep<P, H, T>
where
    P: AsyncFnOnce(&Message) -> Result<T, AnyError> + Clone,
{
    async fn run(&self, message: &Message) -> Result<Stepped, BoxError> {
        // First drop the results of earlier calls that no message needs any more. A result may hold a lock, such as a
        // mutex guard, that this call would otherwise wait for.
        self.results.drop_unused();
        let result = self.step.clone()(message).await.map_err(|error| error.0)?;
        Ok(self.results.insert(result))
    }
}

impl<P, H, T> Application for ClosureWithStep<P, H, T>
where
    P: AsyncFnOnce(&Message) -> Result<T, AnyError> + Clone,
    H: AsyncFnOnce(&mut AnyTx, &Message, &T) -> Result<(), AnyError> + Clone,
{
    fn messages_per_call(&self) -> usize {
        1
    }

    async fn prepare(&self, calls: Vec<StepCall<'_>>) {
        run_steps(self, calls).await;
    }

    async fn handle(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError> {
        let result = self.results.get(stepped).ok_or("the step has not run")?;
        self.handler.clone()(tx, messages[0], &result)
            .await
            .map_err(|error| error.0)
    }
}
