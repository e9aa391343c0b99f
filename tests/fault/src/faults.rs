//! Chooses faults by the seed, and injects them. The next one often begins before the consumers have recovered.

use std::collections::BTreeMap;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use fastrand::Rng;
use inbox::BoxError;
use inbox_test_servers::{Host, Network, Proxy};
use rustix::process::Signal;
use tokio::runtime::Handle;

use crate::arguments::{Broker, Fault, name};
use crate::lasting::LastingFaults;
use crate::losses::Losses;
use crate::machine::Machine;
use crate::operator::Operator;
use crate::process::Process;
use crate::split::{Split, host_of_primary};
use crate::topology::Topology;
use crate::wait::{PATIENCE, happens_within, insist};
use crate::workload::{Group, PROCESSES};
use crate::{broker, clock};

/// Consumers look for a pause this often.
const NOTICE_OF_PAUSE: Duration = Duration::from_secs(2);

/// Everything that can fail.
pub(crate) struct System {
    pub(crate) processes: Vec<Process>,
    /// One per service, like the machines and the operators.
    pub(crate) stores: Vec<Topology>,
    pub(crate) machines: Vec<Machine>,
    pub(crate) operators: Vec<Box<dyn Operator>>,
    pub(crate) network: Option<Network>,
    pub(crate) broker: broker::Servers,
    /// One key per shard, if the store has hash slots.
    pub(crate) slots: Vec<String>,
    pub(crate) broker_kind: Broker,
    pub(crate) groups: [Group; 2],
    pub(crate) losses: Losses,
    pub(crate) lasting: LastingFaults,
}

impl System {
    /// Injects all `faults` in random order, again and again until the time is over. Returns how often each happened.
    pub(crate) fn disturb(
        &mut self,
        mut faults: Vec<Fault>,
        time: Duration,
        mut rng: Rng,
    ) -> Result<BTreeMap<Fault, u32>, BoxError> {
        let start = Instant::now();
        let mut counts = BTreeMap::new();
        loop {
            rng.shuffle(&mut faults);
            for &fault in &faults {
                sleep(Duration::from_millis(rng.u64(500..5000)));
                if start.elapsed() >= time && counts.contains_key(&fault) {
                    return Ok(counts);
                }
                *counts.entry(fault).or_default() += u32::from(self.inject(fault, &mut rng)?);
            }
        }
    }

