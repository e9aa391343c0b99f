//! [`Endpoint`]: a standard queue that answers the SDK's HTTP requests as AWS documents, or as a test's script says.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use aws_smithy_runtime_api::client::http::{
    HttpConnector, HttpConnectorFuture, SharedHttpClient, SharedHttpConnector, http_client_fn,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_types::body::SdkBody;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{aws, topic};

pub(crate) const RECEIVE: &str = "ReceiveMessage";
pub(crate) const DELETE: &str = "DeleteMessageBatch";
pub(crate) const CHANGE: &str = "ChangeMessageVisibilityBatch";
pub(crate) const SEND: &str = "SendMessageBatch";
pub(crate) const SETTINGS: &str = "GetQueueAttributes";
/// The only action of SNS. The queue is subscribed to the [topic].
pub(crate) const PUBLISH: &str = "PublishBatch";

pub(crate) const URL: &str = "http://127.0.0.1/123456789012/orders";
pub(crate) const ARN: &str = "arn:aws:sns:us-east-1:123456789012:orders";

const LATENCY: Duration = Duration::from_millis(10);
const LONGEST_HIDING: Duration = Duration::from_hours(12);

/// The clients call it instead of opening a connection. So they never use their address.
#[derive(Debug, Clone, Default)]
pub(crate) struct Endpoint(Arc<Mutex<State>>);

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) messages: Vec<Stored>,
    pub(crate) settings: HashMap<&'static str, &'static str>,
    /// What an action gets instead of its answer, until the test removes it.
    pub(crate) replies: HashMap<&'static str, Reply>,
    /// The next request with this action has no effect and no answer.
    pub(crate) loses: Option<&'static str>,
    /// What happens to the next entries with this body, in any batch.
    pub(crate) entries: HashMap<&'static str, VecDeque<Entry>>,
    /// A batch with a longer body fails as a whole.
    pub(crate) longest_body: Option<usize>,
    pub(crate) most_open_receives: usize,
    open_receives: usize,
    requests: HashMap<String, usize>,
    sent: usize,
}

#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) number: usize,
    pub(crate) body: String,
    pub(crate) attributes: Value,
    /// The attributes of SQS itself.
    pub(crate) system: Value,
    pub(crate) receives: u32,
    received_at: Instant,
    pub(crate) visible_at: Instant,
}

