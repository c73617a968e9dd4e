//! The parameters of a history.

use pg_ha_model::group::SyncPolicy;

use super::sites::Sites;
use crate::random::Random;

/// The parameters of a history, drawn from its seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Members with data, 2..=5.
    pub data: usize,
    /// Whether there is a witness too.
    pub witness: bool,
    /// `sync_policy`
    pub policy: SyncPolicy,
    /// `sync_count`
    pub count: u32,
    /// `sync_strict` is `on`, and not `auto`.
    pub strict: bool,
    /// For how long faults happen, in milliseconds.
    pub faults_for: u64,
    /// Milliseconds between two faults, on average.
    pub fault_every: u64,
    /// Parts of 100 of the messages that get lost while there are faults.
    pub loss: usize,
    /// Parts of 100 that come twice.
    pub twice: usize,
    /// The longest ordinary delay of a message in milliseconds.
    pub delay: u64,
    /// Clocks run at rates that differ by at most this many parts of a million from the true one.
    pub drift: i64,
    /// Whether clocks jump forward. Nothing that waits for time alone is safe then.
    pub jumps: bool,
    /// Whether an operator changes members, settings and the primary meanwhile.
    pub operator: bool,
    /// Whether machines that crash may lose a member's records for good.
    pub loses: bool,
    /// The log is compacted after this many entries.
    pub compact_after: u64,
    /// The members' regions, if they have any.
    pub sites: Option<Sites>,
}

impl Settings {
    /// Three members under the default policy, to which nothing happens at random.
    pub fn without_faults() -> Settings {
        Settings {
            data: 3,
            witness: false,
            policy: SyncPolicy::Quorum,
            count: 1,
            strict: false,
            faults_for: 0,
            fault_every: 0,
            loss: 0,
            twice: 0,
            delay: 2,
            drift: 0,
            jumps: false,
            operator: false,
            loses: false,
            compact_after: 1000,
            sites: None,
        }
    }

    /// Draws the settings for a seed.
    pub fn draw(random: &mut Random) -> Settings {
        let witness = random.percent(25);
        let data = if witness {
            2 + random.below(3)
        } else {
            3 + random.below(3)
        };
        let policy = *random
            .choose(&[
                SyncPolicy::Quorum,
                SyncPolicy::Quorum,
                SyncPolicy::Sync,
                SyncPolicy::Async,
            ])
            .unwrap_or(&SyncPolicy::Quorum);
        let operator = random.percent(40);
        Settings {
            data,
            witness,
            policy,
            count: 1 + random.below(2) as u32,
            strict: random.percent(20) && data > 2,
            faults_for: 8_000 + random.below(20_000) as u64,
            fault_every: 500 + random.below(4_000) as u64,
            loss: *random.choose(&[0, 0, 2, 20]).unwrap_or(&0),
            twice: *random.choose(&[0, 5, 20]).unwrap_or(&0),
            delay: *random.choose(&[2, 20, 100]).unwrap_or(&2),
            drift: *random.choose(&[0, 2_000, 20_000]).unwrap_or(&0),
            // An operator may turn to async at any time.
            jumps: policy != SyncPolicy::Async && !operator && random.percent(30),
            operator,
            loses: random.percent(30),
            compact_after: *random.choose(&[5, 50, 1000]).unwrap_or(&1000),
            sites: None,
        }
    }
}
