//! The survey of all members that answer: whether their volumes can take the restored data, and which slots they have.

use std::collections::BTreeSet;

use pg_ha_backup_policy::group_restore::{Holdings, Prepared, Standing, Step};
use pg_ha_backup_policy::room::{self, Change};
use pg_ha_model::text;

use super::member::Member;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

const ANSWERING: &str = "SELECT node_name FROM ha.status WHERE state NOT IN ('unreachable', 'unknown')";
/// The SQLSTATE with which `Release::PREVIOUS` rejects the step.
const UNKNOWN_STEP: &str = "22023";

fn require_room(name: &str, holdings: &Holdings, prepared: &Prepared, change: Change) -> Result<()> {
    let Some((place, needed)) = room::shortage(&holdings.places, &prepared.sizes, change) else {
        return Ok(());
    };
    let [free, needed] = [place.free, needed].map(|bytes| text::bytes(bytes.cast_signed()));
    let hint = match change {
        Change::Installed => "Make room there, or run the command on another member's host.",
        Change::Rebuilt => "Make room there, or stop that member until it has some.",
    };
    Err(Error::new(format!(
        "not enough space on member \"{name}\" for the restored data"
    ))
    .detail(format!(
        "The file system of \"{}\" has {free} free, and needs {needed}. The group has kept its data.",
        place.path
    ))
    .hint(hint))
}

/// Fails if a member lacks the room. Returns the names of the physical slots that other tools have on any member.
pub(super) fn run(member: &mut Member, prepared: &Prepared) -> Result<Vec<String>> {
    let own = match member.take(Step::Survey) {
        Err(error) if error.sqlstate() == UNKNOWN_STEP => return Ok(Vec::new()),
        standing => standing?.holdings,
    };
    require_room(&member.name, &own, prepared, Change::Installed)?;
    let mut slots = BTreeSet::from_iter(own.slots);
    let answering = member.with(|connection| connection.column(ANSWERING, &[]))?;
    for other in member
        .others
        .iter()
        .filter(|other| answering.contains(&other.name))
    {
        match member.take_on(other, &Step::Survey) {
            Ok(Standing { holdings, .. }) => {
                require_room(&other.name, &holdings, prepared, Change::Rebuilt)?;
                slots.extend(holdings.slots);
            }
            Err(error) => output::warn(&format!(
                "could not ask member \"{}\" for its free space: {}",
                other.name, error.message
            )),
        }
    }
    Ok(Vec::from_iter(slots))
}
