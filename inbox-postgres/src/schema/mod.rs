//! The names of a store's tables and indexes, and SQL quoting helpers.

pub(crate) mod catalog;

use inbox_core::{Error, ErrorKind, Result, check_name};

/// Object names, quoted for use in SQL. Table names are schema-qualified if a schema is set.
#[derive(Debug, Clone)]
pub(crate) struct Names {
    pub(crate) schema: Option<String>,
    /// The records table.
    pub(crate) table: String,
    /// The pending messages table.
    pub(crate) pending: String,
    /// The checkpoints table.
    pub(crate) checkpoints: String,
    /// The name of the records table as configured, without quotes or schema.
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

    /// Returns the quoted name of the records table, without its schema.
    pub(crate) fn bare_table(&self) -> String {
        quoted(&self.base)
    }

    /// Returns the quoted name of a related table or function, without its schema.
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

/// Derives the unquoted name of a related table or function from the records table's name, such as `inbox_pending` from
/// `inbox_events`.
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

/// Quotes a string literal. The `E'...'` syntax makes backslash escapes independent of the server's settings.
pub(crate) fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}

/// Returns an expression for a table's OID, which is NULL if the table does not exist.
pub(crate) fn regclass(table: &str) -> String {
    format!("to_regclass({})", literal(table))
}
