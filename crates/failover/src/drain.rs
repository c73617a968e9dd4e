//! The drain: before a server stops by plan, all routers end their transactions on it, and begin no more.
//!
//! A request is a random number in the member's status. Each member passes it to its router, and adds the number to its own
//! status once that router has no transaction open on the asking member. A *guest*, the router of a group that has moved its
//! clients to this one, reports to each member directly.
//!
//! The coordinator of a sharded cluster is a guest of each shard group. To fulfil a request from there, its primary
//! announces a *hold*, and every member drains itself until the hold ends.

use std::collections::BTreeMap;

use pg_ha_model::Millis;

/// A request that is not repeated for this long is withdrawn. So a caller need not say that it has given up.
pub const EXPIRY: Millis = Millis(1000);
/// A guest that is silent for this long is not waited for.
const GUEST_EXPIRY: Millis = Millis(2000);
const MAX_GUESTS: usize = 128;

/// What a member knows of the routers.
#[derive(Debug)]
pub struct Routers<'a> {
    /// Each responsive member that runs one, also this member: its name, and the requests that it has fulfilled.
    pub of_members: Vec<(&'a str, &'a [u64])>,
    /// Whether a standalone router has a transaction open here, or could begin one. Their backends count themselves.
    pub are_standalone_busy: bool,
}

/// The answer to a request.
#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    /// Transactions are open.
    Waiting,
    /// The server may stop.
    Done,
    /// It may, although these routers still have transactions. Later answers are [`Progress::Done`].
    TimedOut(Vec<String>),
}

#[derive(Debug)]
struct Request {
    number: u64,
    since: Millis,
    repeated_at: Millis,
    is_finished: bool,
}

/// One member's part in the protocol.
#[derive(Debug)]
pub struct Drain {
    expiry: Millis,
    request: Option<Request>,
    /// The request was made for a move of clients or for a hold, and ends with it.
    is_pausing: bool,
    /// A caller has asked in this iteration.
    is_asked: bool,
    /// By group and member: the requests that it has fulfilled, and when it said so.
    guests: BTreeMap<(String, String), (Vec<u64>, Millis)>,
}

impl Default for Drain {
    fn default() -> Drain {
        Drain::with_expiry(EXPIRY)
    }
}

impl Drain {
    /// With another time than [`EXPIRY`], to see what depends on that.
    pub fn with_expiry(expiry: Millis) -> Drain {
        Drain {
            expiry,
            request: None,
            is_pausing: false,
            is_asked: false,
            guests: BTreeMap::new(),
        }
    }

    /// The request, for this member's status.
    pub fn number(&self) -> Option<u64> {
        self.request.as_ref().map(|request| request.number)
    }

    /// The group of each guest.
    pub fn guests(&self) -> impl ExactSizeIterator<Item = &String> {
        self.guests.keys().map(|(group, _)| group)
    }

    /// Takes a guest's report.
    pub fn note_guest(&mut self, now: Millis, group: String, name: String, fulfilled: Vec<u64>) {
        let key = (group, name);
        if self.guests.len() < MAX_GUESTS || self.guests.contains_key(&key) {
            self.guests.insert(key, (fulfilled, now));
        }
    }

    /// The routers that have not fulfilled this request. Without one, all routers.
    fn busy(&self, routers: &Routers<'_>, number: Option<u64>) -> Vec<String> {
        let guests = self
            .guests
            .iter()
            .map(|((_, name), (fulfilled, _))| (name.as_str(), fulfilled.as_slice()));
        let all = routers.of_members.iter().copied().chain(guests);
        all.filter(|(_, fulfilled)| number.is_none_or(|number| !fulfilled.contains(&number)))
            .map(|(name, _)| name.to_owned())
            .chain(routers.are_standalone_busy.then(|| "other hosts".to_owned()))
            .collect()
    }

    /// Whether there is no router, so that a server could stop without a request.
    pub fn is_needless(&self, routers: &Routers<'_>) -> bool {
        self.busy(routers, None).is_empty()
    }

    /// Makes the request, or repeats it. Call this in every iteration until the server stops.
    pub fn ask(
        &mut self,
        now: Millis,
        timeout: Millis,
        routers: &Routers<'_>,
        random: impl FnOnce() -> u64,
    ) -> Progress {
        let mut request = self.request.take().unwrap_or_else(|| Request {
            number: random().max(1),
            since: now,
            repeated_at: now,
            is_finished: false,
        });
        let busy = self.busy(routers, Some(request.number));
        let progress = if request.is_finished || busy.is_empty() {
            Progress::Done
        } else if now.since(request.since) < timeout {
            Progress::Waiting
        } else {
            Progress::TimedOut(busy)
        };
        (request.repeated_at, request.is_finished) = (now, progress != Progress::Waiting);
        (self.request, self.is_asked) = (Some(request), true);
        progress
    }

    /// Ends an iteration. `is_pausing`: it has asked for a move of clients or a hold. A server that stops keeps its request.
    pub fn settle(&mut self, now: Millis, is_pausing: bool, is_stopping: bool) {
        self.guests.retain(|_, (_, at)| now.since(*at) < GUEST_EXPIRY);
        let has_resumed = std::mem::replace(&mut self.is_pausing, is_pausing) && !is_pausing;
        // A switchover may rely on the same request.
        let (is_needed, expiry) = (std::mem::take(&mut self.is_asked) || is_stopping, self.expiry);
        self.request
            .take_if(|request| !is_needed && (has_resumed || now.since(request.repeated_at) > expiry));
    }
}

/// What a member says about holds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holds {
    /// The hold that it announces.
    pub announced: Option<u64>,
    /// The hold for which it is drained.
    pub held: Option<u64>,
}

/// The hold for which this member must drain itself. `others` are the members that respond.
pub fn hold(own: Option<u64>, mut others: impl Iterator<Item = Holds>) -> Option<u64> {
    own.or_else(|| others.find_map(|other| other.announced))
}

/// The hold for which all members are drained, as far as this one can tell.
pub fn complete_hold(own: Holds, mut others: impl Iterator<Item = Holds>) -> Option<u64> {
    own.held
        .filter(|_| others.all(|other| other.held == own.announced))
}
