//! Orders in a JetStream stream.

use std::sync::Arc;

use inbox::nats::async_nats::jetstream::consumer::PullConsumer;
use inbox::nats::async_nats::jetstream::consumer::pull::Config;
use inbox::nats::async_nats::jetstream::context::{GetStreamByNameErrorKind, GetStreamErrorKind};
use inbox::nats::async_nats::jetstream::{self, Context, ErrorCode, stream};
use inbox::nats::async_nats::{Client, ConnectOptions, ServerAddr};
use inbox::nats::{JetStream, JetStreamPublisher};
use inbox::{BoxError, Publisher};

use super::source::Source;
use crate::Result;
use crate::args::Args;

#[derive(Clone)]
pub(crate) struct Orders {
    context: Context,
    consumer: PullConsumer,
}

impl Orders {
    pub(crate) async fn find(url: &str, args: &Args) -> Result<Self> {
        let context = jetstream::new(connect(url).await?);
        let consumer = consumer(&context, &args.stream, &args.durable).await?;
        Ok(Self { context, consumer })
    }
}

impl Source for Orders {
    type Broker = JetStream;

    async fn subscribe(&self) -> Result<JetStream> {
        // With the context, the consumer notices a restore even if no message arrives.
        Ok(JetStream::new(self.consumer.clone())?.context(self.context.clone()))
    }

    async fn is_drained(&self) -> Result<bool> {
        let info = self.consumer.get_info().await?;
        Ok(info.num_pending == 0 && info.num_ack_pending == 0)
    }

    async fn publisher(&self, subject: &str) -> Result<Arc<dyn Publisher>> {
        if subject.contains(['*', '>']) {
            return Err(format!("cannot publish to {subject:?}; use a subject without wildcards").into());
        }
        match self.context.stream_by_subject(subject).await {
            Ok(_) => {}
            Err(error) if error.kind() == GetStreamByNameErrorKind::NotFound => {
                let config = stream::Config {
                    name: subject.replace(['.', '/', '\\'], "_"),
                    subjects: vec![subject.into()],
                    ..stream::Config::default()
                };
                let created = self.context.create_stream(config).await;
                created.map_err(|error| format!("cannot create a stream for {subject:?}: {error}"))?;
            }
            Err(error) => return Err(format!("cannot look up the stream for {subject:?}: {error}").into()),
        }
        Ok(Arc::new(JetStreamPublisher::new(self.context.clone())))
    }
}

/// Connects with the user name and password in the URL, which async-nats ignores.
async fn connect(url: &str) -> Result<Client> {
    let unreachable = |error: BoxError| format!("cannot connect to {}: {error}", redacted(url));
    let address: ServerAddr = url.parse().map_err(|error| unreachable(Box::new(error)))?;
    let options = match (address.username(), address.password()) {
        (Some(user), password) => {
            ConnectOptions::with_user_and_password(user.into(), password.unwrap_or_default().into())
        }
        (None, _) => ConnectOptions::new(),
    };
    Ok(options
        .connect(address)
        .await
        .map_err(|error| unreachable(Box::new(error)))?)
}

fn redacted(url: &str) -> &str {
    url.rsplit('@').next().unwrap_or(url)
}

async fn consumer(context: &Context, stream: &str, durable: &str) -> Result<PullConsumer> {
    let found = context.get_stream(stream).await.map_err(|error| match error.kind() {
        GetStreamErrorKind::JetStream(why) if why.error_code() == ErrorCode::STREAM_NOT_FOUND => {
            format!("cannot find the stream {stream:?}: {why}; create it with the example `publish`")
        }
        _ => format!(
            "cannot look up the stream {stream:?}: {error}; check that the server has JetStream (nats-server -js) and \
             that this user may use it"
        ),
    })?;
    let config = Config {
        durable_name: Some(durable.into()),
        ..Config::default()
    };
    Ok(found
        .get_or_create_consumer(durable, config)
        .await
        .map_err(|error| format!("cannot create the consumer {durable:?} of stream {stream:?}: {error}"))?)
}
