//! The databases of an upgrade. Their clients move together. In each list of sessions, the first database comes first.

use serde_json::Value;

use super::group::{self, Group};
use crate::cluster::session::Session;
use crate::setup::join;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, printable};

/// Sessions in the further databases of a group.
pub(super) fn further(session: &Session, group: &Group) -> Result<Vec<Session>> {
    if session.group == group.name {
        session.in_further_databases()
    } else {
        session.move_to_group(&group.name)?.in_further_databases()
    }
}

pub(super) fn all<'a>(first: &'a Session, further: &'a [Session]) -> Vec<&'a Session> {
    std::iter::once(first).chain(further).collect()
}

/// Those whose clients `from` has not moved to `to`.
pub(super) fn unmoved<'a>(databases: &[&'a Session], from: &Group, to: &Group) -> Result<Vec<&'a Session>> {
    let mut found = Vec::new();
    for database in databases {
        if !Group::open(database, &from.name)?.has_moved_to(to) {
            found.push(*database);
        }
    }
    Ok(found)
}

/// Fails if `--finish` has begun in one of them, after which the clients cannot go back to `old`.
pub(super) fn require_unparted(databases: &[&Session], old: &Group) -> Result<()> {
    for database in databases {
        let here = Group::open(database, &old.name)?;
        if here.moved_to.is_some() && here.is_parting()? {
            return Err(Error::new(format!("cannot go back to group \"{}\"", old.name))
                .detail(format!(
                    "It has left the cluster in database {}, and lacks the changes since then.",
                    names(&[database])
                ))
                .hint("If \"pg_ha upgrade --finish\" was interrupted, run it again."));
        }
    }
    Ok(())
}

/// Their names, for a sentence.
pub(super) fn names(databases: &[&Session]) -> String {
    let names = databases.iter().map(|database| database.connection.database());
    printable(&Vec::from_iter(names).join(", "))
}

/// Moves the clients of all in one step. If they are there already, this tells the routers of that group's present members.
pub(super) fn move_clients(databases: &[&Session], from: &Group, to: &Group) -> Result<()> {
    let [first, further @ ..] = databases else {
        return Ok(());
    };
    if further.is_empty() {
        return group::call(first, from, "SELECT ha.move_clients($1)", &to.name);
    }
    group::retry(|| {
        let mut dsns = Vec::new();
        for database in further {
            let [_, dsn] = join::own_node(&Group::open(database, &from.name)?.primary)?;
            dsns.push(dsn);
        }
        let sql = "SELECT ha.move_databases($1, ARRAY(SELECT jsonb_array_elements_text($2::jsonb)))";
        let (primary, dsns) = (
            Group::open(first, &from.name)?.primary,
            Value::from(dsns).to_string(),
        );
        primary.cancelable(|primary| primary.execute(sql, &[&to.name, &dsns]))
    })
}

/// Names the databases of `old` that `new` does not replicate.
pub(super) fn report_others(old: &Group, new: &Group) -> Result<()> {
    let sql = "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate AND datname <> 'postgres' ORDER BY 1";
    let (mut others, replicated) = (old.list(sql, &[])?, new.primary.replicated_databases());
    others.retain(|name| !replicated.contains(name));
    if !others.is_empty() {
        output::warn(&format!(
            "the clients of these databases stay on group \"{}\", which must go on running for them: {}",
            old.name,
            printable(&others.join(", "))
        ));
    }
    Ok(())
}
