//! `signatures/mod.rs` compiles this file. With `--cfg mistakes`, each line with a comment must give an error that contains it.

use inbox::{
    BoxError, Failed, HasResult, Inbox, Json, MemoryInbox, MemoryTx, Message, MessageStatus, NewMessage, Route, Routes,
    Timer, TypedMessage,
};

type Tx = MemoryTx<()>;
type Done = Result<(), BoxError>;

#[derive(serde::Serialize, serde::Deserialize)]
struct Export;

impl TypedMessage for Export {
    const SUBJECT: &str = "export";
}

impl HasResult for Export {
    type Result = u64;
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Mail;

impl TypedMessage for Mail {
    const SUBJECT: &str = "mail";
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Plain;

fn routes() -> Routes<Tx> {
    Routes::new(())
}

async fn export(_: &mut Tx, _: Export) -> Done {
    Ok(())
}

async fn export_step(_: Export) -> Done {
    Ok(())
}

async fn finish(_: &mut Tx, (): ()) -> Done {
    Ok(())
}

async fn as_json(_: &mut Tx, _: Json<Export>) -> Done {
    Ok(())
}

async fn give_up(_: &mut Tx, _: Failed<Export>) -> Done {
    Ok(())
}

async fn give_up_plain(_: &mut Tx, _: Failed<Plain>) -> Done {
    Ok(())
}

fn compiles(untyped: impl Into<Route>) {
    let _ = routes().on(Route::of::<Export>().attempts(3), export).or_else(give_up);
    let _ = routes()
        .on_step(Route::of::<Export>(), export_step)
        .on(untyped, as_json);
}

#[cfg(mistakes)]
fn does_not_compile(inbox: Inbox<MemoryInbox>, tx: &mut Tx, job: &Message, status: MessageStatus) {
    let _ = routes().on(Route::of::<Mail>(), export); // expected `async fn(tx: &mut Tx, payload: Mail,
    let _ = routes().on_step(Route::of::<Mail>(), export_step); // expected `async fn(payload: Mail,
    let _ = routes().on_prepared(Route::of::<Mail>(), export_step, finish); // expected `async fn(payload: Mail,
    let _ = routes().on(Route::of::<Export>(), as_json); // take that `T` as the payload, without `Json`
    let _ = routes().on("exprot", export); // replace the subject with `Route::of::<Export>()`
    let _ = routes().on_step(Route::subject("export"), export_step); // replace the subject with `Route::of::<Export>()`
    let _ = routes().or_else(give_up_plain); // take the route's `TypedMessage`
    let _ = Route::of::<Mail>().in_order_of(|_: Export| 17); // expected closure signature `fn(Mail)
    let _ = Route::of::<Plain>(); // write `impl TypedMessage for Plain {
    let _ = NewMessage::job(&Plain); // `Plain` is not a typed message
    let _ = Timer::typed("remind", &Plain); // `Plain` is not a typed message
    let _ = inbox.write_result::<Export>(tx, job, &"17"); // expected `&u64`
    let _ = status.result::<Mail>(); // `Mail` is not a job with a result
    let _: Option<String> = status.result::<Export>().unwrap(); // found `Option<u64>`
}