#[derive(Debug, Clone)]
pub(crate) enum Reply {
    /// The HTTP status, the type in the JSON, and the older code that SQS sends in a header.
    Error(u16, &'static str, &'static str),
    Xml(u16, String),
    Silence,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Entry {
    Fails(&'static str),
    /// It is listed as successful, but has no effect.
    Ignored,
    /// It is in neither list of the answer, and has no effect.
    Unlisted,
}

impl Endpoint {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(crate) fn sqs_config(&self) -> aws_sdk_sqs::config::Builder {
        aws::sqs_config(0).http_client(self.http_client())
    }

    pub(crate) fn sqs(&self) -> aws_sdk_sqs::Client {
        aws_sdk_sqs::Client::from_conf(self.sqs_config().build())
    }

    pub(crate) fn sns(&self) -> aws_sdk_sns::Client {
        aws_sdk_sns::Client::from_conf(aws::sns_config(0).http_client(self.http_client()).build())
    }

    fn http_client(&self) -> SharedHttpClient {
        let connector = SharedHttpConnector::new(self.clone());
        http_client_fn(move |_, _| connector.clone())
    }

    /// Adds messages whose bodies are their ids.
    pub(crate) fn add(&self, ids: impl IntoIterator<Item = impl ToString>) {
        for id in ids.into_iter().map(|id| id.to_string()) {
            self.add_with(&id, &[("Message-Id", &id)]);
        }
    }

    pub(crate) fn add_with(&self, body: &str, attributes: &[(&str, &str)]) {
        let attribute =
            |&(name, value): &(&str, &str)| (name.into(), json!({"DataType": "String", "StringValue": value}));
        (self.state()).store(body, Value::Object(attributes.iter().map(attribute).collect()), None);
    }

    pub(crate) fn requests(&self, action: &str) -> usize {
        self.state().requests.get(action).copied().unwrap_or(0)
    }

    pub(crate) fn all_requests(&self) -> usize {
        self.state().requests.values().sum()
    }

    async fn answer(self, request: HttpRequest) -> HttpResponse {
        let target = request.headers().get("x-amz-target");
        let action = target.map_or(PUBLISH, |target| target.trim_start_matches("AmazonSQS."));
        *self.state().requests.entry(action.into()).or_default() += 1;
        sleep(LATENCY).await;
        let reply = self.state().replies.get(action).cloned();
        let lost = self
            .state()
            .loses
            .take_if(|lost| *lost == action)
            .map(|_| Reply::Silence);
        if let Some(reply) = lost.or(reply) {
            return reply.into_response().await;
        }
        if action == PUBLISH {
            return response(200, topic::publish(request.body().bytes().unwrap(), &mut self.state()));
        }
        let input: Value = serde_json::from_slice(request.body().bytes().unwrap()).unwrap();
        let output = match action {
            SETTINGS => Ok(json!({"Attributes": self.state().settings})),
            RECEIVE => self.receive(&input).await,
            _ => self.state().batch(action, input["Entries"].as_array().unwrap()),
        };
        match output {
            Ok(output) => response(200, output.to_string()),
            Err(reply) => reply.into_response().await,
        }
    }

    async fn receive(&self, input: &Value) -> Result<Value, Reply> {
        let (count, wait) = (
            input["MaxNumberOfMessages"].as_u64().unwrap(),
            seconds(&input["WaitTimeSeconds"]),
        );
        assert_eq!(input["MessageSystemAttributeNames"], json!(["All"]));
        let hiding = seconds(&input["VisibilityTimeout"]);
        if !(1..=10).contains(&count) || wait > Duration::from_secs(20) || hiding > LONGEST_HIDING {
            return Err(Reply::Error(
                400,
                "InvalidParameterValueException",
                "InvalidParameterValue",
            ));
        }
        let deadline = Instant::now() + wait;
        self.state().open_receives += 1;
        sleep(LATENCY).await;
        loop {
            let messages = self.state().take(count.try_into().unwrap(), hiding);
            if !messages.is_empty() || Instant::now() >= deadline {
                self.state().open_receives -= 1;
                return Ok(json!({"Messages": messages}));
            }
            sleep(LATENCY * 5).await;
        }
    }
}

impl HttpConnector for Endpoint {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        // Like SQS, keep serving a request that the client has abandoned.
        let answer = tokio::spawn(self.clone().answer(request));
        HttpConnectorFuture::new(async { Ok(answer.await.unwrap()) })
    }
}

impl State {
    pub(crate) fn store(&mut self, body: &str, attributes: Value, group: Option<&str>) {
        self.sent += 1;
        self.messages.push(Stored {
            number: self.sent,
            body: body.into(),
            attributes,
            system: group.map_or_else(|| json!({}), |group| json!({"MessageGroupId": group})),
            receives: 0,
            received_at: Instant::now(),
            visible_at: Instant::now(),
        });
    }

    fn take(&mut self, count: usize, hiding: Duration) -> Vec<Value> {
        self.most_open_receives = self.most_open_receives.max(self.open_receives);
        let now = Instant::now();
        let visible = self.messages.iter_mut().filter(|message| message.visible_at <= now);
        let received = visible.take(count).map(|message| {
            message.receives += 1;
            (message.received_at, message.visible_at) = (now, now + hiding);
            message.system["ApproximateReceiveCount"] = message.receives.to_string().into();
            message.system["SentTimestamp"] = "1700000000000".into();
            json!({
                "MessageId": format!("sqs-{}", message.number),
                "ReceiptHandle": format!("{} {}", message.number, message.receives),
                "Body": message.body,
                "MessageAttributes": message.attributes,
                "Attributes": message.system,
            })
        });
        received.collect()
    }

