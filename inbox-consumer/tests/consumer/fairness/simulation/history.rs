//! [`History`]: the jobs and processes that a seed stands for.

use std::time::Duration;

use inbox_core::Priority;
use inbox_test_support::Random;

use crate::timers::SECOND;

/// Quick enough to make a consumer read ahead.
const QUICK: Duration = Duration::from_millis(10);
const MEDIUM: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_millis(400);
pub(super) const SLOWEST: Duration = Duration::from_secs(3);

/// The time between two starts under the rate limit.
pub(super) const RATE_PERIOD: Duration = Duration::from_millis(400);

/// The number of tenants in a crowd, which exceeds what a process can see at once.
const CROWD: usize = 80;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    /// Has one limited route for all mails, and no route for exports.
    Old,
    /// Limits newsletters, but not resets.
    New,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Limit {
    None,
    Concurrency(usize),
    Rate,
}

/// A route of one version.
#[derive(Debug, Clone, Copy)]
pub(super) struct RouteSpec {
    pub(super) pattern: &'static str,
    pub(super) limit: Limit,
}

impl RouteSpec {
    pub(super) fn matches(self, subject: &str) -> bool {
        subject.starts_with(self.pattern.trim_end_matches('>'))
    }
}

#[derive(Debug, Clone)]
pub(super) struct JobSpec {
    pub(super) enqueued_at: Duration,
    pub(super) delay: Duration,
    pub(super) subject: &'static str,
    /// Empty for a job without a tenant.
    pub(super) tenant: String,
    pub(super) priority: Priority,
    pub(super) duration: Duration,
    /// Whether the first attempt fails at once.
    pub(super) is_flaky: bool,
    /// Whether a new job takes this one's place when it ends, for as long as processes come and go.
    pub(super) recurs: bool,
}

