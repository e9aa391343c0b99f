//! One run of the test, from starting the servers to the verdict.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use clap::ValueEnum;
use fastrand::Rng;
use futures_util::future::try_join_all;
use inbox::{BoxError, MessageId};
use inbox_test_servers::Network;
use tokio::runtime::Handle;

use crate::arguments::{Arguments, Fault, name};
use crate::check::{Violation, check, check_chain};
use crate::database::Database;
use crate::failure_handler::CANCELED;
use crate::faults::System;
use crate::lasting::{FreezeRequest, LastingFaults, ReadFinished};
use crate::ledger::{Ledger, Settings, inboxes};
use crate::losses::Losses;
use crate::operator::{Operator, Service};
use crate::process::Process;
use crate::topology::Topology;
use crate::traffic::Traffic;
use crate::wait::insist;
use crate::workload::{Group, PROCESSES, id_of};
use crate::{broker, journal, timers};

/// The number of violations per group whose history is printed.
const EXPLAINED: usize = 3;

pub(crate) async fn run<S: Ledger>(arguments: &Arguments) -> Result<ExitCode, BoxError> {
    arguments.validate()?;
    let network = arguments.wants(Fault::Split).then(Network::enter).transpose()?;
    let seed = arguments.seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    println!(
        "{}{} with {}, seed {seed}",
        if arguments.chain { "a chain on " } else { "" },
        name(&arguments.store),
        name(&arguments.broker)
    );
    let folder = tempfile::Builder::new().prefix("inbox-fault-test-").tempdir()?;
    let journal = arguments
        .journal
        .clone()
        .unwrap_or_else(|| folder.path().join("journal"));
    std::fs::write(&journal, "")?;
    journal::attach(&journal)?;
    let (system, traffic) = start::<S>(arguments, network, folder.path(), &journal).await?;
    let may_expire = system.broker.remembers_acks() && purges_what_the_broker_has_deleted(arguments);
    let violations = tokio::select! {
        violations = test(arguments, Rng::with_seed(seed), system, &traffic, &journal) => violations,
        never = traffic.operate(may_expire) => never,
        error = async { traffic.shards(arguments.groups()[0]).await[0].hold_snapshot().await }, if arguments.snapshot => Err(error),
    };
    match violations {
        Ok(0) => {
            println!("no violation");
            return Ok(ExitCode::SUCCESS);
        }
        Ok(count) => println!("{count} violations with --seed {seed}"),
        Err(error) => println!("the test could not finish with --seed {seed}: {error}"),
    }
    if arguments.journal.is_none() {
        let _ = folder.keep();
    }
    println!("the journal is {}", journal.display());
    Ok(ExitCode::FAILURE)
}

/// Otherwise, the broker keeps all messages, so that they can be read again.
fn purges_what_the_broker_has_deleted(arguments: &Arguments) -> bool {
    !arguments.loses_commits() && arguments.retention(0).is_none()
}

async fn start<S: Ledger>(
    arguments: &Arguments,
    network: Option<Network>,
    folder: &Path,
    journal: &Path,
) -> Result<(System, Traffic<S>), BoxError> {
    let groups = arguments.groups();
    let broker = broker::Servers::start(arguments.broker);
    let client = insist(async || broker::connect(arguments.broker, &broker.url()).await).await?;
    insist(async || client.set_up(&groups).await).await?;

    let mut machines = Vec::new();
    let mut stores = Vec::new();
    let mut databases = Vec::new();
    let mut operators: Vec<Box<dyn Operator>> = Vec::new();
    let mut processes = Vec::new();
    for service in 0..=groups[1].service() {
        let (store, machine) = Topology::start(arguments, network, &folder.join(format!("store-{service}")))?;
        let database = Database::<S>::set_up(store.url(0)).await?;
        if let Some(disk) = machine.disk().filter(|_| arguments.no_syncs) {
            // Without its setup, the store would refuse to work, instead of losing effects.
            disk.sync();
        }
        for _ in 0..PROCESSES {
            let process = Process::start(processes.len(), &store, &machine, &broker, network.is_some(), journal)?;
            processes.push(process);
        }
        let all_groups = groups.into_iter().chain([Group::Timers]);
        operators.push(Box::new(Service {
            groups: all_groups.filter(|group| group.service() == service).collect(),
            database: database.clone(),
        }));
        stores.push(store);
        machines.push(machine);
        databases.push(database);
    }
    let slots = databases[0].shards().await.iter().filter_map(S::key_in_slot).collect();
    let system = System {
        processes,
        stores,
        machines,
        operators,
        network,
        broker,
        slots,
        broker_kind: arguments.broker,
        groups,
        losses: Losses::default(),
        lasting: LastingFaults {
            read_finished: reading(groups[0], databases[0].clone()),
            freeze: FreezeRequest::beside(journal),
        },
    };
    let traffic = Traffic::new(arguments, databases, client, &system.losses);
    Ok((system, traffic))
}

