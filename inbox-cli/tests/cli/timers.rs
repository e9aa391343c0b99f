//! `inbox timers`

use std::time::Duration;

use inbox::Timer;

use crate::on_each_store;
use crate::store::Store;

on_each_store! { timers_are_listed_run_and_cancelled_by_name }

fn timers_are_listed_run_and_cancelled_by_name(store: &Store) {
    assert_eq!(store.shell("timers").success(), "There are no timers or schedules.\n");
    let timer = |name: &str, hours: u64| {
        let timer = Timer::new(name, "").unwrap().id(name).subject("remind");
        timer.after(Duration::from_mins(60 * hours + 30))
    };
    store.set_timers("billing", vec![timer("later", 9), timer("soon", 2), timer("both", 5)]);
    store.set_timers("shipping", vec![timer("both", 1)]);
    let field = |command: &str, name: &str| {
        let timers = store.shell(&format!("timers {command} --json")).json();
        timers
            .iter()
            .map(|timer| timer[name].as_str().unwrap_or("-").to_owned())
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(field("", "name"), "soon both later both");
    assert!(store.shell("timers show soon").success().contains("(in 2h)"));
    assert!(
        store
            .shell("timers --limit 1")
            .stderr
            .contains("billing has more than 1")
    );
    for command in ["stats", "pending list", "check"] {
        assert!(!store.shell(command).stdout.contains("inbox-timers"), "{command}");
    }

    store.shell("timers cancel both").fails(2, "choose one with --group");
    store.shell("timers run other").fails(3, "no timer or schedule other");
    assert_eq!(
        store.shell("timers cancel soon").success(),
        "billing: soon is cancelled.\n"
    );
    store.shell("timers run both --group shipping --log log").success();
    assert!(
        std::fs::read_to_string(store.path("log"))
            .unwrap()
            .contains("run timer")
    );
    assert_eq!(field("show soon", "request"), "cancel");
    assert_eq!(field("show both", "request"), "- run");
}

#[test]
fn sql_functions_are_installed_on_request() {
    let store = Store::postgres();
    let function = format!("{}_enqueue", store.table);
    assert!(!store.shell("setup --print-sql").success().contains(&function));
    assert!(
        store
            .shell("setup --print-sql --sql-functions")
            .success()
            .contains(&function)
    );
    store.shell("setup --sql-functions").success();
    crate::store::block_on(async {
        use inbox::postgres::sqlx;
        let call = format!("SELECT {function}('billing', md5('a')::uuid::text, 'orders.created', '{{}}')");
        let pool = sqlx::PgPool::connect(&store.url).await.unwrap();
        sqlx::raw_sql(sqlx::AssertSqlSafe(call)).execute(&pool).await.unwrap();
    });
    assert_eq!(store.listed("--waiting"), "0cc175b9-c0f1-b6a8-31c3-99e269772661");
    Store::sqlite()
        .shell("setup --sql-functions")
        .fails(2, "only PostgreSQL");
}
