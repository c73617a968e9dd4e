//! The monitor: a thread that watches the running server for the probes, and checks its membership after a start.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use pg_ha_model::Conninfo;

use super::log::{self, log};
use super::member::Member;
use super::peers::{self, SharedState};
use super::volume::Volume;
use super::{decision, registration, router};
use crate::cluster::connection::{self, CANNOT_CONNECT_NOW, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::session;
use crate::cluster::sites::IS_REMOTE;
use crate::host::server::Server;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

const INTERVAL: Duration = Duration::from_millis(500);
/// Between two questions to the peers, until the member has been ready and a peer holds its cluster.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(2);

/// How long a standby that streams may wait for its vote and its place in the sync set. Settings may rule it out.
const ELIGIBILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member stays ready without working. No standby streams while the primary changes, but their routers hold
/// the clients, so they must keep getting them.
const TRANSITION_TIME: Duration = Duration::from_secs(10);
const STATUS: &str = "SELECT s.role, s.state, e.eligible OR e.priority = 0 AS eligible, \
                             current_setting('ha.router') <> 'off' AS has_router, \
                             EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status IS DISTINCT FROM 'connecting') AS is_connected \
                        FROM ha.status s LEFT JOIN ha.explain_failover() e USING (node_name) WHERE s.is_local";

/// Connects to the member's own server, in its first replicated database.
pub(super) fn connect(member: &Member, server: &Server) -> Result<Connection> {
    if !server.takes_sessions() {
        return Err(Error::new("the server is not up"));
    }
    let connection = session::connect_to_extension(&mut parameters(member, server)?)?;
    // The user's log is not for two statements a second of ours.
    let sql = "SELECT set_config('log_statement', 'none', false), set_config('log_duration', 'off', false), \
                      set_config('log_min_duration_statement', '-1', false)";
    connection.execute(sql, &[])?;
    Ok(connection)
}

fn parameters(member: &Member, server: &Server) -> Result<Conninfo> {
    // The socket needs none, unless the server was adopted.
    let password = member.superuser.password().unwrap_or_default();
    let login = [("user", member.superuser.name.as_str()), ("password", &password)];
    connection::with(&server.parameters("postgres")?, &login)
}

/// Whether the server is past its start and not shutting down. Its lock file does not show all of that.
fn is_up(member: &Member, server: &Server) -> bool {
    parameters(member, server).is_ok_and(|parameters| {
        server.takes_sessions() && !Connection::is_refused_with(&parameters, CANNOT_CONNECT_NOW)
    })
}

/// What the monitor asks of the server's parent.
pub(super) enum Verdict {
    /// The member must not go on.
    Stop(Error),
    /// The group has removed the member, and cannot tell it so. The server must restart without its membership.
    ForgetMembership,
}

/// The file that the server removes when it hears of its removal. Until then it would refuse an invitation.
pub(super) const MEMBERSHIP_FILE: &str = "member";

/// Starts the thread.
pub(super) fn start(member: &Arc<Member>, volume: &Volume, shared: &SharedState) -> Receiver<Verdict> {
    let (verdict, receiver) = mpsc::channel();
    let monitor = Monitor {
        member: Arc::clone(member),
        server: volume.server(),
        state_directory: volume.state.clone(),
        shared: shared.clone(),
        verdict,
        streams_since: None,
        worked_at: None,
        is_confirmed: member.other_peers().is_empty(),
        is_cut_off: false,
        has_forgotten: false,
        last_warning: String::new(),
    };
    std::thread::spawn(move || monitor.run());
    receiver
}

struct Monitor {
    member: Arc<Member>,
    server: Server,
    state_directory: PathBuf,
    shared: SharedState,
    verdict: Sender<Verdict>,
    streams_since: Option<Instant>,
    /// When the present run of the server was last seen doing its job.
    worked_at: Option<Instant>,
    /// A peer holds the same cluster, or there is none.
    is_confirmed: bool,
    /// The server reaches no majority of its group.
    is_cut_off: bool,
    /// [`Verdict::ForgetMembership`] was sent.
    has_forgotten: bool,
    last_warning: String,
}

impl Monitor {
    fn run(mut self) {
        let mut connection: Option<Connection> = None;
        let mut membership_due = Some(Instant::now() + MEMBERSHIP_INTERVAL);
        let is_due = |time: Option<Instant>| time.is_some_and(|time| time <= Instant::now());
        let (mut was_ready, mut has_been_ready) = (false, false);
        loop {
            if connection.is_none() {
                (self.worked_at, self.is_cut_off) = (None, false);
                connection = self.log_in();
            }
            let observed = connection
                .as_ref()
                .and_then(|connection| self.observe(connection).ok());
            connection = connection.filter(|_| observed.is_some());
            let (is_primary, is_ready) = observed.unwrap_or_default();
            self.shared.observe(is_primary, is_ready);
            let is_stopping = self.shared.report().is_stopping;
            if std::mem::replace(&mut was_ready, is_ready) != is_ready && !is_stopping {
                log(if is_ready {
                    "the member is ready"
                } else {
                    "the member is not ready"
                });
            }
            has_been_ready |= is_ready;
            // The volume of a cluster with one member is ready before any peer answers.
            if has_been_ready && self.is_confirmed || is_stopping {
                membership_due = None;
            }
            if is_due(membership_due) {
                if let Err(error) = self.check_membership(has_been_ready) {
                    self.warn("could not check that this node is in the group", &error);
                }
                membership_due = Some(Instant::now() + MEMBERSHIP_INTERVAL);
            }
            std::thread::sleep(INTERVAL);
        }
    }

    /// Warns of a failure only if the server is up.
    fn log_in(&mut self) -> Option<Connection> {
        let first = connect(&self.member, &self.server);
        if first.is_ok() || !is_up(&self.member, &self.server) {
            return first.ok();
        }
        // It may have come up since the first attempt.
        connect(&self.member, &self.server)
            .inspect_err(|error| self.warn("could not log in to the own server", error))
            .ok()
    }

    fn warn(&mut self, what: &str, error: &Error) {
        let text = format!("{what}: {}", log::describe(error));
        if text != self.last_warning {
            output::warn(&text);
            self.last_warning = text;
        }
    }

    /// Whether the server is a working primary, and whether it is ready.
    fn observe(&mut self, connection: &Connection) -> Result<(bool, bool)> {
        let rows = connection.query(STATUS, &[])?;
        let Some(row) = rows.iter().next() else {
            return Ok((false, false));
        };
        let (role, state) = (row.text("role"), row.text("state"));
        self.is_cut_off = ["isolated", "fenced"].contains(&state);
        // The state is "streaming" also while a walreceiver tries to reach a primary that is gone.
        let streams = state == "delayed" || state == "streaming" && row.text("is_connected") == "t";
        self.streams_since = streams.then(|| self.streams_since.unwrap_or_else(Instant::now));
        let has_settled = self
            .streams_since
            .is_some_and(|since| since.elapsed() > ELIGIBILITY_TIMEOUT);
        let is_remote = || {
            connection.exists(
                &format!("SELECT FROM ha.status s WHERE is_local AND {IS_REMOTE}"),
                &[],
            )
        };
        let works = match role {
            "standby" => {
                streams
                    && (row.text("eligible") == "t"
                        || has_settled
                        || self.worked_at.is_some()
                        || is_remote()?)
            }
            _ => state == "running",
        };
        let routes = row.text("has_router") != "t" || router::takes_clients(&self.state_directory);
        if works {
            self.worked_at = Some(Instant::now());
        }
        let is_in_transition = !["isolated", "fenced", "failing"].contains(&state)
            && self.worked_at.is_some_and(|at| at.elapsed() < TRANSITION_TIME);
        Ok((works && role == "primary", (works || is_in_transition) && routes))
    }

    /// Stops a member on another cluster's volume, and adds one again that was removed before it has been ready.
    fn check_membership(&mut self, has_been_ready: bool) -> Result<()> {
        let (member, own) = (&self.member, self.shared.report());
        let answers = peers::ask(&member.other_peers());
        if let Some(error) = decision::foreign_volume(&own, &answers) {
            // Nobody listens once the member is stopping.
            let _ = self.verdict.send(Verdict::Stop(error));
            return Ok(());
        }
        let mut reports = decision::reports(&answers);
        self.is_confirmed |= own.cluster.is_none() || reports.any(|peer| peer.cluster == own.cluster);
        let primary =
            decision::guides(&answers).find(|peer| own.cluster.is_none() || peer.cluster == own.cluster);
        let Some(primary) = primary.filter(|_| !has_been_ready && self.server.takes_sessions()) else {
            return Ok(());
        };
        if !self.state_directory.join(MEMBERSHIP_FILE).exists() {
            return registration::register(member, &self.server, &primary.address);
        }
        if self.is_cut_off
            && !self.has_forgotten
            && registration::is_removed_unawares(member, &self.server, &primary.address)?
        {
            self.has_forgotten = true;
            let _ = self.verdict.send(Verdict::ForgetMembership);
        }
        Ok(())
    }
}
