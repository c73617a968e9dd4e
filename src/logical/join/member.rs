//! A connection to a group's primary, for the requests of a join or part.

use std::time::Duration;

use pg_ha_join::plan;
use pg_ha_join::request::{Description, Provider, Request};
use pg_ha_join::step::sqlstate_in;
use pg_ha_model::Epoch;
use pgrx::PgSqlErrorCode as Code;
use serde::de::DeserializeOwned;

use crate::guc;
use crate::node::catalog::Node;
use crate::node::peer::call::Call;
use crate::node::peer::connection::Peer;
use crate::node::peer::find_primary::{self, FindPrimaryError};
use crate::node::peer::groups;
use crate::node::peer::handshake::{self, Response};
use crate::pg::error::{Report, SqlResult, code_of_sqlstate, sentence};
use crate::pg::libpq::{FirstValue, InterruptMode};

pub(crate) struct GroupConnection {
    pub(crate) peer: Peer,
    /// The connection string that leads to the primary.
    pub(crate) dsn: String,
    pub(crate) response: Response,
    /// As of the last [`GroupConnection::refresh`].
    pub(crate) about: Description,
}

/// The time limit of a request. A request may wait for a third node, and for workers to stop.
fn request_timeout() -> Duration {
    guc::connect_timeout() * 6
}

/// An error of the request or its answer.
pub(crate) fn invalid(error: serde_json::Error) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid join request or answer")
        .detail(format!(
            "The JSON value is not of the expected form ({:?} error).",
            error.classify()
        ))
        .hint("ha.join_request() is called by other nodes. Install the same version of pg_ha on all of them.")
}

impl Call for Request {
    const FUNCTION: &str = "join_request";

    fn invalid(error: serde_json::Error) -> Report {
        invalid(error)
    }
}

impl GroupConnection {
    /// Connects to the primary of a group, which may be any of its members among `nodes`, or one that they know.
    pub(crate) fn connect(nodes: &[Node], group: &str) -> SqlResult<GroupConnection> {
        GroupConnection::connect_as(nodes, group, InterruptMode::Interruptible)
    }

    pub(crate) fn connect_as(
        nodes: &[Node],
        group: &str,
        interrupts: InterruptMode,
    ) -> SqlResult<GroupConnection> {
        let of_group = || nodes.iter().filter(|node| node.group_name == group);
        let members: Vec<Node> = of_group().filter(|node| node.has_data()).cloned().collect();
        let Some(first) = members.first().or(of_group().next()) else {
            return Err(unreachable(group, "none of its members is known"));
        };
        let member =
            GroupConnection::find(&first.dsn, &members, interrupts).map_err(|error| match error.code() {
                code if is_refusal(code) => error,
                _ => unreachable(group, error.message()),
            })?;
        if !of_group().any(|node| node.node_uid == member.about.group.node_uid) {
            return Err(unreachable(
                group,
                &format!("{} is another node", member.peer.name()),
            ));
        }
        Ok(member)
    }

    /// Connects to the primary of the group that `dsn` leads to.
    pub(crate) fn find(dsn: &str, members: &[Node], interrupts: InterruptMode) -> SqlResult<GroupConnection> {
        let found = find_primary::primary(dsn, members, Epoch::default(), interrupts, guc::connect_timeout())
            .map_err(|error| match error {
                FindPrimaryError::Unreachable(report) | FindPrimaryError::Rejected(report) => report,
                other => report!(ERRCODE_CONNECTION_FAILURE, other.to_string()),
            })?;
        let mut member = GroupConnection {
            peer: found.peer,
            dsn: found.dsn,
            response: found.response,
            about: Description::default(),
        };
        if member.response.node.is_none() {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "{} is not a node",
                member.peer.name()
            )
            .detail("The database has the extension, but no node was created in it.")
            .hint("Run in that database: SELECT ha.cluster_create('<name>', '<dsn>');"));
        }
        member.peer.set_timeout(request_timeout())?;
        member.refresh()?;
        Ok(member)
    }

    /// The group's name.
    pub(crate) fn name(&self) -> &str {
        self.about.name()
    }

    pub(crate) fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> SqlResult<T> {
        self.peer.call(request)
    }

    /// A request that may take `more` time than usual.
    pub(super) fn ask_within<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        more: Duration,
    ) -> SqlResult<T> {
        let limit = request_timeout() + more;
        let sql = format!(
            "SET LOCAL statement_timeout = {}; {}",
            limit.as_millis().min(i32::MAX as u128),
            request.statement()
        );
        serde_json::from_str(&self.peer.simple_within(&sql, limit)?.value().unwrap_or_default())
            .map_err(invalid)
    }

    /// Makes a connection that was kept as good as a new one, in one round trip. None unless it still leads to the primary.
    pub(super) fn renew(mut self) -> Option<GroupConnection> {
        let sql = format!(
            "SELECT ({}), ({})",
            handshake::probe_sql(),
            Request::Describe.statement()
        );
        let mut row = self
            .peer
            .simple_within(&sql, guc::connect_timeout())
            .ok()?
            .pop()?;
        self.about = serde_json::from_str(&row.pop()??).ok()?;
        self.response = handshake::parse_response(&row.pop()??).ok()?;
        self.response.standing.as_ref()?.accepts_writes.then_some(self)
    }

    /// Runs a query that returns one value.
    pub(super) fn value(&mut self, sql: &str, parameters: &[&str]) -> SqlResult<String> {
        let rows = self.peer.query(sql, parameters)?;
        Ok(rows.value().unwrap_or_default())
    }

    /// A request without an answer.
    pub(crate) fn send(&mut self, request: &Request) -> SqlResult<()> {
        self.ask(request)
    }

    /// Allows each query of `work` more time than usual.
    pub(crate) fn with_timeout<T>(
        &mut self,
        more: Duration,
        work: impl FnOnce(&mut GroupConnection) -> SqlResult<T>,
    ) -> SqlResult<T> {
        self.peer.set_timeout(request_timeout() + more)?;
        let result = work(self)?;
        self.peer.set_timeout(request_timeout())?;
        Ok(result)
    }

    pub(crate) fn refresh(&mut self) -> SqlResult<()> {
        self.about = self.ask(&Request::Describe)?;
        Ok(())
    }

    /// Waits until this group has applied what `provider` has committed so far. `go_on` is asked between two short waits.
    pub(crate) fn catch_up_with(
        &mut self,
        provider: &mut GroupConnection,
        mut go_on: impl FnMut() -> SqlResult<()>,
    ) -> SqlResult<()> {
        let (group, lsn) = (provider.name().to_owned(), provider.ask(&Request::Marker)?);
        let request = Request::Await { group, lsn };
        while !self.ask::<bool>(&request)? {
            // A marker that is lost in a failover never arrives. This notices the failover.
            provider.ask::<u64>(&Request::Marker)?;
            self.refresh()?;
            if let Some(subscription) = self.about.provider(provider.name()) {
                require_running(self.name(), subscription)?;
            }
            go_on()?;
        }
        Ok(())
    }
}

