//! The doctor's checks of clocks.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::clock_floor::lead;

use super::Check;
use crate::guc::{self, ClockSkewAction};
use crate::logical::clock;
use crate::node::peer::connection::Peer;
use crate::node::wrong_clock::WAY_OUT;
use crate::pg;
use crate::pg::libpq::FirstValue;

/// Whether commits have to wait for this server's clock.
pub(super) fn own() -> Check {
    let limit = guc::max_clock_skew();
    let behind = lead(PgTimestamp(clock::built_floor()), PgTimestamp(pg::now()));
    let effect = match guc::clock_skew_action() {
        ClockSkewAction::refuse | ClockSkewAction::warn => {
            format!("Until it catches up, commits are rejected. {WAY_OUT}")
        }
        ClockSkewAction::advance => {
            "Until it catches up, commits take turns and get timestamps in the future. Reset \
                                     ha.clock_skew_action only after that."
                .to_owned()
        }
    };
    Check::new(
        "local node: clock",
        behind <= limit || clock::is_alone(),
        match behind.as_millis() {
            0 => "ahead of all commits on this node".to_owned(),
            behind if clock::is_alone() => {
                format!(
                    "{behind} ms behind the newest commit on this node, which is harmless without other groups"
                )
            }
            behind => format!("{behind} ms behind the newest commit on this node"),
        },
        format!("at most {} ms behind (ha.max_clock_skew)", limit.as_millis()),
        format!(
            "Correct this server's clock if it is wrong; clock_skew in ha.status compares the clocks. {effect}"
        ),
    )
}

/// A finding if commits would still be advanced although the clock has caught up.
pub(super) fn needless_advance() -> Option<Check> {
    let behind = lead(PgTimestamp(clock::built_floor()), PgTimestamp(pg::now()));
    let is_needless = guc::clock_skew_action() == ClockSkewAction::advance && behind <= guc::max_clock_skew();
    is_needless.then(|| {
        Check::new(
            "ha.clock_skew_action",
            false,
            "advance, although this node has no commit from the future",
            "refuse, which keeps a wrong clock from moving the time of all groups",
            "When no group reports \"local node: clock\", run in each: SELECT ha.parameter_set('ha.clock_skew_action', \
             'refuse')",
        )
    })
}

/// Checks a peer's clock skew, assuming that its clock was read halfway through the round trip.
pub(super) fn of_peer(peer: &mut Peer, name: String) -> Option<Check> {
    let sent = Instant::now();
    let rows = peer
        .query(
            "SELECT (EXTRACT(epoch FROM pg_catalog.clock_timestamp()) * 1000)::bigint::text",
            &[],
        )
        .ok()?;
    let round_trip = i64::try_from(sent.elapsed().as_millis()).ok()?;
    let theirs: i64 = rows.value()?.parse().ok()?;
    let ours = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()?;
    let skew = theirs - (ours - round_trip / 2);
    let limit = i64::try_from(guc::max_clock_skew().as_millis()).ok()?;
    Some(Check::new(
        name,
        skew.abs() <= limit + round_trip / 2,
        format!("{skew} ms off, measured over a round trip of {round_trip} ms"),
        format!("within {limit} ms"),
        "Run a time service (NTP, chrony) on both servers. Conflicts are resolved by commit timestamp, and changes from \
         a clock that is more than ha.max_clock_skew ahead are applied only when their time has come.",
    ))
}
