//! OAuth support: [`Token`], and the bridge from librdkafka's blocking callback to the user's async token function.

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
    /// Creates a token. The client requests a new token once 80% of the time until `expires_at` has passed.
    pub fn new(value: impl Into<String>, expires_at: SystemTime) -> Self {
        let value = value.into();
        Self { value, expires_at }
    }

    fn for_client(self) -> OAuthToken {
        // librdkafka converts the expiry time to microseconds, which must not overflow an `i64`.
        const MAX_MILLIS: i64 = i64::MAX / 2_000;
        let since_epoch = self.expires_at.duration_since(SystemTime::UNIX_EPOCH);
        let millis = i64::try_from(since_epoch.unwrap_or_default().as_millis());
        OAuthToken {
            token: self.value,
            // The principal name appears only in librdkafka's logs. Kafka identifies the user from the token.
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

/// Supplies OAuth tokens to librdkafka clients. The default has no token function, so every token request fails.
#[derive(Clone, Default)]
pub(crate) struct TokenProvider(Option<Arc<dyn Fn() -> Result<Token, BoxError> + Send + Sync>>);

impl TokenProvider {
    /// Creates a provider that runs `function` on the current tokio runtime whenever a client needs a token.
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

    /// Calls the token function, and blocks until it returns or times out.
    pub(crate) fn fetch(&self) -> Result<OAuthToken, Box<dyn error::Error>> {
        let function = self.0.as_ref();
        let token = function.ok_or("there is no token function; use `with_oauth` instead of `new`")?();
        // rdkafka reports only the outermost error, so flatten the source chain into one message.
        let with_causes = |error: BoxError| {
            let causes = iter::successors(Some(&*error as &dyn error::Error), |error| error.source());
            causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
        };
        Ok(token.map_err(with_causes)?.for_client())
    }
}
