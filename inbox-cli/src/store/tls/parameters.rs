//! The parameters of a URL that concern TLS.

use url::form_urlencoded;

use crate::text::echo;

#[derive(Clone)]
pub(super) struct Parameter {
    pub(super) name: String,
    pub(super) value: String,
}

impl Parameter {
    /// Names the file in an error. PEM text in place of a path may contain a private key, so it is never quoted.
    pub(super) fn file_name(&self) -> String {
        if self.value.contains("-----BEGIN") {
            format!("in `{}` (give a path, not PEM text)", echo(&self.name))
        } else {
            echo(&self.value)
        }
    }
}

pub(super) struct Parameters {
    /// The TLS parameters that nobody has taken yet.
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

    /// Takes the parameter that the driver itself reads under exactly these names. Like sqlx, returns the last one.
    pub(super) fn take_own(&mut self, names: &[&str]) -> Option<Parameter> {
        self.remaining
            .extract_if(.., |other| names.contains(&&*other.name))
            .last()
    }

    /// Takes another tool's parameter, and returns it with the result of `parse` for its value. The name may differ in
    /// case, `-` and `_`. A value that `parse` does not understand stays, and gets a warning.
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

    /// Causes a warning for a parameter that was taken, but whose value has options that are not honored.
    pub(super) fn note_partly_ignored(&mut self, parameter: &Parameter) {
        self.partly_ignored.push(parameter.clone());
    }

    /// Returns a warning for each remaining parameter.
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
