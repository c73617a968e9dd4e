//! The standbys of a group that is being uninstalled: each gets a slot and a connection string of its own, and leaves.

use std::time::Duration;

use pg_ha_model::sql::{quote_identifier, quote_literal};

use super::configuration;
use crate::cluster::connection::{self, Connection};
use crate::cluster::node::Node;
use crate::cluster::session::Session;
use crate::cluster::sites::SiteMode;
use crate::cluster::{access, operations, roles, superuser};
use crate::host::hba::{LINK_ROLE, substitute};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long a standby may take to stream again.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Tells the role of an interrupted run from one of the user's.
const ROLE_COMMENT: &str = "streaming replication; created by pg_ha uninstall";

pub(super) struct Standbys<'a> {
    primary: &'a Session,
    members: Vec<(&'a Node, Connection)>,
    /// Takes the place of the link role. None if the nodes log in with a role of the user's, which stays.
    role: Option<&'a str>,
}

/// Connects to all standbys, and checks that they can leave.
pub(super) fn plan<'a>(primary: &'a Session, role: &'a str) -> Result<Standbys<'a>> {
    // Each standby keeps its connection string, which must not lead to a relay.
    if SiteMode::of(&primary.connection) == SiteMode::HomeVotes {
        return Err(
            Error::new("cannot uninstall pg_ha while failover_scope is \"region\"")
                .detail(
                    "The standbys of a remote region follow their relay, which would keep no slots for them.",
                )
                .hint(
                    "Run SELECT ha.config_set('failover_scope', 'group'), and wait until all standbys vote.",
                ),
        );
    }
    let mut members = Vec::new();
    for node in primary
        .members()
        .filter(|node| !node.is_witness && node.name != primary.name)
    {
        let open = || {
            let connection = primary.login.connect(node)?;
            superuser::require(&connection)?;
            if connection.exists("SELECT WHERE current_setting('primary_conninfo') <> ''", &[])? {
                Ok(connection)
            } else {
                Err(Error::new("it follows no primary"))
            }
        };
        let connection = open().map_err(|error| {
            error
                .within(&format!("node \"{}\"", node.name))
                .hint("Every standby must be running. Remove one that is gone with \"pg_ha part\".")
        })?;
        members.push((node, connection));
    }
    let uses_link_role = members
        .iter()
        .any(|(node, _)| node.dsn.get("user") == Some(LINK_ROLE));
    let is_users =
        "SELECT FROM pg_roles WHERE rolname = $1 AND shobj_description(oid, 'pg_authid') IS DISTINCT FROM $2";
    if uses_link_role && primary.connection.exists(is_users, &[&role, &ROLE_COMMENT])? {
        return Err(Error::new(format!("role \"{role}\" exists already"))
            .hint("Name a new one with --replication-role."));
    }
    if uses_link_role {
        check_certificates(&primary.connection, role)?;
    }
    Ok(Standbys {
        primary,
        members,
        role: uses_link_role.then_some(role),
    })
}

