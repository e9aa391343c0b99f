//! The rows of the guide's table of producers, as code.

use std::future::ready;

use inbox::{Error, MemoryTx, Route, Routes};

use crate::PAGE;

include!("guide/envelopes.rs");
include!("guide/debezium.rs");

/// Its state is the list of effects.
pub(crate) type Tx = MemoryTx<Vec<String>>;

/// The application's own type. An event has an order and cents, and a changed row has an id.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct T {
    /// The type, if no route can read it.
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(alias = "Event")]
    event: Option<String>,
    #[serde(alias = "Order")]
    order: Option<String>,
    #[serde(rename = "cents", alias = "Cents", alias = "id")]
    number: usize,
}

impl T {
    fn into_effect(self, route: &str) -> String {
        let mut words = vec![self.kind.unwrap_or_else(|| route.into())];
        words.extend(self.event);
        words.extend(self.order);
        words.push(self.number.to_string());
        words.join(" ")
    }
}

type Decode = fn(&Message) -> Result<T, BoxError>;

/// A value, and what its cell in the table says.
struct Cell<V>(V, &'static str);

macro_rules! code {
    ($code:expr) => {
        Cell($code, concat!("`", stringify!($code), "`"))
    };
}

macro_rules! payload {
    ($type:ty, $open:expr) => {
        Cell::<Decode>(
            |message| <$type>::decode(message).map($open),
            concat!("`", stringify!($type), "`"),
        )
    };
}

pub(crate) struct Recipe {
    /// `None` for the broker's default.
    pub(crate) ids: Option<IdSource>,
    pub(crate) ignores_payloads: bool,
    routes: Vec<(&'static str, Route)>,
    decode: Decode,
    /// The producer, the id, the route and the payload.
    cells: [&'static str; 4],
}

impl Recipe {
    fn new(producer: &'static str) -> Self {
        let Cell(decode, payload) = payload!(Json<T>, |json| json.0);
        Self {
            ids: None,
            ignores_payloads: false,
            routes: Vec::new(),
            decode,
            cells: [producer, "the default", "the subject", payload],
        }
    }

    fn ids(mut self, Cell(ids, text): Cell<IdSource>) -> Self {
        self.ids = Some(ids);
        self.cells[1] = text;
        self
    }

    /// Adds the route that the table shows.
    fn shown_route(mut self, kind: &'static str, Cell(route, text): Cell<Route>) -> Self {
        self.cells[2] = text;
        self.route(kind, route)
    }

    fn route(mut self, kind: &'static str, route: impl Into<Route>) -> Self {
        self.routes.push((kind, route.into()));
        self
    }

    const fn payload(mut self, Cell(decode, text): Cell<Decode>) -> Self {
        self.decode = decode;
        self.cells[3] = text;
        self
    }

    pub(crate) fn is_in(&self, row: &str) -> bool {
        let compact = |text: &str| text.replace(char::is_whitespace, "");
        let cells = row.split('|').skip(1).zip(self.cells);
        cells
            .filter(|(cell, own)| compact(cell).contains(&compact(own)))
            .count()
            == self.cells.len()
    }

    pub(crate) fn routes(&self) -> Routes<Tx> {
        let Cell(tombstones, text) = code!(Route::header(Message::TOMBSTONE_HEADER, "true"));
        assert!(PAGE.contains(text.trim_matches('`')));
        let mut routes = Routes::new(()).ignore(tombstones);
        let decode = self.decode;
        for (kind, route) in self.routes.clone() {
            routes = routes.on(route, move |tx: &mut Tx, message: Message| {
                let effect = decode(&message).map(|event| event.into_effect(kind));
                ready(
                    effect
                        .map(|effect| tx.apply(|effects| effects.push(effect)))
                        .map_err(Error::poison),
                )
            });
        }
        routes
    }
}

pub(crate) fn nats_outbox() -> Recipe {
    Recipe::new("nats-outbox")
        .route("paid", "*.paid")
        .route("placed", "*.placed")
}

pub(crate) fn spring() -> Recipe {
    Recipe::new("spring-kafka")
        .ids(code!(IdSource::json_field("event")))
        .shown_route("paid", code!(Route::header("__TypeId__", "shop.App$Paid")))
        .route("placed", Route::header("__TypeId__", "shop.App$Placed"))
}

pub(crate) fn plain_json() -> Recipe {
    Recipe::new("FastStream")
        .ids(code!(IdSource::json_field("event")))
        .route("any", "*")
}

pub(crate) fn cloud_events() -> Recipe {
    Recipe::new("CloudEvents")
        .ids(code!(IdSource::cloud_events()))
        .shown_route("paid", code!(Route::cloud_event("paid")))
        .route("placed", Route::cloud_event("placed"))
}

pub(crate) fn watermill() -> Recipe {
    Recipe::new("Watermill")
        .ids(code!(IdSource::header("_watermill_message_uuid")))
        .shown_route("paid", code!(Route::header("name", "main.Paid")))
        .route("placed", Route::header("name", "main.Placed"))
}

pub(crate) fn nest() -> Recipe {
    Recipe::new("NestJS")
        .ids(code!(IdSource::json_field("/data/event")))
        .shown_route("paid", code!(Route::json_field("pattern", "paid")))
        .route("placed", Route::json_field("pattern", "placed"))
        .payload(payload!(Json<Nest<T>>, |json| json.0.data))
}

pub(crate) fn celery() -> Recipe {
    Recipe::new("Celery")
        .ids(code!(IdSource::header("id")))
        .shown_route("paid", code!(Route::header("task", "shop.paid")))
        .route("placed", Route::header("task", "shop.placed"))
        .payload(payload!(Json<Celery<T>>, |Json((_, keywords, _))| keywords))
}

mod registry {
    use super::{Cell, Decode, T};

    include!("guide/confluent.rs");

    pub(super) const JSON: Cell<Decode> = payload!(Confluent<T>, |confluent| confluent.0);
    pub(super) const AVRO: Cell<Decode> = Cell(|message| Ok(avro(&message.payload[5..])), "your Avro decoder");

    fn avro(mut record: &[u8]) -> T {
        T {
            kind: None,
            event: Some(text(&mut record)),
            order: Some(text(&mut record)),
            number: number(&mut record),
        }
    }

    fn text(record: &mut &[u8]) -> String {
        let length = number(record);
        let (text, rest) = record.split_at(length);
        *record = rest;
        String::from_utf8(text.into()).unwrap()
    }

    /// Avro doubles a positive number, and writes seven bits in each byte, beginning with the lowest.
    fn number(record: &mut &[u8]) -> usize {
        let last = record.iter().position(|byte| *byte < 128).unwrap();
        let (bytes, rest) = record.split_at(last + 1);
        *record = rest;
        bytes
            .iter()
            .rfold(0, |higher, byte| higher * 128 + usize::from(byte % 128))
            / 2
    }
}

fn confluent(payload: Cell<Decode>) -> Recipe {
    let decode = payload.0;
    let ids = IdSource::from_text_fn(move |message| decode(message).map(|event| event.event.unwrap()));
    Recipe::new("confluent-kafka")
        .ids(Cell(ids, "`IdSource::from_text_fn(..)`"))
        .route("any", "*")
        .payload(payload)
}

pub(crate) fn confluent_json() -> Recipe {
    confluent(registry::JSON)
}

pub(crate) fn confluent_avro() -> Recipe {
    confluent(registry::AVRO)
}

pub(crate) fn debezium_outbox() -> Recipe {
    Recipe::new("an outbox with UUIDs")
        .route("any", "outbox.event.order")
        .payload(payload!(Outboxed<T>, |outboxed| outboxed.0))
}

pub(crate) fn debezium_serial() -> Recipe {
    Recipe::new("serial ids")
        .ids(code!(serial_ids()))
        .shown_route("paid", code!(Route::header("type", "paid")))
        .route("placed", Route::header("type", "placed"))
}

fn changes(producer: &'static str) -> Recipe {
    let row = payload!(Json<Connect<Change<T>>>, |json| json
        .0
        .payload
        .after
        .or(json.0.payload.before)
        .unwrap());
    Recipe {
        ignores_payloads: true,
        ..Recipe::new(producer).payload(row)
    }
}

pub(crate) fn debezium_changes() -> Recipe {
    changes("change events")
        .ids(code!(change_ids("/payload/source/lsn", "/payload/op")))
        .shown_route("created", code!(Route::json_field("/payload/op", "c")))
        .route("read", Route::json_field("/payload/op", "r"))
        .route("updated", Route::json_field("/payload/op", "u"))
        .route("deleted", Route::json_field("/payload/op", "d"))
}

pub(crate) fn debezium_cloud_events() -> Recipe {
    let route = code!(Route::cloud_event("io.debezium.connector.postgresql.DataChangeEvent"));
    changes("change events as CloudEvents")
        .ids(code!(change_ids("/iodebeziumlsn", "/iodebeziumop")))
        .shown_route("any", route)
}

pub(crate) fn masstransit() -> Recipe {
    Recipe::new("MassTransit")
        .shown_route(
            "paid",
            code!(Route::json_field("/messageType/0", "urn:message:Shop:Paid")),
        )
        .route("placed", Route::json_field("/messageType/0", "urn:message:Shop:Placed"))
        .payload(payload!(Json<MassTransit<T>>, |json| json.0.message))
}

pub(crate) fn nservicebus() -> Recipe {
    Recipe::new("NServiceBus")
        .shown_route("paid", code!(Route::header("Amqp-Type", "Shop.Paid")))
        .route("placed", Route::header("Amqp-Type", "Shop.Placed"))
}

pub(crate) fn cap() -> Recipe {
    Recipe::new("CAP")
        .ids(code!(IdSource::header("cap-msg-id")))
        .route("paid", "orders.paid")
        .route("placed", "orders.placed")
}
