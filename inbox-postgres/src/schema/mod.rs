//! The names of a store's tables and indexes, and how to quote text.

pub(crate) mod catalog;

use inbox_core::{Error, ErrorKind, Result, check_name};

/// Names as they appear in SQL: quoted, and for tables with their schema.
#[derive(Clone)]
pub(crate) struct Names {
    pub(crate) schema: Option<String>,
    /// The table of records.
    pub(crate) table: String,
    /// The table of pending messages.
    pub(crate) pending: String,
    /// The table of checkpoints.
    pub(crate) checkpoints: String,
    /// The name of the table of records, as it was set.
    pub(crate) base: String,
}

impl Names {
    pub(crate) fn new(schema: Option<&str>, table: &str) -> Result<Self> {
        check_name("table name", table, 50)?;
        if let Some(schema) = schema {
            check_name("schema name", schema, 63)?;
        }
        let schema = schema.map(quoted);
        Ok(Self {
            table: qualified(schema.as_deref(), table),
            pending: qualified(schema.as_deref(), &sibling(table, "pending")),
            checkpoints: qualified(schema.as_deref(), &sibling(table, "checkpoints")),
            base: table.to_owned(),
            schema,
        })
    }

    pub(crate) fn tables_missing(&self) -> Error {
        let Self { table, pending, .. } = self;
        let message = format!("the table {table} or {pending} does not exist; call `setup`");
        Error::new(ErrorKind::Schema, message)
    }

    /// Returns the name of the table of records without a schema.
    pub(crate) fn bare_table(&self) -> String {
        quoted(&self.base)
    }

    /// Returns the name of another table or a function without a schema.
    pub(crate) fn bare_sibling(&self, suffix: &str) -> String {
        quoted(&sibling(&self.base, suffix))
    }

    pub(crate) fn index(&self, suffix: &str) -> String {
        quoted(&format!("{}_{suffix}", self.base))
    }

    pub(crate) fn other_table(&self, suffix: &str) -> String {
        qualified(self.schema.as_deref(), &format!("{}_{suffix}", self.base))
    }
}

/// Returns the unquoted name of a table or function that belongs to the records in `table`.
pub(crate) fn sibling(table: &str, suffix: &str) -> String {
    format!("{}_{suffix}", table.strip_suffix("_events").unwrap_or(table))
}

fn qualified(schema: Option<&str>, table: &str) -> String {
    match schema {
        Some(schema) => format!("{schema}.{}", quoted(table)),
        None => quoted(table),
    }
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes text. With an E, backslashes have the same meaning whatever the server's settings are.
pub(crate) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

/// Returns an expression for the id of a table in the catalog, which is NULL if the table does not exist.
pub(crate) fn regclass(table: &str) -> String {
    format!("to_regclass({})", literal(table))
}
