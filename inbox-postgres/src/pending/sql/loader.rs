//! Turns the `.sql` files in this directory into statements.
//!
//! In those files:
//!
//! - `-- name: take` starts a definition, which ends at the next one. Other comments are not sent to the server.
//! - `:limit` is an argument, which [`Query::set`] binds by that name.
//! - `{has_keys}` is another definition, or a value that the [`Loader`] was given, such as a table's name.
//! - `{has_id(lease.event_id)}` is the definition `-- name: has_id(id)`, with that text in place of its `{id}`.

use std::fmt::{self, Write};
use std::sync::{Arc, LazyLock};

use foldhash::HashMap;

#[cfg(doc)]
use crate::driver::Query;

const FILES: [&str; 10] = [
    include_str!("bounds.sql"),
    include_str!("fragments.sql"),
    include_str!("insert.sql"),
    include_str!("lanes.sql"),
    include_str!("leases.sql"),
    include_str!("operators.sql"),
    include_str!("ordering.sql"),
    include_str!("replace.sql"),
    include_str!("settle.sql"),
    include_str!("take.sql"),
];

static DEFINITIONS: LazyLock<HashMap<&str, Definition>> = LazyLock::new(|| {
    let mut definitions = HashMap::default();
    for section in FILES.iter().flat_map(|file| file.split("\n-- name: ").skip(1)) {
        let mut lines = section.lines();
        let (name, parameter) = split_call(lines.next().unwrap_or_default());
        let code = lines.map(|line| line.split("--").next().unwrap_or_default().trim_end());
        let body = code.filter(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
        let earlier = definitions.insert(name, Definition { parameter, body });
        assert!(earlier.is_none(), "`{name}` is defined twice");
    }
    definitions
});

struct Definition {
    parameter: &'static str,
    body: String,
}

/// Splits `name(text)` or `name`.
fn split_call(call: &str) -> (&str, &str) {
    (call.strip_suffix(')').and_then(|call| call.split_once('('))).unwrap_or((call, ""))
}

pub(crate) struct Statement {
    pub(crate) sql: String,
    /// The names of `$1`, `$2`, and so on.
    pub(crate) arguments: Arc<[&'static str]>,
}

/// Shows one string, which is what the snapshots in `tests/statements` hold.
impl fmt::Debug for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbered = self.arguments.iter().zip(1..);
        let legend: Vec<_> = numbered.map(|(name, number)| format!("${number} {name}")).collect();
        format!("-- ({})\n{}", legend.join(", "), self.sql).fmt(f)
    }
}

#[derive(Clone, Default)]
pub(crate) struct Loader {
    /// Inserted as they are, because a table's name can contain any of our syntax.
    values: Vec<(&'static str, Arc<str>)>,
    /// Names that stand for one of several definitions.
    choices: Vec<(&'static str, &'static str)>,
}

impl Loader {
    pub(super) fn value(mut self, name: &'static str, sql: &str) -> Self {
        self.values.push((name, sql.into()));
        self
    }

    pub(super) fn choose(&self, name: &'static str, definition: &'static str) -> Self {
        let mut loader = self.clone();
        loader.choices.push((name, definition));
        loader
    }

    /// The statement starts with its name, so that an administrator can find its source from `pg_stat_activity`.
    pub(super) fn load(&self, name: &str) -> Statement {
        let mut arguments = Vec::new();
        let sql = self.call(name, "", &mut arguments);
        Statement {
            sql: format!("/* inbox: {name} */ {sql}"),
            arguments: arguments.into(),
        }
    }

    /// Expands a fragment for a statement that is not in these files. Its `$1` must be the group.
    pub(crate) fn fragment(name: &str, text: &str) -> String {
        Self::default().call(name, text, &mut vec!["group"])
    }

    fn call(&self, name: &str, text: &str, arguments: &mut Vec<&'static str>) -> String {
        if let Some((_, sql)) = self.values.iter().find(|(known, _)| *known == name) {
            return sql.to_string();
        }
        let choice = self.choices.iter().find(|(known, _)| *known == name);
        let name = choice.map_or(name, |(_, definition)| definition);
        let definition = DEFINITIONS.get(name);
        let definition = definition.unwrap_or_else(|| panic!("`{name}` is not defined"));
        self.expand(&definition.body, (definition.parameter, text), arguments)
    }

    fn expand(&self, mut rest: &'static str, parameter: (&str, &str), arguments: &mut Vec<&'static str>) -> String {
        let mut sql = String::new();
        while let Some(start) = rest.find(['{', ':']) {
            sql += &rest[..start];
            rest = &rest[start..];
            let (token, after) = rest.split_at(token_length(rest));
            rest = after;
            match token.split_at(1) {
                (":", "" | ":") => sql += token,
                (":", name) => {
                    if !arguments.contains(&name) {
                        arguments.push(name);
                    }
                    let index = arguments.iter().take_while(|known| **known != name).count();
                    let _ = write!(sql, "${}", index + 1);
                }
                (_, call) => match split_call(&call[..call.len() - 1]) {
                    (name, "") if name == parameter.0 => sql += parameter.1,
                    (name, text) => {
                        let text = self.expand(text, parameter, arguments);
                        sql += &self.call(name, &text, arguments);
                    }
                },
            }
        }
        sql + rest
    }
}

/// Returns the length of the `::`, the `:name` or the `{...}` with which `text` starts.
fn token_length(text: &str) -> usize {
    if text.starts_with("::") {
        return 2;
    }
    if let Some(name) = text.strip_prefix(':') {
        return 1 + name
            .bytes()
            .take_while(|byte| matches!(byte, b'a'..=b'z' | b'_'))
            .count();
    }
    let mut depth = 0;
    let end = text.bytes().position(|byte| {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        depth == 0
    });
    end.map_or(text.len(), |end| end + 1)
}
