//! [`AnyTx`]: a transaction of any store.

use std::any::Any;

const ONE_STORE: &str = "a transaction only returns to the store that has begun it";

/// A transaction of any store. Wrapping one again changes nothing, so a handler gets its own type in one step.
#[derive(Debug)]
pub struct AnyTx(Box<dyn Any + Send>);

impl AnyTx {
    /// Hides the type of a transaction.
    pub fn new<Tx: Send + 'static>(tx: Tx) -> Self {
        let tx: Box<dyn Any + Send> = Box::new(tx);
        match tx.downcast::<Self>() {
            Ok(wrapped) => *wrapped,
            Err(tx) => Self(tx),
        }
    }

    /// Borrows the transaction. `Tx` must be the type that was passed to [`new`](Self::new).
    pub fn get<Tx: 'static>(&mut self) -> &mut Tx {
        let tx: &mut dyn Any = if self.0.is::<Tx>() { &mut *self.0 } else { self };
        tx.downcast_mut().unwrap_or_else(|| unreachable!("{ONE_STORE}"))
    }

    /// Like [`get`](Self::get), but moves the transaction out.
    pub fn take<Tx: 'static>(self) -> Tx {
        let tx = if self.0.is::<Tx>() { self.0 } else { Box::new(self) };
        *tx.downcast().unwrap_or_else(|_| unreachable!("{ONE_STORE}"))
    }
}
