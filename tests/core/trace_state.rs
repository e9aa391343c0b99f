//! A sender may split `tracestate` over several headers.

use inbox_core::{Message, MessageId};

fn state_of_follow_up(headers: &[(&str, &str)]) -> Vec<String> {
    let mut cause = Message::new(MessageId::new("order-17").unwrap(), "");
    let mut follow_up = cause.clone();
    cause.headers = headers.iter().copied().collect();
    cause
        .headers
        .push("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01");
    follow_up.continue_trace(Some(&cause));
    let states = follow_up.headers.iter().filter(|(name, _)| *name == "tracestate");
    states
        .map(|(_, value)| String::from_utf8_lossy(value).into_owned())
        .collect()
}

#[test]
fn several_headers_are_combined_in_order() {
    let headers = [
        ("tracestate", "shop=1,bank=2"),
        ("tracestate", " "),
        ("TraceState", "mail=3"),
    ];
    assert_eq!(state_of_follow_up(&headers), ["shop=1,bank=2,mail=3"]);
    assert!(state_of_follow_up(&[("tracestate", "")]).is_empty());
}

#[test]
fn long_state_loses_only_its_last_entries() {
    let first = format!("a={},b={}", "x".repeat(254), "x".repeat(253));
    assert_eq!(first.len(), 512);
    let combined = state_of_follow_up(&[("tracestate", &first), ("tracestate", "mail=3")]);
    assert_eq!(combined, [first]);
    assert!(state_of_follow_up(&[("tracestate", &"x".repeat(513))]).is_empty());
}
