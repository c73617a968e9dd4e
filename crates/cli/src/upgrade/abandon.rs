//! `pg_ha upgrade --abandon`: the old group takes its clients back from a new group that is gone for good.

use std::sync::atomic::Ordering::SeqCst;

use pg_ha_model::text::shell_word;

use super::group::{self, Group};
use super::{UpgradeOptions, databases};
use crate::cluster::session::Session;
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::{interrupt, output};

pub(super) fn run(session: &Session, old: &Group, options: &UpgradeOptions) -> Result<bool> {
    let further = session.in_further_databases()?;
    let all = databases::all(session, &further);
    databases::require_unparted(&all, old)?;
    let lost = lost_group(&all, old)?;
    match group::find_primary(session, &lost) {
        Ok(primary) => {
            return Err(
                Error::new(format!("cannot abandon group \"{lost}\": it has a primary"))
                    .detail(format!("That answers at {}.", primary.host()))
                    .hint("\"pg_ha upgrade --back\" returns the clients without a loss."),
            );
        }
        // Only a server that runs asks for one.
        Err(error) if error.cause == Cause::PasswordNeeded => return Err(error),
        Err(_) => {}
    }
    if options.dry_run {
        say!("would take the clients back, and remove group \"{lost}\" from the cluster");
        return Ok(true);
    }
    let consequence = format!(
        "Group {} will take writes again, so all servers of group \"{lost}\" must be stopped. Its changes that have not \
         arrived are lost, and it can never return.",
        old.label()
    );
    output::confirm(&consequence, options.yes)?;
    interrupt::RESUMABLE.store(true, SeqCst);
    output::step("- take the clients back");
    for database in all.iter().rev() {
        let sql = "SELECT ha.node_accept_writes() FROM ha.status_move WHERE moved_to = $1";
        group::call(database, old, sql, &lost)?;
    }
    say!(
        "Group {} serves the clients of {}.",
        old.label(),
        databases::names(&all)
    );
    output::step(&format!("- part group \"{lost}\""));
    for database in all
        .iter()
        .rev()
        .filter(|database| group::is_known(database, &lost))
    {
        group::call(database, old, "SELECT ha.node_part($1, force => true)", &lost).map_err(|error| {
            let place = format!("database \"{}\"", database.connection.database());
            error.within(&place).hint(format!(
                "To finish, run: pg_ha part --group --force {}",
                shell_word(&lost)
            ))
        })?;
    }
    say!("Group \"{lost}\" has left the cluster.");
    Ok(true)
}

/// The group that has the clients of one of the databases.
fn lost_group(databases: &[&Session], old: &Group) -> Result<String> {
    let mut lost = None;
    for database in databases {
        lost = lost.or(Group::open(database, &old.name)?.moved_to);
    }
    lost.ok_or_else(|| {
        Error::new(format!("group {} has not moved its clients", old.label())).hint(
            "Connect to the group that they have left. To remove a group that is gone, run \"pg_ha part --group --force\".",
        )
    })
}
