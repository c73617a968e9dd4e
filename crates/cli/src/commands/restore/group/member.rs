//! The member on this host, as a restore of its group sees it. Its server may restart at any moment.

use std::time::{Duration, Instant};

use pg_ha_backup_policy::group_restore::{Database, Position, Present, RECORDED_SETTINGS, Standing, Step};
use pg_ha_model::Conninfo;
use pg_ha_model::group::{RestoreAttempt, RestoreStage};
use serde_json::json;

use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::node::Node;
use crate::cluster::session::{self, Login, Session};
use crate::host::server::{self, Server};
use crate::terminal::error::{Cause, Context, Error, Result};
use crate::terminal::poll::Poll;

/// How long a server may refuse connections: if it runs, which includes a shutdown's checkpoint, and if it does not.
const RESTART_TIMEOUT: Duration = Duration::from_secs(900);
const DOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server that answers may be without its controller, or without a majority.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);
/// How long this member gets to replay the group's last commit, while no client can write.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long another member gets to take a step.
const OTHER_TIMEOUT: Duration = Duration::from_secs(15);

const STEP: &str = "SELECT ha.restore_step($1::jsonb)";
/// The roles that the connection strings in `$1` name.
const ROLES: &str = "\
    SELECT coalesce(jsonb_agg(to_jsonb(a) || jsonb_build_object('parents', \
               ARRAY(SELECT DISTINCT pg_get_userbyid(roleid) FROM pg_auth_members WHERE member = a.oid ORDER BY 1)) \
           ORDER BY rolname), '[]') \
      FROM pg_authid a WHERE $1::jsonb ? rolname::text";
const CATALOG: &str = "\
    SELECT d.oid, e.extversion, (SELECT jsonb_agg(n ORDER BY node_id) FROM ha.node_catalog n) AS nodes \
      FROM pg_database d, pg_extension e WHERE d.datname = current_database() AND e.extname = 'pg_ha'";

pub(super) struct Member {
    pub(super) server: Server,
    pub(super) name: String,
    /// The group's other members with data, as of the start.
    pub(super) others: Vec<Node>,
    login: Option<Login>,
    /// What this run has written into the copy.
    pub(super) written: Option<Present>,
    parameters: Conninfo,
    connection: Option<Connection>,
}

/// The last attempt, by a member's knowledge.
pub(super) fn attempt(standing: &Standing) -> RestoreAttempt {
    RestoreAttempt::parse(&standing.attempt).unwrap_or(RestoreAttempt {
        number: 0,
        stage: RestoreStage::Canceled,
    })
}

impl Member {
    pub(super) fn open(server: Server) -> Result<(Member, Session)> {
        server.wait_for_transition()?;
        if !server.is_running() {
            return Err(Error::new("the member's server is not running").hint(
                "Start it, or use another member's host. If every member is lost, pass an empty directory, --from and --name.",
            ));
        }
        let first = server.connect("postgres")?;
        let mut parameters = connection::with(&server.parameters("postgres")?, &[("user", &first.user())])?;
        if let Some(password) = first.password() {
            parameters = connection::with(&parameters, &[("password", &password)])?;
        }
        let connection = session::connect_to_extension(&mut parameters)?;
        crate::cluster::release::require_catalog(&connection)?;
        let mut member = Member {
            server,
            name: String::new(),
            others: Vec::new(),
            login: None,
            written: None,
            parameters,
            connection: Some(connection),
        };
        // A server that has just started does not know its group yet.
        member.standing()?;
        let session = Session::open(&member.parameters)?;
        let others = session
            .members()
            .filter(|node| node.name != session.name && !node.is_witness);
        member.others = others.cloned().collect();
        member.name.clone_from(&session.name);
        member.login = Some(session.login.clone());
        Ok((member, session))
    }

    /// Runs `work` until it is not interrupted.
    pub(super) fn with<T>(&mut self, work: impl Fn(&Connection) -> Result<T>) -> Result<T> {
        let mut poll = Poll::within(RESTART_TIMEOUT);
        let mut seen_running = Instant::now();
        let mut seen_closed = Instant::now();
        loop {
            let connection = self
                .connection
                .take()
                .map_or_else(|| Connection::open(&self.parameters), Ok);
            let is_closed = connection
                .as_ref()
                .is_err_and(|error| error.cause == Cause::Other);
            if is_closed {
                seen_closed = Instant::now();
            }
            let error = match connection.and_then(|connection| Ok((work(&connection)?, connection))) {
                Ok((result, connection)) => {
                    self.connection = Some(connection);
                    return Ok(result);
                }
                Err(error) => error,
            };
            if self
                .server
                .process_id()
                .is_some_and(|id| server::is_postmaster(&self.server.data_directory, id))
            {
                seen_running = Instant::now();
            }
            let may_pass = is_closed
                || error.is_transient()
                || error.is_interruption()
                || error.is_unanswered()
                || is_starting(&error);
            let is_late = seen_running.elapsed() > DOWN_TIMEOUT || seen_closed.elapsed() > ANSWER_TIMEOUT;
            if !may_pass || is_late || !poll.goes_on() {
                return Err(error);
            }
        }
    }

