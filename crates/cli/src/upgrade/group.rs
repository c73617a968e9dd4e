//! The two groups of an upgrade, each through a connection to its primary.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_ha_model::text::shell_word;

use crate::cluster::connection::{Connection, Parameter};
use crate::cluster::session::Session;
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long a group may be without a primary, as during a failover.
const FAILOVER_TIME: Duration = Duration::from_secs(60);

pub(super) struct Group {
    pub(super) name: String,
    /// Never through a router, whose clients a move holds.
    pub(super) primary: Connection,
    pub(super) major: u32,
    /// The start of its join, in a form that sorts. Empty for the cluster's first group.
    joined_at: String,
    pub(super) moved_to: Option<String>,
    pub(super) moved_from: Option<String>,
}

impl Group {
    pub(super) fn open(session: &Session, name: &str) -> Result<Group> {
        Group::on(name, wait_for_primary(session, name)?)
    }

    pub(super) fn on(name: &str, primary: Connection) -> Result<Group> {
        if !primary.exists("SELECT WHERE current_setting('is_superuser')::boolean", &[])? {
            return Err(
                Error::new(format!("role \"{}\" is not a superuser", primary.user()))
                    .hint("Name a superuser in the connection string or in PGUSER."),
            );
        }
        let sql = "SELECT current_setting('server_version_num')::integer / 10000 AS major, moved_to, moved_from, \
                          (SELECT started_at AT TIME ZONE 'UTC' FROM ha.join_state WHERE groups <> '{}') AS joined_at \
                     FROM ha.status_move";
        let rows = primary.query(sql, &[])?;
        let column = |name| rows.iter().find_map(|row| row.get(name)).map(str::to_owned);
        Ok(Group {
            name: name.to_owned(),
            major: column("major")
                .and_then(|major| major.parse().ok())
                .unwrap_or_default(),
            joined_at: column("joined_at").unwrap_or_default(),
            moved_to: column("moved_to"),
            moved_from: column("moved_from"),
            primary,
        })
    }

    /// Its name and version, for a sentence.
    pub(super) fn label(&self) -> String {
        format!("\"{}\" (PostgreSQL {})", self.name, self.major)
    }

    pub(super) fn has_moved_to(&self, other: &Group) -> bool {
        self.moved_to.as_ref() == Some(&other.name)
    }

    /// Whether a group that has joined is leaving the cluster, or has left it.
    pub(super) fn is_parting(&self) -> Result<bool> {
        self.primary
            .exists("SELECT FROM ha.join_state WHERE state <> 'ready'", &[])
    }

    /// The first column of each row.
    pub(super) fn list(&self, sql: &str, parameters: &[&dyn Parameter]) -> Result<Vec<String>> {
        let sql = format!("SELECT item::text FROM ({sql}) q (item)");
        let rows = self
            .primary
            .cancelable(|primary| primary.query(&sql, parameters))?;
        Ok(rows.iter().map(|row| row.text("item").to_owned()).collect())
    }
}

/// Asks each member once.
pub(super) fn find_primary(session: &Session, group: &str) -> Result<Connection> {
    let sql = "SELECT FROM ha.status WHERE is_local AND role = 'primary' AND state = 'running'";
    let mut failure = String::new();
    for node in session
        .nodes
        .iter()
        .filter(|node| node.group == group && !node.is_witness)
    {
        let connection = session.login.connect(node);
        match connection.and_then(|connection| Ok((connection.exists(sql, &[])?, connection))) {
            Ok((true, connection)) => return Ok(connection),
            Ok(_) => {}
            Err(error) if error.cause == Cause::PasswordNeeded => return Err(error),
            Err(error) => failure = error.message,
        }
    }
    Err(Error::new(format!("could not reach the primary of group \"{group}\""))
        .detail(failure)
        .hint(
            "\"pg_ha status\" shows why. If the clients were moved there and it is gone for good, run \
             \"pg_ha upgrade --abandon\". If they have left it, remove it with \"pg_ha part --group --force\", and run \
             \"pg_ha upgrade --finish\".",
        ))
}

fn wait_for_primary(session: &Session, group: &str) -> Result<Connection> {
    let mut poll = Poll::within(FAILOVER_TIME).showing(&format!("the primary of group \"{group}\""));
    loop {
        match find_primary(session, group) {
            Err(error) if error.cause != Cause::PasswordNeeded && poll.goes_on() => {}
            result => return result,
        }
    }
}

/// Calls a function that can be repeated on a group's primary.
pub(super) fn call(session: &Session, group: &Group, sql: &str, argument: &str) -> Result<()> {
    retry(|| {
        let primary = Group::open(session, &group.name)?.primary;
        primary.cancelable(|primary| primary.execute(sql, &[&argument]))
    })
}

/// Repeats `work` through a failover of either group.
pub(super) fn retry(work: impl Fn() -> Result<()>) -> Result<()> {
    let mut outage = None;
    let mut reported = String::new();
    loop {
        let error = match work() {
            Err(error) if error.is_transient() => error,
            result => return result,
        };
        if error.message != reported {
            output::warn(&format!("retrying after: {}", error.message));
            reported.clone_from(&error.message);
        }
        if !outage
            .get_or_insert_with(|| Poll::of_retries(FAILOVER_TIME))
            .goes_on()
        {
            return Err(error);
        }
    }
}

pub(super) fn is_known(session: &Session, group: &str) -> bool {
    session.nodes.iter().any(|node| node.group == group)
}

/// The other group of the upgrade: the one that was named, or that has taken part in a move, or else the only one of this
/// region that has another version.
pub(super) fn find_other(session: &Session, here: &Group, named: Option<&str>) -> Result<Option<Group>> {
    let partner = here.moved_to.as_deref().or(here.moved_from.as_deref());
    let other = named.filter(|name| *name != here.name);
    if let Some(name) = other.or(partner.filter(|name| is_known(session, name))) {
        return Group::open(session, name).map(Some);
    }
    let sql = "SELECT o.group_name FROM ha.nodes o JOIN ha.nodes n ON o.region IS NOT DISTINCT FROM n.region \
                WHERE n.group_name = $1 AND o.group_name <> $1 AND o.kind = 'data' AND n.kind = 'data'";
    let mut candidates = Vec::new();
    for name in BTreeSet::from_iter(here.list(sql, &[&here.name])?) {
        let group = Group::open(session, &name)?;
        if group.major != here.major || named.is_some() {
            candidates.push(group);
        }
    }
    if candidates.len() > 1 || candidates.is_empty() && named.is_some() {
        return Err(
            Error::new("could not tell which two groups the upgrade is between")
                .hint("Connect to a member of the old group, and name the new one with --to."),
        );
    }
    Ok(candidates.pop())
}

/// The old group and the new one. Within one version, the new group is the one that joined later.
pub(super) fn by_age(one: Group, other: Group) -> (Group, Group) {
    if (one.major, &one.joined_at) <= (other.major, &other.joined_at) {
        (one, other)
    } else {
        (other, one)
    }
}

/// A value for `--from`.
pub(super) fn dsn_of(group: &Group) -> String {
    shell_word(&format!(
        "host={} port={}",
        group.primary.host(),
        group.primary.port()
    ))
}
