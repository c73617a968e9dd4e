//! A server that has become a member: the wait until it does its job, and what the command prints then.

use std::time::{Duration, Instant};

use super::destination::{self, Destination};
use super::from_backup;
use super::options::MemberOptions;
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::report;
use crate::cluster::session::Session;
use crate::cluster::sites::{GroupView, IS_REMOTE, SiteMode};
use crate::cluster::status;
use crate::host::server::Server;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};

const REPORTING: &str = "SELECT node_name FROM ha.nodes WHERE options ->> 'reporting' = 'true'";

/// How long a new member may make no progress before that counts as a failure.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);
/// The same while its server starts, recovers or is rebuilt, and may be waiting for a slow archive or a checkpoint.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a standby that streams may wait for its vote and its place in the sync set. Settings may rule it out.
const ELIGIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two tests of whether the primary rejects a standby that does not stream.
const TEST_INTERVAL: Duration = Duration::from_secs(4);
/// So many in a row are a failure. One may meet a restart of the primary.
const MAX_REJECTIONS: u32 = 3;

/// Continues with a server that is a member already. It needs no `--from`, which may be down by now.
pub(crate) fn resume(destination: &Destination, options: &MemberOptions) -> Result<()> {
    destination.resume_member(&options.server, |server, connection| {
        let mut session = Session::on(
            connection,
            server.parameters(&server.setting("ha.database").unwrap_or_default())?,
        )?;
        wait_for_member(&mut session, server, &options.server.name)?;
        show_group(&session)?;
        // Only the primary asks its standbys, and there may be none just now.
        match session.into_primary() {
            Ok(primary) => require_no_lack(&primary.connection, &options.server.name),
            Err(_) => Ok(()),
        }
    })?;
    Ok(())
}

/// Fails if a standby, which works by now, would lack something as the primary.
pub(crate) fn require_no_lack(primary: &Connection, name: &str) -> Result<()> {
    let lacks = report::standbys(primary).and_then(|standbys| {
        let sql = format!("SELECT lacks FROM {standbys} s WHERE node_name = $1 AND priority > 0");
        primary.value(&sql, &[&name])
    });
    let Ok(Some(list)) = lacks else {
        return Ok(());
    };
    Err(Error::new(format!(
        "standby \"{name}\" streams, but could not do a primary's work"
    ))
    .detail(format!("It would lack {list}."))
    .hint("Install or mount that on this host, and run this command again."))
}

/// Waits until a server that has been restarted does its job again, if it is a member.
pub(crate) fn await_return(server: &Server) -> Result<()> {
    let name = server.setting("ha.node_name").filter(|name| !name.is_empty());
    let Some(name) = name.filter(|_| destination::has_member(&server.state_directory())) else {
        return Ok(());
    };
    output::step(&format!("- wait until \"{name}\" is back in its group"));
    destination::when_settled(server, |server, connection| {
        wait_for_member(
            &mut destination::local_session(server, connection)?,
            server,
            &name,
        )
    })
}

/// Waits until the member does its job: a standby streams and could take over, a primary or witness runs.
pub(crate) fn wait_for_member(session: &mut Session, server: &Server, name: &str) -> Result<()> {
    let mut progress = Progress::new("waiting");
    let (mut advanced_at, mut tested_at) = (Instant::now(), Instant::now());
    let (mut catch_up, mut works_since, mut rejections) = (CatchUp::default(), None, 0);
    let mut most_copied = None;
    session.poll(|connection| {
        let sql = format!(
            "SELECT s.role, s.state, s.lsn - '0/0' AS position, s.lag_bytes, s.node_name, \
                    to_jsonb(s) ->> 'bytes_done' AS copied, \
                    e.eligible OR e.priority = 0 OR s.role <> 'standby' OR count(*) OVER own < 3 OR {IS_REMOTE} \
                      OR s.node_name IN ({REPORTING}) AS ready, \
                    min(s.node_name::text) FILTER (WHERE s.role = 'primary') OVER own AS primary_name \
               FROM ha.status s LEFT JOIN ha.explain_failover() e USING (node_name) \
             WINDOW own AS (PARTITION BY s.group_name)"
        );
        let rows = connection.query(&sql, &[])?;
        let row = rows.iter().find(|row| row.text("node_name") == name);
        let column = |name: &str| row.and_then(|row| row.get(name));
        let (role, state) = (
            column("role").unwrap_or_default(),
            column("state").unwrap_or("unknown"),
        );
        let works = match state {
            "streaming" => is_connected(server, connection),
            "running" => role != "standby",
            _ => state == "delayed",
        };
        works_since = works.then(|| works_since.unwrap_or_else(Instant::now));
        let is_ready = |since: Instant| column("ready") == Some("t") || since.elapsed() > ELIGIBILITY_TIMEOUT;
        if works_since.is_some_and(is_ready) && from_backup::finish(server)? {
            return Ok(Some(()));
        }
        if let Some(primary) = column("primary_name").filter(|_| role == "standby" && !works)
            && tested_at.elapsed() > TEST_INTERVAL
        {
            let cause = rejection_cause(server, connection);
            rejections = if cause.is_some() { rejections + 1 } else { 0 };
            if let Some(cause) = cause.filter(|_| rejections >= MAX_REJECTIONS) {
                return Err(rejection(primary, &cause));
            }
            tested_at = Instant::now();
        }
        let [position, lag] = ["position", "lag_bytes"].map(|name| column(name)?.parse::<i64>().ok());
        let limit = match state {
            "starting" | "catching up" | "rewinding" | "cloning" => RECOVERY_TIMEOUT,
            _ => CONTACT_TIMEOUT,
        };
        // A standby whose WAL is gone takes a base backup after all. Repeating a failed copy is no progress.
        let copied = column("copied").and_then(|bytes| bytes.parse::<i64>().ok());
        let copies = copied > most_copied;
        most_copied = most_copied.max(copied);
        if copies
            || position
                .zip(lag)
                .is_some_and(|(position, lag)| catch_up.advances(position, lag))
        {
            advanced_at = Instant::now();
        } else if advanced_at.elapsed() > limit + works_since.map_or(Duration::ZERO, |_| ELIGIBILITY_TIMEOUT)
        {
            let sql = "SELECT string_agg(check_name || ': ' || found, E'\\n') FROM ha.doctor() WHERE NOT ok";
            let error = Error::new(format!(
                "node \"{name}\" has not joined its group; its state is \"{state}\""
            ))
            .detail(connection.value(sql, &[])?.unwrap_or_default())
            .hint(
                "Check that the other members can reach its --host and --port, then run this command again. A former \
                 member that has missed a change of their password needs new data: remove it with \"pg_ha part\", stop \
                 it and empty its directory first.",
            );
            return Err(server.with_log(error));
        }
        let lag = lag.map_or_else(String::new, |lag| format!(", {} behind", output::bytes(lag)));
        let is_long_detached = state == "detached" && advanced_at.elapsed() > TEST_INTERVAL;
        let advice = if is_long_detached { "; after a forced promotion it needs \"pg_ha rejoin\"" } else { "" };
        progress.update(None, &format!("({state}{lag}{advice})"));
        Ok(None)
    })
}

