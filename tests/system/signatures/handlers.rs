//! `signatures/mod.rs` compiles this file. With `--cfg mistakes`, each line with a comment must give an error that contains it.

use inbox::{BoxError, Json, MemoryTx, Message, Routes, Schedule, handler_fn};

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

fn compiles() {
    let _ = routes().on("a", right).on_step("b", no_tx);
}

#[cfg(mistakes)]
fn does_not_compile(daily: Schedule) {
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
}
