//! Builds the follow-up commands that the CLI suggests in its output.

use std::path::{self, Path};

use inbox::ConsumerGroup;
use inbox::store::internal::url::is_secret_parameter;
use url::form_urlencoded;

use crate::args::Global;
use crate::change_log::STDERR;
use crate::shell::{flag, quote};

/// The shell variable that replaces the store URL's password in suggested commands.
const PASSWORD: &str = r#""$INBOX_PASSWORD""#;

/// The shell variable that replaces other secrets in the store URL, such as the Redis Sentinel password.
const OTHER_PASSWORD: &str = r#""$INBOX_OTHER_PASSWORD""#;

/// Builds `inbox` command lines that repeat the current options, so that they operate on the same store when pasted
/// into the same shell.
#[derive(Clone)]
pub(crate) struct Suggester {
    /// The `--store`, `--table` and `--log` options that the user passed, each preceded by a space. Values from
    /// environment variables are not repeated.
    options: String,
    /// The value of `--group`.
    group: Option<ConsumerGroup>,
}

impl Suggester {
    pub(crate) fn new(global: &Global, file: Option<&Path>) -> Self {
        let store = global.store.as_deref().map(|url| match file {
            Some(path) => flag("store", &format!("sqlite:{}", absolute(path))),
            None => format!("--store {}", without_passwords(url.trim())),
        });
        let table = global.table.as_deref().map(|table| flag("table", table));
        let log = global.log.as_deref().map(|path| match path.to_str() {
            Some(STDERR) => flag("log", STDERR),
            _ => flag("log", &absolute(path)),
        });
        let options = [store, table, log].into_iter().flatten();
        Self {
            options: options.fold(String::new(), |options, option| options + " " + &option),
            group: global.group.clone(),
        }
    }

    /// Builds an `inbox` command with `arguments`, including `--group` if the user passed it.
    pub(crate) fn command(&self, arguments: &str) -> String {
        match &self.group {
            Some(group) => self.in_group(group, arguments),
            None => self.in_store(arguments),
        }
    }

    pub(crate) fn in_group(&self, group: &ConsumerGroup, arguments: &str) -> String {
        self.in_store(&format!("{arguments} {}", flag("group", group.as_str())))
    }

    pub(crate) fn in_store(&self, arguments: &str) -> String {
        format!("inbox {arguments}{}", self.options)
    }

    /// Adds the user's options to each `inbox setup` and `inbox check` command in `text`. The library mentions these
    /// commands in its error messages, but does not know the options.
    pub(crate) fn expand_commands(&self, text: &str) -> String {
        ["setup", "check"].into_iter().fold(text.into(), |text, command| {
            text.replace(&format!("`inbox {command}`"), &format!("`{}`", self.in_store(command)))
        })
    }
}

/// Makes a path absolute, because the user may paste the suggested command in another directory. Keeps the original
/// path if the absolute one is not UTF-8 or contains `?`, which starts the options of a SQLite URL.
fn absolute(path: &Path) -> String {
    let absolute = path::absolute(path).ok();
    let absolute = absolute.filter(|path| path.to_str().is_some_and(|path| !path.contains('?')));
    absolute.as_deref().unwrap_or(path).display().to_string()
}

/// Quotes a URL for the shell, replacing its passwords with references to shell variables.
fn without_passwords(url: &str) -> String {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let start = address.find("//").map_or(0, |slashes| slashes + 2);
    // The byte range of each secret in the URL, and the variable that replaces it.
    let mut secrets = Vec::new();
    if let Some((login, _)) = address[start..].rsplit_once('@')
        && let Some((user, _)) = login.split_once(':')
    {
        secrets.push((start + user.len() + 1..start + login.len(), PASSWORD));
    }
    let mut position = address.len() + 1;
    for parameter in query.split('&') {
        if let Some((name, value)) = parameter.split_once('=') {
            let value = position + name.len() + 1..position + name.len() + 1 + value.len();
            let name = form_urlencoded::parse(name.as_bytes())
                .next()
                .unwrap_or_default()
                .0
                .to_ascii_lowercase();
            if name == "password" {
                secrets.push((value, PASSWORD));
            } else if is_secret_parameter(&name) {
                secrets.push((value, OTHER_PASSWORD));
            }
        }
        position += parameter.len() + 1;
    }
    let (mut text, mut written) = (String::new(), 0);
    for (secret, variable) in secrets {
        text = text + &quote(&url[written..secret.start]) + variable;
        written = secret.end;
    }
    match &url[written..] {
        "" => text,
        rest => text + &quote(rest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_become_variables() {
        for (url, expected) in [
            ("postgres://u@db:7/shop", "postgres://u@db:7/shop"),
            ("mysql://u:a@b:c@db:7/shop", r#"mysql://u:"$INBOX_PASSWORD"@db:7/shop"#),
            (
                "postgresql://db/shop?user=u@x&password=a?b",
                r#"'postgresql://db/shop?user=u@x&password='"$INBOX_PASSWORD""#,
            ),
            (
                "redis+sentinel://:a@h/m?sentinel_password=b&c=d",
                r#"redis+sentinel://:"$INBOX_PASSWORD"'@h/m?sentinel_password='"$INBOX_OTHER_PASSWORD"'&c=d'"#,
            ),
            (
                "mongodb://u:a%40@h:1,i:2/shop?authMechanismProperties=AWS_SESSION_TOKEN:b",
                r#"mongodb://u:"$INBOX_PASSWORD"'@h:1,i:2/shop?authMechanismProperties='"$INBOX_OTHER_PASSWORD""#,
            ),
        ] {
            assert_eq!(without_passwords(url), expected);
        }
    }
}
