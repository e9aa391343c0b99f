//! [`Credentials`], which the application provides for each new connection.

use std::fmt;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_core::BoxError;
use redis::{RedisConnectionInfo, RedisResult};

/// The name of a user, and the password.
type Provided = Result<(String, String), BoxError>;

/// The driver's own provider reaches neither subscriptions nor the primary that it tests for a sentinel.
#[derive(Clone)]
pub(crate) struct Credentials(Arc<dyn Fn() -> BoxFuture<'static, Provided> + Send + Sync>);

impl Credentials {
    pub(crate) fn new<F>(provide: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Provided> + Send + 'static,
    {
        Self(Arc::new(move || provide().boxed()))
    }

    /// Replaces the user and the password. A provider that fails is an outage.
    pub(crate) async fn apply(&self, login: RedisConnectionInfo) -> RedisResult<RedisConnectionInfo> {
        const FAILED: &str = "the provider of credentials has failed";
        let provided = (self.0)().await;
        let (user, password) = provided.map_err(|error| (redis::ErrorKind::Io, FAILED, error.to_string()))?;
        Ok(login.set_username(user).set_password(password))
    }
}

// A panic of the provider only costs the connection that was being opened.
impl UnwindSafe for Credentials {}

impl RefUnwindSafe for Credentials {}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}