impl JobSpec {
    fn new(enqueued_at: Duration, subject: &'static str, tenant: &str, duration: Duration) -> Self {
        Self {
            enqueued_at,
            delay: Duration::ZERO,
            subject,
            tenant: tenant.into(),
            priority: Priority::Normal,
            duration,
            is_flaky: false,
            recurs: false,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum End {
    Shutdown(Duration),
    Crash(Duration),
    /// The process shuts down once it has started so many jobs.
    AfterJobs(usize),
    Never,
}

/// The processes that one machine runs, one after another.
pub(super) type Lives = Vec<(Version, End)>;

/// A kind of trouble. Each history has the one that its seed selects, and each of the others by chance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trouble {
    SlowTenant,
    Retries,
    SplitRoute,
    ShortLives,
    UnknownType,
    SlowAfterQuick,
    Crowd,
    Crashes,
}

impl Trouble {
    const ALL: [Self; 8] = [
        Self::SlowTenant,
        Self::Retries,
        Self::SplitRoute,
        Self::ShortLives,
        Self::UnknownType,
        Self::SlowAfterQuick,
        Self::Crowd,
        Self::Crashes,
    ];
}

#[derive(Debug)]
pub(super) struct Settings {
    pub(super) seed: u64,
    troubles: Vec<Trouble>,
    pub(super) workers: usize,
    pub(super) tenant_limit: Option<usize>,
    pub(super) has_steps: bool,
    pub(super) has_notifications: bool,
    pub(super) latency: Duration,
    mail_limit: Limit,
}

impl Settings {
    pub(super) fn routes(&self, version: Version) -> Vec<RouteSpec> {
        let mut routes = vec![("report", Limit::None), ("video", Limit::Concurrency(2))];
        match version {
            Version::Old => routes.push(("mail.>", self.mail_limit)),
            Version::New => routes.extend([
                ("mail.news", self.mail_limit),
                ("mail.reset", Limit::None),
                ("export", Limit::Concurrency(2)),
            ]),
        }
        let route = |(pattern, limit)| RouteSpec { pattern, limit };
        routes.into_iter().map(route).collect()
    }

    fn has(&self, trouble: Trouble) -> bool {
        self.troubles.contains(&trouble)
    }
}

pub(super) struct History {
    pub(super) settings: Settings,
    /// In the order of their enqueues.
    pub(super) jobs: Vec<JobSpec>,
    pub(super) machines: Vec<Lives>,
}

impl History {
    pub(super) fn new(seed: u64) -> Self {
        let random = Random::new(seed);
        // The generator's first numbers are similar for similar seeds.
        for _ in 0..4 {
            random.below(2);
        }
        let selected = Trouble::ALL[usize::try_from(seed % Trouble::ALL.len() as u64).unwrap()];
        let happens = |trouble: &Trouble| {
            // Short lives take long to simulate, and hide the long waits that the other troubles cause.
            *trouble == selected || *trouble != Trouble::ShortLives && random.below(5) == 0
        };
        let settings = Settings {
            seed,
            troubles: Trouble::ALL.into_iter().filter(happens).collect(),
            workers: pick(&random, &[4, 8]),
            tenant_limit: (seed % 3 == 2).then_some(2),
            has_steps: pick(&random, &[false, true]),
            has_notifications: pick(&random, &[false, true]),
            latency: Duration::from_millis(pick(&random, &[1, 2])),
            mail_limit: pick(&random, &[Limit::Rate, Limit::Concurrency(1)]),
        };
        let mut jobs = everyday_jobs(&random);
        for trouble in &settings.troubles {
            jobs.extend(jobs_of(*trouble, &random));
        }
        jobs.sort_by_key(|job| job.enqueued_at);
        let machines = if settings.has(Trouble::ShortLives) {
            let mut lives = vec![(Version::New, End::AfterJobs(CROWD * 2 / 3)); 26];
            lives.push((Version::New, End::Never));
            vec![lives]
        } else {
            (0..pick(&random, &[1, 1, 2]))
                .map(|_| lives(&settings, &random))
                .collect()
        };
        Self {
            settings,
            jobs,
            machines,
        }
    }
}

fn pick<T: Copy>(random: &Random, choices: &[T]) -> T {
    choices[random.below(u32::try_from(choices.len()).unwrap()) as usize]
}

fn lives(settings: &Settings, random: &Random) -> Lives {
    let mut lives = Lives::new();
    let end = |time| pick(random, &[End::Shutdown(time), End::Crash(time)]);
    if settings.has(Trouble::SplitRoute) || settings.has(Trouble::UnknownType) {
        lives.push((Version::Old, End::Shutdown(4 * SECOND + random.millis(8_000))));
    }
    if settings.has(Trouble::Crashes) {
        lives.push((Version::New, End::Crash(random.millis(8_000))));
        // This can be a rollback.
        lives.push((pick(random, &[Version::Old, Version::New]), end(random.millis(40_000))));
    }
    lives.push((Version::New, End::Never));
    lives
}

/// Returns small bursts of all kinds of jobs.
fn everyday_jobs(random: &Random) -> Vec<JobSpec> {
    let burst = |_| {
        let subject = pick(
            random,
            &["report", "report", "video", "mail.news", "mail.reset", "export"],
        );
        let tenant = pick(random, &["", "ada", "bob", "cy"]);
        let job = JobSpec {
            delay: pick(random, &[0, 0, 0, 2]) * SECOND,
            priority: pick(
                random,
                &[Priority::High, Priority::Normal, Priority::Normal, Priority::Low],
            ),
            is_flaky: random.below(4) == 0,
            ..JobSpec::new(
                random.millis(15_000),
                subject,
                tenant,
                pick(random, &[QUICK, MEDIUM, LONG]),
            )
        };
        vec![job; pick(random, &[1, 1, 3, 8])]
    };
    (0..4 + random.below(6)).flat_map(burst).collect()
}

fn jobs_of(trouble: Trouble, random: &Random) -> Vec<JobSpec> {
    let (start, mut jobs) = (random.millis(2_000), Vec::new());
    let mut add = |count: usize, job: JobSpec| jobs.extend(vec![job; count]);
    match trouble {
        Trouble::SlowTenant => {
            add(60, JobSpec::new(start, "report", "slow", SLOWEST));
            let later = start + random.millis(4_000);
            for tenant in ["healthy 1", "healthy 2", "healthy 3"] {
                add(50, JobSpec::new(later, "report", tenant, MEDIUM));
            }
        }
        Trouble::Retries => {
            let flaky = |at, tenant| JobSpec {
                is_flaky: true,
                ..JobSpec::new(at, "video", tenant, LONG)
            };
            add(150, flaky(start, "failing"));
            add(1, flaky(start + 3 * SECOND, "unlucky"));
        }
        Trouble::SplitRoute => {
            let tenant = pick(random, &["", "mailer"]);
            add(30, JobSpec::new(start, "mail.news", tenant, LONG));
            for _ in 0..20 {
                add(1, JobSpec::new(start, "mail.reset", tenant, QUICK));
                add(1, JobSpec::new(start, "mail.news", tenant, LONG));
            }
        }
        Trouble::UnknownType => {
            add(120, JobSpec::new(start, "export", "exporter", LONG));
            add(1, JobSpec::new(start + SECOND, "export", "modest", LONG));
        }
        Trouble::SlowAfterQuick => {
            let tenant = pick(random, &["", "importer"]);
            add(200, JobSpec::new(start, "report", tenant, QUICK));
            add(40, JobSpec::new(start, "report", tenant, SLOWEST));
        }
        Trouble::ShortLives | Trouble::Crowd => {
            for number in 0..CROWD {
                let job = JobSpec::new(Duration::ZERO, "report", &format!("crowd {number}"), MEDIUM);
                let recurs = trouble == Trouble::ShortLives;
                add(2, JobSpec { recurs, ..job });
            }
        }
        Trouble::Crashes => {}
    }
    jobs
}
