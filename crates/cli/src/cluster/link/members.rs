//! A superuser's connections to all members of all groups.

use std::time::Duration;

use crate::cluster::connection::Connection;
use crate::cluster::node::Node;
use crate::cluster::session::Session;
use crate::cluster::superuser;
use crate::terminal::error::{Error, Result};
use crate::terminal::poll::Poll;

/// How long sessions get to end after the connection strings have changed.
const SESSION_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct MemberConnection {
    pub(super) node: Node,
    pub(super) connection: Connection,
}

impl MemberConnection {
    pub(super) fn open(session: &Session, node: &Node) -> Result<MemberConnection> {
        let connection = session.login.connect(node)?;
        Ok(MemberConnection {
            node: node.clone(),
            connection,
        })
    }

    /// Runs `work`, and names the member in its error.
    pub(super) fn with<T>(&self, work: impl FnOnce(&Connection) -> Result<T>) -> Result<T> {
        work(&self.connection).map_err(|error| error.within(&format!("node \"{}\"", self.node.name)))
    }
}

/// Fails if another command changes the links: the two would undo each other's steps. An advisory lock of a strict
/// cluster would itself use the nodes' role.
fn require_alone(connection: &Connection) -> Result<()> {
    connection.execute("SET application_name = 'pg_ha command: changing links'", &[])?;
    let sql = "SELECT pid FROM pg_stat_activity JOIN pg_roles ON oid = usesysid \
                WHERE application_name = current_setting('application_name') AND pid <> pg_backend_pid() AND rolsuper";
    match connection.value(sql, &[])? {
        None => Ok(()),
        Some(pid) => Err(
            Error::new("another command is changing the connections between the nodes")
                .detail(format!("Its session is process {pid}."))
                .hint("Wait until it has ended."),
        ),
    }
}

pub(super) struct Cluster {
    pub(super) members: Vec<MemberConnection>,
    /// For each group, its primary in each replicated database, beginning with the first.
    pub(super) primaries: Vec<Vec<Session>>,
    /// The names of the members whose connection strings stay as they are.
    pub(super) left_out: Vec<String>,
}

impl Cluster {
    /// Connects to every member. All must answer: one that missed the change could not connect afterwards.
    pub(super) fn open(session: &Session) -> Result<Cluster> {
        // On a witness this fails, with the reason.
        session.node(&session.name)?;
        superuser::require(&session.connection)?;
        let mut members = Vec::new();
        for node in &session.nodes {
            let member = MemberConnection::open(session, node).map_err(|error| {
                Error::new(format!("could not reach node \"{}\"", node.name))
                    .hint("The command needs every member. Start it, or remove it with \"pg_ha part\".")
                    .unless_locked_out(error)
            })?;
            member.with(superuser::require)?;
            members.push(member);
        }
        members
            .first()
            .map_or(Ok(()), |first| first.with(require_alone))?;
        let mut primaries = Vec::new();
        for group in session.groups() {
            let first = session.move_to_group(group)?.into_primary()?;
            let mut sessions = first.in_further_databases()?;
            sessions.insert(0, first);
            for session in &sessions {
                superuser::require(&session.connection)?;
                let sql =
                    "SELECT node_name FROM ha.status_join WHERE state IN ('waiting', 'joining', 'failed')";
                if let Some(name) = session.connection.value(sql, &[])? {
                    return Err(Error::new(format!("node \"{name}\" is joining the cluster"))
                        .hint("Wait until the join is complete."));
                }
            }
            primaries.push(sessions);
        }
        Ok(Cluster {
            members,
            primaries,
            left_out: Vec::new(),
        })
    }

    /// Takes the delayed standbys out of the members, for a change that they will follow by themselves.
    pub(super) fn leave_out_delayed(&mut self) -> Result<()> {
        let sql = "SELECT WHERE pg_is_in_recovery() AND current_setting('recovery_min_apply_delay') <> '0'";
        for member in &self.members {
            if member.with(|connection| connection.exists(sql, &[]))? {
                self.left_out.push(member.node.name.clone());
            }
        }
        self.members
            .retain(|member| !self.left_out.contains(&member.node.name));
        Ok(())
    }

    /// Waits for the end of the sessions that fulfil a condition on `pg_stat_activity` and `pg_stat_ssl`. Returns those
    /// that stay.
    pub(super) fn await_sessions(&self, condition: &str, role: &str) -> Result<Vec<String>> {
        self.await_open_transactions()?;
        let sql = format!(
            "SELECT pid, application_name FROM pg_stat_activity LEFT JOIN pg_stat_ssl USING (pid) \
              WHERE usename = $1 AND {condition}"
        );
        Poll::within(SESSION_TIMEOUT).until_empty(|| {
            let mut sessions = Vec::new();
            for member in &self.members {
                let rows = member.with(|connection| connection.query(&sql, &[&role]))?;
                sessions.extend(rows.iter().map(|row| {
                    let (pid, name) = (row.text("pid"), row.text("application_name"));
                    format!("process {pid} on {} ({name})", member.node.name)
                }));
            }
            Ok(sessions)
        })
    }

    /// Waits for the transactions that are open now. One that has read a connection string may log in with it seconds
    /// later, as the doctor does with one node after another, and no session shows that meanwhile. One that outlasts the
    /// wait is most likely an application's.
    fn await_open_transactions(&self) -> Result<()> {
        let now = "SELECT extract(epoch FROM now())";
        let open = "SELECT FROM pg_stat_activity \
                     WHERE extract(epoch FROM xact_start) < $1::text::numeric AND backend_type <> 'autovacuum worker'";
        let mut marks = Vec::new();
        for member in &self.members {
            let mark = member.with(|connection| connection.value(now, &[]))?;
            marks.extend(mark.map(|mark| (member, mark)));
        }
        Poll::within(SESSION_TIMEOUT).until_empty(|| {
            let mut busy = Vec::new();
            for (member, mark) in &marks {
                if member.with(|connection| connection.exists(open, &[mark]))? {
                    busy.push(member);
                }
            }
            Ok(busy)
        })?;
        Ok(())
    }
}
