//! The generic shell for closures. They may borrow and need not be `Send`, so the engine cannot own them.
//!
//! The engine sends each batch to the shell, which runs beside it in the caller's task.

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

/// A batch, and where the engine waits for its result.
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

/// The error of a closure. With a generic type or a plain [`BoxError`] in the bounds below, the compiler cannot prove that
/// a consumer's future is `Send`.
pub(crate) struct AnyError(BoxError);

impl AnyError {
    pub(crate) fn new(error: impl Into<BoxError> + 'static) -> Self {
        Self(boxed(error))
    }
}

/// A closure without a step.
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

/// A step, and a closure that takes its result.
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
        // An earlier result may hold a lock that this step needs.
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
