//! Dumps all rows or keys of a store with its driver, bypassing the library.

use std::fmt::Write;
use std::path::Path;

use inbox::mongodb::mongodb::Database;
use inbox::mongodb::mongodb::bson::{Document, doc};
use inbox::mysql::sqlx::MySqlPool;
use inbox::postgres::sqlx::{AssertSqlSafe, PgPool, Row, query_scalar, raw_sql};
use inbox::redis::redis::{Client, cmd};
use inbox::sqlite::rusqlite::Connection;

/// Also looks for the text in hexadecimal, which is how PostgreSQL prints `bytea`.
pub(super) fn contains(dump: &[u8], text: &str) -> bool {
    let mut hex = String::new();
    text.bytes().for_each(|byte| write!(hex, "{byte:02x}").unwrap());
    let dump = String::from_utf8_lossy(dump);
    dump.contains(text) || dump.contains(&hex)
}

pub(super) fn sqlite(path: &Path) -> Vec<u8> {
    let connection = Connection::open(path).unwrap();
    let mut tables = connection
        .prepare("SELECT name FROM sqlite_schema WHERE type = 'table'")
        .unwrap();
    let mut dump = Vec::new();
    for table in tables.query_map([], |row| row.get::<_, String>(0)).unwrap() {
        let mut select = connection
            .prepare(&format!("SELECT * FROM \"{}\"", table.unwrap()))
            .unwrap();
        let columns = select.column_count();
        let mut rows = select.query([]).unwrap();
        while let Some(row) = rows.next().unwrap() {
            for column in 0..columns {
                dump.extend(row.get_ref_unwrap(column).as_bytes().unwrap_or_default());
            }
        }
    }
    dump
}

pub(super) async fn postgres(pool: &PgPool, prefix: &str) -> Vec<u8> {
    let tables = query_scalar("SELECT tablename::text FROM pg_tables WHERE starts_with(tablename, $1)");
    let tables: Vec<String> = tables.bind(prefix).fetch_all(pool).await.unwrap();
    let mut dump = Vec::new();
    for table in tables {
        let select = AssertSqlSafe(format!("SELECT t::text FROM \"{table}\" t"));
        let rows: Vec<String> = query_scalar(select).fetch_all(pool).await.unwrap();
        dump.extend(rows.concat().into_bytes());
    }
    dump
}

pub(super) async fn mysql(pool: &MySqlPool, prefix: &str) -> Vec<u8> {
    let tables = raw_sql(AssertSqlSafe(format!("SHOW TABLES LIKE '{prefix}%'")));
    let mut dump = Vec::new();
    for table in tables.fetch_all(pool).await.unwrap() {
        let select = format!("SELECT * FROM `{}`", table.get_unchecked::<String, _>(0));
        for row in raw_sql(AssertSqlSafe(select)).fetch_all(pool).await.unwrap() {
            for column in 0..row.len() {
                dump.extend(row.get_unchecked::<Option<Vec<u8>>, _>(column).unwrap_or_default());
            }
        }
    }
    dump
}

pub(super) fn redis(url: &str, prefix: &str) -> Vec<u8> {
    let connection = &mut Client::open(url).unwrap().get_connection().unwrap();
    let keys: Vec<Vec<u8>> = cmd("KEYS").arg(format!("*{prefix}*")).query(connection).unwrap();
    let mut dump = Vec::new();
    for key in keys {
        let kind: String = cmd("TYPE").arg(&key).query(connection).unwrap();
        let (command, range): (_, &[i8]) = match kind.as_str() {
            "string" | "none" => ("MGET", &[]),
            "hash" => ("HGETALL", &[]),
            "set" => ("SMEMBERS", &[]),
            "zset" => ("ZRANGE", &[0, -1]),
            other => panic!("cannot dump a key of type {other}"),
        };
        let values: Vec<Option<Vec<u8>>> = cmd(command).arg(&key).arg(range).query(connection).unwrap();
        dump.extend(key);
        dump.extend(values.into_iter().flatten().flatten());
    }
    dump
}

pub(super) async fn mongodb(database: &Database) -> Vec<u8> {
    let mut dump = Vec::new();
    for name in database.list_collection_names().await.unwrap() {
        let mut documents = database.collection::<Document>(&name).find(doc! {}).await.unwrap();
        while documents.advance().await.unwrap() {
            dump.extend(documents.current().as_bytes());
        }
    }
    dump
}
