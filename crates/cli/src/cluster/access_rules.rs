//! Changes of the groups' access rules. A group that has not adopted its members' lines yet gets a change in each member's
//! file.

use std::time::Duration;

use pg_ha_config::access::rules::{self, Cluster};

use super::access;
use super::connection::Connection;
use super::node::Node;
use super::session::Session;
use crate::host::hba::{LINK_ROLE, Network, Rule, file};
use crate::host::machine;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long a change is made again after concurrent ones.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(60);

/// A change of a list. Making it twice is the same as making it once.
pub(crate) type Edit<'a> = &'a dyn Fn(&mut Vec<Rule>) -> Result<()>;

/// The rules of a member's group. None while its members' lines are not known to be alike, or its catalog is outdated.
pub(crate) fn of_group(connection: &Connection) -> Result<Option<Vec<Rule>>> {
    if !super::release::stored_catalog_has(connection, "access_lines")? {
        return Ok(None);
    }
    let lines = connection.value("SELECT ha.access_lines()", &[])?;
    Ok(lines.map(|lines| file::all_rules(&lines)))
}

/// Those, or else the member's marked lines.
pub(crate) fn of_member(connection: &Connection) -> Result<Vec<Rule>> {
    match of_group(connection)? {
        Some(rules) => Ok(rules),
        None => Ok(file::marked(&access::read(connection, "hba_file")?)),
    }
}

/// What new rules need to know.
pub(crate) fn cluster(session: &Session) -> Result<Cluster> {
    // On a witness this fails, with the reason.
    let own = session.node(&session.name)?;
    let addresses = machine::resolve(own.host()).unwrap_or_default();
    Ok(Cluster {
        databases: session.databases(),
        home: addresses.first().copied().map(Network::only),
        has_link_role: own
            .dsn
            .get("user")
            .is_some_and(|role| role.starts_with(LINK_ROLE)),
        has_tls: session
            .connection
            .exists("SELECT WHERE current_setting('ssl') = 'on'", &[])?,
    })
}

/// Replaces the group's rules. False: they are no longer the `present` ones.
pub(crate) fn replace(connection: &Connection, present: Option<&[Rule]>, new: &[Rule]) -> Result<bool> {
    let expected = present.map(rules::masked_text);
    match connection.value(
        "SELECT ha.access_replace($1, $2)",
        &[&expected, &rules::text(new)],
    )? {
        Some(lacking) if !lacking.is_empty() => Err(Error::new(format!(
            "the group has the new access rules, but these running members do not: {lacking}"
        ))
        .hint("\"pg_ha doctor\" shows why.")),
        answer => Ok(answer.is_some()),
    }
}

/// What has become of a change of a group's rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shared {
    Changed,
    Unchanged,
    /// The group has none.
    Absent,
}

pub(crate) fn change_shared(connection: &Connection, edit: Edit<'_>) -> Result<Shared> {
    let shared = Poll::within(CONFLICT_TIMEOUT).until(|| {
        let Some(present) = of_group(connection)? else {
            return Ok(Some(Shared::Absent));
        };
        let mut new = present.clone();
        edit(&mut new)?;
        if new == present {
            return Ok(Some(Shared::Unchanged));
        }
        Ok(replace(connection, Some(&present), &new)?.then_some(Shared::Changed))
    })?;
    shared.ok_or_else(|| Error::new("could not change the access rules due to concurrent changes"))
}

fn change_marked(connection: &Connection, edit: Edit<'_>) -> Result<bool> {
    access::change(connection, &|text| {
        let mut list = file::marked(text);
        edit(&mut list)?;
        Ok(file::edits(text, &list))
    })
}

/// What a change of several members has done.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) has_changed: bool,
    /// The members whose file could not be changed, each with the reason.
    pub(crate) missed: Vec<String>,
}

impl Outcome {
    fn note(&mut self, name: &str, changed: Result<bool>) {
        match changed {
            Ok(has_changed) => self.has_changed |= has_changed,
            Err(error) => self.missed.push(format!("{name}: {}", error.message)),
        }
    }

    /// Whether anything has changed. Fails if a member was missed.
    pub(crate) fn complete(self) -> Result<bool> {
        if self.missed.is_empty() {
            return Ok(self.has_changed);
        }
        Err(Error::new("could not change pg_hba.conf on every member")
            .detail(self.missed.join("\n"))
            .hint("When they are back, run this command again."))
    }
}

/// Runs `work` on a node, through the session's own connection if that leads there.
fn on<T>(session: &Session, node: &Node, work: impl FnOnce(&Connection) -> Result<T>) -> Result<T> {
    if node.name == session.name {
        return work(&session.connection);
    }
    work(&session.login.connect(node)?)
}

/// Changes the rules of the session's group.
pub(crate) fn change_group(session: &Session, edit: Edit<'_>) -> Result<Outcome> {
    let mut outcome = Outcome::default();
    match change_shared(&session.connection, edit)? {
        Shared::Absent => {
            for node in session.members() {
                outcome.note(&node.name, on(session, node, |it| change_marked(it, edit)));
            }
        }
        shared => outcome.has_changed = shared == Shared::Changed,
    }
    Ok(outcome)
}

