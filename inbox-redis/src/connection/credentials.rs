//! [`Credentials`], which the application provides for each new connection.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_core::BoxError;
use redis::{RedisConnectionInfo, RedisResult};

/// A username and password, or the provider's error.
type Provided = Result<(String, String), BoxError>;

/// An application callback that supplies the username and password for each new connection.
///
/// The driver has its own credentials provider, but does not use it for every connection. It skips pub/sub connections,
/// and the connection on which its Sentinel client checks that a server is the primary.
#[derive(Clone)]
pub(crate) struct Credentials(Arc<dyn Fn() -> BoxFuture<'static, Provided> + Send + Sync>);

impl Credentials {
    pub(crate) fn new<F>(provide: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Provided> + Send + 'static,
    {
        Self(Arc::new(move || provide().boxed()))
    }

    /// Calls the provider and sets the username and password on `login`. A provider failure becomes an I/O error, so
    /// that callers treat it as a temporary outage.
    pub(crate) async fn apply(&self, login: RedisConnectionInfo) -> RedisResult<RedisConnectionInfo> {
        const FAILED: &str = "the provider of credentials has failed";
        let provided = (self.0)().await;
        let (user, password) = provided.map_err(|error| (redis::ErrorKind::Io, FAILED, error.to_string()))?;
        Ok(login.set_username(user).set_password(password))
    }
}

// A panic in the provider affects only the connection being opened, and leaves no broken state in the store.
impl UnwindSafe for Credentials {}

impl RefUnwindSafe for Credentials {}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}
