use inbox::{BoxError, Message, Payload};

struct Confluent<T>(T);

impl<T: serde::de::DeserializeOwned + Send + 'static> Payload for Confluent<T> {
    fn decode(message: &Message) -> Result<Self, BoxError> {
        match &message.payload[..] {
            [0, _, _, _, _, json @ ..] => Ok(Self(serde_json::from_slice(json)?)),
            _ => Err("the payload does not begin with the id of a schema".into()),
        }
    }
}
