//! [`Truth`]: what has really happened, and the laws. The first two are checked at each ack and each commit.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use inbox_core::MessageId;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::actions::Action;
use crate::alarms::{Alarm, Kind};
use crate::broker::{Entry, Ids};
use crate::excuses::{self, Demand, Excuse, Twin};
use crate::process::is_poison;
use crate::setting::Setting;

/// A program with databases of its own. Both use the same subscription, and the same name for their group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Service {
    Blue,
    Green,
}

/// A service, and one of its shards.
pub type Place = (Service, usize);

#[derive(Debug, Clone, Copy)]
pub struct Effect {
    /// The id under which it has run.
    pub id: MessageId,
    pub serial: usize,
    /// Which run of a handler has written it.
    pub run: usize,
    pub is_reread: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deleter {
    Library,
    Stranger,
}

/// What a database has. A backup has it too.
#[derive(Clone, Default)]
pub struct Contents {
    pub done: BTreeMap<MessageId, Done>,
    /// The partitions in which consumers with checkpoints have been [at rest](Facts::at_rest).
    pub known_partitions: usize,
    /// When they last were.
    pub rested_at: Option<Instant>,
    pub taken_at: Option<Instant>,
    /// The dead letters in doubt that the operator has retried, and that have no effect yet.
    pub retried: BTreeSet<MessageId>,
}

/// A message whose record was committed.
#[derive(Debug, Clone)]
pub struct Done {
    pub at: Instant,
    /// The last rest in the history of its database.
    pub rested_at: Option<Instant>,
    pub has_checkpoints: bool,
    pub effects: Vec<Effect>,
    /// The ids under which it was claimed.
    pub ids: BTreeSet<MessageId>,
    /// Since when consumers with checkpoints have had time to cover it by its record.
    pub settled_at: Option<Instant>,
    pub deleted: Option<(Instant, Deleter)>,
    /// What it was before it got its current record.
    before: Option<Box<Self>>,
}

impl Contents {
    pub fn recorded(&self) -> Vec<MessageId> {
        let recorded = self.done.iter().filter(|(_, done)| done.deleted.is_none());
        recorded.map(|(id, _)| *id).collect()
    }
}

/// A message that was done until a restore.
#[derive(Debug, Clone, Copy)]
pub struct Loss {
    pub at: Instant,
    pub done_at: Instant,
    /// The oldest backup that any shard has gone back to since, and the oldest of its own shard.
    pub backup_at: Instant,
    pub own_backup_at: Instant,
    place: Place,
    /// Whether an earlier restore has lost it too.
    pub is_repeated: bool,
    pub rested_at: Option<Instant>,
    pub known_partitions: usize,
}

/// The last deployment that has changed the source of ids.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IdChange {
    None,
    UnderWay,
    EndedAt(Instant),
}

impl IdChange {
    pub fn ends_after(self, time: Instant) -> bool {
        match self {
            Self::None => false,
            Self::UnderWay => true,
            Self::EndedAt(end) => time <= end,
        }
    }
}

/// An action of the simulator, and the messages that it has taken from the log or has concerned.
pub struct Step {
    pub at: Instant,
    pub action: Action,
    pub entries: Vec<Entry>,
    /// Those that it has touched.
    pub partitions: Range<usize>,
    /// Where it has put the subscription, or the start or the end of the log.
    pub position: Option<u64>,
}

#[derive(Debug, Default, Clone)]
pub struct Tally {
    pub effects: u64,
    /// Acks of finished messages whose records were gone.
    pub skipped: u64,
    pub excused_repeats: u64,
    /// The dead letters in doubt, by the operator's decision.
    pub retried: u64,
    pub discarded: u64,
    /// Each lost message that was not retried counts in one of these four.
    pub repaired: u64,
    errors: u64,
    warnings: u64,
    silent: BTreeMap<Twin, u64>,
    /// The lost messages that the operator's rewind has brought back.
    rewound: u64,
    excuses: BTreeMap<Excuse, u64>,
}

impl Tally {
    pub fn excused_losses(&self) -> u64 {
        self.errors + self.warnings + self.silent.values().sum::<u64>()
    }

    /// Counts the losses and repetitions with this excuse.
    pub fn excused_by(&self, excuse: Excuse) -> u64 {
        self.excuses.get(&excuse).copied().unwrap_or(0)
    }

