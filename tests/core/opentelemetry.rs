//! Tests that the producer's span is the parent of the message's span in the consumer.

use inbox_core::{ConsumerGroup, Enqueued, Headers, Inbox, MemoryInbox, Message, MessageId, NewMessage, Outcome};
use opentelemetry::trace::{SpanId, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider};
use tracing_subscriber::layer::SubscriberExt;

#[test]
fn message_span_continues_the_producers_trace() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter.clone())
        .build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _default = inbox_test_support::set_subscriber(tracing_subscriber::registry().with(layer));

    let group = ConsumerGroup::new("billing").unwrap();
    let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    for traceparent in [traceparent, "00-xyz"] {
        let mut message = Message::new(MessageId::new("order-17").unwrap(), "");
        message.headers = Headers::from_iter([("Traceparent", traceparent)]);
        drop(message.span(&group).entered());
    }
    let spans = exporter.get_finished_spans().unwrap();
    let parents: Vec<SpanId> = spans.iter().map(|span| span.parent_span_id).collect();
    assert_eq!(
        parents,
        [SpanId::from_hex("00f067aa0ba902b7").unwrap(), SpanId::INVALID]
    );
}

#[test]
fn sent_message_has_the_handlers_span_as_its_parent() {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone());
    let provider = provider.build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _default = inbox_test_support::set_subscriber(tracing_subscriber::registry().with(layer));

    let [mut order, mut invoice] = ["order", "invoice"].map(|id| Message::new(MessageId::new(id).unwrap(), ""));
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    order
        .headers
        .push("traceparent", format!("00-{trace}-00f067aa0ba902b7-01"));
    order
        .span(&ConsumerGroup::new("billing").unwrap())
        .in_scope(|| invoice.continue_trace(Some(&order)));

    let handler = exporter.get_finished_spans().unwrap()[0].span_context.span_id();
    assert_eq!(
        invoice.headers,
        Headers::from_iter([("traceparent", format!("00-{trace}-{handler}-01"))])
    );
}

#[tokio::test]
async fn enqueued_message_continues_the_trace_and_keeps_its_fingerprint() {
    let provider = SdkTracerProvider::builder().build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _default = inbox_test_support::set_subscriber(tracing_subscriber::registry().with(layer));
    let inbox = Inbox::new(MemoryInbox::new(), "mails").unwrap();

    let traces = ["4bf92f3577b34da6a3ce929d0e0e4736", "0af7651916cd43dd8448eb211c80319c"];
    for (trace, expected) in traces.into_iter().zip([Enqueued::New, Enqueued::Duplicate]) {
        let mut cause = Message::new(MessageId::new(trace).unwrap(), "");
        cause
            .headers
            .push("traceparent", format!("00-{trace}-00f067aa0ba902b7-01"));
        let _entered = cause.span(inbox.group()).entered();
        let enqueue = inbox.process(cause.id, async |tx| {
            inbox.enqueue(tx, NewMessage::new("mail", "")?).await
        });
        assert_eq!(enqueue.await.unwrap(), Outcome::Processed(expected));
    }
    let mail = inbox.find_pending(MessageId::new("mail").unwrap()).await.unwrap();
    let headers = mail.unwrap().message.headers;
    assert!(headers.get("traceparent").unwrap().contains(traces[0]), "{headers:?}");
}
