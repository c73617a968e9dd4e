//! The report of a rejoining member: what it tells the others about its copy, and what they show of it.

use pg_ha_failover::rejoin::progress::STALLED_AFTER;
use pg_ha_model::text;
use serde::{Deserialize, Serialize};

/// The progress of a rejoin. It is part of the control packets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RejoinReport {
    /// It takes a new base backup instead of rewinding.
    pub(crate) clone: bool,
    /// What it does now, such as `copying from "n1"`.
    pub(crate) activity: String,
    /// The bytes that are copied, and the estimated total.
    pub(crate) bytes: Option<(u64, u64)>,
    /// While a program runs: the milliseconds since it last advanced.
    pub(crate) idle: Option<u64>,
    /// What the program waits for, such as `pg_rewind is suspended`.
    pub(crate) cause: String,
    /// Why the last attempt failed.
    pub(crate) last_error: Option<String>,
}

impl RejoinReport {
    /// The column `state` of `ha.status`.
    pub(crate) fn state(&self) -> &'static str {
        if self.clone { "cloning" } else { "rewinding" }
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.idle.is_some_and(|idle| idle >= STALLED_AFTER.0)
    }

    /// The column `progress` of `ha.status`.
    pub(crate) fn describe(&self) -> String {
        let size = |bytes: u64| text::bytes(i64::try_from(bytes).unwrap_or(i64::MAX));
        let mut description = self.activity.clone();
        if let Some((done, total)) = self.bytes {
            description.push_str(&format!(", {} of {}", size(done), size(total)));
        }
        if let Some(idle) = self.idle.filter(|_| self.is_stalled()) {
            let time = text::duration(idle as f64 / 1000.0);
            description.push_str(&format!("; no progress for {time}: {}", self.cause));
        }
        description
    }
}