    pub fn shares(&self) -> String {
        let all = self.repaired + self.retried + self.excused_losses();
        let share = |count: u64| {
            let permille = 1_000 * count / all.max(1);
            format!("{}.{}%", permille / 10, permille % 10)
        };
        let [repaired, retried, errors, warnings, silent] = [
            self.repaired,
            self.retried,
            self.errors,
            self.warnings,
            self.silent.values().sum(),
        ]
        .map(share);
        format!(
            "of {all} missing messages, {repaired} were repaired, {retried} retried by the operator, {errors} in an \
             error, {warnings} in a warning, {silent} silent"
        )
    }

    pub fn add(&mut self, other: &Self) {
        self.effects += other.effects;
        self.skipped += other.skipped;
        self.repaired += other.repaired;
        self.retried += other.retried;
        self.discarded += other.discarded;
        self.excused_repeats += other.excused_repeats;
        self.errors += other.errors;
        self.warnings += other.warnings;
        self.rewound += other.rewound;
        for (twin, count) in &other.silent {
            *self.silent.entry(*twin).or_default() += count;
        }
        for (excuse, count) in &other.excuses {
            *self.excuses.entry(*excuse).or_default() += count;
        }
    }
}

pub struct Verdict {
    pub violation: Option<String>,
    /// The first way in which checkpoints have [failed to help](Facts::failed_to_help).
    pub no_help: Option<String>,
    pub tally: Tally,
    /// Each action, commit, ack and write of a checkpoint, with its time.
    pub trace: Vec<String>,
    history: Vec<String>,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}",
            self.violation
                .as_deref()
                .or(self.no_help.as_deref())
                .unwrap_or("no violation")
        )?;
        let is_verbose = std::env::var_os("INBOX_TEST_TRACE").is_some();
        (if is_verbose { &self.trace } else { &self.history })
            .iter()
            .try_for_each(|line| writeln!(f, "  {line}"))
    }
}

#[derive(Clone)]
pub struct Truth(Arc<Mutex<Facts>>);

pub struct Facts {
    pub setting: Setting,
    /// A scripted test judges repetitions itself, because the excuses do not know its steps.
    pub judges_effects: bool,
    began_at: Instant,
    pub steps: Vec<Step>,
    /// By their serials.
    pub entries: Vec<Entry>,
    pub published_at: Vec<Instant>,
    /// The entry for each id that any source gives.
    pub ids: BTreeMap<MessageId, Entry>,
    pub id_change: IdChange,
    databases: BTreeMap<Place, Contents>,
    /// When a service has first and last acknowledged an entry.
    pub acks: BTreeMap<(Service, usize), (Instant, Instant)>,
    pub losses: BTreeMap<(Service, MessageId), Loss>,
    /// When a purge of the library has deleted anything.
    pub purges: Vec<Instant>,
    /// When a consumer with checkpoints has started without another one beside it.
    pub lone_starts: Vec<Instant>,
    /// Whether the store deletes records after a retention, as Redis can.
    pub records_expire: bool,
    /// The partition that the final checks have rewound, possibly to before the start of the subscription.
    pub rewound_at_the_end: Option<usize>,
    /// The entries that have run although their message was done.
    pub lost_repeats: BTreeSet<(Service, usize)>,
    /// Ids whose record a restore has lost, while the message kept its record under another id.
    lost_second_records: BTreeSet<(Service, MessageId)>,
    pub alarms: Vec<Alarm>,
    /// The lost entries of which the consumers need not have said anything.
    unreportable: BTreeSet<usize>,
    /// For each run of a handler, whether it was committed, and whether its follow-up was published.
    runs: Vec<(bool, bool)>,
    /// The last effect of each ordering key.
    last_serials: BTreeMap<(usize, usize), usize>,
    verdict: Verdict,
}

