//! A shop with actix-web and sqlx 0.8. The endpoints and a consumer share the application's pool.
//!
//! `curl -H 'Idempotency-Key: 1' -d 'a bicycle' http://127.0.0.1:8080/orders`

mod orders;
mod telemetry;
#[cfg(test)]
mod tests;

use std::env::var;

use actix_web::error::{
    ErrorBadRequest, ErrorConflict, ErrorInternalServerError, ErrorServiceUnavailable, ErrorUnprocessableEntity,
};
use actix_web::web::{Data, Path, ServiceConfig};
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, get, post};
use inbox::postgres::{PostgresInbox, PostgresTx};
use inbox::{Answer, BoxError, Consumer, ErrorKind, Inbox, MessageId, NewMessage, Routes, Service};
use metrics_exporter_prometheus::PrometheusHandle;
use opentelemetry_sdk::trace::SdkTracerProvider;
use sqlx::{Executor, PgPool};
use tokio::net::TcpListener;

struct Shop {
    pool: PgPool,
    api: Inbox<PostgresInbox<PgPool>>,
    mails: orders::Mails,
    metrics: PrometheusHandle,
}

#[tracing::instrument(skip_all)]
#[post("/orders")]
async fn create_order(request: HttpRequest, shop: Data<Shop>, item: String) -> actix_web::Result<HttpResponse> {
    let key = request.headers().get("Idempotency-Key").filter(|key| !key.is_empty());
    let key = key.ok_or_else(|| ErrorBadRequest("send the header Idempotency-Key"))?;
    // If you have several users, add the user's id. Otherwise, they can read each other's responses.
    let id = MessageId::from_parts([b"/orders", key.as_bytes()]).map_err(ErrorBadRequest)?;
    let answer = shop.api.process_with_answer(id.with_payload(&item), async |tx| {
        let order = orders::insert(tx, &shop.mails, &item).await?;
        Ok::<_, BoxError>(format!("order {order}\n"))
    });
    match answer.await {
        Ok(Answer::New(body) | Answer::Repeated(body)) => Ok(HttpResponse::Created().body(body)),
        Ok(Answer::InFlight(_) | Answer::Missing(_)) => Err(ErrorConflict("another request has this key")),
        Err(error) => Err(refusal(&error)),
    }
}

fn refusal(error: &inbox::Error) -> actix_web::Error {
    tracing::warn!(%error, "a request has failed");
    match error.kind() {
        ErrorKind::PayloadMismatch => ErrorUnprocessableEntity("this key was used for another request"),
        _ if error.is_retryable() => ErrorServiceUnavailable("repeat the request with the same key"),
        _ => ErrorInternalServerError("the request has failed"),
    }
}

/// A payment provider calls this until it succeeds.
#[post("/orders/{order}/payments/{payment}")]
async fn receive_payment(shop: Data<Shop>, path: Path<(i64, String)>) -> HttpResponse {
    match book_payment(&shop, path.0, &path.1).await {
        Ok(()) => HttpResponse::NoContent().finish(),
        Err(error) => {
            tracing::warn!(%error, "cannot book a payment");
            HttpResponse::InternalServerError().finish()
        }
    }
}

/// Claims and enqueues in the application's own transaction.
async fn book_payment(shop: &Shop, order: i64, payment: &str) -> Result<(), BoxError> {
    let id = format!("payment-{payment}");
    let mut tx = shop.pool.begin().await?;
    if !shop.api.is_duplicate(&mut tx, MessageId::new(&id)?).await? {
        orders::count_payment(&mut tx, order).await?;
        let mail = NewMessage::new(id, "Thank you for your payment.")?.subject("mail");
        shop.mails.enqueue(&mut tx, mail).await?;
    }
    Ok(tx.commit().await?)
}

#[get("/metrics")]
async fn show_metrics(shop: Data<Shop>) -> String {
    shop.metrics.render()
}

async fn store_mail(tx: &mut PostgresTx<PgPool>, text: String) -> Result<(), BoxError> {
    sqlx::query("INSERT INTO mails VALUES ($1)")
        .bind(text)
        .execute(&mut **tx)
        .await?;
    Ok(())
}

impl Shop {
    async fn open(url: &str, traces: &SdkTracerProvider) -> Result<Data<Self>, BoxError> {
        let metrics = telemetry::install(traces)?;
        let pool = PgPool::connect(url).await?;
        pool.execute(orders::TABLES).await?;
        let api = Inbox::new(PostgresInbox::new(pool.clone()), "api")?;
        api.setup().await?;
        let mails = api.for_group("mails")?;
        Ok(Data::new(Self {
            pool,
            api,
            mails,
            metrics,
        }))
    }
}

fn routes() -> Routes<PostgresTx<PgPool>> {
    Routes::new(()).on("mail", store_mail)
}

fn endpoints(config: &mut ServiceConfig) {
    config
        .service(create_order)
        .service(receive_payment)
        .service(show_metrics);
}

#[actix_web::main]
async fn main() -> Result<(), BoxError> {
    // Add your exporter here.
    let traces = SdkTracerProvider::builder().build();
    let url = var("DATABASE_URL").map_err(|_| "set DATABASE_URL")?;
    let shop = Shop::open(&url, &traces).await?;
    let data = shop.clone();
    let server = HttpServer::new(move || App::new().app_data(data.clone()).configure(endpoints));
    let server = server.bind(var("ADDRESS").unwrap_or("127.0.0.1:8080".into()))?;
    let listener = TcpListener::bind(var("PAGE_ADDRESS").unwrap_or("127.0.0.1:8081".into())).await?;
    let password = Some(var("PAGE_PASSWORD").map_err(|_| "set PAGE_PASSWORD")?);
    Service::new()
        .consumer(Consumer::from_store(shop.mails.clone()), routes())
        .server(|stop| server.shutdown_signal(stop).run())
        .server(|stop| inbox::ui::serve(shop.mails.clone(), listener, password, stop))
        .run()
        .await?;
    Ok(())
}
