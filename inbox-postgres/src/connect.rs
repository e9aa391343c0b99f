//! [`PostgresInbox::connect`], which opens a pool with the options that suit a consumer.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgConnection, PgPool};

use crate::error;
use crate::store::PostgresInbox;

/// Enough for 16 handlers, and for the takes, checkpoints and purges beside them.
const CONNECTIONS: u32 = 20;

/// The pool has tested a connection when it came back, so another test is only worth its round trip after this time.
const TRUSTED: Duration = Duration::from_secs(1);

impl PostgresInbox<PgPool> {
    /// Connects to a URL such as `postgres://user:password@host/database`, and creates a store like [`new`](Self::new). Use
    /// its [`pool`](Self::pool) for your own statements, or to pass it to the [builder](Self::builder).
    ///
    /// The pool opens up to 20 connections. Unlike sqlx's default, it does not test one again that it has tested within the
    /// last second, which saves a round trip in each transaction.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] for a malformed URL, and [`ErrorKind::Denied`] if the server refuses the role. If
    /// the server does not answer within 30 seconds, the error is retryable.
    pub async fn connect(url: &str) -> Result<Self> {
        // sqlx takes any scheme, and would connect to the default server for a text such as `host:5432`.
        if !["postgres://", "postgresql://"]
            .iter()
            .any(|scheme| url.starts_with(scheme))
        {
            return Err(Error::new(ErrorKind::InvalidInput, error::INVALID_URL));
        }
        let options = PgPoolOptions::new().max_connections(CONNECTIONS);
        let options = options.test_before_acquire(false).before_acquire(|connection, usage| {
            Box::pin(async move {
                if usage.idle_for > TRUSTED {
                    connection.ping().await?;
                }
                Ok(true)
            })
        });
        let pool = options.connect(url).await;
        pool.map(Self::new)
            .map_err(|error| error::of_connect::<PgConnection>(error.into()))
    }
}