impl Truth {
    pub fn new(setting: Setting) -> Self {
        Self(Arc::new(Mutex::new(Facts {
            setting,
            judges_effects: true,
            began_at: Instant::now(),
            steps: Vec::new(),
            entries: Vec::new(),
            published_at: Vec::new(),
            ids: BTreeMap::new(),
            id_change: IdChange::None,
            databases: BTreeMap::new(),
            acks: BTreeMap::new(),
            losses: BTreeMap::new(),
            purges: Vec::new(),
            lone_starts: Vec::new(),
            records_expire: false,
            rewound_at_the_end: None,
            lost_repeats: BTreeSet::new(),
            lost_second_records: BTreeSet::new(),
            alarms: Vec::new(),
            unreportable: BTreeSet::new(),
            runs: Vec::new(),
            last_serials: BTreeMap::new(),
            verdict: Verdict {
                violation: None,
                no_help: None,
                tally: Tally::default(),
                trace: Vec::new(),
                history: vec![format!("{setting:?}")],
            },
        })))
    }

    pub fn lock(&self) -> MutexGuard<'_, Facts> {
        self.0.lock()
    }
}

/// What the parts of the world tell.
impl Facts {
    pub fn contents(&mut self, place: Place) -> &mut Contents {
        let contents = self.databases.entry(place).or_default();
        contents.taken_at = Some(Instant::now());
        contents
    }

    pub fn acted(&mut self, action: Action, entries: Vec<Entry>, details: &str) {
        self.tell(&format!("{action:?} {details}"));
        self.steps.push(Step {
            at: Instant::now(),
            action,
            entries,
            partitions: 0..usize::MAX,
            position: None,
        });
    }

    /// Notes an action that has touched only these partitions.
    pub fn acted_in(&mut self, action: Action, partitions: Range<usize>) {
        self.acted(action, Vec::new(), &format!("in {partitions:?}"));
        self.steps.last_mut().unwrap().partitions = partitions;
    }

    /// Notes an action at one position.
    pub fn acted_at(&mut self, action: Action, partition: usize, position: u64, entries: Vec<Entry>) {
        let details = format!("at {partition}/{position}, taking {}", entries.len());
        self.acted(action, entries, &details);
        let step = self.steps.last_mut().unwrap();
        step.partitions = partition..partition + 1;
        step.position = Some(position);
    }

    pub fn published(&mut self, entry: Entry) {
        self.entries.push(entry);
        self.published_at.push(Instant::now());
        self.ids
            .extend([Ids::First, Ids::Second].map(|ids| (entry.id_with(ids), entry)));
    }

    /// An operator has given a shard the record of a message that moves there.
    pub fn copied(&mut self, place: Place, id: MessageId) {
        let original = self
            .done(place.0, id)
            .min_by_key(|done| done.deleted.is_some())
            .cloned();
        self.contents(place).done.extend(original.map(|done| (id, done)));
    }

    /// The operator has retried or discarded a dead letter in doubt.
    pub fn decided(&mut self, place: Place, id: MessageId, is_retried: bool) {
        self.trace(&format!(
            "    the operator decides on {:?}: retry {is_retried}",
            self.ids.get(&id)
        ));
        self.verdict.tally.discarded += u64::from(!is_retried);
        self.contents(place).retried.extend(is_retried.then_some(id));
    }

    pub fn runs(&self) -> usize {
        self.runs.len()
    }

    pub fn next_run(&mut self) -> usize {
        self.runs.push((false, false));
        self.runs.len() - 1
    }

    pub fn restored(&mut self, place: Place, backup: Contents) {
        let now = self.contents(place).clone();
        for (id, done) in now.done.iter().filter(|(id, _)| !backup.done.contains_key(id)) {
            let loss = Loss {
                at: Instant::now(),
                done_at: done.at,
                backup_at: backup.taken_at.unwrap(),
                own_backup_at: backup.taken_at.unwrap(),
                place,
                is_repeated: self.losses.contains_key(&(place.0, *id)),
                rested_at: backup.rested_at,
                known_partitions: backup.known_partitions,
            };
            self.losses.insert((place.0, *id), loss);
        }
        for (id, kept) in &backup.done {
            let lost = now
                .done
                .get(id)
                .into_iter()
                .flat_map(|done| done.ids.difference(&kept.ids));
            self.lost_second_records.extend(lost.map(|id| (place.0, *id)));
        }
        // A later restore also undoes what the consumers have learned of an earlier one.
        for loss in self
            .losses
            .iter_mut()
            .filter(|((service, _), _)| *service == place.0)
            .map(|(_, loss)| loss)
        {
            loss.backup_at = loss.backup_at.min(backup.taken_at.unwrap());
            if loss.place == place {
                loss.own_backup_at = loss.own_backup_at.min(backup.taken_at.unwrap());
            }
            loss.rested_at = loss.rested_at.min(backup.rested_at);
            loss.known_partitions = loss.known_partitions.min(backup.known_partitions);
        }
        self.databases.insert(place, backup);
    }

