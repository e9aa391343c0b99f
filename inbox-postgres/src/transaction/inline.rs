//! Writes the arguments of a query into its text, for a [script](crate::transaction::Database::try_script).

use crate::driver::{Query, Value};
use crate::schema::literal;

/// Returns `None` if an argument is missing, or has no constant. The statement's comments must not contain quotes.
pub(crate) fn with_arguments(query: &Query<'_>) -> Option<String> {
    let mut text = String::with_capacity(query.sql.len());
    let mut rest = query.sql.as_str();
    while let Some(start) = rest.find(['$', '\'', '"']) {
        let (sign, after) = rest[start..].split_at(1);
        text.push_str(&rest[..start]);
        if sign == "$" {
            rest = after.trim_start_matches(|character: char| character.is_ascii_digit());
            let number: usize = after.strip_suffix(rest)?.parse().ok()?;
            text.push_str(&constant(query.arguments.get(number.checked_sub(1)?)?)?);
        } else {
            // The name of a table can contain `$1`. A quote within quotes is doubled, so it ends one part and begins the next.
            let (quoted, tail) = after.split_once(sign)?;
            text.extend([sign, quoted, sign]);
            rest = tail;
        }
    }
    text.push_str(rest);
    // The protocol ends a text at this character.
    (!text.contains('\0')).then_some(text)
}

fn constant(value: &Value<'_>) -> Option<String> {
    let (constant, type_name) = match value {
        Value::Uuid(uuid) => (uuid.map(|uuid| format!("'{uuid}'")), "uuid"),
        Value::BigInt(number) => (number.map(|number| format!("'{number}'")), "bigint"),
        Value::Text(text) => (text.as_deref().map(literal), "text"),
        Value::Texts(texts) => {
            let texts: Vec<String> = texts.iter().map(|text| literal(text)).collect();
            (Some(format!("ARRAY[{}]", texts.join(", "))), "text[]")
        }
        Value::Bytes(_) | Value::Uuids(_) => return None,
    };
    Some(format!("({}::{type_name})", constant.as_deref().unwrap_or("NULL")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_placeholders_outside_of_quotes() {
        let query = Query::unprepared(r#"SELECT $1, -$2, E'"''$1\\' FROM "'""$2" LIMIT $3"#);
        let query = query.bind(r"\'$2").bind(-1).bind(None::<i64>);
        let expected = r#"SELECT (E'\\''$2'::text), -('-1'::bigint), E'"''$1\\' FROM "'""$2" LIMIT (NULL::bigint)"#;
        assert_eq!(with_arguments(&query).as_deref(), Some(expected));
    }

    #[test]
    fn refuses_what_it_cannot_write() {
        for (sql, argument) in [
            ("SELECT $1", "\0"),
            ("SELECT $10", ""),
            ("SELECT $$ $1 $$", ""),
            ("SELECT '$1", ""),
        ] {
            assert_eq!(with_arguments(&Query::unprepared(sql).bind(argument)), None, "{sql}");
        }
    }
}
