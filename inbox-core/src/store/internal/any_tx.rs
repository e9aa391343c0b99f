//! [`AnyTx`], a type-erased transaction.

use std::any::Any;

const WRONG_STORE: &str = "a transaction only returns to the store that has begun it";

/// A type-erased transaction of any store.
#[derive(Debug)]
pub struct AnyTx(Box<dyn Any + Send>);

impl AnyTx {
    /// Erases the type of a transaction.
    pub fn new<Tx: Send + 'static>(tx: Tx) -> Self {
        Self(Box::new(tx))
    }

    /// Borrows the transaction. `Tx` must be the type that was passed to [`new`](Self::new).
    pub fn get<Tx: 'static>(&mut self) -> &mut Tx {
        self.0.downcast_mut().unwrap_or_else(|| unreachable!("{WRONG_STORE}"))
    }

    /// Like [`get`](Self::get), but moves the transaction out.
    pub fn take<Tx: 'static>(self) -> Tx {
        *self.0.downcast().unwrap_or_else(|_| unreachable!("{WRONG_STORE}"))
    }
}
