//! OAuth: [`Token`], and the bridge from the client's threads to the user's async function.

use std::sync::{Arc, mpsc};
use std::time::{Duration, SystemTime};
use std::{error, fmt, iter};

use inbox_core::{BoxError, Error, ErrorKind, Result};
use rdkafka::client::OAuthToken;
use tokio::runtime::Handle;
use tokio::time::timeout;

const TOKEN_TIMEOUT: Duration = Duration::from_secs(10);

/// An OAuth bearer token, for [`Kafka::with_oauth`](crate::Kafka::with_oauth) and
/// [`KafkaPublisher::with_oauth`](crate::KafkaPublisher::with_oauth). Its `Debug` output omits the value.
#[derive(Clone)]
pub struct Token {
    value: String,
    expires_at: SystemTime,
}

impl Token {
    /// Creates a token. The client asks for the next one after four fifths of the time until `expires_at`.
    pub fn new(value: impl Into<String>, expires_at: SystemTime) -> Self {
        let value = value.into();
        Self { value, expires_at }
    }

    fn for_client(self) -> OAuthToken {
        // The client converts the time to microseconds.
        const MAX_MILLIS: i64 = i64::MAX / 2_000;
        let since_epoch = self.expires_at.duration_since(SystemTime::UNIX_EPOCH);
        let millis = i64::try_from(since_epoch.unwrap_or_default().as_millis());
        OAuthToken {
            token: self.value,
            // Only for the client's logs. Kafka reads the user from the token.
            principal_name: "inbox".into(),
            lifetime_ms: millis.unwrap_or(MAX_MILLIS).min(MAX_MILLIS),
        }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token")
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

/// Where clients get their tokens. By default, there are none.
#[derive(Clone, Default)]
pub(crate) struct TokenProvider(Option<Arc<dyn Fn() -> Result<Token, BoxError> + Send + Sync>>);

impl TokenProvider {
    /// Runs `function` on the current runtime whenever a client needs a token.
    pub(crate) fn from_function<F>(function: impl Fn() -> F + Send + Sync + 'static) -> Result<Self>
    where
        F: Future<Output = Result<Token, BoxError>> + Send + 'static,
    {
        let runtime = Handle::try_current().map_err(|error| {
            Error::new(ErrorKind::InvalidInput, "call `with_oauth` inside a tokio runtime").with_source(error)
        })?;
        let function = Arc::new(function);
        Ok(Self(Some(Arc::new(move || {
            let function = Arc::clone(&function);
            let (sender, receiver) = mpsc::channel();
            runtime.spawn(async move {
                if let Ok(token) = timeout(TOKEN_TIMEOUT, function()).await {
                    sender.send(token).ok();
                }
            });
            let no_response =
                |_| format!("the token function has panicked, or has not returned within {TOKEN_TIMEOUT:?}");
            receiver.recv_timeout(TOKEN_TIMEOUT).map_err(no_response)?
        }))))
    }

    /// Blocks until there is a token.
    pub(crate) fn fetch(&self) -> Result<OAuthToken, Box<dyn error::Error>> {
        let function = self.0.as_ref();
        let token = function.ok_or("there is no token function; use `with_oauth` instead of `new`")?();
        // The client shows only the outermost error.
        let with_causes = |error: BoxError| {
            let causes = iter::successors(Some(&*error as &dyn error::Error), |error| error.source());
            causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
        };
        Ok(token.map_err(with_causes)?.for_client())
    }
}
