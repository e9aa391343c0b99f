//! A CloudEvent's attribute `traceparent` continues its trace.

use inbox_core::{ConsumerGroup, Headers, Message, MessageId};
use opentelemetry::trace::{SpanId, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider};
use tracing_subscriber::layer::SubscriberExt;

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const LATER_PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7-01";

fn message(payload: &str) -> Message {
    Message::new(MessageId::new("order-17").unwrap(), payload)
}

fn events() -> Vec<Message> {
    let envelope = format!(r#"{{"specversion":"1.0","type":"paid","traceparent":"{PARENT}","tracestate":"shop=1"}}"#);
    let mut events = vec![message(&envelope)];
    for prefix in ["ce_", "Ce-", "cloudEvents_", "cloudEvents:"] {
        let mut event = message("");
        for (name, value) in [("type", "paid"), ("traceparent", PARENT), ("tracestate", "shop=1")] {
            event.headers.push(format!("{prefix}{name}"), value);
        }
        events.push(event);
    }
    events
}

fn parent_of_span(message: &Message) -> SpanId {
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter.clone())
        .build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    let _default = inbox_test_support::set_subscriber(tracing_subscriber::registry().with(layer));
    drop(message.span(&ConsumerGroup::new("billing").unwrap()).entered());
    exporter.get_finished_spans().unwrap()[0].parent_span_id
}

fn headers_of_follow_up(cause: &Message) -> Headers {
    let mut follow_up = message("");
    follow_up.continue_trace(Some(cause));
    follow_up.headers
}

#[test]
fn span_and_follow_up_continue_the_trace_in_both_modes() {
    for event in events() {
        assert_eq!(parent_of_span(&event).to_string(), "b7ad6b7169203331");
        let expected = Headers::from_iter([("traceparent", PARENT), ("tracestate", "shop=1")]);
        assert_eq!(headers_of_follow_up(&event), expected);
    }
}

#[test]
fn header_wins_over_both_attributes() {
    for mut event in events() {
        event.headers.push("traceparent", LATER_PARENT);
        assert_eq!(parent_of_span(&event).to_string(), "00f067aa0ba902b7");
        assert_eq!(
            headers_of_follow_up(&event),
            Headers::from_iter([("traceparent", LATER_PARENT)])
        );
    }
}

#[test]
fn field_of_other_json_is_no_trace() {
    let other = format!(r#"{{"type":"paid","traceparent":"{PARENT}"}}"#);
    let in_data = format!(r#"{{"specversion":"1.0","type":"paid","data":{other}}}"#);
    for payload in [other, in_data] {
        assert_eq!(parent_of_span(&message(&payload)), SpanId::INVALID);
        assert_eq!(headers_of_follow_up(&message(&payload)), Headers::new());
    }
}
