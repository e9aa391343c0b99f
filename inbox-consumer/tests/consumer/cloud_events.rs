//! Routes for CloudEvents in both modes, and the keys of unknown types.

use inbox_consumer::{IdSource, Json, Route, Routes, TestKit};
use inbox_core::{BoxError, Inbox, MemoryInbox, MemoryTx, Message, MessageId, NewMessage};
use inbox_test_support::warnings;
use serde::Deserialize;

use crate::payloads::{outcome, text, utf_16};
use crate::store::{Setup, Tx};

type Result<T = ()> = std::result::Result<T, BoxError>;

const STRUCTURED: (&str, &str) = ("content-type", "application/cloudevents+json; charset=UTF-8");

#[derive(Deserialize)]
struct Payment {
    id: String,
}

/// Returns the envelope of an event of this type, with further fields.
fn event(event_type: &str, more: &str) -> String {
    format!(r#"{{"specversion":"1.0","source":"/shop","id":"pay-17","type":"{event_type}"{more}}}"#)
}

async fn paid(tx: &mut Tx, Json(payment): Json<Payment>) -> Result {
    text(tx, payment.id).await
}

#[tokio::test(start_paused = true)]
async fn handler_and_step_get_the_data_in_every_mode() {
    async fn with_source(tx: &mut Tx, data: String, (): &(), message: &Message) -> Result {
        assert_eq!(message.payload, data.as_bytes());
        text(
            tx,
            format!("{} {data}", message.cloud_event_attribute("source").unwrap()),
        )
        .await
    }
    const DATA: &str = r#"{"id": "A-1", "cents": 12345678901234567890.10}"#;
    let json = event("paid", &format!(r#","data":{DATA}"#));
    let repeated = [STRUCTURED, ("ce_type", "paid"), ("ce_source", "/shop")];
    let cases: [(&[_], Vec<u8>, &str); 15] = [
        (&repeated[1..], DATA.into(), DATA),
        (&[], json.clone().into(), DATA),
        (&[STRUCTURED], json.clone().into(), DATA),
        (&repeated, json.clone().into(), DATA),
        (&[], format!("\u{feff}{json}").into(), DATA),
        (&[], utf_16(&format!("\u{feff}{json}"), u16::to_le_bytes), DATA),
        // In binary mode, the data can itself be an event.
        (&repeated[1..], json.clone().into(), &json),
        (&[], event("paid", r#","data":null,"data_base64":"MjUw""#).into(), "250"),
        (
            &[],
            event("paid", r#","datacontentencoding":"base64","data":"MjUw""#).into(),
            "250",
        ),
        (
            &[],
            event("paid", r#","datacontenttype":"text/plain","data":"a\nb""#).into(),
            "a\nb",
        ),
        (
            &[],
            event("paid", r#","datacontenttype":"application/x+json; v=1","data":"a""#).into(),
            "\"a\"",
        ),
        (&[], event("paid", "").into(), ""),
        (&[], event("paid", r#","data":null"#).into(), "null"),
        (
            &[],
            event("paid", r#","datacontenttype":"text/plain","data":null"#).into(),
            "",
        ),
        (&[], event("paid", r#","Source":"web","data":1"#).into(), "1"),
    ];
    for (headers, payload, data) in cases {
        let (route, step) = (Route::cloud_event("paid"), async |data: String| Result::Ok(data));
        for routes in [
            Routes::new(()).on(route.clone(), with_source),
            Routes::new(()).on_prepared(route, step, with_source),
        ] {
            let read = outcome(routes.ignore_unknown(), headers, &payload).await;
            assert_eq!(read, Ok(format!("/shop {data}")), "{}", payload.escape_ascii());
        }
    }
}

async fn subject(tx: &mut Tx, (): (), (): &(), message: &Message) -> Result {
    text(tx, message.cloud_event_attribute("subject").unwrap_or("none".into())).await
}

#[tokio::test(start_paused = true)]
async fn stale_headers_choose_neither_the_route_nor_the_attributes() {
    for (more, expected) in [(r#","subject":"new""#, "new"), ("", "none")] {
        let routes = Routes::new(())
            .ignore(Route::cloud_event("placed"))
            .on(Route::cloud_event("paid"), subject);
        let headers = [STRUCTURED, ("ce_type", "placed"), ("ce_subject", "old")];
        let read = outcome(routes, &headers, event("paid", more).as_bytes()).await;
        assert_eq!(read.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn attribute_that_middleware_adds_to_a_structured_event_reaches_the_handler() {
    for (more, expected) in [(r#","subject":"own""#, "own"), ("", "added")] {
        let routes = Routes::new(()).on(Route::cloud_event("paid"), subject);
        let headers = [STRUCTURED, ("ce_type", "paid"), ("ce_subject", "added")];
        let read = outcome(routes, &headers, event("paid", more).as_bytes()).await;
        assert_eq!(read.unwrap(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_values_of_hyphenated_headers_are_decoded() {
    for (name, value, expected) in [
        ("ce-subject", "M%C3%BCller", "Müller"),
        ("Ce-Subject", "M%c3%bcller%20%41", "Müller A"),
        ("ce-subject", r#""a \"b\" %25""#, r#"a "b" %"#),
        ("ce-subject", "%2541", "%41"),
        ("ce-subject", "%22a%22", r#""a""#),
        ("ce-subject", r#""a" or "b""#, r#""a" or "b""#),
        ("ce-subject", "Müller+100% %+1 %4", "Müller+100% %+1 %4"),
        ("ce-subject", "%C0%A0", "none"),
        ("ce_subject", "M%C3%BCller", "M%C3%BCller"),
        ("cloudEvents:subject", r#""%41""#, r#""%41""#),
    ] {
        let routes = Routes::new(()).on(Route::cloud_event("bezahlt für"), subject);
        let read = outcome(routes, &[("ce-type", "bezahlt%20f%C3%BCr"), (name, value)], b"").await;
        assert_eq!(read.unwrap(), expected, "{value}");
    }
}

#[tokio::test(start_paused = true)]
async fn unwrapped_event_keeps_its_attributes_and_its_id() {
    async fn read(tx: &mut Tx, (): (), (): &(), message: &Message) -> Result {
        let forwarded = IdSource::cloud_events().identify(message.clone(), ());
        assert_eq!(forwarded.message.id, MessageId::from_parts(["/a%20b", "pay-17"])?);
        assert_eq!(message.headers.get("ce-source"), Some("/a%20b"));
        text(tx, message.cloud_event_attribute("source").unwrap()).await
    }
    let json = event("paid", "").replace("/shop", "/a%20b");
    for headers in [&[][..], &[STRUCTURED, ("cloudEvents_id", "old")]] {
        let routes = Routes::new(()).on(Route::cloud_event("paid"), read);
        assert_eq!(outcome(routes, headers, json.as_bytes()).await.unwrap(), "/a%20b");
    }
}

#[tokio::test(start_paused = true)]
async fn event_that_cannot_be_read_is_not_ignored() {
    let routes = || Routes::new(()).on(Route::cloud_event("paid"), paid).ignore_unknown();
    let json = event("paid", r#","data":{"id":"A-1"}"#);
    let cases: [(&[_], Vec<u8>, &str); 10] = [
        (&[], format!("[{json}]").into(), "a batch of events"),
        (&[], utf_16(&json, u16::to_le_bytes), "not UTF-8 text"),
        (&[], format!("\0\0\0\0\x07{json}").into(), "not UTF-8 text"),
        (&[], json[..40].into(), "EOF while parsing"),
        (&[], json.replace("\"type\"", "\"Type\"").into(), "`type`"),
        (&[("ce_specversion", "1.0")], b"{}".into(), "ce_type"),
        (
            &[("Amqp-Content-Type", "application/cloudevents+avro")],
            b"\x02\x01".into(),
            "is not JSON",
        ),
        (&[], event("paid", r#","data_base64":"?""#).into(), "not Base64"),
        (&[], event("paid", r#","data":1,"data_base64":"MQ==""#).into(), "both"),
        (
            &[],
            event("paid", r#","datacontenttype":"text/plain","data":"a\ud83d""#).into(),
            "surrogate",
        ),
    ];
    for (headers, payload, cause) in cases {
        let read = outcome(routes(), headers, &payload).await;
        assert!(
            read.as_ref().is_err_and(|error| error.contains(cause)),
            "{cause}: {read:?}"
        );
    }
    let no_event = outcome(routes(), &[], br#"{"type":"paid","id":"A-1"}"#).await;
    assert!(no_event.unwrap_err().contains("cannot read the type"));
    let other = event("viewed", "");
    assert_eq!(outcome(routes(), &[], other.as_bytes()).await.unwrap(), "");
}

#[tokio::test(start_paused = true)]
async fn other_route_reads_the_envelope_and_warns_once() {
    let setup = Setup::new();
    setup.broker.publish("orders", "1", r#"{"id":"A-1"}"#);
    for id in ["2", "3"] {
        setup
            .broker
            .publish("orders", id, event("paid", r#","data":{"id":"A-2"}"#));
    }
    let run = setup.consumer().run_parallel(Routes::new(()).on("orders", paid));
    let warned = warnings("code=cloud_event_not_unwrapped", async { _ = run.await.unwrap() }).await;
    assert_eq!(warned.len(), 1, "{warned:?}");
    assert_eq!(setup.store().effects(), ["A-1", "pay-17", "pay-17"]);
}

#[test]
fn event_with_a_byte_order_mark_keeps_the_id_of_its_dead_letter_unless_a_fallback_reads_one() {
    let identify = |source: IdSource| {
        let message = IdSource::unidentified(format!("\u{feff}{}", event("paid", "")));
        source.identify(message, ())
    };
    let refused = identify(IdSource::cloud_events());
    assert!(refused.invalid.unwrap().to_string().contains("byte order mark"));
    assert_eq!(refused.message.id, identify(IdSource::header("none")).message.id);

    let marked = IdSource::from_fn(|message| {
        MessageId::from_parts(["source", "id"].map(|name| message.cloud_event_attribute(name).unwrap_or_default()))
    });
    let read = identify(IdSource::cloud_events().or(marked)).message.id;
    assert_eq!(read, MessageId::from_parts(["/shop", "pay-17"]).unwrap());
}

#[tokio::test(start_paused = true)]
async fn error_names_the_unknown_type() {
    let refund = event("refunded", "");
    for (route, headers, payload) in [
        (Route::cloud_event("paid"), &[("ce_type", "refunded")][..], ""),
        (Route::cloud_event("paid"), &[], &refund),
        (Route::header("Type", "paid"), &[("Type", "refunded")], ""),
    ] {
        let read = outcome(Routes::new(()).on(route, paid), headers, payload.as_bytes()).await;
        assert!(
            read.as_ref().is_err_and(|error| error.contains("\"refunded\"")),
            "{read:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_type_without_a_key_is_reported() {
    let route = Route::subject("paid").in_order_of(|Json(payment): Json<Payment>| payment.id);
    let run = outcome(Routes::new(()).on(route, paid), &[], br#"{"id":"A-1"}"#);
    let warned = warnings("code=ordering_key_without_route", async { _ = run.await }).await;
    assert_eq!(warned.len(), 1, "{warned:?}");
}

#[tokio::test]
async fn dead_letter_of_an_unknown_type_blocks_the_shared_key() {
    #[derive(Deserialize)]
    struct Key {
        account: u32,
    }
    async fn book(tx: &mut MemoryTx<Vec<String>>, Json(payment): Json<Payment>) -> Result {
        tx.apply(|effects| effects.push(payment.id));
        Ok(())
    }
    for is_structured in [false, true] {
        let sent = [
            ("a", "paid", 7),
            ("b", "refunded", 7),
            ("c", "paid", 7),
            ("d", "paid", 8),
        ];
        let messages = sent.map(|(id, event_type, account)| {
            let data = format!(r#"{{"id":"{id}","account":{account}}}"#);
            let envelope = event(event_type, &format!(r#","data":{data}"#));
            let message = NewMessage::new(id, if is_structured { envelope } else { data });
            message.unwrap().subject(event_type)
        });
        let route = if is_structured {
            Route::cloud_event("paid")
        } else {
            Route::subject("paid")
        };
        let routes = Routes::new(())
            .on(route, book)
            .in_order_of(|Json(key): Json<Key>| key.account);
        let inbox = Inbox::new(MemoryInbox::with_state(Vec::new()), "billing").unwrap();
        let kit = TestKit::new(&inbox, routes).friendly();
        let delivered = kit.deliver(messages).await;
        assert_eq!(delivered.unwrap().dead_letters.len(), 1);
        assert_eq!(inbox.store().state(Vec::clone), ["a", "d"]);
    }
}