fn reading<S: Ledger>(group: Group, database: Database<S>) -> ReadFinished {
    Box::new(move || {
        let read = async || {
            let shards = database.shards().await;
            try_join_all(shards.iter().map(|shard| shard.effects(group))).await
        };
        let effects = Handle::current().block_on(insist(read))?;
        Ok(effects.into_iter().flatten().map(|(number, _)| number).collect())
    })
}

/// Injects faults while it publishes, and checks the result. Returns the number of violations.
async fn test<S: Ledger>(
    arguments: &Arguments,
    mut rng: Rng,
    mut system: System,
    traffic: &Traffic<S>,
    journal: &Path,
) -> Result<usize, BoxError> {
    let (faults, time) = (choose_faults::<S>(arguments, &system)?, arguments.time());
    let rng_of_faults = rng.fork();
    let has_old_records = S::PURGES && purges_what_the_broker_has_deleted(arguments);
    if has_old_records {
        system = make_old_records(system, traffic, &mut rng).await?;
    } else if arguments.loses_commits() {
        // A backup from before the first checkpoint looks like a database that has never had any.
        let end = traffic.open(&mut rng).await?;
        traffic.drain(arguments.groups()[1], end).await?;
    }
    let disturbing = tokio::task::spawn_blocking(move || (system.disturb(faults, time, rng_of_faults), system));
    let end = traffic
        .produce(arguments.rate, rng, || disturbing.is_finished())
        .await?;
    let (counts, mut system) = disturbing.await?;
    for (fault, count) in counts? {
        println!("{count:>7} {}", name(&fault));
    }

    let start = Instant::now();
    let mut passed_over = HashSet::new();
    if arguments.wants(Fault::Split) && journal::asks_for_rewind(&journal::read(journal)?) {
        passed_over = without_effect(arguments, traffic, end).await?;
        system = tokio::task::spawn_blocking(move || system.rewind(false).map(|()| system)).await??;
        let count = passed_over.len();
        println!("the operator rewound the groups, as an error asked; the broker had passed over {count} messages");
    }
    let (mut violations, mut dead_letters) = (0, 0);
    let mut billing = None;
    for group in arguments.groups() {
        let observed = traffic.drain(group, end).await?;
        let mut found = check(&traffic.published(), &observed);
        let arrived_in_order = |number: &i64| arguments.broker.keeps_order() && !passed_over.contains(number);
        found.retain(|number, violation| arrived_in_order(number) || !matches!(violation, Violation::OvertakenBy(_)));
        dead_letters += observed.dead_letters.len();
        if arguments.failure_handlers {
            let canceled = observed.effects.iter().filter(|effect| effect.1 == CANCELED).count();
            println!(
                "in the group {}, the failure handler committed {canceled} effects",
                group.name()
            );
            violations += usize::from(canceled == 0);
        }
        if let Some(billing) = &billing {
            found.extend(check_chain(billing, &observed.effects));
        }
        billing = (group == Group::Billing).then_some(observed);
        report(traffic, group, &found, journal).await?;
        violations += found.len();
        if let Some(log) = system.broker.log().filter(|_| !found.is_empty()) {
            let path = journal.with_extension("broker");
            std::fs::write(&path, log)?;
            println!("the broker's log is {}", path.display());
        }
    }
    let of_timers = timers::check(&traffic.shards(Group::Timers).await[0], timers::period(arguments)).await?;
    for violation in of_timers.iter().take(EXPLAINED) {
        println!("{violation}");
        print_history(journal, violation.split(' ').next().unwrap_or_default())?;
    }
    violations += of_timers.len();
    for (number, process) in system.processes.iter_mut().enumerate() {
        if let Some(status) = process.unexpected_end()? {
            println!("process {number} ended by itself ({status})");
            print_history(journal, &format!("process {number} ended"))?;
            violations += 1;
        }
    }
    let purged = traffic.purged.get();
    if has_old_records {
        let too_early = traffic.purged_too_early().await?;
        if purged == 0 || too_early > 0 {
            println!("{purged} records were purged, {too_early} of them too early");
            violations += 1;
        }
    }
    if arguments.needs_checkpoints() || arguments.wants(Fault::CutPower) || arguments.wants(Fault::Split) {
        println!("{}", journal::checkpoint_reports(&journal::read(journal)?));
    }
    println!(
        "{} messages and {} duplicates; the operator retried {}, purged {purged} and left {dead_letters} dead letters; \
         finished {} s after the faults",
        traffic.published().len(),
        traffic.duplicates.get(),
        traffic.retried.get(),
        start.elapsed().as_secs(),
    );
    Ok(violations)
}