    pub fn deleted(&mut self, place: Place, id: MessageId, deleter: Deleter) {
        self.contents(place).done.get_mut(&id).unwrap().deleted = Some((Instant::now(), deleter));
    }

    /// Consumers with checkpoints have had nothing to do for a while, in so many partitions.
    pub fn at_rest(&mut self, service: Service, partitions: usize) {
        let (entries, now) = (&self.entries, Instant::now());
        let is_read: BTreeSet<_> = entries
            .iter()
            .filter(|one| one.partition < partitions)
            .map(Entry::id)
            .collect();
        for (_, contents) in self.databases.iter_mut().filter(|(place, _)| place.0 == service) {
            contents.rested_at = Some(now);
            contents.known_partitions = contents.known_partitions.max(partitions);
            let recorded = contents
                .done
                .iter_mut()
                .filter(|(id, done)| done.deleted.is_none() && is_read.contains(id));
            recorded.for_each(|(_, done)| _ = done.settled_at.get_or_insert(now));
        }
    }

    /// A healthy service raises no alert.
    pub fn alarmed(&mut self, kind: Kind, place: Option<(usize, Range<u64>)>) {
        if kind == Kind::Missing && self.steps.iter().all(|step| step.action.is_healthy()) {
            self.violate("an alert of a healthy service", &place);
        }
        // A late duplicate can look like a lost message, and downtime can outlast the records of unacked deliveries.
        let is_ordinary = |step: &Step| match step.action {
            Action::PublishLate => false,
            Action::Stop | Action::Crash | Action::Storm => !self.records_expire,
            // A consumer that does not know the retention writes a canary once a minute, which is too rarely for ours.
            Action::Purge => self.setting.retention.is_some(),
            action => action.is_healthy(),
        };
        let is_rewound = (place.as_ref()).is_some_and(|(partition, _)| Some(*partition) == self.rewound_at_the_end);
        if kind == Kind::InDoubt && !is_rewound && self.judges_effects && self.steps.iter().all(is_ordinary) {
            self.violate("a dead letter on an ordinary day", &place);
        }
        let at = Instant::now();
        self.alarms.push(Alarm { at, kind, place });
    }

    fn was_logged(&self, kind: Kind, since: Instant, entry: Entry) -> bool {
        let mut alarms = self
            .alarms
            .iter()
            .filter(|alarm| alarm.kind == kind && since <= alarm.at);
        alarms.any(|alarm| alarm.names(entry.partition, entry.position))
    }

    pub fn wrote(&mut self, place: Place, name: &str, text: Option<&str>) {
        let text = text.filter(|_| name.starts_with("state/log/"));
        let row = text.map(|text| serde_json::from_str::<inbox_core::Checkpoint>(text).unwrap());
        if let Some(broken) = row.as_ref().and_then(inbox_core::Checkpoint::broken_invariant) {
            self.violate("a checkpoint breaks an invariant", broken);
        }
        let row = row.filter(|_| std::env::var_os("INBOX_TEST_TRACE").is_some());
        self.trace(&format!(
            "    {place:?} writes {}",
            row.map_or(name.into(), |row| describe(&row))
        ));
    }

    pub fn tell(&mut self, line: &str) {
        if self.verdict.violation.is_none() {
            self.trace(line);
            self.verdict.history.extend(self.verdict.trace.last().cloned());
        }
    }

    fn trace(&mut self, line: &str) {
        if self.verdict.violation.is_none() {
            let time = self.began_at.elapsed().as_secs_f64();
            self.verdict.trace.push(format!("{time:7.3} {line}"));
        }
    }

    pub fn violate(&mut self, law: &str, details: impl fmt::Debug) {
        self.tell(&format!("VIOLATION: {details:?}"));
        self.verdict.violation.get_or_insert_with(|| law.into());
    }

