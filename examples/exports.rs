//! A service on PostgreSQL whose users start, watch, reschedule, cancel and download an export of their orders.
//!
//! A user's row holds only the id of their latest job. Its state, progress and result all come from `Inbox::status`, so
//! they stay true after a crash or an operator's change. A real service would also authenticate its users.
//!
//! ```text
//! export DATABASE_URL=postgres://localhost/shop LISTEN=127.0.0.1:8080
//! cargo run --example exports --features http,postgres,service
//! URL=http://127.0.0.1:8080/users/ann/export
//! curl $URL --json '{"delay_seconds": 3600}'      # start
//! curl $URL --json '{"delay_seconds": 0}' -X PUT  # reschedule
//! curl $URL                                       # watch
//! curl $URL/file                                  # download
//! curl $URL -X DELETE                             # cancel
//! ```

use std::time::Duration;

use axum::extract::{Json, Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{Router, get};
use inbox::postgres::{PostgresInbox, PostgresTx, sqlx};
use inbox::uuid::Uuid;
use inbox::{
    BoxError, Cancellation, Consumer, Error, HasResult, Inbox, Message, MessageId, MessageStatus, NewMessage, Route,
    Routes, Service, TypedMessage,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
const PAGE: i64 = 100;

/// The lock lets several instances start together.
const TABLES: &str = "
    SELECT pg_advisory_xact_lock(17);
    CREATE TABLE IF NOT EXISTS users (id text PRIMARY KEY, export_job uuid);
    CREATE TABLE IF NOT EXISTS files (id bigserial PRIMARY KEY, user_id text, csv text);
    INSERT INTO users VALUES ('ann'), ('bob') ON CONFLICT DO NOTHING;
    CREATE TABLE IF NOT EXISTS orders AS
        SELECT users.id AS user_id, number FROM users, generate_series(1, 3000::bigint) number";

type Jobs = Inbox<PostgresInbox>;

#[derive(Serialize, Deserialize)]
struct Export {
    user: String,
}

impl TypedMessage for Export {
    const SUBJECT: &str = "orders.export";
}

impl HasResult for Export {
    type Result = Exported;
}

#[derive(Serialize, Deserialize)]
struct Exported {
    file: i64,
    orders: usize,
}

/// A step. It runs before the transaction, so it holds a connection only while it reads a page.
async fn read_orders(job: Export, jobs: &Jobs, message: &Message) -> Result<(String, Vec<i64>), BoxError> {
    println!("job {} has started", message.id);
    let mut orders = Vec::new();
    loop {
        if message.step().is_stopping() {
            return Err(Error::postpone(Duration::ZERO, "the instance is stopping").into());
        }
        message.step().report_progress(format!("{} orders", orders.len()));
        let select = "SELECT number FROM orders WHERE user_id = $1 AND number > $2 ORDER BY number LIMIT $3";
        let last = orders.last().copied().unwrap_or(0);
        let select = sqlx::query_scalar(select).bind(&job.user).bind(last).bind(PAGE);
        let page: Vec<i64> = select.fetch_all(jobs.store().pool()).await?;
        if page.is_empty() {
            return Ok((job.user, orders));
        }
        orders.extend(page);
        // Gives you something to watch.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The handler. The file, the result and the end of the job commit together.
async fn save(
    tx: &mut PostgresTx,
    (user, orders): (String, Vec<i64>),
    jobs: &Jobs,
    job: &Message,
) -> Result<(), BoxError> {
    let lines: Vec<_> = orders.iter().map(|number| format!("{user},{number}")).collect();
    let insert = sqlx::query_scalar("INSERT INTO files (user_id, csv) VALUES ($1, $2) RETURNING id");
    let file = insert.bind(user).bind(lines.join("\n")).fetch_one(&mut **tx).await?;
    let orders = orders.len();
    Ok(jobs.write_result::<Export>(tx, job, &Exported { file, orders }).await?)
}

/// A user's latest export.
struct Latest {
    user: String,
    id: Option<MessageId>,
    status: MessageStatus,
}

impl Latest {
    /// Never call this in a transaction. `status` needs a connection of its own, so as many requests as the pool has
    /// connections would all wait for each other.
    async fn of(jobs: &Jobs, user: String) -> Result<Self, Failure> {
        let select = sqlx::query_scalar("SELECT export_job FROM users WHERE id = $1").bind(&user);
        let row: Option<Option<Uuid>> = select.fetch_optional(jobs.store().pool()).await?;
        let id = row.ok_or(Failure(StatusCode::NOT_FOUND, "there is no such user"))?;
        let id = id.map(MessageId::from_uuid).transpose()?;
        let status = match id {
            Some(id) => jobs.status(id).await?,
            None => MessageStatus::Unknown,
        };
        Ok(Self { user, id, status })
    }

    const fn is_active(&self) -> bool {
        use MessageStatus::{Retrying, Running, Scheduled, Waiting};
        matches!(self.status, Scheduled(_) | Waiting(_) | Running(_) | Retrying(_))
    }

    /// Replaces this export with a new job. Of all requests that have seen this export, only one succeeds.
    async fn replace(self, jobs: &Jobs, when: When) -> Result<(StatusCode, Json<Value>), Failure> {
        let user = &self.user;
        let job = NewMessage::job(&Export { user: user.clone() })?;
        let (new, old) = (job.id().as_uuid(), self.id.map(Uuid::from));
        let mut tx = jobs.store().pool().begin().await?;
        let swap = sqlx::query("UPDATE users SET export_job = $2 WHERE id = $1 AND export_job IS NOT DISTINCT FROM $3");
        let swapped = swap.bind(user).bind(new).bind(old).execute(&mut *tx).await?;
        if swapped.rows_affected() == 0 {
            return Err(Failure(StatusCode::CONFLICT, "another request has changed the export"));
        }
        if let Some(old) = self.id {
            // Also cancel a dead letter or a discarded job. An operator could otherwise revive it beside the new one.
            if jobs.cancel(&mut tx, old).await? == Cancellation::NotFound && self.is_active() {
                return Err(Failure(StatusCode::CONFLICT, "the export has just ended"));
            }
        }
        let delete = sqlx::query("DELETE FROM files WHERE user_id = $1");
        delete.bind(user).execute(&mut *tx).await?;
        let delay = Duration::from_secs(when.delay_seconds.into());
        jobs.enqueue(&mut tx, job.delay(delay)).await?;
        tx.commit().await?;
        Ok((StatusCode::ACCEPTED, Json(json!({ "id": new.to_string() }))))
    }
}

#[derive(Deserialize)]
struct When {
    delay_seconds: u16,
}

async fn start(
    jobs: State<Jobs>,
    Path(user): Path<String>,
    Json(when): Json<When>,
) -> Result<impl IntoResponse, Failure> {
    let latest = Latest::of(&jobs, user).await?;
    if latest.is_active() {
        return Err(Failure(StatusCode::CONFLICT, "an export is already active"));
    }
    latest.replace(&jobs, when).await
}

async fn reschedule(
    jobs: State<Jobs>,
    Path(user): Path<String>,
    Json(when): Json<When>,
) -> Result<impl IntoResponse, Failure> {
    let latest = Latest::of(&jobs, user).await?;
    if !latest.is_active() {
        return Err(NONE_IS_ACTIVE);
    }
    latest.replace(&jobs, when).await
}

async fn watch(jobs: State<Jobs>, Path(user): Path<String>) -> Result<Json<Value>, Failure> {
    let Latest { id, status, .. } = Latest::of(&jobs, user).await?;
    Ok(Json(json!({
        "id": id.map(|id| id.to_string()),
        "state": status.record().map_or(status.as_str(), |record| record.resolution.as_str()),
        "progress": status.progress(),
        "orders": status.result::<Export>()?.map(|exported| exported.orders),
    })))
}

async fn cancel(jobs: State<Jobs>, Path(user): Path<String>) -> Result<StatusCode, Failure> {
    let id = Latest::of(&jobs, user).await?.id.ok_or(NONE_IS_ACTIVE)?;
    let mut tx = jobs.store().pool().begin().await?;
    if jobs.cancel(&mut tx, id).await? == Cancellation::NotFound {
        return Err(Failure(StatusCode::CONFLICT, "the export has ended or was replaced"));
    }
    tx.commit().await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn download(jobs: State<Jobs>, Path(user): Path<String>) -> Result<String, Failure> {
    const NO_FILE: Failure = Failure(StatusCode::NOT_FOUND, "no export has finished");
    let exported = Latest::of(&jobs, user).await?.status.result::<Export>()?;
    let select = sqlx::query_scalar("SELECT csv FROM files WHERE id = $1").bind(exported.ok_or(NO_FILE)?.file);
    select.fetch_optional(jobs.store().pool()).await?.ok_or(NO_FILE)
}

struct Failure(StatusCode, &'static str);

const NONE_IS_ACTIVE: Failure = Failure(StatusCode::CONFLICT, "no export is active");

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        eprintln!("a request has failed: {error}");
        Self(StatusCode::INTERNAL_SERVER_ERROR, "try again later")
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.0, self.1).into_response()
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt::init();
    let setting = |name| std::env::var(name).map_err(|_| format!("set the variable {name}"));
    let pool = sqlx::postgres::PgPoolOptions::new().max_connections(4);
    let pool = pool.connect(&setting("DATABASE_URL")?).await?;
    sqlx::raw_sql(TABLES).execute(&pool).await?;
    let jobs = Inbox::new(PostgresInbox::new(pool), "exports")?;
    jobs.setup().await?;

    // Progress is stored, and a cancellation is noticed, when the lease is renewed. That is every second here.
    let routes = Routes::new(jobs.clone()).leased(Duration::from_secs(3));
    let routes = routes.on_prepared(Route::of::<Export>(), read_orders, save);
    // A result is purged with its record, so users have a week to download their file.
    let consumer = Consumer::from_store(jobs.clone()).concurrency(2).retention(WEEK);
    let api = Router::new()
        .route(
            "/users/{user}/export",
            get(watch).post(start).put(reschedule).delete(cancel),
        )
        .route("/users/{user}/export/file", get(download))
        .with_state(jobs);
    let listener = tokio::net::TcpListener::bind(setting("LISTEN")?).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let service = Service::new().consumer(consumer, routes);
    let service = service.server(|stop| axum::serve(listener, api).with_graceful_shutdown(stop));
    Ok(service.run().await?)
}
