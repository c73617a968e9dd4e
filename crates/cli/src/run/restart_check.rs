//! `pg_ha run --check-restart`: whether the group would keep its majority during a rolling restart.

use super::member::{self, Address};
use super::peers;
use crate::setup::decision::{self, Answer};
use crate::terminal::error::{Error, Result};

pub(super) fn run(peers: &[Address], order: &[Address]) -> Result<()> {
    if peers.is_empty() {
        return Err(
            Error::new("--check-restart needs the list of all members").hint("Use --peers or PG_HA_PEERS.")
        );
    }
    let Some((stopped, down)) = first_loss(&peers::ask(peers), order) else {
        say!("The members can be restarted.");
        return Ok(());
    };
    Err(Error::new(format!("the group would lose its majority when {stopped} restarts"))
        .detail(format!("These members are not ready: {}.", member::list(&down)))
        .hint(
            "Repair them first. If that takes the new configuration, restart them before the others: in the Helm chart, \
             upgrade with updateStrategy=OnDelete, and delete their pods.",
        ))
}

/// The first member whose restart would cost a working group its majority, and those that are down then. Each one is
/// ready before the next stops.
fn first_loss<'a>(answers: &[Answer], order: &'a [Address]) -> Option<(&'a Address, Vec<Address>)> {
    // Before a group shrinks, its primary need not be among those that were asked.
    let is_working = decision::reports(answers).any(|peer| peer.is_primary)
        || 2 * decision::reports(answers).filter(|peer| peer.is_ready).count() > answers.len();
    // A smaller group cannot spare a member at any time, and one without a primary has nothing to lose.
    if answers.len() < 3 || !is_working {
        return None;
    }
    let is_down = |(_, answer): &&Answer| !answer.as_ref().is_ok_and(|peer| peer.is_ready || peer.is_primary);
    let mut down: Vec<Address> = answers
        .iter()
        .filter(is_down)
        .map(|(address, _)| address.clone())
        .collect();
    let spare = (answers.len() - 1) / 2;
    for stopped in order
        .iter()
        .filter(|stopped| answers.iter().any(|(address, _)| address == *stopped))
    {
        if !down.contains(stopped) && down.len() >= spare {
            return Some((stopped, down));
        }
        down.retain(|address| address != stopped);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::decision::tests::report;
    use crate::setup::decision::{PeerState, Stage};

    /// `states` has a letter for each member from "a" on: primary, ready or down.
    fn loss(states: &str, order: &str) -> Option<String> {
        let answer = |(host, state): (char, char)| {
            let report = PeerState {
                is_primary: state == 'p',
                is_ready: state != 'd',
                ..report(&host.to_string(), Stage::Member)
            };
            (report.address.clone(), Ok(report))
        };
        let answers: Vec<Answer> = ('a'..).zip(states.chars()).map(answer).collect();
        let order: Vec<Address> = order
            .chars()
            .flat_map(|host| Address::parse(&host.to_string(), 5432))
            .collect();
        first_loss(&answers, &order).map(|(stopped, _)| stopped.host.clone())
    }

    #[test]
    fn a_restart_is_refused_only_if_it_would_stop_a_working_group() {
        for (states, order, expected) in [
            ("prr", "cba", None),
            ("drp", "cba", Some("c")),
            ("pdr", "cba", Some("c")),
            // The broken member comes first, as in a rollback.
            ("prd", "cba", None),
            // A witness is not restarted.
            ("prd", "ba", Some("b")),
            ("ddr", "cba", None),
            // The primary is about to be removed.
            ("drr", "cba", Some("c")),
            ("pr", "ba", None),
            ("drrp", "dcba", Some("d")),
            ("drrrp", "edcba", None),
            ("ddrrp", "edcba", Some("e")),
        ] {
            assert_eq!(loss(states, order).as_deref(), expected, "{states}");
        }
    }
}
