//! URL parameters that the drivers do not apply.

use inbox::mysql::sqlx::{Connection, MySqlConnection, raw_sql};
use inbox::postgres::sqlx::{PgConnection, query_scalar};
use inbox_test_servers::{MySql, Postgres, Redis};

use crate::store::{Ran, Store, block_on, inbox};

crate::on_each_store!(invented_parameter_only_adds_a_warning);

fn run(url: &str, arguments: &[&str]) -> Ran {
    Ran::new(inbox(arguments).env("INBOX_STORE", url).output().unwrap())
}

fn invented_parameter_only_adds_a_warning(store: &Store) {
    store.process("billing", &["a"]);
    let arguments = ["show", "a", "--json", "--log=-", "--table", &store.table];
    let expected = run(&store.url, &arguments).success();
    let separator = if store.url.contains('?') { '&' } else { '?' };
    let ran = run(&format!("{}{separator}invented=s3cret", store.url), &arguments);
    assert_eq!((ran.code, ran.stdout), (Some(0), expected));
    assert_eq!(
        ran.stderr,
        "inbox: warning: `invented` in the store URL is ignored; correct or remove it\n"
    );
}

#[test]
fn mongodb_rejects_parameters_without_printing_values() {
    for (query, text) in [
        ("invented=s3cret", "invented is an invalid option"),
        ("w=1&readPreference=s3cret", "rejects `readPreference` or its value"),
        ("authMechanism=s3cret", "rejects `authMechanism` or its value"),
        ("readPreference=a+s3cret", "rejects `readPreference` or its value"),
        (
            "authMechanismProperties=AWS_SESSION_TOKEN:a,s3cret",
            "rejects `authMechanismProperties` or its value",
        ),
        (
            "authMechanismProperties=AWS_SESSION_TOKEN:a&s3cret",
            "rejects parameter 2.",
        ),
        (
            "authMechanismProperties=AWS_SESSION_TOKEN:a#b&s3cret=c",
            "rejects parameter 2.",
        ),
    ] {
        let ran = run(&format!("mongodb://127.0.0.1:1/shop?{query}"), &["stats"]);
        assert!(!ran.stderr.contains("s3cret"), "{ran:?}");
        ran.fails(2, text);
    }
}

#[test]
fn mongodb_errors_without_a_value_keep_the_drivers_explanation() {
    for (query, text) in [
        ("maxPoolSiz=2", "a similar name exists: maxpoolsize"),
        (
            "tlsPassword=a&authMechanism=SCRAM-SHA-256",
            "tlspassword is an invalid option",
        ),
        ("authMechanism=SCRAM-SHA-256", "No username provided"),
        ("appName=%é", "not ASCII"),
    ] {
        run(&format!("mongodb://127.0.0.1:1/shop?{query}"), &["stats"]).fails(2, text);
    }
}

#[test]
fn schema_parameter_is_not_applied_but_the_advice_works() {
    let server = Postgres::start();
    let connect = async || PgConnection::connect(&server.url()).await.unwrap();
    block_on(async {
        raw_sql("CREATE SCHEMA app")
            .execute(&mut connect().await)
            .await
            .unwrap()
    });
    let schemas = || -> Vec<String> {
        let sql = "SELECT schemaname::text FROM pg_tables WHERE tablename = 'inbox_events' ORDER BY 1";
        block_on(async { query_scalar(sql).fetch_all(&mut connect().await).await.unwrap() })
    };

    let ran = run(&format!("{}?schema=app", server.url()), &["setup"]);
    assert!(ran.stderr.contains("`--table SCHEMA.inbox_events`"), "{ran:?}");
    assert_eq!(schemas(), ["public"]);

    run(&server.url(), &["setup", "--table", "app.inbox_events"]).success();
    assert_eq!(schemas(), ["app", "public"]);
}

#[test]
fn redis_db_parameter_is_not_applied_but_the_advice_works() {
    let server = Redis::start(&Redis::DURABLE);
    let url = server.url().trim_end_matches('/').to_owned();
    let arguments = ["exec", "--group", "jobs", "a", "--", "true"];

    let ran = run(&format!("{url}?db=3"), &arguments);
    assert!(ran.stderr.contains("the CLI uses database 0."), "{ran:?}");
    let keyspace = server.run("INFO keyspace");
    assert!(keyspace.contains("db0:") && !keyspace.contains("db3:"), "{keyspace}");

    run(&format!("{url}/3"), &arguments).success();
    assert!(server.run("INFO keyspace").contains("db3:"));
}

#[test]
fn jdbc_url_logs_in_to_mysql_with_its_user_and_password_parameters() {
    let server = MySql::start();
    block_on(async {
        let mut root = MySqlConnection::connect(&server.url()).await.unwrap();
        let sql = "CREATE USER app@'127.0.0.1' IDENTIFIED BY 'a&s3cret'; GRANT ALL ON *.* TO app@'127.0.0.1'";
        raw_sql(sql).execute(&mut root).await.unwrap();
    });
    let setup = |query: &str| {
        run(
            &format!("jdbc:{}?{query}", server.url().replace("root@", "")),
            &["setup"],
        )
    };
    setup("user=app&password=a%26s3cret").success();
    setup("user=root&password=").success();

    let unescaped = setup("user=app&password=a&s3cret");
    assert!(
        unescaped.stderr.contains("Access denied for user 'app'"),
        "{unescaped:?}"
    );
    assert!(unescaped.stderr.contains("write & as %26"), "{unescaped:?}");
    assert!(!unescaped.stderr.contains("s3cret"), "{unescaped:?}");
}
