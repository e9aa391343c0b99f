//! [`AnyHandler`]: type erasure for routes and other handlers that are `Send` and `'static`.

use std::marker::PhantomData;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_core::{BoxError, Message, Result, boxed};

use super::{BatchHandler, Handler};
use crate::engine::counts::ConsumerCounts;
use crate::engine::job::Stepped;
use crate::engine::run::{Engine, spawn_abort_on_drop};
use crate::engine::store::AnyTx;
use crate::engine::worker::calls::{Application, Step, StepCall, run_steps};
use crate::engine::worker::process;

/// Like [`Application`], but its futures are known to be `Send`.
#[async_trait]
pub(crate) trait AnyHandler: Send + Sync {
    fn takes_batches(&self) -> bool {
        false
    }

    async fn step(&self, _: &Message) -> Result<Stepped, BoxError> {
        Ok(Stepped::default())
    }

    async fn call(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError>;
}

/// Whether workers run in the consumer's task or in spawned tasks.
#[derive(Clone, Copy)]
pub(crate) enum Workers {
    Inline,
    Spawned,
}

pub(crate) fn run(
    engine: Engine,
    handler: Arc<dyn AnyHandler>,
    workers: Workers,
) -> BoxFuture<'static, Result<ConsumerCounts>> {
    let parts = Arc::clone(&engine.parts);
    let start_worker = move |batch| {
        let parts = Arc::clone(&parts);
        let application = SendApplication(Arc::clone(&handler));
        let work = async move { process(&parts, &application, batch).await }.boxed();
        match workers {
            Workers::Inline => work,
            Workers::Spawned => spawn_abort_on_drop(work),
        }
    };
    engine.run(Box::new(start_worker)).boxed()
}

struct SendApplication(Arc<dyn AnyHandler>);

impl Application for SendApplication {
    fn messages_per_call(&self) -> usize {
        if self.0.takes_batches() { usize::MAX } else { 1 }
    }

    async fn prepare(&self, calls: Vec<StepCall<'_>>) {
        run_steps(self, calls).await;
    }

    async fn handle(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError> {
        self.0.call(tx, messages, stepped).await
    }
}

impl Step for SendApplication {
    async fn run(&self, message: &Message) -> Result<Stepped, BoxError> {
        self.0.step(message).await
    }
}

pub(crate) fn single<Tx: Send + 'static>(handler: Arc<impl Handler<Tx>>) -> Arc<dyn AnyHandler> {
    Arc::new(Single(handler, PhantomData))
}

struct Single<H, Tx>(Arc<H>, PhantomData<fn(Tx)>);

#[async_trait]
impl<H: Handler<Tx>, Tx: Send + 'static> AnyHandler for Single<H, Tx> {
    async fn step(&self, message: &Message) -> Result<Stepped, BoxError> {
        self.0.route_step(message).await
    }

    async fn call(&self, tx: &mut AnyTx, messages: &[&Message], stepped: &Stepped) -> Result<(), BoxError> {
        self.0.route_handle(tx.get(), messages[0], stepped).await.map_err(boxed)
    }
}

pub(crate) fn batches<Tx: Send + 'static>(handler: impl BatchHandler<Tx>) -> Arc<dyn AnyHandler> {
    Arc::new(Batches(handler, PhantomData))
}

struct Batches<H, Tx>(H, PhantomData<fn(Tx)>);

#[async_trait]
impl<H: BatchHandler<Tx>, Tx: Send + 'static> AnyHandler for Batches<H, Tx> {
    fn takes_batches(&self) -> bool {
        true
    }

    async fn call(&self, tx: &mut AnyTx, messages: &[&Message], _: &Stepped) -> Result<(), BoxError> {
        self.0.handle_batch(tx.get(), messages).await.map_err(boxed)
    }
}