    pub(super) fn standing(&mut self) -> Result<Standing> {
        self.call(None)
    }

    /// Takes a step. Each can be repeated.
    pub(super) fn take(&mut self, step: Step) -> Result<Standing> {
        self.call(Some(json!(step).to_string()))
    }

    /// Takes a step on another member, in one attempt.
    pub(super) fn take_on(&self, other: &Node, step: &Step) -> Result<Standing> {
        let login = self
            .login
            .as_ref()
            .ok_or_else(|| Error::new("the group is not known yet"))?;
        let connection = login.connect(other)?;
        let step = json!(step).to_string();
        parse(connection.within(OTHER_TIMEOUT, || connection.value(STEP, &[&step]))?)
    }

    /// Cancels an attempt through any member. This one may be down, as after its disk has filled.
    pub(super) fn cancel(&mut self, number: u32) -> Result<Standing> {
        let step = Step::Cancel(number);
        let elsewhere = |this: &Member| {
            this.others
                .iter()
                .find_map(|other| this.take_on(other, &step).ok())
        };
        match elsewhere(self) {
            Some(standing) => Ok(standing),
            None => self
                .take(step.clone())
                .or_else(|error| elsewhere(self).ok_or(error)),
        }
    }

    fn call(&mut self, step: Option<String>) -> Result<Standing> {
        parse(self.with(|connection| connection.value(STEP, &[&step]))?)
    }

    /// Waits until this member's catalogs are the group's last.
    pub(super) fn await_replay(&mut self, end: Position) -> Result<()> {
        let has_replayed = || {
            let (timeline, lsn) = self.standing()?.replayed;
            Ok((timeline >= end.0 && lsn >= end.1).then_some(()))
        };
        Poll::within(REPLAY_TIMEOUT).until(has_replayed)?.ok_or_else(|| {
            Error::new("this member has not replayed the group's last commit")
                .hint("Run the command on the primary's host.")
        })
    }

    pub(super) fn present(&mut self) -> Result<Present> {
        self.with(read_present)
    }
}

fn parse(answer: Option<String>) -> Result<Standing> {
    serde_json::from_str(&answer.unwrap_or_default())
        .context(|| "could not read the member's answer".to_owned())
}

/// Whether the controller has no group yet. A step that the log rejects has that SQLSTATE too, and a detail of its own.
fn is_starting(error: &Error) -> bool {
    error.sqlstate() == "55000" && error.message == pg_ha_failover::request::no_member().message
}

fn read_present(connection: &Connection) -> Result<Present> {
    let nodes = session::read_nodes(connection)?;
    let users = Vec::from_iter(nodes.iter().filter_map(|node| node.dsn.get("user")));
    let value = |sql: &str, parameter: &str| {
        Ok::<_, Error>(connection.value(sql, &[&parameter])?.unwrap_or_default())
    };
    let setting = |name: &str| Ok((name.to_owned(), value("SELECT current_setting($1)", name)?));
    let mut names = connection.replicated_databases();
    if names.is_empty() {
        names.push(connection.database());
    }
    let mut databases = Vec::new();
    for name in names {
        let rows = connection.in_database(&name)?.query(CATALOG, &[])?;
        databases.extend(rows.iter().map(|row| Database {
            oid: row.text("oid").to_owned(),
            name: name.clone(),
            version: row.text("extversion").to_owned(),
            nodes: row.get("nodes").unwrap_or("[]").to_owned(),
        }));
    }
    let identifier = connection.value("SELECT system_identifier FROM pg_control_system()", &[])?;
    Ok(Present {
        system_identifier: identifier.unwrap_or_default(),
        databases,
        roles: value(ROLES, &json!(users).to_string())?,
        settings: RECORDED_SETTINGS
            .into_iter()
            .map(setting)
            .collect::<Result<_>>()?,
    })
}
