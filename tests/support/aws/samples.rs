//! Sample messages for tests against the scripted endpoint and the emulators.

use inbox_consumer::Fetched;
use inbox_core::{Headers, Message, NewMessage};
use inbox_sqs::{ID_HEADER, Receipt};

pub fn message(id: &str, payload: impl Into<Vec<u8>>) -> Message {
    let message = NewMessage::new(id, payload.into()).unwrap();
    message.subject("orders.created").message
}

/// Returns messages that AWS would reject unless we encode them.
pub fn awkward_messages() -> Vec<Message> {
    let with = |id, headers: Headers| {
        let mut message = message(id, "250");
        message.headers = headers;
        message
    };
    let odd: [(&str, &[u8]); 11] = [
        ("cloudEvents:id", b"17"),
        ("AWS.Trace", b"1"),
        ("AWS.SenderId", b"1"),
        ("Empty", b""),
        ("Blank", b" "),
        ("Twice", b"2"),
        ("Twice", b"1"),
        ("Refused", "\u{0}\u{fffe}\u{ffff}".as_bytes()),
        ("Binary", b"\x00\xff"),
        ("Inbox-Encoding", b"base64"),
        ("Lines", "\r\n<&>\"+% \u{1f980}".as_bytes()),
    ];
    let keyed = |id, key: &[u8]| with(id, Headers::from_iter([(Message::KEY_HEADER, key)]));
    vec![
        message("binary", (0..=255).collect::<Vec<u8>>()),
        message("empty", ""),
        message("blank", " \n"),
        message("control", "a\u{0}b\u{ffff}"),
        message("text", "\r\n<&>\"+% Zürich \u{1f980}"),
        message("large", vec![0xff; 150_000]),
        with("many", (0..40).map(|number| (format!("H{number}"), "x")).collect()),
        with("odd", Headers::from_iter(odd)),
        keyed("plain key", b"customer-7"),
        keyed("long key", &[b'k'; 1_000]),
        keyed("binary key", b"\xff key"),
        keyed("empty key", b""),
        keyed("reserved key", b"inbox-no-key-1"),
    ]
}

/// Checks that each message arrives as it was sent. Headers with different names may be reordered, but values of the
/// same header may not.
pub fn assert_unchanged(received: &[Fetched<Receipt>], sent: &[Message]) {
    fn headers(message: &Message) -> Vec<(&str, &[u8])> {
        let is_added = |name: &str| name == ID_HEADER || name.starts_with("Sqs-") || name.starts_with("Sns-");
        let mut headers: Vec<_> = message.headers.iter().filter(|(name, _)| !is_added(name)).collect();
        headers.sort_by_key(|(name, _)| *name);
        headers
    }
    for sent in sent {
        let id = &sent.original_id;
        let got = received.iter().find(|got| got.message.id == sent.id);
        let got = got.unwrap_or_else(|| panic!("{id} is not among {received:#?}"));
        assert!(got.invalid.is_none(), "{id}: {:?}", got.invalid);
        assert!(got.message.payload == sent.payload, "{id}");
        assert_eq!((&got.message.original_id, &got.message.subject), (id, &sent.subject));
        assert_eq!(headers(&got.message), headers(sent), "{id}");
    }
}
