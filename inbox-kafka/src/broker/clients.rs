//! [`Clients`] creates a broker's librdkafka clients, and recreates the consuming client after a fatal error or a
//! stall.

use std::sync::{Arc, Weak};
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Result};
use rdkafka::consumer::BaseConsumer;

use crate::connection::oauth::TokenProvider;
use crate::error::{self, Failure};
use crate::fetch::client_stalls::ClientStallDetector;
use crate::fetch::fault_monitor::FaultMonitor;
use crate::fetch::member::MemberContext;
use crate::fetch::poller::{ClientExit, Poller};
use crate::fetch::protocol_check::ProtocolCheck;
use crate::fetch::state::{ConsumerState, Phase};
use crate::log::reader::Reader;
use crate::settings::subscription::Subscription;
use crate::settings::{self, ConsumerSettings, GroupProtocol};

/// Delay before each attempt to recreate the consuming client.
const RESTART_DELAY: Duration = Duration::from_secs(1);

pub(crate) struct Clients {
    pub(crate) settings: ConsumerSettings,
    pub(crate) subscription: Subscription,
    pub(crate) tokens: TokenProvider,
    pub(crate) state: Arc<ConsumerState>,
}

impl Clients {
    pub(crate) fn member(&self) -> Result<BaseConsumer<MemberContext>> {
        let member = MemberContext::new(Arc::clone(&self.state), self.tokens.clone());
        let member = member.with_excluded_topics(self.subscription.excluded_topics());
        let client = self.settings.config.create_with_context(member);
        client.map_err(error::from_settings)
    }

    pub(crate) fn monitor(&self) -> Result<FaultMonitor> {
        let config = settings::for_non_member(&self.settings.config);
        let client = config.create_with_context(MemberContext::new(Arc::default(), self.tokens.clone()));
        let protocol_check = matches!(self.settings.protocol, GroupProtocol::Consumer).then(|| {
            let topics = self.subscription.for_client(self.settings.protocol);
            ProtocolCheck::new(&self.settings.config, topics, self.tokens.clone())
        });
        Ok(FaultMonitor {
            client: client.map_err(error::from_settings)?,
            state: Arc::clone(&self.state),
            topics: self.subscription.names(),
            offset_reset: self.settings.offset_reset,
            max_poll_interval: self.settings.max_poll_interval,
            protocol_check,
        })
    }

    pub(crate) fn reader(&self) -> Reader {
        Reader::new(settings::for_reader(&self.settings.config), self.tokens.clone())
    }

    /// Body of the polling thread. Polls the consuming client and recreates it whenever it dies, until the broker is
    /// closed or dropped, or hits an unrecoverable error.
    pub(crate) fn run(self, first: BaseConsumer<MemberContext>, monitor: &Weak<FaultMonitor>) -> Result<()> {
        self.state.block_while_unused();
        let topics = self.subscription.for_client(self.settings.protocol);
        let mut next = Some(first);
        let mut stalls = ClientStallDetector::default();
        while let Some(client) = next {
            let poller = Poller::new(client, Weak::clone(monitor), self.settings.commit_interval);
            next = match poller.run(&topics, &mut stalls) {
                ClientExit::ClientIsDead => self.recreate_client(),
                ClientExit::Stopped(result) => {
                    self.state.advance_to(Phase::Closed);
                    return result;
                }
            };
        }
        Ok(())
    }

    /// Creates a new consuming client, retrying until that succeeds. Returns `None` if the broker stops first.
    fn recreate_client(&self) -> Option<BaseConsumer<MemberContext>> {
        while self.state.keeps_running_for(RESTART_DELAY) {
            match self.member() {
                Ok(client) => return Some(client),
                // These settings already produced a working client, so treat the error as transient. For example, a
                // certificate file may be in the middle of a rotation.
                Err(error) => {
                    let text = format!("cannot create a new Kafka client: {error}");
                    let error = Error::new(ErrorKind::Unavailable, text);
                    self.state.fail(Failure::Cause(error));
                }
            }
        }
        None
    }
}