/// Runs `work` in every group. One that fails does not keep the others from it.
pub(crate) fn in_each_group<T>(session: &Session, work: impl Fn(&Session) -> Result<T>) -> Result<Vec<T>> {
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    let mut results = vec![Ok(work(session)?)];
    for group in session.groups().into_iter().skip(1) {
        let result = session.move_to_group(group).and_then(|other| work(&other));
        results.push(result.map_err(|error| error.within(&format!("group \"{group}\""))));
    }
    results.into_iter().collect()
}

pub(crate) fn change_everywhere(session: &Session, edit: Edit<'_>) -> Result<Outcome> {
    let outcomes = in_each_group(session, |group| change_group(group, edit))?;
    Ok(Outcome {
        has_changed: outcomes.iter().any(|outcome| outcome.has_changed),
        missed: outcomes.into_iter().flat_map(|outcome| outcome.missed).collect(),
    })
}

/// Admits the networks of new members in every group.
pub(crate) fn admit_networks(session: &Session, networks: &[Network]) -> Result<()> {
    let cluster = cluster(session)?;
    let admit = |list: &mut Vec<Rule>| {
        cluster.admit_unknown(list, networks);
        Ok(())
    };
    change_everywhere(session, &admit)?.complete().map(drop)
}

/// Admits the cluster's networks to another database. Returns whether anything has changed.
pub(crate) fn admit_database(session: &Session, database: &str) -> Result<bool> {
    let admit = |list: &mut Vec<Rule>| {
        rules::add_database(list, database);
        Ok(())
    };
    let outcome = change_everywhere(session, &admit)?;
    for missed in outcome.missed {
        output::warn(&format!(
            "could not reach node {missed}\n    When it is back, run: pg_ha allow --members"
        ));
    }
    Ok(outcome.has_changed)
}

/// Gives one member's file its group's rules, and what `admit` adds to them. `model` is what another member has.
fn repair_file(connection: &Connection, model: &[Rule], admit: Edit<'_>) -> Result<bool> {
    let Some(shared) = of_group(connection)? else {
        return change_marked(connection, &|list| {
            if !list.iter().any(Rule::is_link) {
                list.splice(..0, model.iter().filter(|rule| rule.is_link()).cloned());
            }
            admit(list)
        });
    };
    let mut wanted = shared.clone();
    admit(&mut wanted)?;
    let is_restored = access::change(connection, &|text| Ok(file::edits(text, &shared)))?;
    Ok(access::change(connection, &|text| Ok(file::repairs(text, &wanted)))? || is_restored)
}

/// Lets the members admit each other, also from these further networks. That needs no majority. Returns whether anything has
/// changed.
pub(crate) fn repair(session: &Session, further: &[Network]) -> Result<bool> {
    let own = of_group(&session.connection)?;
    if session.nodes.is_empty() {
        // A witness knows only the rules.
        return repair_file(&session.connection, &[], &|_| Ok(()));
    }
    let cluster = cluster(session)?;
    let has_rules = own.as_ref().is_some_and(|rules| !rules.is_empty());
    if !cluster.has_link_role && !has_rules {
        return Err(Error::new(format!("the nodes do not log in as \"{LINK_ROLE}\""))
            .hint("Add the lines for their role to pg_hba.conf yourself; see \"Security\" in the manual."));
    }
    let mut networks = further.to_vec();
    for node in &session.nodes {
        networks.extend(
            machine::resolve(node.host())
                .unwrap_or_default()
                .into_iter()
                .map(Network::only),
        );
    }
    let admit = |list: &mut Vec<Rule>| {
        cluster
            .databases
            .iter()
            .for_each(|name| rules::add_database(list, name));
        cluster.admit_nodes(list, &networks);
        Ok(())
    };
    let mut known = session.nodes.iter().flat_map(|node| on(session, node, of_member));
    let model = own.unwrap_or_else(|| {
        known
            .find(|list| list.iter().any(Rule::is_link))
            .unwrap_or_default()
    });
    let mut outcome = Outcome {
        has_changed: repair_file(&session.connection, &model, &admit)?,
        missed: Vec::new(),
    };
    for node in session.nodes.iter().filter(|node| node.name != session.name) {
        outcome.note(
            &node.name,
            on(session, node, |it| repair_file(it, &model, &admit)),
        );
    }
    match in_each_group(session, |group| change_shared(&group.connection, &admit)) {
        Ok(results) => outcome.has_changed |= results.contains(&Shared::Changed),
        Err(error) => output::warn(&format!(
            "the files are repaired, but not every group's rules: {}\n    When each has a primary, run this command again.",
            error.message
        )),
    }
    if has_rules {
        for missed in outcome.missed.drain(..) {
            output::warn(&format!("could not check node {missed}"));
        }
    }
    outcome.complete()
}
