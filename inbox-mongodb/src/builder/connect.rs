//! Creates a store from a URL.

use std::time::Duration;

#[cfg(doc)]
use inbox_core::ErrorKind;
use inbox_core::Result;
use mongodb::Client;
use mongodb::options::ClientOptions;

use super::url::malformed;
use crate::connection::require_majority;
use crate::error::During;
use crate::store::MongoInbox;

impl MongoInbox {
    /// Connects to the database that `url` names, such as `mongodb://a,b,c/shop?replicaSet=main`.
    ///
    /// Unless the URL has `serverSelectionTimeoutMS`, each operation waits up to 5 seconds for a primary.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`parse_url`](Self::parse_url) and [`connect_with`](Self::connect_with).
    pub async fn connect(url: &str) -> Result<Self> {
        Self::connect_with(Self::parse_url(url).await?).await
    }

    /// Like [`connect`](Self::connect), but takes the driver's `ClientOptions` instead of a URL.
    ///
    /// # Errors
    ///
    /// Returns:
    ///
    /// - [`ErrorKind::InvalidInput`] if there is no default database, if the write concern is not `majority`, or if the
    ///   server is standalone.
    /// - [`ErrorKind::Unavailable`] if no primary or `mongos` router responds.
    /// - [`ErrorKind::Denied`] if authentication fails.
    pub async fn connect_with(mut options: ClientOptions) -> Result<Self> {
        require_majority(options.write_concern.as_ref())?;
        options.server_selection_timeout.get_or_insert(Duration::from_secs(5));
        let client = Client::with_options(options).during("use the options of the MongoDB URL")?;
        let database = client.default_database();
        let store = Self::new(database.ok_or_else(|| malformed("it names no database"))?);
        store.0.hello().await?.topology()?;
        Ok(store)
    }
}
