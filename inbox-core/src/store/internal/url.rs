//! The URL syntax that the stores share.
//!
//! Drivers skip parameters that they do not know, and quote values in their errors. A store therefore takes each
//! parameter that it applies out of [`Parameters`], and rejects the rest. The errors here never contain a value.

#![allow(missing_debug_implementations, reason = "a URL contains secrets")]

use std::borrow::Cow;
use std::fmt::Display;
use std::str::FromStr;

use crate::{Error, ErrorKind, Result};

/// The caution that goes with any advice on selecting another schema or database.
pub const SWITCHING: &str = "Switching leaves existing records behind, so completed work can run again";

const ESCAPING: &str = "percent-encode # (%23), / (%2F), ? (%3F), @ (%40) and & (%26) in passwords";

/// Returns the error for a URL that a store rejects.
pub fn invalid_url(why: impl Display) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("invalid store URL: {why}"))
}

/// Returns whether the URL parameter with this name may hold a password or another secret.
pub fn is_secret_parameter(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let parts = ["pass", "pwd", "secret", "token", "authmechanismproperties"];
    parts.iter().any(|part| name.contains(part))
}

/// The parts of `SCHEME://CREDENTIALS@HOSTS/PATH?PARAMETERS`, still percent-encoded. The `url` crate cannot parse a
/// list of hosts, or credentials without a host.
#[cfg(feature = "server-urls")]
pub struct ServerUrl<'a> {
    /// In lowercase.
    pub scheme: String,
    /// Empty, or ends with `@`.
    pub credentials: &'a str,
    /// The hosts with their ports, separated by commas. Can be empty.
    pub hosts: &'a str,
    /// Without the leading `/`.
    pub path: &'a str,
    /// The query.
    pub parameters: Parameters,
}

#[cfg(feature = "server-urls")]
impl<'a> ServerUrl<'a> {
    /// Splits a URL that has one of `schemes`. Errors recommend the first scheme.
    ///
    /// # Errors
    ///
    /// Fails for another scheme, and if a password seems to have spilled into a part that connection errors quote.
    pub fn parse(url: &'a str, schemes: &[&str]) -> Result<Self> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or_default();
        let scheme = scheme.to_ascii_lowercase();
        if !schemes.contains(&&*scheme) {
            let expected = schemes[0];
            return Err(invalid_url(format!(
                "it must start with `{expected}://`, without `jdbc:` or the name of a driver"
            )));
        }
        let (address, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = address.split_once('/').unwrap_or((address, ""));
        let (credentials, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        if rest.contains('#') || (authority.contains(':') && path.contains('@')) {
            return Err(invalid_url(format!("it has a misplaced `#` or `@`; {ESCAPING}")));
        }
        let parameters = Parameters::decode(query, |pair| {
            form_urlencoded::parse(pair.as_bytes()).next().unwrap_or_default()
        });
        let user = credentials.split(':').next().unwrap_or_default();
        let public = parameters.0.iter().filter(|other| !is_secret_parameter(&other.name));
        let values = public.map(|other| &*other.value);
        if values.chain([user, hosts, path]).any(has_appended_secret) {
            return Err(invalid_url(
                "`;` does not separate parameters; write credentials as `//USER:PASSWORD@HOST`",
            ));
        }
        Ok(Self {
            scheme,
            credentials,
            hosts,
            path,
            parameters,
        })
    }
}

/// Returns whether a secret parameter was appended to `text` with `;` instead of `&`, as in `app;password=…`.
#[cfg(feature = "server-urls")]
fn has_appended_secret(text: &str) -> bool {
    let mut pairs = text.split(';').skip(1).filter_map(|pair| pair.split_once('='));
    pairs.any(|(name, _)| is_secret_parameter(name))
}

/// The parameters of a URL that the store has not taken yet.
pub struct Parameters(Vec<Parameter>);

impl Parameters {
    /// Splits the text after a URL's first `?`, without percent-decoding it.
    pub fn verbatim(query: &str) -> Self {
        Self::decode(query, |pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (name.into(), value.into())
        })
    }

    fn decode(query: &str, name_and_value: fn(&str) -> (Cow<'_, str>, Cow<'_, str>)) -> Self {
        const LONGEST_NAME: usize = 64;
        let pairs: Vec<&str> = query.split('&').filter(|pair| !pair.is_empty()).collect();
        // In `//user:12?ab=cd@host`, everything before the last `@` was meant as the password.
        let last_at = pairs.iter().rposition(|pair| pair.contains('@'));
        // In `?password=ab&cd=ef`, everything after `password=` may have been meant as the password.
        let mut follows_secret = false;
        let parameters = pairs.iter().enumerate().map(|(index, pair)| {
            let (name, value) = name_and_value(pair);
            // With a wrong separator, as in `?password:ab`, the name includes the value.
            let is_name = pair.contains('=')
                && name.len() <= LONGEST_NAME
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.[]".contains(c));
            let may_be_secret = follows_secret || last_at >= Some(index) || !is_name;
            follows_secret |= is_secret_parameter(&name);
            Parameter {
                name: name.into(),
                value: value.into(),
                encoded: (*pair).into(),
                shown_as: may_be_secret.then_some(index + 1),
            }
        });
        Self(parameters.collect())
    }

    /// Returns the remaining parameters, in the URL's order.
    pub fn remaining(&self) -> &[Parameter] {
        &self.0
    }

    /// Removes and returns the parameter that has one of the spellings in `names`.
    ///
    /// # Errors
    ///
    /// Fails if the parameter is repeated with another value, because only one value could apply.
    pub fn take(&mut self, names: &[&str]) -> Result<Option<Parameter>> {
        let mut found = self.take_all(|other| names.contains(&&*other.name));
        let last = found.pop();
        match last {
            Some(last) if found.iter().any(|other| other.value != last.value) => {
                Err(last.invalid("is repeated with another value; keep one"))
            }
            last => Ok(last),
        }
    }

    /// Like [`take`](Self::take), for the path of a certificate or key. An empty value, as a template may leave it,
    /// counts as absent.
    ///
    /// # Errors
    ///
    /// Also fails for PEM text, which may contain a private key and must not reach an error about a missing file.
    pub fn take_file(&mut self, names: &[&str]) -> Result<Option<Parameter>> {
        match self.take(names)? {
            Some(file) if file.is_pem() => Err(file.invalid("must be a path, not PEM text")),
            file => Ok(file.filter(|file| !file.value.is_empty())),
        }
    }

    /// Removes and returns all parameters that `matches` accepts.
    pub fn take_all(&mut self, matches: impl FnMut(&Parameter) -> bool) -> Vec<Parameter> {
        let taken;
        (taken, self.0) = std::mem::take(&mut self.0).into_iter().partition(matches);
        taken
    }

    /// Rejects the first remaining parameter.
    ///
    /// `advice` says what to write instead of a well-known parameter of other clients. It gets the name in lowercase,
    /// without `-` and `_`. `tls` is the store's syntax for verified TLS, which is the advice for other names that look
    /// like TLS settings.
    ///
    /// # Errors
    ///
    /// Fails unless all parameters were taken.
    pub fn finish(&self, advice: fn(&str) -> Option<String>, tls: Option<&str>) -> Result<()> {
        let Some(parameter) = self.0.first() else {
            return Ok(());
        };
        let name = parameter.name.replace(['-', '_'], "").to_ascii_lowercase();
        let is_about_tls = ["ssl", "tls", "cert"].iter().any(|part| name.contains(part));
        Err(match (advice(&name), tls.filter(|_| is_about_tls)) {
            (Some(advice), _) => parameter.invalid(format!("is not supported; {advice}")),
            (None, Some(tls)) => parameter.unknown(format!("is not supported; remove it, and for TLS use {tls}")),
            (None, None) => parameter.unknown("is not supported; correct or remove it"),
        })
    }
}

/// A URL parameter, or an environment variable that the driver reads in its place.
pub struct Parameter {
    /// The decoded name.
    pub name: String,
    /// The decoded value.
    pub value: String,
    /// `NAME=VALUE`, as the URL has it. Empty for an environment variable.
    pub encoded: String,
    /// The position, starting at 1, that errors show if `name` may really be part of an unescaped secret.
    shown_as: Option<usize>,
}

impl Parameter {
    /// Reads an environment variable. An empty variable counts as absent.
    pub fn from_environment(name: &str) -> Option<Self> {
        Some(Self {
            name: name.into(),
            value: std::env::var(name).ok().filter(|value| !value.is_empty())?,
            encoded: String::new(),
            shown_as: None,
        })
    }

