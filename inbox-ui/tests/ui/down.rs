//! A store that does not work.

use axum::Router;
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{Error, ErrorKind, Inbox, MemoryInbox, MessageId, Result};

/// Answers each question with an error of this kind, or never.
pub(crate) struct Down {
    pub(crate) error: Option<ErrorKind>,
    /// Whether the store can at least list its groups.
    pub(crate) has_groups: bool,
}

impl Down {
    pub(crate) async fn router(self) -> Router {
        let (store, id) = (MemoryInbox::new(), MessageId::new("1").unwrap());
        let billing = Inbox::new(store.clone(), "billing").unwrap();
        let _ = billing.process(id, async |_| Ok::<_, Error>(())).await.unwrap();
        crate::router(Inbox::new(Hooked { store, hook: self }, "billing").unwrap())
    }
}

impl<S: Sync> Hook<S> for Down {
    async fn around<T: Send>(&self, _: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        match self.error {
            _ if self.has_groups && call.name == "groups" => work.await,
            Some(kind) => Err(Error::new(kind, "connection <refused>")),
            None => std::future::pending().await,
        }
    }
}
