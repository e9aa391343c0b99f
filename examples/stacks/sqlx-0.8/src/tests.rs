use std::time::Duration;

use actix_web::App;
use actix_web::rt::time::{sleep, timeout};
use actix_web::test::{TestRequest, call_and_read_body, call_service, init_service, read_body};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider};

use crate::{Shop, endpoints, orders, routes};

/// One test, because the recorder and the subscriber are global.
#[actix_web::test]
async fn repeated_requests_have_one_effect_with_metrics_and_one_trace() {
    let spans = InMemorySpanExporter::default();
    let traces = SdkTracerProvider::builder().with_simple_exporter(spans.clone()).build();
    let shop = Shop::open(&inbox_test_servers::postgres_url(), &traces).await.unwrap();
    let app = init_service(App::new().app_data(shop.clone()).configure(endpoints)).await;

    let order = async |key: &'static str, item: &'static str| {
        let request = TestRequest::post()
            .uri("/orders")
            .insert_header(("Idempotency-Key", key));
        let response = call_service(&app, request.set_payload(item).to_request()).await;
        (response.status().as_u16(), read_body(response).await)
    };
    for _ in 0..2 {
        assert_eq!(order("1", "a bicycle").await, (201, "order 1\n".into()));
        let payment = TestRequest::post().uri("/orders/1/payments/17");
        assert_eq!(call_service(&app, payment.to_request()).await.status(), 204);
    }
    assert_eq!(order("1", "a car").await.0, 422);
    assert_eq!(order("", "a car").await.0, 400);

    // The repository follows its caller's rollback, and has a transaction of its own on a plain connection.
    let mut tx = shop.pool.begin().await.unwrap();
    orders::insert(&mut tx, &shop.mails, "a boat").await.unwrap();
    tx.rollback().await.unwrap();
    let mut conn = shop.pool.acquire().await.unwrap();
    orders::insert(&mut conn, &shop.mails, "a bell").await.unwrap();

    let mails = shop.mails.clone();
    let all_are_done = async move {
        while mails
            .count_pending()
            .await
            .is_ok_and(|counts| counts.waiting + counts.running > 0)
        {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let consumer = inbox::Consumer::from_store(shop.mails.clone()).until(all_are_done);
    let consumed = timeout(Duration::from_secs(60), consumer.run_parallel(routes())).await;
    consumed.unwrap().unwrap();
    let counts = "SELECT count(*), sum(payments), (SELECT count(*) FROM mails) FROM orders";
    let counts: (i64, i64, i64) = sqlx::query_as(counts).fetch_one(&shop.pool).await.unwrap();
    assert_eq!(counts, (2, 1, 3));

    let metrics = call_and_read_body(&app, TestRequest::get().uri("/metrics").to_request()).await;
    let metrics = std::str::from_utf8(&metrics).unwrap();
    let is_count = |line: &str| line.contains(r#""mails",inbox_outcome="processed""#) && line.ends_with(" 3");
    assert!(metrics.lines().any(is_count), "{metrics}");

    let spans = spans.get_finished_spans().unwrap();
    let request = &spans
        .iter()
        .find(|span| span.name == "create_order")
        .unwrap()
        .span_context;
    let mut messages = spans.iter().filter(|span| span.name == "message");
    let is_continued = messages.any(|span| span.span_context.trace_id() == request.trace_id());
    assert!(is_continued, "{spans:#?}");
    assert!(inbox::propagate_traces(|_, _| (), |_, _| ()).is_err());
}