    /// Notes that checkpoints have done no better than [`Off`](inbox_consumer::Checkpointing::Off). The run goes on,
    /// because they could still do harm.
    pub fn failed_to_help(&mut self, how: &str, details: impl fmt::Debug) {
        if self.verdict.no_help.is_none() {
            self.tell(&format!("NO HELP: {details:?}"));
            self.verdict.no_help = Some(how.into());
        }
    }

    pub const fn has_violation(&self) -> bool {
        self.verdict.violation.is_some()
    }

    pub fn take_verdict(&mut self) -> Verdict {
        let empty = Verdict {
            violation: Some("the run has ended".into()),
            no_help: None,
            tally: Tally::default(),
            trace: Vec::new(),
            history: Vec::new(),
        };
        std::mem::replace(&mut self.verdict, empty)
    }
}

/// The laws.
impl Facts {
    pub fn done(&self, service: Service, id: MessageId) -> impl Iterator<Item = &Done> {
        let databases = self.databases.iter().filter(move |(place, _)| place.0 == service);
        databases.filter_map(move |(_, contents)| contents.done.get(&id))
    }

    pub fn is_done(&self, service: Service, entry: Entry) -> bool {
        self.done(service, entry.id()).next().is_some()
    }

    /// No false skip: an acknowledged message is done, unless a restore has just lost it.
    pub fn acked(&mut self, service: Service, entry: Entry, delivered_at: Instant) {
        self.trace(&format!(
            "    {service:?} acks m{} at {}/{}",
            entry.order, entry.partition, entry.position
        ));
        let now = Instant::now();
        self.acks.entry((service, entry.serial)).or_insert((now, now)).1 = now;
        let was_just_lost = self
            .losses
            .get(&(service, entry.id()))
            .is_some_and(|loss| delivered_at <= loss.at || self.has_undone_move(*loss));
        let is_skipped = self.done(service, entry.id()).all(|done| done.deleted.is_some());
        if self.is_done(service, entry) {
            self.verdict.tally.skipped += u64::from(is_skipped);
        } else if !was_just_lost {
            self.violate("a false skip", (service, entry));
        }
    }

    pub fn committed(&mut self, place: Place, claimed: &[MessageId], effects: &[Effect], has_checkpoints: bool) {
        let now = Instant::now();
        for effect in effects {
            let entry = self.entries[effect.serial];
            self.trace(&format!("    {place:?} commits m{} {effect:?}", entry.order));
            self.runs[effect.run].0 = true;
            self.verdict.tally.effects += 1;
            if self.contents(place).retried.remove(&effect.id) {
                self.verdict.tally.retried += 1;
                // Like a broker's redelivery, the operator's retry need not be the first run.
                if self.done(place.0, entry.id()).any(|done| !done.effects.is_empty()) {
                    self.lost_repeats.insert((place.0, entry.serial));
                }
            } else if self.judges_effects {
                self.check_effect(place.0, entry, *effect, has_checkpoints);
            }
        }
        let rested_at = self.contents(place).rested_at;
        // Canaries and the seal are no messages.
        let messages = claimed.iter().filter_map(|id| Some((self.ids.get(id)?.id(), *id)));
        for (id, claimed_id) in messages.collect::<Vec<_>>() {
            let done = self.contents(place).done.entry(id).or_insert(Done {
                at: now,
                rested_at,
                has_checkpoints,
                effects: Vec::new(),
                ids: BTreeSet::new(),
                settled_at: None,
                deleted: None,
                before: None,
            });
            done.renew(now, has_checkpoints);
            done.rested_at = rested_at;
            done.ids.insert(claimed_id);
        }
        for effect in effects {
            let id = self.entries[effect.serial].id();
            self.contents(place)
                .done
                .get_mut(&id)
                .into_iter()
                .for_each(|done| done.effects.push(*effect));
        }
    }

