//! A server that has become a member: the wait until it does its job, and what the command prints then.

use std::time::{Duration, Instant};

use pg_ha_model::text::shell_word;

use super::destination::{self, Destination};
use super::from_backup;
use super::options::MemberOptions;
use crate::cluster::connection::Connection;
use crate::cluster::local_login::LocalLogin;
use crate::cluster::session::Session;
use crate::cluster::status;
use crate::host::machine;
use crate::host::server::Server;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};

/// How long a new member may stay unreachable before that counts as a failure.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);

/// Continues with a server that is a member already. It needs no `--from`, which may be down by now.
pub(crate) fn resume(destination: &Destination, options: &MemberOptions) -> Result<()> {
    destination.resume_member(&options.server, |server, connection| {
        let mut session = Session::on(
            connection,
            server.parameters(&server.setting("ha.database").unwrap_or_default())?,
        )?;
        wait_for_member(&mut session, server, &options.server.name)?;
        show_group(&session, server)
    })?;
    Ok(())
}

/// Waits until the member does its job: a standby streams and could take over, a primary or witness runs.
pub(crate) fn wait_for_member(session: &mut Session, server: &Server, name: &str) -> Result<()> {
    let mut progress = Progress::new("waiting");
    let mut alive = Instant::now();
    let mut streams_since = None;
    let mut position = None;
    session.poll(|connection| {
        let sql = "SELECT s.role, s.state, s.lsn, s.lag_bytes, e.eligible OR e.priority = 0 OR s.role <> 'standby' \
                          OR count(*) OVER (PARTITION BY s.group_name) < 3 AS ready, s.node_name \
                     FROM ha.status s LEFT JOIN ha.explain_failover() e USING (node_name)";
        let rows = connection.query(sql, &[])?;
        let row = rows.iter().find(|row| row.text("node_name") == name);
        let (role, state) = row.map_or(("", "unknown"), |row| (row.text("role"), row.text("state")));
        if state == "streaming" || state == "delayed" || (state == "running" && role != "standby") {
            // It gets its vote and its place in the sync set a moment later. Settings may also rule it out for good.
            let since = *streams_since.get_or_insert_with(Instant::now);
            let is_ready = row.is_some_and(|row| row.text("ready") == "t") || since.elapsed() > Duration::from_secs(10);
            if is_ready && from_backup::finish(server)? {
                return Ok(Some(()));
            }
        }
        // A standby that replays from the archive is "detached".
        let before = std::mem::replace(&mut position, row.and_then(|row| row.get("lsn")).map(str::to_owned));
        if position != before || ["catching up", "starting", "streaming"].contains(&state) {
            alive = Instant::now();
        } else if alive.elapsed() > CONTACT_TIMEOUT {
            let sql = "SELECT string_agg(found, E'\\n') FROM ha.doctor() WHERE NOT ok";
            return Err(Error::new(format!(
                "node \"{name}\" has not joined its group; its state is \"{state}\""
            ))
            .detail(connection.value(sql, &[])?.unwrap_or_default())
            .hint(
                "Check that the other members can reach its --host and --port, then run this command again.",
            ));
        }
        let lag = row.and_then(|row| row.get("lag_bytes")?.parse().ok());
        let lag = lag.map_or_else(String::new, |lag| format!(", {} behind", output::bytes(lag)));
        progress.update(None, &format!("({state}{lag})"));
        Ok(None)
    })
}

pub(crate) fn show_group(session: &Session, server: &Server) -> Result<()> {
    show_session(server, session)?;
    let sql = "SELECT FROM ha.status WHERE group_name = $1 HAVING count(*) = 2";
    if session.connection.exists(sql, &[&session.group])? {
        say!(
            "\nA group of two cannot fail over, and stops writes if either member is down. Add another standby or a \
             witness."
        );
    }
    Ok(())
}

/// Prints the cluster as the new server sees it.
pub(crate) fn show(server: &Server, connection: Connection) -> Result<()> {
    show_session(server, &destination::local_session(server, connection)?)
}

pub(crate) fn show_session(server: &Server, session: &Session) -> Result<()> {
    say!("\n{}", status::nodes_table(session)?);
    if machine::runs_systemd() {
        let path = shell_word(&server.data_directory.display().to_string());
        let unit = match &server.debian {
            Some(cluster) => format!("postgresql@{}-{}", cluster.major, cluster.name),
            None => format!("\"$(systemd-escape --template=pg_ha@.service --path {path})\""),
        };
        say!(
            "\nIf systemd does not run this server yet, hand it over:\n  pg_ha stop -D {path}\n  sudo systemctl enable --now {unit}"
        );
    }
    Ok(())
}