impl Standbys<'_> {
    pub(super) fn leave(&self) -> Result<()> {
        let primary = &self.primary.connection;
        superuser::require(primary)?;
        if let Some(role) = self.role {
            output::step(&format!("- create role \"{role}\" for the standbys"));
            // With the link role's password, which a repeated run finds unchanged.
            primary.execute("BEGIN", &[])?;
            roles::put(
                primary,
                role,
                "REPLICATION",
                roles::verifier(primary, LINK_ROLE)?.as_deref(),
            )?;
            let comment = quote_literal(ROLE_COMMENT);
            primary.execute(
                &format!("COMMENT ON ROLE {} IS {comment}", quote_identifier(role)),
                &[],
            )?;
            primary.execute("COMMIT", &[])?;
            // Any of them may be promoted later.
            for server in self.members.iter().map(|(_, standby)| standby).chain([primary]) {
                admit(server, role)?;
            }
        }
        for (node, standby) in &self.members {
            output::step(&format!("- make node \"{}\" a plain standby", node.name));
            let left = self.leave_one(node, standby);
            left.map_err(|error| error.within(&format!("node \"{}\"", node.name)))?;
        }
        Ok(())
    }

    fn leave_one(&self, node: &Node, standby: &Connection) -> Result<()> {
        let primary = &self.primary.connection;
        let sql = "SELECT node_id FROM ha.nodes WHERE node_name = $1";
        let id = primary.value(sql, &[&node.name])?.unwrap_or_default();
        let slot = format!("standby_{id}");
        // A copy retains the WAL that a lagging standby still needs.
        primary.execute(
            "SELECT pg_copy_physical_replication_slot('ha_' || $1::text, $1::text::name) \
              WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1::text)",
            &[&slot],
        )?;
        // The group's own values outrank these until the membership ends.
        let unlogged = "SELECT set_config('log_statement', 'none', false), set_config('log_min_duration_statement', '-1', false), \
                               set_config('log_min_error_statement', 'panic', false)";
        standby.execute(unlogged, &[])?;
        for (name, value) in [
            ("primary_conninfo", &self.conninfo(node, standby)?),
            ("primary_slot_name", &slot),
        ] {
            standby.execute(
                &format!("ALTER SYSTEM SET {name} = {}", quote_literal(value)),
                &[],
            )?;
        }
        // Also before it leaves, since a repeated run no longer finds it afterwards.
        configuration::remove_settings(standby)?;
        operations::drop_member(primary, &node.name)?;
        let mut poll = Poll::within(STREAM_TIMEOUT);
        while !primary.exists(
            "SELECT FROM pg_replication_slots WHERE slot_name = $1 AND active",
            &[&slot],
        )? {
            if !poll.goes_on() {
                return Err(Error::new("it has left the group, but does not stream")
                    .hint("Its log has the reason. Then run this command again for the other servers."));
            }
        }
        standby.reload()
    }

    /// Removes the link role's lines from the standbys' `pg_hba.conf`, once they have replayed the end of that role.
    pub(super) fn clean(&self) -> Result<()> {
        let mut poll = Poll::within(STREAM_TIMEOUT);
        for (node, standby) in &self.members {
            let has_role = || standby.exists("SELECT FROM pg_roles WHERE rolname = $1", &[&LINK_ROLE]);
            let is_delayed = standby.exists(
                "SELECT WHERE current_setting('recovery_min_apply_delay') <> '0'",
                &[],
            )?;
            while !is_delayed && has_role()? && poll.goes_on() {}
            if has_role()? {
                output::warn(&format!(
                    "node \"{}\" still has role \"{LINK_ROLE}\", so its lines stay in pg_hba.conf\n    \
                 Run this command there when it has caught up.",
                    node.name
                ))
            } else {
                configuration::clean(standby)?
            }
        }
        Ok(())
    }

    /// The standby's present `primary_conninfo`, without what needs pg_ha.
    fn conninfo(&self, node: &Node, standby: &Connection) -> Result<String> {
        let mut conninfo =
            connection::parse(&standby.value("SHOW primary_conninfo", &[])?.unwrap_or_default())?;
        conninfo.remove("options");
        let mut changes = vec![("application_name", node.name.as_str())];
        changes.extend(self.role.map(|role| ("user", role)));
        // Nothing renews these certificates any more.
        if conninfo
            .get("sslrootcert")
            .is_some_and(|file| file.ends_with(pg_ha_tls::ROOT_FILE))
        {
            conninfo.remove("sslrootcert");
            conninfo.stop_verifying();
        }
        Ok(connection::with(&conninfo, &changes)?.to_conninfo())
    }
}

/// Admits the role for replication as a server's rules admit the link role.
fn admit(server: &Connection, role: &str) -> Result<()> {
    let lines = substitute::for_replication(&access::rules(server, role, LINK_ROLE)?, role);
    access::replace_marked(server, &lines, configuration::MARK)
}

/// Refuses if the standbys may be admitted by certificates that have the link role's name, which fit no other role.
fn check_certificates(primary: &Connection, role: &str) -> Result<()> {
    let sql = "SELECT FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE usename = $1 AND client_dn IS NOT NULL";
    let rules = access::rules(primary, role, LINK_ROLE)?;
    match substitute::first_by_certificate(&rules) {
        Some(rule) if primary.exists(sql, &[&LINK_ROLE])? => Err(Error::new(format!(
            "the standbys' client certificates would not admit role \"{role}\""
        ))
        .detail(format!("This rule of pg_hba.conf checks their name: {}", rule.masked()))
        .hint("Let it check a password and clientcert=verify-ca until the standbys have certificates for the new role.")),
        _ => Ok(()),
    }
}