    /// Returns whether the value is a certificate or key itself, instead of a path.
    pub fn is_pem(&self) -> bool {
        self.value.contains("-----BEGIN")
    }

    /// Parses the value.
    ///
    /// # Errors
    ///
    /// Fails with the text "must be `expected`".
    pub fn parse<T: FromStr>(&self, expected: &str) -> Result<T> {
        let value = self.value.parse();
        value.map_err(|_| self.invalid(format!("must be {expected}")))
    }

    /// Returns the value as the path of a file. sqlx would report a missing file as an outage, without naming it.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be opened.
    pub fn readable_file(&self) -> Result<&str> {
        match std::fs::File::open(&self.value) {
            Ok(_) => Ok(&self.value),
            Err(error) => Err(self.invalid(format!("names a file that cannot be read: {error}"))),
        }
    }

    /// Returns an error for a parameter that the store knows, and whose name is therefore safe to show.
    pub fn invalid(&self, problem: impl Display) -> Error {
        let source = if self.encoded.is_empty() {
            "the environment variable "
        } else {
            ""
        };
        invalid_url(format!("{source}`{}` {problem}", self.name))
    }

    /// Returns an error for any other parameter. If the name may be part of a secret, the error omits the name and
    /// `problem`, which may quote the name.
    pub fn unknown(&self, problem: impl Display) -> Error {
        match self.shown_as {
            Some(position) => invalid_url(format!(
                "parameter {position} is not valid, and its name is hidden because it could be part of a password; \
                 correct or remove it, or {ESCAPING}"
            )),
            None => self.invalid(problem),
        }
    }
}

#[cfg(test)]
#[cfg(feature = "server-urls")]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2_000, ..ProptestConfig::default() })]

        #[test]
        fn unescaped_password_is_not_in_an_error(password in "(1\\?)?(XYZ|XYZ=|ssl|1|[?&=#@/;:]){1,8}") {
            for url in [format!("db://user:{password}@host/0"), format!("db://host/0?password={password}")] {
                let result = ServerUrl::parse(&url, &["db"]).and_then(|mut url| {
                    url.parameters.take(&["password"])?;
                    url.parameters.finish(|_| None, Some("`tls=true`"))
                });
                prop_assert!(!format!("{result:?}").contains("XYZ"), "{url}: {result:?}");
            }
        }
    }
}