    fn batch(&mut self, action: &str, entries: &[Value]) -> Result<Value, Reply> {
        assert!((1..=10).contains(&entries.len()), "a batch of {}", entries.len());
        let lengths = entries
            .iter()
            .filter_map(|entry| entry["MessageBody"].as_str().map(str::len));
        if self.longest_body.is_some_and(|longest| lengths.max() > Some(longest)) {
            return Err(Reply::Error(
                400,
                "InvalidParameterValueException",
                "InvalidParameterValue",
            ));
        }
        let (mut successful, mut failed) = (Vec::new(), Vec::new());
        // AWS promises no order in its answer.
        for entry in entries.iter().rev() {
            let body = entry["MessageBody"].as_str();
            let body = body
                .or_else(|| Some(&self.messages[self.find(entry)?.0].body))
                .unwrap_or_default();
            let body = body.to_owned();
            let result = match self.entries.get_mut(&*body).and_then(VecDeque::pop_front) {
                Some(Entry::Fails(code)) => Err(code),
                Some(Entry::Ignored) => Ok(()),
                Some(Entry::Unlisted) => continue,
                None => self.apply(action, entry),
            };
            match result {
                Ok(()) => successful.push(json!({"Id": entry["Id"], "MessageId": "1", "MD5OfMessageBody": ""})),
                Err(code) => {
                    failed.push(json!({"Id": entry["Id"], "Code": code, "SenderFault": code != "InternalError"}));
                }
            }
        }
        Ok(json!({"Successful": successful, "Failed": failed}))
    }

    /// Returns the position of an entry's message, and whether its receipt is the latest.
    fn find(&self, entry: &Value) -> Option<(usize, bool)> {
        let (number, receives) = entry["ReceiptHandle"].as_str()?.split_once(' ')?;
        let position = self
            .messages
            .iter()
            .position(|message| number.parse() == Ok(message.number))?;
        Some((position, receives.parse() == Ok(self.messages[position].receives)))
    }

    fn apply(&mut self, action: &str, entry: &Value) -> Result<(), &'static str> {
        let now = Instant::now();
        match (action, self.find(entry)) {
            (SEND, _) => self.store(
                entry["MessageBody"].as_str().unwrap(),
                entry["MessageAttributes"].clone(),
                entry["MessageGroupId"].as_str(),
            ),
            (DELETE, Some((position, true))) => drop(self.messages.remove(position)),
            // With an old receipt, the request succeeds, but the message may stay.
            (DELETE, _) => {}
            (CHANGE, Some((position, true))) if self.messages[position].visible_at > now => {
                let (message, until) = (&mut self.messages[position], now + seconds(&entry["VisibilityTimeout"]));
                if until > message.received_at + LONGEST_HIDING {
                    return Err("InvalidParameterValue");
                }
                message.visible_at = until;
            }
            (CHANGE, _) => return Err("AWS.SimpleQueueService.MessageNotInflight"),
            _ => panic!("unknown action {action}"),
        }
        Ok(())
    }
}

impl Reply {
    async fn into_response(self) -> HttpResponse {
        match self {
            Self::Error(status, kind, code) => {
                let body = json!({"__type": format!("com.amazonaws.sqs#{kind}"), "message": "as scripted"});
                let mut response = response(status, body.to_string());
                (response.headers_mut()).insert("x-amzn-query-error", format!("{code};Sender"));
                response
            }
            Self::Xml(status, body) => response(status, body),
            Self::Silence => std::future::pending().await,
        }
    }
}

fn response(status: u16, body: String) -> HttpResponse {
    HttpResponse::new(status.try_into().unwrap(), SdkBody::from(body))
}

fn seconds(value: &Value) -> Duration {
    Duration::from_secs(value.as_u64().unwrap())
}
