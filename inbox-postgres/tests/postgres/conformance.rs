//! Runs the conformance suite: on sqlx with default settings, without waiting at SERIALIZABLE, through PgBouncer, with
//! partitions, with strict transactions, and with the triggers for Citus, and on the other drivers with default settings.

use inbox_core::WaitPolicy;
use inbox_test_servers::postgres_url;
use sqlx::PgPool;

use crate::support::fixture::{Schema, Setting};

mod with_defaults {
    use super::*;

    inbox_conformance::laws!(Schema::<PgPool>::on(postgres_url(), Setting::default()).await);
}

mod not_waiting_at_serializable {
    use super::*;

    inbox_conformance::laws!(
        Schema::<PgPool>::on(
            postgres_url(),
            Setting {
                wait: WaitPolicy::DontWait,
                isolation: Some("serializable"),
                ..Setting::default()
            }
        )
        .await
    );
}

mod through_pgbouncer {
    use super::*;

    inbox_conformance::laws!(
        Schema::<PgPool>::on(
            postgres_url(),
            Setting {
                pooler: true,
                ..Setting::default()
            }
        )
        .await
    );
}

mod with_hash_partitions {
    use super::*;

    inbox_conformance::laws!(
        Schema::<PgPool>::on(
            postgres_url(),
            Setting {
                partitions: Some(4),
                ..Setting::default()
            }
        )
        .await
    );
}

mod with_strict_transactions {
    use super::*;

    inbox_conformance::laws!(
        Schema::<PgPool>::on(
            postgres_url(),
            Setting {
                is_strict: true,
                ..Setting::default()
            }
        )
        .await
    );
}

mod with_two_phase_triggers {
    use super::*;

    inbox_conformance::laws!(
        Schema::<PgPool>::on(
            postgres_url(),
            Setting {
                has_two_phase_triggers: true,
                ..Setting::default()
            }
        )
        .await
    );
}

#[cfg(feature = "sqlx-0_8")]
mod sqlx_0_8 {
    use super::*;
    use crate::support::driver::OlderSqlx;

    inbox_conformance::laws!(Schema::<OlderSqlx>::on(postgres_url(), Setting::default()).await);
}

#[cfg(feature = "tokio-postgres")]
mod tokio_postgres {
    use inbox_postgres::deadpool_postgres::Pool;

    use super::*;

    inbox_conformance::laws!(Schema::<Pool>::on(postgres_url(), Setting::default()).await);
}

#[cfg(feature = "sea-orm")]
mod sea_orm {
    use inbox_postgres::sea_orm::DatabaseConnection;

    use super::*;

    inbox_conformance::laws!(Schema::<DatabaseConnection>::on(postgres_url(), Setting::default()).await);
}

#[cfg(feature = "diesel-async")]
mod diesel_async {
    use inbox_postgres::diesel_async::AsyncPgConnection;
    use inbox_postgres::diesel_async::pooled_connection::deadpool::Pool;

    use super::*;

    inbox_conformance::laws!(Schema::<Pool<AsyncPgConnection>>::on(postgres_url(), Setting::default()).await);
}