/// Whether a group that fails with this code is running, and needs an administrator.
pub(crate) fn is_refusal(code: Code) -> bool {
    matches!(
        code,
        Code::ERRCODE_FEATURE_NOT_SUPPORTED | Code::ERRCODE_INSUFFICIENT_PRIVILEGE
    )
}

fn unreachable(group: &str, reason: &str) -> Report {
    groups::unreachable_as(
        Code::ERRCODE_SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION,
        group,
        reason,
    )
}

/// Fails if a subscription of `subscriber` makes no progress.
pub(crate) fn require_running(subscriber: &str, subscription: &Provider) -> SqlResult<()> {
    let Provider {
        status,
        subscription: name,
        last_error,
        ..
    } = subscription;
    let code = match status.as_str() {
        "down" => Code::ERRCODE_CONNECTION_FAILURE,
        "failed" | "disabled" => last_error
            .as_deref()
            .and_then(sqlstate_in)
            .map_or(Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, code_of_sqlstate),
        _ => return Ok(()),
    };
    let verb = if status == "failed" { "has" } else { "is" };
    Err(Report::new(
        code,
        format!("subscription \"{name}\" of node \"{subscriber}\" {verb} {status}"),
    )
    .detail(sentence(last_error.as_deref().unwrap_or("it applies nothing")))
    .hint("See ha.status_subscriptions on that node."))
}

/// Replaces what `nodes` says of each group that `newer` knows.
pub(crate) fn learn(nodes: &mut Vec<Node>, newer: &[Node]) {
    nodes.retain(|node| !newer.iter().any(|other| other.group_name == node.group_name));
    nodes.extend_from_slice(newer);
}

/// Connects to all groups that take part in a join, beginning with `source`. Updates `nodes` from their answers.
pub(crate) fn discover(nodes: &mut Vec<Node>, source: &str) -> SqlResult<Vec<GroupConnection>> {
    discover_with(Vec::new(), nodes, source)
}

/// Renews the connection to a group if it is among those `kept`, and otherwise makes one.
pub(super) fn reconnect(
    kept: &mut Vec<GroupConnection>,
    nodes: &[Node],
    group: &str,
) -> SqlResult<GroupConnection> {
    let found = kept.iter().position(|member| member.name() == group);
    found
        .and_then(|index| kept.swap_remove(index).renew())
        .map_or_else(|| GroupConnection::connect(nodes, group), Ok)
}

/// [`discover`], with connections that may be used again.
pub(super) fn discover_with(
    mut kept: Vec<GroupConnection>,
    nodes: &mut Vec<Node>,
    source: &str,
) -> SqlResult<Vec<GroupConnection>> {
    let mut members = Vec::new();
    let mut next = Some(source.to_owned());
    while let Some(group) = next {
        let member = reconnect(&mut kept, nodes, &group)?;
        learn(nodes, &member.response.nodes);
        members.push(member);
        next = plan::next_group(&descriptions(&members));
    }
    Ok(members)
}

pub(crate) fn descriptions(members: &[GroupConnection]) -> Vec<&Description> {
    members.iter().map(|member| &member.about).collect()
}

pub(super) fn peers(members: &mut [GroupConnection]) -> Vec<&mut Peer> {
    members.iter_mut().map(|member| &mut member.peer).collect()
}

pub(crate) fn names(members: &[GroupConnection]) -> Vec<String> {
    members.iter().map(|member| member.name().to_owned()).collect()
}

pub(crate) fn send_to_all(members: &mut [GroupConnection], request: &Request) -> SqlResult<()> {
    members.iter_mut().try_for_each(|member| member.send(request))
}
