//! [`Priority`], and [`Lane`], the meaning that consumers give to the name of a [lane](PendingMessage::lane).

use std::fmt;

use sha2::{Digest, Sha256};

use super::PendingMessage;

/// A lane's name holds at most this many skips. Further ones start the list again, so that names stay short.
const MAX_SKIPS: usize = 24;

/// The length of one skip in a lane's name.
const SKIP_LENGTH: usize = 8;

/// What [`Owner::Destination`] stores in place of a source's hash. Version 0.2 can therefore parse these lanes, and its
/// relays dequeue from them.
const DESTINATION: &str = "destination";

/// Like [`DESTINATION`], for [`Owner::Tenants`].
const TENANTS: &str = "tenants";

/// The length of an owner's or a tenant's hash in a lane's name.
const HASH_LENGTH: usize = 16;

/// How urgent a job is. See [`NewMessage::priority`](crate::NewMessage::priority()).
///
/// The order is that of dequeuing, so `High` is the least.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// Dequeued before all other jobs.
    High,
    /// The priority of a job that sets none, and of every message from a broker.
    #[default]
    Normal,
    /// Dequeued only when no other job is due.
    Low,
}

impl Priority {
    /// All priorities, in the order of dequeuing.
    pub const ALL: [Self; 3] = [Self::High, Self::Normal, Self::Low];

    /// Returns `high`, `normal` or `low`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::High => "high",
            Self::Normal => "normal",
            Self::Low => "low",
        }
    }
}

/// The parts of a lane's name, `priority/owner/skips/tenant`. The name omits trailing empty parts, so the default lane
/// is the empty string. Names are stored, so their format and hashes must not change.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lane {
    /// Stored as `high`, `low` or nothing.
    pub priority: Priority,
    /// What the lane's messages wait for.
    pub owner: Owner,
    /// The concatenated [signatures](Self::signature) of the consumers that cannot run the lane's messages.
    pub skips: String,
    /// The [hash](Self::tenant_of) of the messages' fairness key, or empty. A lane with a tenant holds only due
    /// messages.
    pub tenant: String,
}

/// What the messages of a [`Lane`] wait for.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Owner {
    /// Nothing in particular.
    #[default]
    None,
    /// The rate limit or concurrency limit of the route with this hash. Shortened hashes of the routes that it has
    /// [succeeded](Self::succeeding) can follow.
    Route(String),
    /// A consumer of the broker source with this hash.
    Source(String),
    /// A topic, stream or binding that an outbox's broker lacks. The lane's tenant part is the destination's hash.
    Destination,
    /// A move to their tenants' lanes, which hold only due jobs. Behind the jobs without a tenant, one backlog of those
    /// would delay the retries and delayed jobs of every tenant.
    Tenants,
}

impl Owner {
    /// Returns the owner for the route with this stored name.
    pub fn route(name: &str) -> Self {
        Self::Route(hash([name], HASH_LENGTH))
    }

    /// Returns the owner for a job that this route takes from the lane of `earlier`.
    ///
    /// Two versions of an application can have different limited routes for a job. The result names both, so each version
    /// finds its own route there, and neither moves the job again. A lane's name has room for three routes.
    #[must_use]
    pub fn succeeding(&self, earlier: &Self) -> Self {
        match self {
            Self::Route(hash) => Self::Route([&**hash].into_iter().chain(earlier.routes().take(2)).collect()),
            other => other.clone(),
        }
    }

    /// Returns the position of `route` among the routes that this owner names, of which the first is the latest.
    pub fn position_of(&self, route: &Self) -> Option<usize> {
        let route = route.routes().next()?;
        self.routes().position(|other| other == route)
    }

    /// Returns the shortened hashes of the routes that this owner names.
    fn routes(&self) -> impl Iterator<Item = &str> {
        let hashes = if let Self::Route(hashes) = self { hashes } else { "" };
        let starts = [0, HASH_LENGTH, HASH_LENGTH + SKIP_LENGTH].into_iter();
        starts.filter_map(|start| hashes.get(start..start + SKIP_LENGTH))
    }

    /// Returns the owner for a broker source.
    pub fn source(name: &str) -> Self {
        Self::Source(hash([name], HASH_LENGTH))
    }
}

impl Lane {
    /// Returns the lane in which messages of this priority start.
    pub fn of(priority: Priority) -> Self {
        Self {
            priority,
            ..Self::default()
        }
    }

    /// Parses a name. Returns `None` for a name that this library would not write.
    pub fn parse(name: &str) -> Option<Self> {
        if name.is_empty() {
            return Some(Self::default());
        }
        let mut parts = name.splitn(4, '/');
        let mut next = || parts.next().unwrap_or_default();
        let priority = match next() {
            "high" => Priority::High,
            "low" => Priority::Low,
            _ => Priority::Normal,
        };
        let owner = match next().split_at_checked(1) {
            Some(("r", hash)) => Owner::Route(hash.into()),
            Some(("s", DESTINATION)) => Owner::Destination,
            Some(("s", TENANTS)) => Owner::Tenants,
            Some(("s", hash)) => Owner::Source(hash.into()),
            _ => Owner::None,
        };
        let lane = Self {
            priority,
            owner,
            skips: next().into(),
            tenant: next().into(),
        };
        (lane.to_string() == name).then_some(lane)
    }

