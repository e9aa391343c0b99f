use inbox::{BoxError, IdSource, Json, Message, MessageId, Payload};

#[derive(serde::Deserialize)]
struct Connect<T> { payload: T }

#[derive(serde::Deserialize)]
struct Change<T> { before: Option<T>, after: Option<T> }

/// An outbox's JSON arrives as a string.
struct Outboxed<T>(T);

impl<T: serde::de::DeserializeOwned + Send + 'static> Payload for Outboxed<T> {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        let Json(envelope) = Json::<Connect<String>>::decode(message)?;
        Ok(Self(serde_json::from_str(&envelope.payload)?))
    }
}

fn serial_ids() -> IdSource {
    IdSource::from_fn(|message| MessageId::from_parts([&message.subject, message.headers.get("id").unwrap_or_default()]))
}

fn change_ids(lsn: &'static str, op: &'static str) -> IdSource {
    IdSource::from_fn(move |message| -> Result<MessageId, BoxError> {
        if message.is_tombstone() {
            let time = message.published_at.ok_or("no timestamp")?.duration_since(std::time::UNIX_EPOCH)?;
            return Ok(MessageId::from_parts([&message.origin, &time.as_nanos().to_string()])?);
        }
        let Json(change) = Json::<serde_json::Value>::decode(message)?;
        let field = |path| change.pointer(path).filter(|value| !value.is_null()).ok_or(format!("no {path}"));
        let key = message.ordering_key().ok_or("no key")?;
        Ok(MessageId::from_parts([&message.subject, &key, &field(lsn)?.to_string(), &field(op)?.to_string()])?)
    })
}