    /// Blocks until the fault is over. Returns whether it happened.
    fn inject(&mut self, fault: Fault, rng: &mut Rng) -> Result<bool, BoxError> {
        let one = rng.usize(..self.processes.len());
        // The handlers of each process end their transactions in other ways.
        let victims = if rng.u8(..3) == 0 || fault == Fault::CrashInHandler {
            0..self.processes.len()
        } else {
            one..one + 1
        };
        let duration = Duration::from_millis(rng.u64(200..5000));
        let key = rng.choice(&self.slots).map_or("", String::as_str);
        let crash = rng.bool();
        tracing::info!(?victims, ?duration, key, crash, "{}", name(&fault));

        let store = &mut self.stores[one / PROCESSES];
        let victims = &mut self.processes[victims];
        let to_broker: Vec<Proxy> = victims.iter().flat_map(|process| process.to_broker.clone()).collect();
        let to_store: Vec<Proxy> = victims.iter().flat_map(|process| process.to_store.clone()).collect();
        match fault {
            Fault::Kill => victims.iter_mut().try_for_each(Process::kill_and_restart)?,
            Fault::CrashInHandler => crash_in_handlers(victims)?,
            Fault::Freeze => {
                victims
                    .iter_mut()
                    .try_for_each(|process| process.signal(Signal::STOP))?;
                sleep(duration);
                victims
                    .iter_mut()
                    .try_for_each(|process| process.signal(Signal::CONT))?;
            }
            Fault::Rejoin => {
                victims.iter_mut().try_for_each(Process::leave)?;
                sleep(duration);
                victims.iter_mut().try_for_each(Process::rejoin)?;
            }
            Fault::Pause => {
                self.operators[one / PROCESSES].set_paused(true)?;
                if crash {
                    victims.iter_mut().try_for_each(Process::kill_and_restart)?;
                }
                sleep(NOTICE_OF_PAUSE + duration / 2);
                self.operators[one / PROCESSES].set_paused(false)?;
            }
            Fault::CutBroker => cut(&to_broker),
            Fault::SilenceBroker => in_silence(&to_broker, || sleep(duration)),
            Fault::RestartBroker => self.broker.restart(rng),
            Fault::CutStore if to_store.is_empty() => store.disconnect_clients(key)?,
            Fault::CutStore => cut(&to_store),
            Fault::SilenceStore => in_silence(&to_store, || sleep(duration)),
            Fault::DropCommitAnswer => return Ok(drop_answers(&to_store, store.commit())),
            Fault::RestartStore => store.restart(rng),
            Fault::FailOver if !store.is_asynchronous() => store.fail_over(key, crash, rng),
            Fault::FailOver | Fault::Restore => self.losses.inflict(one / PROCESSES, store, duration)?,
            Fault::StepDown => store.mongodb().step_down(rng),
            Fault::KillRouter => store.mongodb().kill_router(duration, rng),
            Fault::MoveChunks => store.mongodb().move_chunks(rng),
            Fault::MoveSlot => store.move_slot(key),
            Fault::LoseOffsets => self.lose_offsets(crash)?,
            Fault::SwallowCommit => self
                .lasting
                .swallow_commits(&self.processes[..PROCESSES], &self.stores[0])?,
            Fault::LoseConnections => self.lasting.lose_connections(&self.processes[..PROCESSES])?,
            Fault::StayFrozen => self.lasting.stay_frozen(&mut self.processes[..PROCESSES])?,
            Fault::CutPower => self.cut_power(one / PROCESSES, duration, crash)?,
            Fault::Split => self.split(one, duration, crash, rng)?,
            Fault::StepClock => self.step_clock(one, duration, crash, rng)?,
        }
        Ok(true)
    }

    /// Otherwise, a fault could follow the last one so soon that it hits no work.
    fn wait_for_progress(&self) -> Result<(), BoxError> {
        let count = || (self.lasting.read_finished)().map(|finished| finished.len());
        let before = count()?;
        let has_grown = happens_within(PATIENCE, || {
            // On SQLite, each look takes the write lock.
            sleep(Duration::from_secs(1));
            count().is_ok_and(|now| now > before)
        });
        has_grown.then_some(()).ok_or("no effect is committed any more".into())
    }

    /// With `crash`, the processes of the service lose power too. On SQLite, they always do.
    fn cut_power(&mut self, service: usize, delay: Duration, crash: bool) -> Result<(), BoxError> {
        self.wait_for_progress()?;
        sleep(delay);
        let disk = self.machines[service]
            .disk()
            .ok_or("the store has no disk of its own")?;
        let server = self.stores[service].single_server();
        let count = if crash || server.is_none() { PROCESSES } else { 0 };
        let victims = &mut self.processes[service * PROCESSES..][..count];
        victims.iter_mut().try_for_each(Process::kill)?;
        match server {
            Some(server) => disk.cut_power_of(server),
            None => self.operators[service].cut_power(disk)?,
        }
        Ok(victims.iter_mut().try_for_each(Process::start_again)?)
    }

    /// Cuts off the host of the first store's primary, or else that of a process. With `crash`, that process is replaced
    /// in the middle.
    fn split(&mut self, process: usize, duration: Duration, crash: bool, rng: &mut Rng) -> Result<(), BoxError> {
        self.wait_for_progress()?;
        let network = self.network.ok_or("the test has no network of its own")?;
        let host = host_of_primary(&self.stores[0]).unwrap_or(Host::ALL[process % PROCESSES]);
        if rng.u8(..4) > 0 {
            self.activate_process_on(host)?;
        }
        let split = Split::begin(network, host, &mut self.stores);
        split.last(Duration::ZERO);
        if crash {
            self.processes[process].kill_and_restart()?;
        }
        split.last(duration);
        split.heal(&self.stores);
        self.broker.wait_until_joined();
        Ok(())
    }