/// Tells a standby that catches up from one that merely follows the archive for ever.
#[derive(Default)]
struct CatchUp {
    /// About where the primary was when the standby first reported.
    goal: Option<i64>,
    reached: i64,
    least_lag: Option<i64>,
}

impl CatchUp {
    /// Whether the standby is nearer than ever to that goal, or to the primary.
    fn advances(&mut self, position: i64, lag: i64) -> bool {
        let reached = position.min(*self.goal.get_or_insert(position + lag));
        let advances = reached > self.reached || self.least_lag.is_none_or(|least| lag < least);
        self.reached = self.reached.max(reached);
        self.least_lag = Some(self.least_lag.map_or(lag, |least| least.min(lag)));
        advances
    }
}

/// A session with the new server, if it admits this user as `other` is logged in, or under the user's own name.
fn try_local(server: &Server, other: &Connection) -> Option<Connection> {
    let parameters = server.parameters(&other.database()).ok()?;
    Connection::open(&connection::with(&parameters, &[("user", &other.user())]).ok()?)
        .or_else(|_| Connection::open(&parameters))
        .ok()
}

/// Whether the standby's walreceiver has logged in. A running one may only be trying to. True if that cannot be seen.
fn is_connected(server: &Server, other: &Connection) -> bool {
    let sql = "SELECT FROM pg_stat_wal_receiver WHERE status IS DISTINCT FROM 'connecting'";
    try_local(server, other).is_none_or(|own| own.exists(sql, &[]).unwrap_or(false))
}

/// Why the standby gets no replication connection, found by trying its own connection string. Its doctor cannot tell: a
/// standby from a backup has yet to replay the creation of its node.
fn rejection_cause(server: &Server, other: &Connection) -> Option<String> {
    let upstream = try_local(server, other)?
        .value("SHOW primary_conninfo", &[])
        .ok()?;
    let mut upstream = connection::parse(&upstream.filter(|text| !text.is_empty())?).ok()?;
    // The primary must not take this connection for the standby's.
    for keyword in ["application_name", "options"] {
        upstream.remove(keyword);
    }
    Connection::try_replication(&upstream)
        .err()
        .map(|error| error.message)
}

/// The error for a standby that cannot stream from its primary.
pub(crate) fn rejection(primary: &str, cause: &str) -> Error {
    Error::new(format!("primary \"{primary}\" does not accept a replication connection from this host"))
        .detail(cause)
        .hint(
            "The primary needs a free walsender, and a line in pg_hba.conf for the database \"replication\", the nodes' \
             role and this host. \"pg_ha allow --members\" puts the group's rules back. Then run this \
             command again.",
        )
}

pub(crate) fn show_group(session: &Session) -> Result<()> {
    show_session(session)?;
    let group = GroupView::read(&session.connection)?;
    let reporting = session.connection.query(REPORTING, &[])?;
    let is_reporting = |name: &str| reporting.iter().any(|row| row.text("node_name") == name);
    let voters = group.members.iter().filter(|it| !is_reporting(&it.name)).count();
    if group.mode == SiteMode::HomeVotes || voters % 2 == 1 {
        return Ok(());
    }
    if voters == 2 {
        say!(
            "\nA group of two cannot fail over, and stops writes if either member is down. Add another standby or a \
             witness."
        );
    } else {
        say!(
            "\nThe group has {voters} voters, and survives the loss of no more of them than with {}. Add a witness, or take \
             one standby's vote: pg_ha config set members.NAME.reporting on",
            voters - 1
        );
    }
    Ok(())
}

/// Prints the cluster as the new server sees it.
pub(crate) fn show(server: &Server, connection: Connection) -> Result<()> {
    show_session(&destination::local_session(server, connection)?)
}

pub(crate) fn show_session(session: &Session) -> Result<()> {
    say!("\n{}", status::nodes_table(session)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn following_the_archive_is_progress_only_while_the_standby_catches_up() {
        let mut catch_up = CatchUp::default();
        let reports = [
            (100, 900),
            (100, 900),
            (500, 950),
            (1000, 950),
            (1500, 950),
            (2400, 50),
            (3000, 50),
        ];
        assert_eq!(
            reports.map(|(position, lag)| catch_up.advances(position, lag)),
            [true, false, true, true, false, true, false]
        );
    }
}