    /// Returns the tenant part for a fairness key.
    pub fn tenant_of(fairness_key: &str) -> String {
        hash([fairness_key], HASH_LENGTH)
    }

    /// Returns the *signature* of a consumer, a hash of the `facts` that decide which messages it can run.
    pub fn signature<'f>(facts: impl IntoIterator<Item = &'f str>) -> String {
        hash(facts, SKIP_LENGTH)
    }

    /// Returns whether a consumer with this signature has found that it cannot run the lane's messages.
    pub fn is_skipped_by(&self, signature: &str) -> bool {
        let mut skips = self.skips.as_bytes().chunks(SKIP_LENGTH);
        skips.any(|skip| skip == signature.as_bytes())
    }

    /// Adds a consumer's signature to the skips. Returns `false` if the earlier skips had to make room for it.
    pub fn skip(&mut self, signature: &str) -> bool {
        if self.is_skipped_by(signature) {
            return true;
        }
        let has_room = self.skips.len() < MAX_SKIPS * SKIP_LENGTH;
        if !has_room {
            self.skips.clear();
        }
        self.skips.push_str(signature);
        has_room
    }

    /// Returns this lane without its tenant.
    #[must_use]
    pub fn without_tenant(mut self) -> Self {
        self.tenant.clear();
        self
    }

    /// Returns the start that the names of all tenants' variants of this lane share.
    pub fn tenant_prefix(&self) -> String {
        let priority = match self.priority {
            Priority::Normal => "",
            named => named.as_str(),
        };
        let (kind, owner) = match &self.owner {
            Owner::None => ("", ""),
            Owner::Route(hash) => ("r", hash.as_str()),
            Owner::Source(hash) => ("s", hash.as_str()),
            Owner::Destination => ("s", DESTINATION),
            Owner::Tenants => ("s", TENANTS),
        };
        format!("{priority}/{kind}{owner}/{}/", self.skips)
    }
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str((self.tenant_prefix() + &self.tenant).trim_end_matches('/'))
    }
}

/// Returns the first `length` hexadecimal digits of a hash of `parts`. `length` is at most 16.
fn hash<'p>(parts: impl IntoIterator<Item = &'p str>, length: usize) -> String {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.len() as u64).to_be_bytes());
        hasher.update(part);
    }
    let number = (hasher.finalize().iter().take(length / 2)).fold(0, |number, byte| number << 8 | u64::from(*byte));
    format!("{number:0length$x}")
}

impl PendingMessage {
    /// Returns the parts of the message's lane.
    #[doc(hidden)]
    pub fn read_lane(&self) -> Lane {
        Lane::parse(&self.lane).unwrap_or_default()
    }

    /// Returns the priority with which the message was enqueued.
    pub fn priority(&self) -> Priority {
        self.read_lane().priority
    }

    /// Returns whether the message starts only when its route's rate limit or concurrency limit has room.
    pub fn is_throttled(&self) -> bool {
        self.state == super::PendingState::Waiting && matches!(self.read_lane().owner, Owner::Route(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_part_of_the_stored_format() {
        let mut lane = Lane::default();
        let mut names = vec![lane.to_string()];
        for change in [
            (|lane| lane.tenant = Lane::tenant_of("acme")) as fn(&mut Lane),
            |lane| lane.owner = Owner::route("mails"),
            |lane| assert!(lane.skip(&Lane::signature(["mails"]))),
            |lane| lane.priority = Priority::High,
            |lane| *lane = Lane::of(Priority::Low),
            |lane| lane.owner = Owner::Destination,
            |lane| lane.owner = Owner::Tenants,
        ] {
            change(&mut lane);
            names.push(lane.to_string());
            assert_eq!(Lane::parse(&lane.to_string()).as_ref(), Some(&lane));
        }
        let expected = [
            "",
            "///611983f3442023dd",
            "/r3758a0a14262d7bc//611983f3442023dd",
            "/r3758a0a14262d7bc/3758a0a1/611983f3442023dd",
            "high/r3758a0a14262d7bc/3758a0a1/611983f3442023dd",
            "low",
            "low/sdestination",
            "low/stenants",
        ];
        assert_eq!(names, expected);
    }

    #[test]
    fn skips_start_again_before_the_name_gets_too_long() {
        let mut lane = Lane {
            priority: Priority::High,
            owner: (["a", "b", "c", "d"].map(Owner::route).iter())
                .fold(Owner::None, |earlier, route| route.succeeding(&earlier)),
            skips: String::new(),
            tenant: Lane::tenant_of("acme"),
        };
        let signature = |number: usize| Lane::signature([&*number.to_string()]);
        assert!((0..MAX_SKIPS).all(|number| lane.skip(&signature(number))));
        assert!(lane.to_string().len() <= 255);
        let positions = ["a", "b", "c", "d"].map(|route| lane.owner.position_of(&Owner::route(route)));
        assert_eq!(positions, [None, Some(2), Some(1), Some(0)]);
        assert!((0..MAX_SKIPS).all(|number| lane.is_skipped_by(&signature(number))));
        assert!(!lane.skip(&signature(MAX_SKIPS)));
        assert_eq!(lane.skips, signature(MAX_SKIPS));
    }
}
