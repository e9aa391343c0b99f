//! [`Census`]: counts the jobs from the store that the scheduler holds.

use foldhash::HashMap;
use inbox_core::Priority;

use crate::engine::job::class::{Class, Tenant};

/// Numbers of jobs by priority.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Count {
    waiting: [usize; Priority::ALL.len()],
    running: [usize; Priority::ALL.len()],
}

impl Count {
    pub(crate) fn running(self) -> usize {
        self.running.iter().sum()
    }

    pub(crate) const fn waiting(self, priority: Priority) -> usize {
        self.waiting[priority as usize]
    }

    /// Returns the number of waiting jobs with this priority or a higher one.
    pub(crate) fn waiting_from(self, priority: Priority) -> usize {
        self.waiting[..=priority as usize].iter().sum()
    }

    /// Like [`waiting_from`](Self::waiting_from), but includes the running jobs.
    pub(crate) fn held_from(self, priority: Priority) -> usize {
        self.waiting_from(priority) + self.running[..=priority as usize].iter().sum::<usize>()
    }
}

/// A change in the state of one job.
#[derive(Debug, Clone, Copy)]
pub(super) enum Change {
    Add,
    Remove,
    Start,
    Finish,
}

#[derive(Default)]
pub(crate) struct Census {
    all: Count,
    /// By limited route.
    routes: HashMap<usize, Count>,
    /// Only the tenants that have jobs here.
    tenants: HashMap<Tenant, Count>,
}

impl Census {
    pub(crate) const fn all(&self) -> Count {
        self.all
    }

    pub(crate) fn of_route(&self, route: usize) -> Count {
        self.routes.get(&route).copied().unwrap_or_default()
    }

    pub(crate) fn of_tenant(&self, tenant: Tenant) -> Count {
        self.tenants.get(&tenant).copied().unwrap_or_default()
    }

    /// Returns the tenants that have jobs here, in no particular order.
    pub(crate) fn tenants(&self) -> impl Iterator<Item = (Tenant, Count)> {
        self.tenants.iter().map(|(tenant, count)| (*tenant, *count))
    }

    pub(super) fn record(&mut self, class: Class, change: Change) {
        let apply = |count: &mut Count| {
            let priority = class.priority as usize;
            let (waiting, running) = (&mut count.waiting[priority], &mut count.running[priority]);
            match change {
                Change::Add => *waiting += 1,
                Change::Remove => *waiting -= 1,
                Change::Start => (*waiting, *running) = (*waiting - 1, *running + 1),
                Change::Finish => *running -= 1,
            }
        };
        apply(&mut self.all);
        if let Some(route) = class.route {
            apply(self.routes.entry(route).or_default());
        }
        let tenant = self.tenants.entry(class.tenant).or_default();
        apply(tenant);
        if *tenant == Count::default() {
            self.tenants.remove(&class.tenant);
        }
    }
}
