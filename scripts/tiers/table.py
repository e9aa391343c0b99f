"""Says which tests belong to which name and tier. See rows.py for the fields.

A new test runs in CI, unless a row of the tier ALL names it or its whole program as slow.
"""

from rows import Command, Load, Row, Tests, Tier

EARLY, QUICK, CI, ALL = Tier.EARLY, Tier.QUICK, Tier.CI, Tier.ALL
HEAVY, COMPUTES = Load.HEAVY, Load.COMPUTES

POSTGRES = "postgresql pgbouncer"
RABBITMQ = "rabbitmq openssl pika"
KAFKA = "kafka librdkafka openssl postgresql"
STORES = "postgresql mariadb redis"
SERVERS = f"{STORES} pgbouncer nats-server rabbitmq"

STORE_SOURCES = "inbox-postgres/src inbox-mysql/src inbox-sqlite/src inbox-redis/src inbox-mongodb/src"

OTHER_DRIVERS = "sqlx_0_8|tokio_postgres|sea_orm|diesel|^cancel::|_drivers|strict::driver"
# These laws send thousands of requests each.
LONG_LAWS = "(backlogs|model|random_takes)$"
# The first three wrap sqlx or tokio-postgres, or share their code with sqlx 0.9. All drivers send the same statements.
SLOW_DRIVERS = f"^conformance::((sqlx_0_8|sea_orm|diesel_async)::|tokio_postgres::{LONG_LAWS})"
# Stores keep checkpoints as opaque rows. So CI replays every release's on SQLite, and only the latest on the others.
OLDER_CHECKPOINTS = "(^|::)of_(6abc485|84f0403|83baed9|45e2041|6deadf7)::checkpoints$"
# Most of these compute for several seconds, because they simulate a long time.
SLOW_CONSUMERS = (
    "^(chaos|schedules)::|^contention::held_row_|^full_disk::ten_minutes_|^kills::only_attempt_"
    "|^leases::other_consumers_|^metrics::(lateness|skipped_runs)_|^order::(order_is_kept|dead_letter_does_not)_"
    "|^ordered_ids::rolling_|^outbox::(outage_longer|first_copies)_|^own_faults::.*(full_disk|too_large)"
    "|^requests::request_for_a_later_|^route_policies::(cap_keeps|full_route)_|^status::each_role_"
    "|^timers::cancel_removes_|^failing_messages_do_not|^rate_limits::three_|^late_id_limits::five_thousand_"
    "|^sources::retries_of_a_renamed_|^slow_retries::keys_resume_within_125_|^unknown_types::job_that_no_instance_"
    "|^read_ahead::(full_matrix_|flood_keeps_)|^failure_handlers::(service_outage::|crashes::kill_at_any_)"
    "|^failure_handlers::(crashes::crashes_are_bounded|order::keeps_the_order_in_batches|store_faults::survives_)"
    "|^fairness::(crashing_job_delays_|job_moves_)|^blocked_keys::payments_wait_|^late_ids::copies_are_found_behind_"
    "|^destinations::full_or_silent_|^failures::thousands_|^contention::rivals_"
    "|^late_id_limits::(duplicate_is_found_before_|duplicates_that_an_operator_)|^lanes::(tenant_alone_|flood_moves_)"
    "|^kills::(other_routes_|kill_dead_letters_no_leased_step_with_two_)"
)
# These start servers of their own, fill large tables, or wait for time limits.
LONGER_POSTGRES = (
    "^(checkpoints|managed|plans|pooler|purge|released|roles|silence|upkeep)::"
    "|^sql::(cancel|crashes_|dropped_|idle_limit)|^sql::enqueue::.*_too_large_|^claims::store_uses_"
)
SLOW_POSTGRES = f"^(backup|pages|privileges|sql::handover)::|{OLDER_CHECKPOINTS}"
SLOW_SYSTEMS = (
    "^(on_each_broker|fairness|jetstream|leases|orders_api|shards|status|two_primaries)::"
    "|^clocks::(?!purge_|.*_on_redis)|^billing::(next_run_continues_|sample_creates_)|^jobs::no_flood_"
    "|^time::each_store_|^failure_handlers::each_message_|^until_drained::on_mariadb"
)
SLOW_MYSQL = (
    "^(conformance::without_binary_log|sql::silence|sql::handover|backup|privileges|queues)::"
    f"|^conformance::{LONG_LAWS}|^durability::record_of_a_duplicate_survives_|{OLDER_CHECKPOINTS}"
)
# These wait until idle connections and subscriptions end.
SLOW_REDIS = "^growth::.*_close$|^listen::(subscriptions_end_|.*_unsubscribe$)"
# Most of these start a cluster.
SLOW_MONGODB = (
    "^(conformance::cluster|cluster|limits|majority|privileges|queues|unfinished)::|^conformance::.*::handover$"
    f"|^conformance::.*::{LONG_LAWS}"
    "|^consumer::each_message_|^sending::handler_that_sends_|^sessions::claims_and_enqueues_"
    f"|^contention::(eight_takers|take_on_a_slow_server)_|^unsafe_settings::claims_without_setup_|{OLDER_CHECKPOINTS}"
)
SLOW_KAFKA = "^(group|guide|histories|java|logins|permissions|protocols|topics)::"
SLOW_RABBITMQ = "^(connections|delivery_limit|permissions|tls)::|^publishing::memory_alarm_"
SLOW_FAULTS = "other_single_stores$|in_a_chain$|do_not_heal$|^clock_steps_|^jobs_with_limits_|^either_the_handler_"
SERVICE = ("http", "json", "nats", "postgres", "service")


