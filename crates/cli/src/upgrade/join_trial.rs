//! The rehearsal for `pg_ha join --dry-run`. It leaves out what concerns only a move of clients.

use super::group::Group;
use super::rehearsal::{Rehearsal, Trials};
use super::{first_step, problem};
use crate::cluster::residency;
use crate::cluster::session::Session;
use crate::host::programs::Programs;
use crate::setup::options::ServerOptions;
use crate::terminal::error::{Error, Result};
use crate::terminal::report::Mark;

pub(crate) fn rehearse_join(source: &Session, programs: &Programs, options: &ServerOptions) -> Result<()> {
    let old = Group::open(source, &source.group)?;
    let region = old
        .primary
        .value("SELECT region FROM ha.status WHERE is_local", &[])?;
    // A dry run is how an administrator finds the rows that must not leave.
    let is_abroad = region.unwrap_or_default() != options.region.as_deref().unwrap_or_default()
        || residency::has_rules(source)?;
    let mut problems = Vec::new();
    let mut rehearsal = Rehearsal::begin_with(&old, programs, &options.settings, &mut problems)?;
    rehearsal.trials = Trials {
        of_sessions: false,
        of_join: !is_abroad,
    };
    for name in source.databases() {
        let old = Group::open(&source.in_database(&name)?, &old.name)?;
        let mut found = rehearsal.try_database(&old)?;
        found.extend(first_step::locked_out_owners(&old)?);
        problems.extend(problem::in_database(name, found));
    }
    if is_abroad {
        say!(
            "No row was tried, so that none leaves its region. To try some, run \"pg_ha upgrade --bindir DIR\" on a host there."
        );
    }
    for problem in &problems {
        problem.print(Mark::Obstacle);
    }
    if problems.is_empty() {
        Ok(())
    } else {
        Err(Error::new("the rehearsal of the join has failed")
            .hint("Put right what is marked with !!, and run this command again."))
    }
}