/// Returns the events that still lack an effect in some group when all work has ended.
async fn without_effect<S: Ledger>(
    arguments: &Arguments,
    traffic: &Traffic<S>,
    end: u64,
) -> Result<HashSet<i64>, BoxError> {
    let mut numbers = HashSet::new();
    for group in arguments.groups() {
        let observed = traffic.drain(group, end).await?;
        let mut found = check(&traffic.published(), &observed);
        found.retain(|_, violation| *violation == Violation::Missing);
        numbers.extend(found.into_keys());
    }
    Ok(numbers)
}

fn choose_faults<S: Ledger>(arguments: &Arguments, system: &System) -> Result<Vec<Fault>, BoxError> {
    if arguments.wants(Fault::Restore) && !system.stores[0].allows(Fault::Restore) {
        return Err("a restore needs the store postgres, mysql or redis".into());
    }
    let mut faults = Fault::value_variants().to_vec();
    faults.retain(|fault| system.stores[0].allows(*fault) && arguments.wants(*fault));
    if S::tolerance(Settings::default()).is_none() || !arguments.groups().into_iter().any(Group::may_end_early) {
        faults.retain(|fault| *fault != Fault::CrashInHandler);
    }
    if system.processes[0].to_broker.is_empty() {
        faults.retain(|fault| !matches!(fault, Fault::CutBroker | Fault::SilenceBroker));
    }
    if faults.is_empty() {
        return Err("none of these faults can happen to this store".into());
    }
    Ok(faults)
}

/// Gives even the shortest run something to purge. Otherwise, no message would be safely gone for minutes.
async fn make_old_records<S: Ledger>(
    mut system: System,
    traffic: &Traffic<S>,
    rng: &mut Rng,
) -> Result<System, BoxError> {
    let end = traffic.open(rng).await?;
    let stopping = tokio::task::spawn_blocking(move || {
        system.processes.iter_mut().try_for_each(Process::leave)?;
        system.processes.iter_mut().try_for_each(Process::wait_until_gone)?;
        std::io::Result::Ok(system)
    });
    let mut system = stopping.await??;
    traffic.let_a_day_pass(end).await?;
    system.processes.iter_mut().try_for_each(Process::start_again)?;
    Ok(system)
}

/// Prints a group's first violations.
async fn report<S: Ledger>(
    traffic: &Traffic<S>,
    group: Group,
    violations: &BTreeMap<i64, Violation>,
    journal: &Path,
) -> Result<(), BoxError> {
    for (&number, violation) in violations.iter().take(EXPLAINED) {
        let id = id_of(number);
        println!("in the group {}, {id} {violation}", group.name());
        print_history(journal, &id)?;
        if let Violation::OvertakenBy(later) = violation {
            println!("  and the later message:");
            print_history(journal, &id_of(*later))?;
        }
        for inbox in inboxes(&traffic.shards(group).await, group)? {
            if let Some(pending) = inbox.find_pending(MessageId::new(&id)?).await? {
                println!("  the store still has it: {pending:?}");
            }
        }
    }
    Ok(())
}

fn print_history(journal: &Path, subject: &str) -> std::io::Result<()> {
    for line in journal::history(&journal::read(journal)?, subject) {
        println!("    {line}");
    }
    Ok(())
}