    /// No false rerun, and each replay is skipped.
    fn check_effect(&mut self, service: Service, entry: Entry, effect: Effect, has_checkpoints: bool) {
        let earlier = self.done(service, entry.id()).filter(|done| !done.effects.is_empty());
        // The store may have taken the message over before its effect.
        let earlier = earlier.map(|done| {
            done.before
                .as_deref()
                .filter(|_| done.deleted.is_none())
                .unwrap_or(done)
        });
        let earlier = earlier.max_by_key(|done| done.at).cloned();
        let has_checkpoints = has_checkpoints
            && self
                .done(service, entry.id())
                .all(|done| done.deleted.is_some() || done.has_checkpoints);
        let was_lost = self.losses.contains_key(&(service, entry.id()));
        // The broker delivered the message under both ids, and this run replaces the one that a restore lost.
        // `lost_repeats` misses that case if either delivery was still pending, and so had no effect yet.
        let replaces_lost_record = self.lost_second_records.remove(&(service, effect.id));
        let (excuse, law) = match &earlier {
            None if effect.is_reread && replaces_lost_record && !was_lost => return,
            Some(_) if effect.is_reread && replaces_lost_record => (Some(Excuse::OtherIds), "a false rerun"),
            Some(earlier) if effect.is_reread => (excuses::for_rerun(self, service, entry, earlier), "a false rerun"),
            Some(earlier) => (
                excuses::for_repeat(self, service, entry, effect.id, earlier, has_checkpoints),
                "a replay was not skipped",
            ),
            None if effect.is_reread && !was_lost => (
                excuses::for_adoption(self, service, entry),
                "a rerun of what was not lost",
            ),
            None => {
                let is_rewound = self.steps.iter().any(|step| step.action == Action::Rewind);
                self.verdict.tally.repaired += u64::from(effect.is_reread && !is_rewound);
                self.verdict.tally.rewound += u64::from(was_lost && is_rewound);
                return self.check_order(entry);
            }
        };
        match excuse {
            Some(excuse) if earlier.is_some() && !self.has_warned_of_repeat(entry, excuse) => {
                self.failed_to_help("a repetition without a warning", (entry, excuse));
            }
            Some(excuse) => {
                self.lost_repeats.insert((service, entry.serial));
                self.verdict.tally.excused_repeats += 1;
                *self.verdict.tally.excuses.entry(excuse).or_default() += 1;
            }
            None if effect.is_reread => self.violate(law, (service, entry, earlier.map(|done| self.describe(&done)))),
            None => {
                self.lost_repeats.insert((service, entry.serial));
                self.failed_to_help(law, (service, entry, earlier.map(|done| self.describe(&done))));
            }
        }
    }

    /// Checkpoints must not hide the warning of a consumer without them, and the runbook's rewind repeats nothing in silence.
    fn has_warned_of_repeat(&self, entry: Entry, excuse: Excuse) -> bool {
        let last = self.steps.iter().rfind(|step| step.action != Action::Rest);
        let is_rewound = last.is_some_and(|step| step.action == Action::Rewind);
        let has_logged = |kind| self.alarms.iter().any(|alarm| alarm.kind == kind);
        match excuse {
            Excuse::Operator => true,
            Excuse::OtherName => self.setting.retention.is_none() || has_logged(Kind::OldMessage),
            // The error that has asked for the rewind says that it repeats messages whose records were purged.
            _ if is_rewound => has_logged(Kind::Missing) || self.was_logged(Kind::InDoubt, self.began_at, entry),
            _ => true,
        }
    }

    fn check_order(&mut self, entry: Entry) {
        let is_undisturbed = self.setting.is_ordered && self.steps.iter().all(|step| step.action.keeps_order());
        let last = self.last_serials.entry((entry.partition, entry.order % 2)).or_default();
        // A poison message runs only after an operator has retried it, and its place in the order is not checked.
        if is_undisturbed && !is_poison(entry.order) && std::mem::replace(last, entry.serial) > entry.serial {
            self.violate("a message has overtaken one of its key", entry);
        }
    }

    pub fn relayed(&mut self, run: usize) {
        self.trace(&format!("    the follow-up of run {run} is published"));
        self.runs[run].1 = true;
        if !self.runs[run].0 {
            self.violate("a follow-up of a transaction that was rolled back", run);
        }
    }

