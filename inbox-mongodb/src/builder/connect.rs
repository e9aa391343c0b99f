//! Creates a store from a URL.

use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use mongodb::Client;
use mongodb::options::{ClientOptions, ConnectionString};

use crate::connection::require_majority;
use crate::error::{During, ErrorClass, convert};
use crate::store::MongoInbox;

const URL_ADVICE: &str = "write it as mongodb://USER:PASSWORD@HOST:27017,HOST:27017/DATABASE?OPTION=VALUE, and \
                    percent-encode special characters";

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

    /// Parses a URL into options that you can change before connecting. Unlike the driver's errors, the errors returned
    /// here never contain the password.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the URL is invalid, and [`ErrorKind::Unavailable`] if the hosts of a
    /// `mongodb+srv://` URL cannot be looked up.
    pub async fn parse_url(url: &str) -> Result<ClientOptions> {
        // The driver's parser can panic when a non-ASCII character follows a `%`.
        if !url.is_ascii() {
            return Err(invalid_url("it has characters that are not ASCII"));
        }
        let options = ClientOptions::parse(url).await;
        options.map_err(|error| match ErrorClass::of(&error) {
            ErrorClass::NoResponse => convert("look up the servers of the URL", &error),
            _ => invalid_url(&option_error(url).unwrap_or_else(|| "it cannot be read".into())),
        })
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
        let store = Self::new(database.ok_or_else(|| invalid_url("it names no database"))?);
        store.0.hello().await?.topology()?;
        Ok(store)
    }
}

fn invalid_url(why: &str) -> Error {
    Error::new(
        ErrorKind::InvalidInput,
        format!("invalid MongoDB URL: {why}; {URL_ADVICE}"),
    )
}

/// Parses only the URL's query string and returns the driver's error message, which therefore cannot leak credentials.
/// Returns `None` if the text after the `?` contains an `@`, because it may be part of the password.
fn option_error(url: &str) -> Option<String> {
    let (_, options) = url.split_once('?').filter(|(_, options)| !options.contains('@'))?;
    let error = ConnectionString::parse(format!("mongodb://localhost/?{options}")).err()?;
    Some(error.kind.to_string())
}
