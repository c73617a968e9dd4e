//! Absences: for how long each server has been unable to answer, and when its clients stop waiting for it.
//!
//! Keepalives cannot tell. A fenced primary's backends wait for standbys, and a frozen server's kernel still answers.

use std::collections::BTreeMap;

use pg_ha_router_api::lease::RELEASE_AFTER;
use pg_ha_router_api::topology::{Role, Topology};

use crate::time::micros;

/// When each absence becomes overdue, by node and by whether it concerns the work of a primary.
#[derive(Debug, Default)]
pub struct Absences(BTreeMap<(u32, bool), u64>);

impl Absences {
    /// Follows a change of the topology.
    pub fn update(&mut self, topology: &Topology, now: u64) {
        let known = std::mem::take(&mut self.0);
        for member in topology.all_members() {
            let mut note = |as_primary: bool, due: u64| {
                let key = (member.id, as_primary);
                self.0
                    .insert(key, known.get(&key).map_or(due, |known| due.min(*known)));
            };
            let later = now + micros(RELEASE_AFTER);
            if !member.reachable {
                note(false, later);
            }
            if member.role != Role::Primary {
                // A later epoch has begun, so it will confirm no commit again.
                note(true, now);
            } else if !member.reachable || member.state == "fenced" {
                note(true, later);
            }
        }
    }

    /// Whether a client gives up a backend on this server.
    pub fn is_overdue(&self, node: u32, as_primary: bool, now: u64) -> bool {
        self.0.get(&(node, as_primary)).is_some_and(|due| now >= *due)
    }
}

#[cfg(test)]
mod tests {
    use pg_ha_router_api::topology::Member;

    use super::*;

    const SECOND: u64 = 1_000_000;

    fn seen(role: Role, state: &str) -> Topology {
        Topology {
            members: vec![Member {
                id: 1,
                role,
                state: state.to_owned(),
                reachable: state != "unreachable",
                ..Member::default()
            }],
            ..Topology::default()
        }
    }

    #[test]
    fn only_an_unbroken_absence_becomes_overdue() {
        let mut absences = Absences::default();
        absences.update(&seen(Role::Primary, "fenced"), 0);
        absences.update(&seen(Role::Primary, "running"), 4 * SECOND);
        assert!(!absences.is_overdue(1, true, 6 * SECOND));
        absences.update(&seen(Role::Primary, "fenced"), 7 * SECOND);
        absences.update(&seen(Role::Primary, "unreachable"), 9 * SECOND);
        assert!(!absences.is_overdue(1, true, 11 * SECOND));
        assert!(absences.is_overdue(1, true, 12 * SECOND));
    }

    #[test]
    fn a_deposed_primary_is_overdue_at_once_but_not_for_reads() {
        let mut absences = Absences::default();
        absences.update(&seen(Role::Primary, "unreachable"), 0);
        absences.update(&seen(Role::Standby, "unreachable"), SECOND);
        assert!(absences.is_overdue(1, true, SECOND));
        assert!(!absences.is_overdue(1, false, SECOND));
        assert!(absences.is_overdue(1, false, 5 * SECOND));
        absences.update(&seen(Role::Primary, "running"), 6 * SECOND);
        assert!(!absences.is_overdue(1, true, 60 * SECOND));
    }
}