    /// No silent loss, and each restore is repaired. Call this once all has settled.
    pub fn check_losses(&mut self, service: Service, is_read: impl Fn(Entry) -> bool) {
        let acked = self
            .entries
            .iter()
            .filter(|entry| self.acks.contains_key(&(service, entry.serial)));
        for entry in acked
            .copied()
            .filter(|entry| !self.is_done(service, *entry))
            .collect::<Vec<_>>()
        {
            let Some(&loss) = self.losses.get(&(service, entry.id())) else {
                return self.violate("a false skip", entry);
            };
            let Some((excuse, demand)) = excuses::for_loss(self, entry, loss, is_read(entry)) else {
                return self.failed_to_help("a restore was not repaired", entry);
            };
            if let Demand::Nothing(_) = demand {
                self.unreportable.insert(entry.serial);
            }
            let is_group_error =
                |alarm: &Alarm| alarm.kind == Kind::Missing && alarm.place.is_none() && loss.at <= alarm.at;
            // If a second copy has run since, and was lost too, the new report names the position of that copy.
            let since = loss.done_at.min(self.acks[&(service, entry.serial)].1);
            let is_error = self.was_logged(Kind::Missing, since, entry)
                || (demand == Demand::Nothing(Twin::Assumed) && self.alarms.iter().any(is_group_error));
            let is_warning = self.was_logged(Kind::Passed, since, entry);
            let tally = &mut self.verdict.tally;
            *tally.excuses.entry(excuse).or_default() += 1;
            match demand {
                _ if is_error => tally.errors += 1,
                Demand::Warning | Demand::Nothing(_) if is_warning => tally.warnings += 1,
                Demand::Nothing(twin) => *tally.silent.entry(twin).or_default() += 1,
                Demand::Warning | Demand::Error => self.failed_to_help("a silent loss", (entry, excuse)),
            }
        }
    }

    /// After the runbook's rewind, no lost message is missing among those that the broker would deliver.
    pub fn check_repair(&mut self, service: Service, deliverable: &[Entry]) {
        for entry in deliverable {
            let was_lost =
                self.losses.contains_key(&(service, entry.id())) && self.acks.contains_key(&(service, entry.serial));
            if was_lost && !self.is_done(service, *entry) && !self.unreportable.contains(&entry.serial) {
                self.failed_to_help("the runbook has not brought a message back", entry);
            }
        }
    }

    /// Each message that is done has an effect, and the follow-up of one is published. Call this when nothing is pending.
    pub fn check_effects(&mut self, service: Service) {
        // A restore then separates a copied record from its effect.
        if self.steps.iter().any(|step| step.action == Action::MoveShards) && !self.losses.is_empty() {
            return;
        }
        for entry in self.entries.clone() {
            let effects: Vec<Effect> = self
                .done(service, entry.id())
                .flat_map(|done| done.effects.clone())
                .collect();
            if self.is_done(service, entry) && effects.is_empty() {
                self.violate("a message has a record, but no effect", entry);
            } else if self.setting.has_outbox && !effects.is_empty() && !effects.iter().any(|one| self.runs[one.run].1)
            {
                self.violate("a follow-up was not published", entry);
            }
        }
    }

    fn describe(&self, done: &Done) -> String {
        let time = |at: Instant| (at - self.began_at).as_secs_f32();
        let (settled, deleted) = (done.settled_at.map(time), done.deleted.map(|(at, by)| (time(at), by)));
        format!(
            "done at {}, settled at {settled:?}, record deleted at {deleted:?}",
            time(done.at)
        )
    }
}

impl Done {
    /// It has a new record.
    fn renew(&mut self, now: Instant, has_checkpoints: bool) {
        self.before = self.deleted.map(|_| Box::new(self.clone()));
        (self.at, self.has_checkpoints) = (now, has_checkpoints);
        (self.settled_at, self.deleted) = (None, None);
    }
}

/// Leaves out what is random.
fn describe(row: &inbox_core::Checkpoint) -> String {
    let (evidence, unsurveyed) = (&row.evidence, row.unsurveyed.as_ref().map(|left| &left.positions));
    let anchors: Vec<_> = evidence
        .earlier_anchors
        .iter()
        .chain(&row.anchor)
        .map(|one| one.position)
        .collect();
    format!(
        "{}/{} {}: next {}, reread from {}, finished {:?}, passed {:?}, unsurveyed {unsurveyed:?}, anchors {anchors:?}, acked {:?}, \
         numbers up to {:?}, left out {:?}, {:?}",
        row.subscription,
        row.partition,
        row.state(),
        row.next,
        row.reread_from,
        row.finished,
        row.passed,
        evidence.acked,
        evidence.numbers.last(),
        row.left_out,
        evidence.unexplained,
    )
}
