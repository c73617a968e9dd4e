//! The expectation: what must be possible while a fault lasts. It follows from the combination alone, and never from
//! what the servers do.

use super::clients::Route;
use super::combination::{Combination, During, Fault, Layout, Place, Policy};

/// Which members may become the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Successor {
    Nobody,
    /// The target of the switchover.
    Target,
    Anybody,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Expectation {
    /// Writes must go on. If not, they still may.
    pub(super) writes: bool,
    /// Clients must get an answer. Only `sync_strict` asks for commits that block.
    pub(super) answers: bool,
    pub(super) successor: Successor,
}

/// What a member can do for certain.
#[derive(Debug, Clone, Copy)]
struct Abilities {
    /// It votes, and reports its WAL position in a failover.
    votes: bool,
    /// It can be the primary.
    serves: bool,
    /// It can flush a primary's WAL.
    stores: bool,
}

pub(super) fn expect(combination: Combination) -> Expectation {
    let members = combination.layout.members();
    let writes = members.into_iter().any(|place| can_write(combination, place));
    // A planned restart that cannot finish ends in a failover.
    let blocks_restart = combination.during == During::Restart
        && combination.place == Place::Primary
        && matches!(combination.fault, Fault::Checkpointer | Fault::Archiver);
    let is_healthy =
        abilities(combination, Place::Primary).serves && has_majority(combination, Place::Primary);
    let successor = match combination.during {
        _ if !is_healthy || blocks_restart => Successor::Anybody,
        // The group may learn too late that its first choice cannot take over.
        During::Switchover | During::Promotion => Successor::Anybody,
        During::LateSwitchover => Successor::Target,
        _ => Successor::Nobody,
    };
    // A member whose disk hangs may go on granting leases, which need no write.
    let is_fenced = !has_majority(combination, Place::Primary) && combination.fault != Fault::FrozenDisk;
    Expectation {
        writes,
        answers: writes || !needs_standby(combination) || combination.policy != Policy::Strict && is_fenced,
        successor,
    }
}

/// By default only the primary of a pair commits alone.
fn needs_standby(combination: Combination) -> bool {
    combination.policy == Policy::Strict || combination.layout != Layout::Pair
}

/// Whether this member can acknowledge commits: it works, has a majority and the standby that `sync_strict` needs, and
/// is the primary or has the reports that cover the sync rule.
fn can_write(combination: Combination, primary: Place) -> bool {
    let members = combination.layout.members();
    let has_standby = members.into_iter().any(|place| {
        place != primary && abilities(combination, place).stores && are_connected(combination, primary, place)
    });
    // A commit may be on any one standby of the rule.
    let is_covered = members
        .into_iter()
        .filter(|place| *place != Place::Primary && has_data(combination, *place))
        .all(|place| abilities(combination, place).votes && are_connected(combination, primary, place));
    abilities(combination, primary).serves
        && has_majority(combination, primary)
        && (has_standby || !needs_standby(combination))
        && (is_covered || primary == Place::Primary)
}

fn has_majority(combination: Combination, primary: Place) -> bool {
    let members = combination.layout.members();
    let follows = |place: &&Place| {
        abilities(combination, **place).votes && are_connected(combination, primary, **place)
    };
    members.iter().filter(follows).count() > members.len() / 2
}

/// A member that is being rebuilt votes as a witness does.
fn has_data(combination: Combination, place: Place) -> bool {
    place != Place::Witness && !(place == Place::Other && combination.during.rebuilds())
}

/// Whether members must open new connections to each other.
fn reconnects(combination: Combination) -> bool {
    !matches!(combination.during, During::Nothing | During::Backup)
}

fn abilities(combination: Combination, place: Place) -> Abilities {
    let keeps_stream = !reconnects(combination);
    let (votes, serves, stores) = match combination.fault {
        _ if !combination.faulty().contains(&place) => (true, true, true),
        Fault::Walreceiver | Fault::Walsender => (true, false, false),
        // A new stream needs the startup process to ask for it, and the postmaster to start it.
        Fault::Startup | Fault::Postmaster => (true, false, keeps_stream),
        Fault::Controller => (false, false, keeps_stream),
        Fault::FrozenDisk => (false, false, false),
        Fault::Firewall | Fault::NewConnections => (true, false, true),
        Fault::Checkpointer
        | Fault::Archiver
        | Fault::Router
        | Fault::PgRewind
        | Fault::PgBasebackup
        | Fault::SlowDisk
        | Fault::Link
        | Fault::Inbound
        | Fault::Outbound
        | Fault::Isolated => (true, true, true),
    };
    let has_data = has_data(combination, place);
    Abilities {
        votes,
        serves: serves && has_data,
        stores: stores && has_data,
    }
}

/// TCP needs both directions.
fn are_connected(combination: Combination, one: Place, other: Place) -> bool {
    let has_end = |place| one == place || other == place;
    one == other
        || !has_end(combination.place)
        || match combination.fault {
            Fault::Link | Fault::Inbound | Fault::Outbound => !has_end(Place::Primary),
            Fault::Isolated => false,
            Fault::NewConnections => !reconnects(combination),
            _ => true,
        }
}

/// The list of exceptions: why a client may be left without an answer.
pub(super) fn excuse(combination: Combination, route: Route) -> Option<&'static str> {
    let is_faulty = |place| combination.faulty().contains(&place);
    match (combination.fault, route) {
        (Fault::Router, Route::Router(place)) if is_faulty(place) => Some(
            "a stopped router cannot answer, and its kernel acknowledges keepalives; only the driver's own timeout helps",
        ),
        (Fault::FrozenDisk, Route::Direct) if is_faulty(Place::Primary) => {
            Some("a backend that is blocked in a write takes no signal, and no other process has its socket")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_expectation_follows_from_the_fault() {
        use Successor::{Anybody, Nobody, Target};
        for (name, writes, answers, successor) in [
            ("walreceiver_standby_sync", true, true, Nobody),
            ("walreceiver_both", false, false, Nobody),
            ("walreceiver_both_strict", false, false, Nobody),
            ("startup_standby_late_switchover", true, true, Target),
            ("controller_both", false, true, Anybody),
            ("frozen_disk_both", false, false, Anybody),
            ("link_standby_pair", true, true, Nobody),
            ("link_standby_strict_pair", false, false, Nobody),
            ("isolated_primary", true, true, Anybody),
            ("isolated_primary_reinit", false, true, Anybody),
            ("firewall_primary", true, true, Anybody),
            ("firewall_standby", true, true, Nobody),
            ("no_connects_primary", true, true, Anybody),
            ("no_connects_primary_restart", true, true, Anybody),
            ("slow_disk_primary", true, true, Nobody),
            ("link_remote_strict_sites", true, true, Nobody),
            ("walreceiver_relay_late_switchover_sites", true, true, Target),
        ] {
            let combination = Combination::named(&format!("partial_{name}")).unwrap();
            let expected = Expectation {
                writes,
                answers,
                successor,
            };
            assert_eq!(expect(combination), expected, "{name}");
        }
    }
}
