//! `pg_ha run --prune`: shrinks the group to the listed peers, while the other members still run and vote.

use std::time::{Duration, Instant};

use super::member::{Address, Login};
use super::sites;
use crate::cluster::connection::Connection;
use crate::cluster::node::Node;
use crate::cluster::operations;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long errors are retried: enough for a failover, or for the restart of a member.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long all its steps may take.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);
/// For a standby whose catalog still has a removed member.
const REPLAY_PAUSE: Duration = Duration::from_millis(100);

/// Other sites keep their members. With `leaving`, so do all that it does not list.
pub(super) fn run(superuser: &Login, peers: &[Address], leaving: Option<&[Address]>) -> Result<()> {
    let Some(first) = peers.first() else {
        return Err(
            Error::new("--prune needs the list of the members that stay").hint("Use --peers or PG_HA_PEERS.")
        );
    };
    let began = Instant::now();
    let mut retries = Poll::of_retries(TIMEOUT);
    loop {
        match step(superuser, peers, leaving) {
            Ok(true) => return Ok(()),
            Ok(false) if began.elapsed() > TOTAL_TIMEOUT => {
                return Err(Error::new("the group still has members that are not listed")
                    .hint("\"pg_ha status\" shows them, and whether the first listed member replays."));
            }
            Ok(false) => {}
            Err(error) => {
                if superuser.has_wrong_password(first) || !retries.goes_on() {
                    return Err(error);
                }
                output::warn(&format!("retrying after: {}", error.message));
            }
        }
    }
}

/// Moves the primary or removes a member. Returns true if neither is left to do.
fn step(superuser: &Login, peers: &[Address], leaving: Option<&[Address]>) -> Result<bool> {
    let session = superuser.group_session(peers)?;
    let lists = |list: &[Address], node: &Node| list.iter().any(|peer| peer.to_string() == node.address());
    let members = session.nodes.iter().filter(|node| node.group == session.group);
    let (kept, surplus): (Vec<Node>, Vec<Node>) = members.cloned().partition(|node| lists(peers, node));
    let elsewhere = sites::elsewhere(&session.connection, &session.nodes, peers)?;
    let (surplus, spared): (Vec<Node>, Vec<Node>) = surplus.into_iter().partition(|node| match leaving {
        Some(leaving) => lists(leaving, node),
        None => !elsewhere.contains(&node.name),
    });
    // Another spelling of the hosts would otherwise remove every member.
    if !kept.iter().any(|node| node.name == session.name) {
        return Err(Error::new(format!(
            "node \"{}\" is not listed under its own address",
            session.name
        ))
        .detail(format!(
            "The group knows it as {}.",
            session.node(&session.name)?.address()
        )));
    }
    let Some(leaving) = surplus.first() else {
        let others = if spared.is_empty() {
            ""
        } else {
            ", and those of other sites"
        };
        say!("Group \"{}\" has only listed members{others}.", session.group);
        return Ok(true);
    };
    let primary = session.into_primary()?;
    require_majority(&primary.connection, &kept)?;
    if surplus.iter().any(|node| node.name == primary.name) {
        let sql =
            "SELECT node_name FROM ha.explain_failover() WHERE eligible ORDER BY priority DESC, bytes_behind";
        let rows = primary.connection.query(sql, &[])?;
        let mut names = rows.iter().map(|row| row.text("node_name"));
        let successor = names.find(|name| kept.iter().any(|node| node.name == *name));
        let successor = successor.ok_or_else(|| Error::new("no listed member could become the primary"))?;
        operations::switchover(primary, Some(successor), None)?;
        return Ok(false);
    }
    // Those that are down go first, or the rest might be no majority.
    let sql = "SELECT FROM ha.status WHERE node_name = $1 AND state = 'unreachable'";
    let is_down = |node: &&Node| primary.connection.exists(sql, &[&node.name]).unwrap_or(false);
    let leaving = surplus.iter().find(is_down).unwrap_or(leaving);
    // A standby's catalog may be behind.
    if primary.node(&leaving.name).is_ok() {
        operations::drop_member(&primary.connection, &leaving.name)?;
        say!("Node \"{}\" was removed.", leaving.name);
    } else {
        std::thread::sleep(REPLAY_PAUSE);
    }
    Ok(false)
}

/// Fails unless most of the members that stay are working. The group itself asks only for a majority of the present ones.
fn require_majority(primary: &Connection, kept: &[Node]) -> Result<()> {
    let sql = "SELECT node_name FROM ha.status WHERE state IN ('running', 'streaming')";
    let working = primary.query(sql, &[])?;
    let is_down = |name: &&str| !working.iter().any(|row| row.text("node_name") == *name);
    let down: Vec<&str> = kept
        .iter()
        .map(|node| node.name.as_str())
        .filter(is_down)
        .collect();
    if 2 * down.len() < kept.len() {
        return Ok(());
    }
    Err(Error::new("the smaller group would have no majority")
        .detail(format!(
            "These of its members are not ready: {}.",
            down.join(", ")
        ))
        .hint("Repair or replace them first."))
}