def system(tier: Tier, program: str, pattern: str = "", **options: object) -> Tests:
    return Tests(tier, "inbox-system-tests", program, pattern, needs_everything=True, **options)


def faults(program: str, pattern: str = "", needs: str = "") -> Tests:
    needs = f"{SERVERS} {needs}"
    return Tests(ALL, "inbox-fault-test", program, pattern, needs=needs, needs_everything=True, load=HEAVY)


def release(tier: Tier, step: str) -> Command:
    return Command(tier, f"scripts/check-release {step}", needs_everything=True, load=COMPUTES)


def each_fault_once(tier: Tier, *stores: str) -> Command:
    runs = " ".join(f"'target/debug/fault-test --store {store} --minutes 0 --seed 1'" for store in stores)
    line = f"scripts/together 2 {runs}"
    return Command(tier, line, needs=f"{SERVERS} galera", needs_everything=True, load=HEAVY)


PARTS: dict[str, list[Row]] = {
    "core": [
        Tests(QUICK, "inbox-core", "lib"),
        Tests(QUICK, "inbox-core-tests", "core", features=("full",)),
    ],
    "consumer": [
        Tests(QUICK, "inbox-consumer", "lib"),
        Tests(ALL, "inbox-consumer", "consumer", SLOW_CONSUMERS, is_slow=True),
        Tests(QUICK, "inbox-consumer", "consumer", is_slow=True),
    ],
    "suite": [
        Tests(QUICK, "inbox-conformance", "suite"),
        Tests(QUICK, "inbox-conformance", "brokers"),
    ],
    "key-value": [
        Tests(CI, "inbox-key-value", "lib"),
        Tests(CI, "custom-store", "store", "^command::", needs_everything=True),
        Tests(ALL, "custom-store", "store", f"^on_redb::{LONG_LAWS}"),
        Tests(CI, "custom-store", "store"),
        Tests(ALL, "inbox-key-value", "stored_data", OLDER_CHECKPOINTS),
        Tests(CI, "inbox-key-value", "stored_data"),
        Tests(ALL, "inbox-key-value", "bounded", "^calls::(start_|statistics)"),
        Tests(CI, "inbox-key-value", "bounded"),
        Tests(ALL, "custom-store", "sql_table", needs="postgresql"),
        Tests(ALL, "custom-store", "plain_sql", needs="postgresql"),
    ],
    "etcd": [
        Command(ALL, "scripts/etcd-store --lint", needs="protoc", load=COMPUTES),
        # One after the other, because the laws have time limits.
        Command(ALL, "scripts/etcd-store --skip cluster::", needs="etcd protoc", load=HEAVY),
        Command(ALL, "scripts/etcd-store cluster::", needs="etcd protoc", load=HEAVY),
    ],
    "sqlite": [
        Tests(QUICK, "inbox-sqlite", "lib"),
        Tests(CI, "inbox-sqlite", "sqlite", "^(power|released)::", needs="ext4"),
        Tests(QUICK, "inbox-sqlite", "sqlite"),
        Tests(CI, "inbox-system-tests", "sqlite_sqlx", features=("sqlite-sqlx",)),
    ],
    "postgres-drivers": [
        Tests(ALL, "inbox-postgres", "postgres", SLOW_DRIVERS, needs=POSTGRES, needs_everything=True),
        Tests(CI, "inbox-postgres", "postgres", OTHER_DRIVERS, needs=POSTGRES, needs_everything=True, is_slow=True),
        Tests(CI, "inbox-postgres", "lib", "diesel", needs="postgresql", needs_everything=True),
    ],
    "postgres-settings": [
        Tests(ALL, "inbox-postgres", "postgres", "^conformance::(?!with_defaults)", needs=POSTGRES, is_slow=True),
    ],
    "postgres": [
        Tests(CI, "inbox-postgres", "postgres", "^functions::python_", needs="postgresql psycopg2"),
        Tests(ALL, "inbox-postgres", "postgres", "^sql::silence::", needs="postgresql", threads=8, is_slow=True),
        Tests(ALL, "inbox-postgres", "postgres", SLOW_POSTGRES, needs=POSTGRES, is_slow=True),
        Tests(CI, "inbox-postgres", "postgres", LONGER_POSTGRES, needs=POSTGRES, is_slow=True),
        Tests(QUICK, "inbox-postgres", "postgres", needs=POSTGRES, is_slow=True),
        Tests(QUICK, "inbox-postgres", "lib"),
    ],
    "redis": [
        Tests(ALL, "inbox-redis", "redis", SLOW_REDIS, needs="redis"),
        Tests(ALL, "inbox-redis", "redis", OLDER_CHECKPOINTS, needs="redis", threads=4),
        Tests(CI, "inbox-redis", "redis", "^released::", needs="redis", threads=5),
        Tests(CI, "inbox-redis", "redis", "^tls::", needs="redis openssl"),
        Tests(QUICK, "inbox-redis", "redis", needs="redis"),
        # Unlike Redis 7.0, these admit a transaction of scripts when they are full.
        Tests(ALL, "inbox-redis", "redis", "^refused_writes::", version="redis-8", is_extra=True),
        Tests(ALL, "inbox-redis", "redis", "^refused_writes::", version="valkey", is_extra=True),
    ],
    "service": [
        Tests(
            QUICK,
            "inbox-system-tests",
            "service",
            needs="postgresql nats-server",
            features=SERVICE,
            examples=("service", "consumer"),
        ),
    ],
    "simulation": [
        Tests(CI, "inbox-simulation", "simulation", settings=("INBOX_TEST_SEEDS=3",), is_extra=True, load=COMPUTES),
        Tests(ALL, "inbox-simulation", "simulation", load=COMPUTES),
        Tests(ALL, "inbox-simulation", "checkpoints", load=COMPUTES),
        Tests(ALL, "inbox-simulation", "timers", load=COMPUTES),
    ],
    "mysql": [
        Tests(CI, "inbox-mysql", "lib"),
        Tests(ALL, "inbox-mysql", "mysql", SLOW_MYSQL, needs="mariadb", is_slow=True),
        Tests(CI, "inbox-mysql", "mysql", needs="mariadb", is_slow=True),
    ],
    "mysql-8.0": [
        Tests(ALL, "inbox-mysql", "mysql", version="mysql-8.0", needs="mariadb", is_extra=True),
    ],
    "mongodb": [
        Tests(ALL, "inbox-mongodb", "mongodb", SLOW_MONGODB, needs="mongodb", threads=4, load=HEAVY),
        Tests(CI, "inbox-mongodb", "mongodb", needs="mongodb", threads=4, load=HEAVY),
    ],
    "kafka": [
        Tests(CI, "inbox-kafka", "lib", needs="librdkafka"),
        Tests(CI, "inbox-kafka", "kafka", needs="librdkafka", is_slow=True),
        Tests(ALL, "inbox-kafka", "real_kafka", SLOW_KAFKA, needs=KAFKA, threads=5, load=HEAVY),
        Tests(CI, "inbox-kafka", "real_kafka", needs=KAFKA, threads=5, load=HEAVY),
    ],
    "rabbitmq": [
        Tests(CI, "inbox-rabbitmq", "lib"),
        Tests(ALL, "inbox-rabbitmq", "rabbitmq", SLOW_RABBITMQ, needs=RABBITMQ, is_slow=True),
        # Beside other rows, RabbitMQ takes minutes to start.
        Tests(CI, "inbox-rabbitmq", "rabbitmq", needs=RABBITMQ, load=HEAVY),
    ],
    "nats": [
        Tests(ALL, "inbox-nats", "jetstream", "_of_the_minority$", needs="nats-server"),
        Tests(CI, "inbox-nats", "jetstream", needs="nats-server", is_slow=True),
    ],
    "sqs": [
        Tests(CI, "inbox-sqs", "lib"),
        Tests(CI, "inbox-sqs", "sqs"),
        Tests(CI, "inbox-sqs", "emulated_sqs", needs="postgresql sqs", threads=8),
    ],
    "http": [
        Tests(CI, "inbox-http", "lib"),
        Tests(CI, "inbox-http", "http", needs="postgresql mariadb curl node"),
    ],
    "ui": [
        Tests(CI, "inbox-ui", "lib"),
        Tests(ALL, "inbox-ui", "ui", "^browser::", needs="chromium"),
        Tests(CI, "inbox-ui", "ui"),
    ],
    "cli": [
        Tests(CI, "inbox-cli", "lib", needs_everything=True),
        Tests(ALL, "inbox-cli", "cli", "^erasure::(?!on_sqlite)", needs=f"{STORES} mongodb", needs_everything=True),
        Tests(ALL, "inbox-cli", "cli", "^(tls|urls)::.*::mongodb", needs="mongodb openssl", needs_everything=True),
        Tests(ALL, "inbox-cli", "cli", "^tls::.*certificates::", needs=f"{STORES} openssl", needs_everything=True),
        Tests(CI, "inbox-cli", "cli", needs=STORES, needs_everything=True, is_slow=True),
    ],
    "tls": [
        Tests(ALL, "inbox-tls-tests", "tls", needs=f"{SERVERS} {KAFKA} mongodb", threads=1, load=HEAVY),
    ],
    "replicated": [
        Tests(ALL, "inbox-postgres", "replicated", needs=POSTGRES, needs_everything=True, load=HEAVY),
        Tests(ALL, "inbox-mysql", "replicated", needs="mariadb galera", load=HEAVY),
        Tests(ALL, "inbox-redis", "replicated", needs="redis valkey", load=HEAVY),
        Tests(ALL, "inbox-rabbitmq", "replicated", needs="rabbitmq", load=HEAVY),
        # Only newer versions refuse a duplicate whose original is still being replicated.
        system(ALL, "replicated", version="nats"),
    ],
    "system": [
        system(ALL, "system", SLOW_SYSTEMS, needs=SERVERS, is_slow=True),
        # Its schedule runs 20 times a second. Beside other rows, that can take all the CPU time that the test gets.
        system(CI, "system", "^time::burst_", load=HEAVY),
        system(CI, "system", needs=f"{SERVERS} mongodb promtool", is_slow=True),
        system(ALL, "producers", needs=f"{KAFKA} nats-server rabbitmq", threads=8, load=HEAVY),
        Tests(CI, "inbox-system-tests", "changing", needs="postgresql nats-server sqlite3", features=SERVICE),
        system(ALL, "on_kafka", needs=f"{SERVERS} kafka", threads=5, load=HEAVY),
        system(ALL, "day_in_the_life", needs=KAFKA, load=HEAVY),
        system(ALL, "on_sqs", needs="postgresql sqs", threads=8, load=HEAVY),
        system(ALL, "aws_recipes", needs="postgresql sqs"),
        system(ALL, "locked_store", needs="postgresql sqs nats-server rabbitmq", threads=3, load=HEAVY),
        system(ALL, "on_mongodb", needs="mongodb nats-server", threads=4, load=HEAVY),
        Tests(CI, "inbox-test-servers", "servers", needs="postgresql redis ext4"),
    ],
    "faults": [
        Tests(ALL, "inbox-fault-test", "bin", needs_everything=True),
        faults("fault", SLOW_FAULTS),
        faults("fault", "^power_cuts_", needs="mongodb ext4"),
        Tests(CI, "inbox-fault-test", "fault", needs=SERVERS, needs_everything=True, load=HEAVY),
        faults("replicated", needs="nftables"),
        faults("faults_on_kafka", needs="kafka"),
        faults("faults_on_sqs", needs="sqs"),
        faults("faults_on_mongodb", needs="mongodb"),
        each_fault_once(ALL, "galera", "postgres-standby", "redis-sentinel", "redis-cluster", "postgres-older-sqlx"),
    ],
    "guide": [
        Tests(CI, "guide", "lib", needs_everything=True),
        Tests(CI, "guide", "warnings", needs_everything=True),
        Tests(CI, "guide", "stored_phrases", needs_everything=True),
        Command(CI, "scripts/cargo test --no-fail-fast --doc", needs="nats-server", load=COMPUTES),
    ],
    "early": [
        Command(QUICK, "cargo fmt --all --check"),
        Command(QUICK, "cargo fmt --check --manifest-path examples/etcd-store/Cargo.toml"),
        Command(QUICK, "cargo fmt --check --manifest-path tests/fuzz/Cargo.toml"),
        Command(QUICK, "rustfmt --check --edition 2024 tests/tls/applications/*.rs"),
        Command(QUICK, "python3 scripts/tiers/complete.py"),
        Command(QUICK, "scripts/import-cycles inbox-consumer/src inbox-conformance/src"),
        Command(QUICK, f"scripts/import-cycles --top-level {STORE_SOURCES}"),
        Command(QUICK, "scripts/import-cycles --top-level inbox-core/src inbox-kafka/src inbox-nats/src"),
        Command(QUICK, "scripts/import-cycles --top-level inbox-rabbitmq/src inbox-sqs/src"),
        Command(EARLY, "scripts/lint-scripts", needs="pip"),
        Command(EARLY, "scripts/check-release commits version packaging dependencies"),
    ],
    "lint": [
        Command(CI, "python3 scripts/tiers/test_watch.py", is_slow=True),
        Command(CI, "python3 scripts/tiers/test_prerequisites.py"),
        Command(CI, "python3 scripts/tiers/lint.py", needs_everything=True, load=COMPUTES),
    ],
    "release": [
        Tests(ALL, "api", "bin"),
        # In its own folder, because it would replace the examples that other rows run.
        Command(ALL, "cargo test --locked --target-dir target/plain", load=HEAVY),
        release(CI, "api"),
        release(ALL, "old-examples bson-3"),
        release(ALL, "docs oldest-rust packages install weight"),
        release(ALL, "other-systems"),
        Command(ALL, "scripts/check-release diesel", needs=POSTGRES, load=HEAVY),
        Command(ALL, "scripts/check-release resolution recipes", needs=STORES, needs_everything=True, load=HEAVY),
        Command(
            ALL, "scripts/check-release old-programs", needs=f"{SERVERS} mongodb", needs_everything=True, load=HEAVY
        ),
    ],
}


def rows_of_program(package: str, program: str) -> list[Tests]:
    """Returns the rows that share the tests of a program."""
    tests = [row for rows in PARTS.values() for row in rows if isinstance(row, Tests)]
    return [row for row in tests if (row.package, row.program) == (package, program) and not row.is_extra]
