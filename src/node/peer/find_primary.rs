//! The search for another group's primary: the member that accepts writes now.
//!
//! Every member reports the addresses of the others, so one reachable member is enough. Standbys are skipped, as is a
//! former primary that does not know yet that its epoch has ended.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use pg_ha_model::{Conninfo, Epoch};
use pgrx::PgSqlErrorCode;

use super::connection::{Peer, PeerError, Purpose};
use super::handshake::{self, Request, Response};
use crate::node::catalog::Node;
use crate::pg::error::Report;
use crate::pg::libpq::{self, InterruptMode};

/// Most members asked in one search: more than a group can have.
const MAX_MEMBERS: usize = 32;

/// The member that accepts writes.
pub(crate) struct GroupPrimary {
    pub(crate) peer: Peer,
    /// The connection string that leads there.
    pub(crate) dsn: String,
    pub(crate) response: Response,
}

/// Why there is none.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum FindPrimaryError {
    #[error("{}", .0.message())]
    Unreachable(Report),
    /// The first member has refused the login or the request, and no other has answered.
    #[error("{}", .0.message())]
    Rejected(Report),
    #[error("no member of the group accepts writes (checked: {0})")]
    NoPrimary(String),
}

/// The connection string of a subscription, `own`, with the address in a member's.
pub(crate) fn with_member_address(own: &str, member: &str) -> Option<String> {
    let own = Conninfo::parse(own).ok()?;
    Some(own.with_address_of(&Conninfo::parse(member).ok()?).to_conninfo())
}

/// Queries `first`, then `members` and the members that they report, each for at most `timeout`. A primary of an epoch
/// older than `min_epoch` is skipped. One whose catalog is outdated is refused.
pub(crate) fn primary(
    first: &str,
    members: &[Node],
    min_epoch: Epoch,
    interrupts: InterruptMode,
    timeout: Duration,
) -> Result<GroupPrimary, FindPrimaryError> {
    let found = provider(first, members, min_epoch, interrupts, timeout)?;
    handshake::require_catalog(&found.response).map_err(FindPrimaryError::Rejected)?;
    Ok(found)
}

/// [`primary`] for a stream, which works with any catalog. The applier checks the library when the stream begins.
pub(crate) fn provider(
    first: &str,
    members: &[Node],
    min_epoch: Epoch,
    interrupts: InterruptMode,
    timeout: Duration,
) -> Result<GroupPrimary, FindPrimaryError> {
    let mut due: VecDeque<String> = VecDeque::from([first.to_owned()]);
    due.extend(
        members
            .iter()
            .filter_map(|member| with_member_address(first, &member.dsn)),
    );
    let (mut asked, started) = (Vec::new(), Instant::now());
    let (mut unreachable, mut others) = (None, Vec::new());
    while let Some(dsn) = due.pop_front() {
        if asked.contains(&dsn) || asked.len() >= MAX_MEMBERS {
            continue;
        }
        asked.push(dsn.clone());
        match ask(&dsn, interrupts, timeout) {
            Err(error) => {
                unreachable.get_or_insert(error);
                // Each further member might cost a wait.
                if interrupts.is_lost() && started.elapsed() >= libpq::LOST_SERVER_WAIT {
                    break;
                }
            }
            Ok((peer, response)) => {
                let Some(status) = &response.standing else {
                    continue;
                };
                let epoch = status.current_epoch();
                if status.accepts_writes && (epoch.number == 0 || epoch >= min_epoch) {
                    return Ok(GroupPrimary { peer, dsn, response });
                }
                let Some(node) = &response.node else { continue };
                others.push(format!("\"{}\"", node.node_name));
                let of_group = |other: &&Node| other.group_name == node.group_name && other.has_data();
                let named = response.nodes.iter().filter(of_group);
                due.extend(named.filter_map(|member| with_member_address(first, &member.dsn)));
            }
        }
    }
    match (others.is_empty(), unreachable) {
        (true, Some(error)) => Err(error),
        _ => Err(FindPrimaryError::NoPrimary(others.join(", "))),
    }
}

fn ask(
    dsn: &str,
    interrupts: InterruptMode,
    timeout: Duration,
) -> Result<(Peer, Response), FindPrimaryError> {
    let mut peer = Peer::connect_within(dsn, Purpose::Sql, interrupts, timeout).map_err(|error| {
        let report = report!(ERRCODE_CONNECTION_FAILURE, error.to_string());
        match error {
            PeerError::Connect { sqlstate, .. } if libpq::is_rejection(sqlstate.as_deref()) => {
                FindPrimaryError::Rejected(report)
            }
            _ => FindPrimaryError::Unreachable(report),
        }
    })?;
    let response =
        handshake::ask_any_catalog(&mut peer, &Request::default()).map_err(|report| match report.code() {
            PgSqlErrorCode::ERRCODE_CONNECTION_FAILURE => FindPrimaryError::Unreachable(report),
            _ => FindPrimaryError::Rejected(report),
        })?;
    Ok((peer, response))
}
