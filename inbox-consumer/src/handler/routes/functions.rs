//! The signatures of the functions that [`Routes`](super::Routes) take.
//!
//! Each trait takes the arguments' lifetime as a parameter, because that is the only way to require a `Send` future.
//! The `Shape` parameter encodes the number of optional arguments, which keeps the blanket impls from overlapping.
//!
//! If a handler's future is not `Send`, the compiler normally says only that no impl matches. If the caller spells out
//! `Shape`, the compiler also points to the value that is not `Send`. Do not add `#[diagnostic::do_not_recommend]` to
//! the impls. It would hide that hint, and also the error for a closure that captures variables.

use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use inbox_core::{BoxError, Message, boxed};

pub(super) type Call<'a, T = ()> = BoxFuture<'a, Result<T, BoxError>>;

/// The handler of a route: an `async fn(&mut Tx, P) -> Result<(), E>`, optionally with `&State` as its third argument and
/// `&Message` as its fourth. `E` is any error that converts into [`BoxError`].
#[diagnostic::on_unimplemented(
    message = "this function is not a handler for these routes, or holds a value that is not `Send` across an `.await`",
    label = "expected `async fn(tx: &mut Tx, payload: {P}, state: &{State}) -> Result<(), BoxError>`",
    note = "with `Route::of::<T>()`, take that `T` as the payload, without `Json`",
    note = "write `async` before `fn`, or before a closure",
    note = "take the transaction first, as `&mut`, and with the same type as the other routes",
    note = "if the function needs no transaction, add it with `on_step`; it then runs at least once",
    note = "take the payload second, such as `Json<T>` or `String`; for a schedule, take its time as `SystemTime`, or `(): ()`",
    note = "`&{State}` and `&Message` can follow, as references and in this order",
    note = "return `Result<(), BoxError>`, and end with `Ok(())`",
    note = "drop an `Rc` or a `MutexGuard` before the `.await`; to see the value, call `on::<_, [(); N]>`, where N counts the arguments after the payload"
)]
pub trait RouteFn<'a, Tx, P, State, Shape>: Send + Sync + 'static {
    #[doc(hidden)]
    fn start(&self, tx: &'a mut Tx, payload: P, state: &'a State, message: &'a Message) -> Call<'a>;
}

/// A route's *step*, which runs before the transaction: an `async fn(P) -> Result<T, E>`, optionally with `&State` as
/// its second argument and `&Message` as its third.
#[diagnostic::on_unimplemented(
    message = "this function is not a step for these routes, or holds a value that is not `Send` across an `.await`",
    label = "expected `async fn(payload: {P}, state: &{State}) -> Result<Prepared, BoxError>`",
    note = "with `Route::of::<T>()`, take that `T` as the payload, without `Json`",
    note = "a step is `async`, and has no transaction; `&{State}` and `&Message` can follow the payload, in this order",
    note = "for `on_step`, return `Result<(), BoxError>`",
    note = "drop an `Rc` or a `MutexGuard` before the `.await`; to see the value, call `on_step::<_, [(); N]>`, where N counts the arguments after the payload"
)]
pub trait StepFn<'a, P, State, T, Shape>: Send + Sync + 'static {
    #[doc(hidden)]
    fn start(&self, payload: P, state: &'a State, message: &'a Message) -> Call<'a, T>;
}

/// Implements `RouteFn` and `StepFn` for one arity. The brackets list which of the optional `state` and `message`
/// arguments the function takes.
macro_rules! shape {
    ($shape:ty: $state:pat, $message:pat => [$($argument:ident: $type:ty),*]) => {
        impl<'a, F, R, E, Tx: 'a, P, State: 'a> RouteFn<'a, Tx, P, State, $shape> for F
        where
            F: Fn(&'a mut Tx, P, $($type),*) -> R + Send + Sync + 'static,
            R: Future<Output = Result<(), E>> + Send + 'a,
            E: Into<BoxError> + 'static,
        {
            fn start(&self, tx: &'a mut Tx, payload: P, $state: &'a State, $message: &'a Message) -> Call<'a> {
                Box::pin(self(tx, payload, $($argument),*).map_err(boxed))
            }
        }

        impl<'a, F, R, E, P, State: 'a, T> StepFn<'a, P, State, T, $shape> for F
        where
            F: Fn(P, $($type),*) -> R + Send + Sync + 'static,
            R: Future<Output = Result<T, E>> + Send + 'a,
            E: Into<BoxError> + 'static,
        {
            fn start(&self, payload: P, $state: &'a State, $message: &'a Message) -> Call<'a, T> {
                Box::pin(self(payload, $($argument),*).map_err(boxed))
            }
        }
    };
}

shape!([(); 0]: _, _ => []);
shape!([(); 1]: state, _ => [state: &'a State]);
shape!([(); 2]: state, message => [state: &'a State, message: &'a Message]);
