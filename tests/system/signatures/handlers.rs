//! `signatures/mod.rs` compiles this file. With `--cfg mistakes`, each line with a comment must give an error that contains it.

use std::rc::Rc;
use std::sync::{Arc, Mutex};

use inbox::{
    BoxError, Consumer, Inbox, Json, MemoryInbox, MemoryTx, Message, Next, RouteFn, Routes, Schedule, handler_fn,
};

type Tx = MemoryTx<()>;
type Done = Result<(), BoxError>;
struct Shop;
struct Order;

fn routes() -> Routes<Tx, Shop> {
    Routes::new(Shop)
}

async fn right(_: &mut Tx, _: Json<u64>, _: &Shop) -> Done {
    Ok(())
}

fn no_async(_: &mut Tx, _: Json<u64>) -> Done {
    Ok(())
}

async fn no_json(_: &mut Tx, _: Order) -> Done {
    Ok(())
}

async fn no_deserialize(_: &mut Tx, _: Json<Order>) -> Done {
    Ok(())
}

mod axum {
    pub struct Json<T>(pub T);
}

async fn other_json(_: &mut Tx, _: axum::Json<u64>) -> Done {
    Ok(())
}

async fn owned_tx(_: Tx, _: Json<u64>) -> Done {
    Ok(())
}

async fn shared_tx(_: &Tx, _: Json<u64>) -> Done {
    Ok(())
}

async fn tx_second(_: Json<u64>, _: &mut Tx) -> Done {
    Ok(())
}

async fn owned_state(_: &mut Tx, _: Json<u64>, _: Shop) -> Done {
    Ok(())
}

async fn no_result(_: &mut Tx, _: Json<u64>) {}

async fn no_tx(_: Json<u64>) -> Done {
    Ok(())
}

async fn no_time(_: &mut Tx) -> Done {
    Ok(())
}

fn plain(_: &mut Tx, _: &Message) -> Done {
    Ok(())
}

async fn function(_: &mut Tx, _: &Message) -> Done {
    Ok(())
}

async fn pause() -> Done {
    Ok(())
}

async fn holds_rc(_: &mut Tx, text: String) -> Done {
    let _shared = Rc::new(text);
    pause().await
}

async fn holds_guard(_: &mut Tx, _: String, total: &Mutex<u64>) -> Done {
    let _guard = total.lock();
    pause().await
}

async fn step_holds_rc(text: String) -> Done {
    let _shared = Rc::new(text);
    pause().await
}

async fn no_state(tx: &mut Tx, _: &Message, next: Next<'_, Tx>) -> Done {
    next.run(tx).await
}

fn forwards<Shape: 'static>(handler: impl for<'a> RouteFn<'a, Tx, String, Shop, Shape>) -> Routes<Tx, Shop> {
    routes().on("a", handler)
}

fn clones_what_it_captures(name: Arc<str>) -> Routes<Tx, Shop> {
    forwards(move |_: &mut Tx, _: String| {
        let name = Arc::clone(&name);
        async move { Done::Ok(drop(name)) }
    })
}

fn compiles() {
    let _ = routes().on("a", right).on_step("b", no_tx);
}

#[cfg(mistakes)]
fn does_not_compile(daily: Schedule, inbox: Inbox<MemoryInbox>) {
    let _ = routes().on("a", no_async); // write `async` before `fn`
    let _ = routes().on("a", |_: &mut Tx, _: Json<u64>| Done::Ok(())); // write `async` before
    let _ = routes().on("a", no_json); // write `Json(value): Json<YourType>`
    let _ = routes().on("a", no_deserialize); // derive `serde::Deserialize`
    let _ = routes().on("a", other_json); // import `inbox::Json`, not `axum::Json`
    let _ = routes().on("a", owned_tx); // take the transaction first, as `&mut`
    let _ = routes().on("a", shared_tx); // take the transaction first, as `&mut`
    let _ = routes().on("a", tx_second); // take the transaction first, as `&mut`
    let _ = routes().on("a", owned_state); // `&Shop` and `&Message` can follow, as references
    let _ = routes().on("a", no_result); // return `Result<(), BoxError>`
    let _ = routes().on("a", no_tx); // add it with `on_step`
    let _ = routes().schedule(daily, no_time); // for a schedule, take its time as `SystemTime`
    let _ = handler_fn(plain); // write `async fn
    let _ = routes().around_with(Shop, no_state); // expected to take 4 arguments
    let _ = Consumer::from_store(inbox.clone()).run_parallel(function); // in `handler_fn`
    let _ = Consumer::from_store(inbox).run_batches_parallel(function); // to `Consumer::run_batches`
}

// The compiler checks the following only in functions without other errors.

#[cfg(mistakes)]
fn is_not_send() {
    let _ = routes().on("a", holds_rc); // or holds a value that is not `Send`
    let _ = routes().on_step("a", step_holds_rc); // or holds a value that is not `Send`
    let _ = Routes::new(Mutex::new(0)).on("a", holds_guard); // call `on::<_, [(); N]>`
}

#[cfg(mistakes)]
fn is_not_send_with_its_shape() {
    let _ = routes().on::<_, [(); 0]>("a", holds_rc); // has type `Rc<
    let _ = routes().on_step::<_, [(); 0]>("a", step_holds_rc); // has type `Rc<
    let _ = Routes::new(Mutex::new(0)).on::<_, [(); 1]>("a", holds_guard); // MutexGuard
}

#[cfg(mistakes)]
fn route_captures(done: Arc<Done>) {
    let _ = routes().on("a", async move |_: &mut Tx, (): ()| Done::Ok(assert!(done.is_ok()))); // because it captures state
}

#[cfg(mistakes)]
fn wrapper_captures(name: String) {
    let _ = routes().around(async move |_: &mut Tx, _: &Message, _: Next<'_, Tx>| Done::Ok(print!("{name}"))); // `around_with`
}
