//! Parses MongoDB URLs, and keeps parameter values out of the errors.

use inbox::mongodb::MongoInbox;
use inbox::mongodb::mongodb::options::{ClientOptions, ConnectionString};
use inbox::{Error, ErrorKind, Result};

use super::parameters::{ESCAPING_ADVICE, Parameters};
use crate::text::echo;

/// Like `MongoInbox::parse_url`, but replaces an error that could quote a value or part of an unescaped secret.
pub(super) async fn parse(url: &str) -> Result<ClientOptions> {
    MongoInbox::parse_url(url).await.map_err(|error| match error.kind() {
        ErrorKind::InvalidInput => redacted(url, &error.to_string()).unwrap_or(error),
        _ => error,
    })
}

/// Returns a replacement for the error `message`, or `None` if the message is safe to print.
fn redacted(url: &str, message: &str) -> Option<Error> {
    let query = url.split_once('?')?.1;
    // MongoDB URLs have no fragment.
    let parameters = Parameters::new(&query.replace('#', "%23")).into_ignored();
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    let (parameter, error) = parameters.zip(pairs).find_map(|((parameter, _), pair)| {
        let error = driver_error(pair).filter(|error| message.contains(error))?;
        Some((parameter, error))
    })?;
    // The driver may quote only part of a value. An error that stays the same for another value quotes none of it.
    if !parameter.may_be_secret && driver_error(&format!("{}=placeholder", parameter.name)) == Some(error) {
        return None;
    }
    let why = if parameter.may_be_secret {
        format!("the driver rejects parameter {}. {ESCAPING_ADVICE}", parameter.position)
    } else {
        format!("the driver rejects `{}` or its value", echo(&parameter.name))
    };
    Some(Error::new(
        ErrorKind::InvalidInput,
        format!("invalid MongoDB URL: {why}"),
    ))
}

/// Returns the driver's error for a URL whose only parameter is `pair`, written as `NAME=VALUE`. Does not connect.
fn driver_error(pair: &str) -> Option<String> {
    // The driver's parser can panic when a non-ASCII character follows a `%`.
    if !pair.is_ascii() {
        return None;
    }
    // Without credentials, the driver would reject a valid `authMechanism`.
    let error = ConnectionString::parse(format!("mongodb://user:password@localhost/?{pair}")).err()?;
    Some(error.kind.to_string())
}
