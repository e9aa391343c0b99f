//! The parameters of a URL that concern TLS.

use url::form_urlencoded;

use crate::text::echo;

#[derive(Clone)]
pub(super) struct Parameter {
    pub(super) name: String,
    pub(super) value: String,
}

impl Parameter {
    /// Returns the file name to show in an error message. If the user passed PEM text instead of a path, names only the
    /// parameter, because the text may contain a private key.
    pub(super) fn file_name(&self) -> String {
        if self.value.contains("-----BEGIN") {
            format!("in `{}` (give a path, not PEM text)", echo(&self.name))
        } else {
            echo(&self.value)
        }
    }
}

pub(super) struct Parameters {
    /// The URL's TLS parameters that have not been handled yet. Each one that is left at the end causes a warning.
    remaining: Vec<Parameter>,
    partly_ignored: Vec<Parameter>,
}

impl Parameters {
    pub(super) fn new(query: &str) -> Self {
        let is_about_tls = |name: &str| ["ssl", "tls", "certificate"].iter().any(|part| name.contains(part));
        let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
        let pairs = pairs.filter(|(name, _)| is_about_tls(&name.to_ascii_lowercase()));
        Self {
            remaining: pairs.map(|(name, value)| Parameter { name, value }).collect(),
            partly_ignored: Vec::new(),
        }
    }

    /// Removes and returns a URL parameter that our driver already understands, so that we don't warn about it. `names`
    /// lists its exact spellings. If the parameter is repeated, the last value wins, as in sqlx.
    pub(super) fn take_own(&mut self, names: &[&str]) -> Option<Parameter> {
        self.remaining
            .extract_if(.., |other| names.contains(&&*other.name))
            .last()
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

    /// Returns a warning for each URL parameter that we ignored or only partly honored. `our_spelling` is the URL
    /// syntax that the warnings recommend instead.
    pub(super) fn into_warnings(self, our_spelling: &str) -> impl Iterator<Item = String> {
        let ignored = self.remaining.into_iter().map(|parameter| (parameter, "ignored"));
        let partly = self
            .partly_ignored
            .into_iter()
            .map(|parameter| (parameter, "partly ignored"));
        ignored.chain(partly).map(move |(parameter, state)| {
            let name = echo(&parameter.name);
            format!("`{name}` in the store URL is {state}; for TLS, use {our_spelling}")
        })
    }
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
