//! Parses MongoDB URLs, and keeps parameter values out of the errors.

use inbox::mongodb::MongoInbox;
use inbox::mongodb::mongodb::options::{ClientOptions, ConnectionString};
use inbox::{Error, ErrorKind, Result};
use url::form_urlencoded;

use super::parameters::{ESCAPING_ADVICE, Parameter, Parameters};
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
    // MongoDB URLs have no fragment.
    let query = url.split_once('?')?.1.replace('#', "%23");
    let message = message.to_lowercase();
    let mut parameters = Parameters::new(&query).into_ignored().map(|(parameter, _)| parameter);
    let parameter = parameters.find(|parameter| {
        let is_quoted = !parameter.value.is_empty() && message.contains(&parameter.value.to_lowercase());
        (parameter.may_be_secret || is_quoted) && is_rejected(parameter)
    })?;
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

/// Returns whether the driver rejects a URL that has only this parameter. Does not connect.
fn is_rejected(parameter: &Parameter) -> bool {
    let mut query = form_urlencoded::Serializer::new(String::new());
    let query = query.append_pair(&parameter.name, &parameter.value).finish();
    ConnectionString::parse(format!("mongodb://localhost/?{query}")).is_err()
}
