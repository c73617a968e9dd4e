//! The ballot for the DDL lock: one attempt of one group to collect the votes of a majority of groups.
//!
//! A vote is durable and has no timeout. It is given to another attempt only when its holder is known to have ended,
//! which the holder's own group proves by answering while it runs no attempt. Each answer carries a DDL position. The
//! winner applies DDL up to the highest one before it runs its own.

use serde::{Deserialize, Serialize};

/// An attempt to take the lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    /// The group that makes it.
    pub group: String,
    /// Unique among all attempts.
    pub id: String,
}

/// A request for a group's vote.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoteRequest {
    /// Who asks.
    pub attempt: Attempt,
    /// Attempts that have ended.
    pub ended: Vec<Attempt>,
    /// A DDL position that includes whatever those attempts committed.
    pub position: i64,
}

/// The durable state of a group's vote.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    /// The attempt that has it.
    pub holder: Option<Attempt>,
    /// The highest DDL position that the group has heard of. It may not have applied that far.
    pub position: i64,
}

impl Vote {
    /// The vote after a request. A group that runs an attempt of its own must not answer.
    #[must_use]
    pub fn after(self, request: &VoteRequest) -> Vote {
        Vote {
            holder: self
                .holder
                .filter(|holder| !request.ended.contains(holder))
                .or_else(|| Some(request.attempt.clone())),
            position: self.position.max(request.position),
        }
    }
}

/// What an attempt has learned.
#[derive(Debug, Clone)]
pub struct Ballot {
    request: VoteRequest,
    groups: usize,
    own_holder: Option<Attempt>,
    /// Other attempts that hold votes, and may be running.
    competitors: Vec<Attempt>,
    granted: Vec<String>,
}

impl Ballot {
    /// How often the groups must be asked at most: to find the holders, to learn that they ended, and to replace them.
    pub const ROUNDS: usize = 3;

    /// Starts an attempt in a cluster of `groups`. From now on the own group must not answer requests.
    #[must_use]
    pub fn new(attempt: Attempt, groups: usize, own: Vote) -> Ballot {
        let mut ballot = Ballot {
            request: VoteRequest {
                attempt,
                ended: Vec::new(),
                position: own.position,
            },
            groups,
            own_holder: own.holder.clone(),
            competitors: Vec::new(),
            granted: Vec::new(),
        };
        if let Some(holder) = own.holder {
            ballot.note(holder);
        }
        ballot
    }

    /// The request for the next group.
    #[must_use]
    pub fn request(&self) -> &VoteRequest {
        &self.request
    }

    /// Names the own group's previous attempt, whose votes may not be free yet. That saves a round.
    pub fn follow(&mut self, previous: String) {
        let group = self.request.attempt.group.clone();
        self.note(Attempt { group, id: previous });
    }

    /// Counts the answers of groups that were asked at the same time.
    pub fn count(&mut self, answers: Vec<(String, Vote)>) {
        // Only the attempts that were seen before the request: a group may start another at any time.
        let (ended, competitors) = self
            .competitors
            .drain(..)
            .partition(|competitor| answers.iter().any(|(group, _)| *group == competitor.group));
        self.competitors = competitors;
        self.request.ended.extend::<Vec<_>>(ended);
        for (group, vote) in answers {
            self.request.position = self.request.position.max(vote.position);
            match vote.holder {
                Some(holder) if holder != self.request.attempt => self.note(holder),
                Some(_) if !self.granted.contains(&group) => self.granted.push(group),
                _ => {}
            }
        }
    }

    fn note(&mut self, holder: Attempt) {
        // A group runs one attempt at a time.
        let list = if holder.group == self.request.attempt.group {
            &mut self.request.ended
        } else {
            &mut self.competitors
        };
        if !list.contains(&holder) {
            list.push(holder);
        }
    }

    /// Whether the attempt has the votes of its own group and of a majority.
    #[must_use]
    pub fn is_won(&self) -> bool {
        let has_own = self
            .own_holder
            .iter()
            .all(|holder| self.request.ended.contains(holder));
        has_own && 2 * (self.granted.len() + 1) > self.groups
    }

    /// A group that holds votes and may be running.
    #[must_use]
    pub fn competitor(&self) -> Option<&str> {
        self.competitors
            .first()
            .map(|competitor| competitor.group.as_str())
    }
}
