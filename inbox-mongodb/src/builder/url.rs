//! [`MongoInbox::parse_url`]. The driver rejects unknown parameters, but its errors can quote secrets.

use inbox_core::store::internal::url::{Parameter, ServerUrl, invalid_url};
use inbox_core::{Error, Result};
use mongodb::options::{ClientOptions, ConnectionString};

use crate::error::{ErrorClass, convert};
use crate::store::MongoInbox;

impl MongoInbox {
    /// Parses a URL as [`connect`](Self::connect) and the CLI do, into options that you can change before connecting.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidInput`](inbox_core::ErrorKind::InvalidInput) if the URL is invalid, or if it has `tlsCAFile`
    /// but turns verification off. The error names the parameter, but never its value. Returns
    /// [`Unavailable`](inbox_core::ErrorKind::Unavailable) if the hosts of a `mongodb+srv://` URL cannot be looked up.
    pub async fn parse_url(url: &str) -> Result<ClientOptions> {
        // The driver's parser can panic when a non-ASCII character follows a `%`.
        if !url.is_ascii() {
            return Err(malformed("it has characters that are not ASCII"));
        }
        let url = ServerUrl::parse(url, &["mongodb", "mongodb+srv"])?;
        let address = format!("{}://{}{}/{}", url.scheme, url.credentials, url.hosts, url.path);
        let parameters = url.parameters.remaining();
        let pairs: Vec<&str> = parameters.iter().map(|parameter| &*parameter.encoded).collect();
        if let Some(message) = driver_error(&address, &pairs) {
            return Err(redact(&message, &address, &pairs, parameters));
        }
        check_tls(parameters)?;
        let options = ClientOptions::parse(format!("{address}?{}", pairs.join("&"))).await;
        options.map_err(|error| match ErrorClass::of(&error) {
            ErrorClass::NoResponse => convert("look up the servers of the URL", &error),
            _ => malformed("it cannot be read"),
        })
    }
}

pub(super) fn malformed(why: &str) -> Error {
    invalid_url(format!(
        "{why}; write it as mongodb://USER:PASSWORD@HOST:27017,HOST:27017/DATABASE?OPTION=VALUE, and percent-encode \
         special characters"
    ))
}

/// Returns the driver's error for `address` with these `NAME=VALUE` pairs. Does not connect.
fn driver_error(address: &str, pairs: &[&str]) -> Option<String> {
    let error = ConnectionString::parse(format!("{address}?{}", pairs.join("&"))).err()?;
    Some(error.kind.to_string())
}

/// Replaces the driver's error `message` with one that names the parameter at fault, and quotes no value.
fn redact(message: &str, address: &str, pairs: &[&str], parameters: &[Parameter]) -> Error {
    let fails_alike = |pairs: &[&str]| driver_error(address, pairs).as_deref() == Some(message);
    let count = (0..=pairs.len()).find(|count| fails_alike(&pairs[..*count]));
    let Some(index) = count.and_then(|count| count.checked_sub(1)) else {
        return malformed("it cannot be read");
    };
    let parameter = &parameters[index];
    // A message that stays the same for another value quotes no part of the value.
    let placeholder = format!("{}=placeholder", parameter.name);
    let advice = if parameter.name.starts_with("ssl") {
        "for TLS use `tls=true`, with `tlsCAFile=FILE` for a private CA"
    } else {
        "correct or remove it"
    };
    if parameter.name.is_ascii() && fails_alike(&[&pairs[..index], &[&*placeholder]].concat()) {
        parameter.unknown(format!("is rejected by the driver: {message}; {advice}"))
    } else {
        parameter.unknown(format!("has a value that the driver rejects; {advice}"))
    }
}

/// Rejects a CA that the driver would load but not use.
fn check_tls(parameters: &[Parameter]) -> Result<()> {
    let find = |name: &str| parameters.iter().find(|other| other.name.eq_ignore_ascii_case(name));
    let insecure = find("tlsInsecure").or_else(|| find("tlsAllowInvalidCertificates"));
    match (insecure, find("tlsCAFile")) {
        (Some(insecure), Some(_)) if insecure.value == "true" => {
            Err(insecure.invalid("turns off the verification that `tlsCAFile` asks for; remove either"))
        }
        _ => Ok(()),
    }
}