    /// An ordered group has one active consumer. A split is worst if that one is cut off.
    fn activate_process_on(&mut self, host: Host) -> Result<(), BoxError> {
        let others = (0..PROCESSES).filter(|&process| Host::ALL[process] != host);
        for other in others.clone() {
            self.processes[other].leave()?;
            self.processes[other].wait_until_gone()?;
        }
        self.wait_for_progress()?;
        for other in others {
            self.processes[other].start_again()?;
        }
        self.wait_for_progress()
    }

    /// Moves the clock of a process's store. With `crash`, the process leaves its leases behind at a wrong time.
    fn step_clock(&mut self, process: usize, duration: Duration, crash: bool, rng: &mut Rng) -> Result<(), BoxError> {
        let service = process / PROCESSES;
        let clock = self.machines[service]
            .clock()
            .ok_or("the store has no clock of its own")?;
        let step = clock::choose_step(rng);
        for direction in [-1, 1] {
            self.wait_for_progress()?;
            let seconds = direction * i64::try_from(step.as_secs())?;
            tracing::info!(seconds, "the clock is wrong");
            clock.set_ahead(seconds);
            sleep(duration);
            // Leases from a clock that is ahead last longer by the step, and the test does not wait for a long one.
            let leases_end_in_time = seconds < 0 || step <= clock::SHORT_STEP;
            if crash && leases_end_in_time {
                self.processes[process].kill_and_restart()?;
            }
            clock.set_ahead(0);
        }
        tracing::info!("the clock is right again");
        if step > clock::SHORT_STEP {
            sleep(clock::NOTICE_OF_STEP);
            self.operators[service].recover_from_step()?;
        }
        Ok(())
    }

    fn lose_offsets(&mut self, crash: bool) -> Result<(), BoxError> {
        // On a slow machine, the consumers might otherwise never have an offset to lose.
        self.losses.wait_for_new_effect(0)?;
        self.rewind(crash)
    }

    /// Moves all subscriptions to the start of their logs. Stops the processes for that, because Kafka only deletes a group
    /// without members, and JetStream's consumers end with their durable consumer.
    pub(crate) fn rewind(&mut self, crash: bool) -> Result<(), BoxError> {
        if crash {
            self.processes.iter_mut().try_for_each(Process::kill)?;
        } else {
            self.processes.iter_mut().try_for_each(Process::leave)?;
            self.processes.iter_mut().try_for_each(Process::wait_until_gone)?;
        }
        Handle::current().block_on(insist(async || {
            let client = broker::connect(self.broker_kind, &self.broker.url()).await?;
            client.lose_offsets(&self.groups).await
        }))?;
        Ok(self.processes.iter_mut().try_for_each(Process::start_again)?)
    }
}

/// Waits for the first crash, and a moment for the others. Then replaces all processes.
fn crash_in_handlers(victims: &mut [Process]) -> Result<(), BoxError> {
    victims.iter_mut().try_for_each(Process::ask_for_crash)?;
    let has_crashed = happens_within(PATIENCE, || victims.iter_mut().any(Process::has_ended));
    happens_within(Duration::from_secs(3), || victims.iter_mut().all(Process::has_ended));
    victims.iter_mut().try_for_each(Process::kill_and_restart)?;
    has_crashed.then_some(()).ok_or("no handler runs any more".into())
}

/// Lets each proxy drop the answer to its next commit. Returns whether any of them has seen one in time.
fn drop_answers(proxies: &[Proxy], commit: &'static [u8]) -> bool {
    thread::scope(|scope| {
        let drop_answer = |proxy: Proxy| scope.spawn(move || proxy.drop_answer_to(commit, Duration::from_secs(3)));
        let threads: Vec<_> = proxies.iter().cloned().map(drop_answer).collect();
        threads.into_iter().any(|thread| thread.join().unwrap_or(false))
    })
}

/// Cuts connections after a moment of silence, so that some data is lost.
fn cut(proxies: &[Proxy]) {
    in_silence(proxies, || {
        sleep(Duration::from_millis(300));
        proxies.iter().for_each(Proxy::cut);
    });
}

fn in_silence(proxies: &[Proxy], during: impl FnOnce()) {
    for proxy in proxies {
        proxy.silence(true);
    }
    during();
    for proxy in proxies {
        proxy.silence(false);
    }
}
