//! A store URL's query parameters, and which of them have been applied.

use url::form_urlencoded;

use crate::suggest::is_secret_parameter;
use crate::text::echo;

/// The advice for a parameter whose name [may be secret](Parameter::may_be_secret).
pub(super) const ESCAPING_ADVICE: &str =
    "Its name is hidden because it could be part of a password. In passwords, write & as %26, ? as %3F and @ as %40";

#[derive(Clone)]
pub(super) struct Parameter {
    pub(super) name: String,
    pub(super) value: String,
    /// The position in the query string, starting at 1.
    pub(super) position: usize,
    /// Whether `name` may really be part of a secret that was not percent-encoded, and so must not be printed.
    pub(super) may_be_secret: bool,
}

impl Parameter {
    /// Returns the file name to show in an error message. Names only the parameter if the value may contain a secret,
    /// such as a private key in PEM text.
    pub(super) fn file_name(&self) -> String {
        if self.value.contains("-----BEGIN") {
            format!("in `{}` (give a path, not PEM text)", echo(&self.name))
        } else if has_appended_secret(&self.value) {
            format!("in `{}` (separate parameters with `&`, not `;`)", echo(&self.name))
        } else {
            echo(&self.value)
        }
    }
}

pub(super) struct Parameters {
    /// The parameters that have not been applied yet. Each one that is left at the end causes a warning.
    remaining: Vec<Parameter>,
    partly_ignored: Vec<Parameter>,
}

impl Parameters {
    /// `query` is everything after the URL's first `?`, including any fragment.
    pub(super) fn new(query: &str) -> Self {
        // In `//user:12?ab=cd@host`, everything before the last `@` was meant as the password.
        let last_at = query.rfind('@');
        // In `?password=ab&cd=ef`, everything after `password=` may have been meant as the password.
        let mut follows_secret = false;
        let (mut remaining, mut offset) = (Vec::new(), 0);
        for pair in query.split('#').next().unwrap_or_default().split('&') {
            if let Some((name, value)) = form_urlencoded::parse(pair.as_bytes()).into_owned().next() {
                // With a wrong separator, as in `?password:ab`, the name includes the value.
                let is_identifier = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.[]".contains(c));
                let may_be_secret = follows_secret || last_at.is_some_and(|at| offset <= at) || !is_identifier;
                follows_secret |= is_secret_parameter(&name);
                remaining.push(Parameter {
                    name,
                    value,
                    position: remaining.len() + 1,
                    may_be_secret,
                });
            }
            offset += pair.len() + 1;
        }
        Self {
            remaining,
            partly_ignored: Vec::new(),
        }
    }

    /// Removes and returns a URL parameter that our driver already understands, so that we don't warn about it. `names`
    /// lists its exact spellings. If the parameter is repeated, the last value wins, as in sqlx.
    pub(super) fn take_own(&mut self, names: &[&str]) -> Option<Parameter> {
        self.take_own_if(|name| names.contains(&name))
    }

    /// Like [`take_own`](Self::take_own), for every name that `matches` accepts.
    pub(super) fn take_own_if(&mut self, matches: impl Fn(&str) -> bool) -> Option<Parameter> {
        self.remaining.extract_if(.., |other| matches(&other.name)).last()
    }

    /// Removes a URL parameter that is meant for another database client, and returns it with its parsed value. The
    /// name is matched ignoring case, `-` and `_`.
    ///
    /// If `parse` returns `None`, the parameter is not removed, and later causes an "ignored" warning.
    pub(super) fn take<T>(&mut self, name: &str, parse: impl Fn(&str) -> Option<T>) -> Option<(Parameter, T)> {
        let has_name = |other: &Parameter| fold(&other.name) == fold(name);
        let value = self.remaining.iter().rfind(|other| has_name(other))?.value.clone();
        let parsed = parse(&value)?;
        let copies = self
            .remaining
            .extract_if(.., |other| has_name(other) && other.value == value);
        Some((copies.last()?, parsed))
    }

    pub(super) fn take_flag(&mut self, name: &str) -> Option<(Parameter, bool)> {
        self.take(name, flag)
    }

    /// Queues a warning that we honor only part of this URL parameter, such as a JSON value with unsupported keys.
    pub(super) fn note_partly_ignored(&mut self, parameter: &Parameter) {
        self.partly_ignored.push(parameter.clone());
    }

    /// Returns each parameter that was not fully applied, with the words "ignored" or "partly ignored".
    pub(super) fn into_ignored(self) -> impl Iterator<Item = (Parameter, &'static str)> {
        let ignored = self.remaining.into_iter().map(|parameter| (parameter, "ignored"));
        let partly = self.partly_ignored.into_iter();
        ignored.chain(partly.map(|parameter| (parameter, "partly ignored")))
    }
}

/// Returns whether a secret parameter was appended to `value` with `;` instead of `&`, as in `app;password=…`.
pub(super) fn has_appended_secret(value: &str) -> bool {
    let mut pairs = value.split(';').skip(1).filter_map(|pair| pair.split_once('='));
    pairs.any(|(name, _)| is_secret_parameter(name))
}

/// Removes the differences between spellings such as `VERIFY_CA`, `verify-ca` and `VerifyCA`.
pub(super) fn fold(text: &str) -> String {
    text.replace(['-', '_'], "").to_ascii_lowercase()
}

pub(super) fn flag(value: &str) -> Option<bool> {
    match &*fold(value) {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}
