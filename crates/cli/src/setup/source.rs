//! The cluster that a new server is added to, through a superuser's session on a primary.

use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

use pg_ha_config::access::rules;
use pg_ha_model::conninfo::pasted::Bare;
use pg_ha_model::text::shell_word;
use pg_ha_model::{Conninfo, auto_conf, raw_text};
use pg_ha_tls::Authority;

use super::local::{ClusterDefaults, Local};
use crate::cluster::access_rules;
use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::{self, Connection};
use crate::cluster::node::{self, Node};
use crate::cluster::session::Session;
use crate::cluster::sites::{GroupView, SiteMode};
use crate::cluster::{access, release, shard, superuser};
use crate::host::settings::{self, Settings};
use crate::host::{directory, hba, machine, password};
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::output;

pub(crate) struct Source {
    pub(crate) session: Session,
    /// The primary.
    pub(crate) node: Node,
    /// How other nodes reach the primary, with the link role's password.
    pub(crate) link: Conninfo,
    pub(crate) major: u32,
    pub(crate) database: String,
    hba: String,
    pub(super) authority: Option<Rc<Authority>>,
    /// The primary's certificate. It may be the user's although the cluster has an authority.
    pub(crate) certificate: CertificateKind,
    has_keys_in_data: bool,
    /// The saved passwords for the address that the user named.
    saved: Vec<password::Entry>,
}

/// Reads the primary's authority, if it has one. The session is then safe for the other secrets too.
fn take_authority(session: &mut Session) -> Result<Option<Authority>> {
    let has_root = "SELECT FROM ha.status_tls WHERE kind = 'root'";
    if certificates::kind(&session.connection)? == CertificateKind::None
        || !session.connection.exists(has_root, &[])?
    {
        return Ok(None);
    }
    if let Some(protected) = certificates::protect(&session.connection)? {
        session.connection = protected;
    }
    let authority = certificates::read_authority(&session.connection)?.ok_or_else(|| {
        Error::new(format!(
            "node \"{}\" has lost the cluster's certificate authority",
            session.name
        ))
        .hint("Run \"pg_ha tls enable\", which takes it from another member.")
    })?;
    Ok(Some(authority))
}

impl Source {
    /// Connects to the primary of the group that `from` is in.
    pub(crate) fn open(from: &str) -> Result<Source> {
        Source::open_at(from, Session::into_primary)
    }

    /// Connects to the primary of a sharded cluster's coordinator group.
    pub(crate) fn open_coordinator(from: &str) -> Result<Source> {
        Source::open_at(from, shard::coordinator)
    }

    fn open_at(from: &str, primary: impl FnOnce(Session) -> Result<Session>) -> Result<Source> {
        let parameters = connection::read(from, Bare::Hosts)?;
        let first = Session::open(&parameters)?;
        superuser::require(&first.connection)?;
        let saved = password::saved_for(&first.connection.host(), &first.connection.port());
        let mut session = primary(first)?.with_current_members();
        superuser::require(&session.connection)?;
        let authority = take_authority(&mut session)?.map(Rc::new);
        let connection = &session.connection;
        let link = node::link(connection, &session.name)?;
        let major = connection.value(
            "SELECT current_setting('server_version_num')::integer / 10000",
            &[],
        )?;
        Ok(Source {
            node: session.node(&session.name)?.clone(),
            link,
            major: major.and_then(|major| major.parse().ok()).unwrap_or_default(),
            database: connection.database(),
            hba: access::read(connection, "hba_file")?,
            authority,
            certificate: certificates::kind(connection)?,
            has_keys_in_data: certificates::has_key_in_data(connection)?,
            saved,
            session,
        })
    }

    pub(crate) fn connection(&self) -> &Connection {
        &self.session.connection
    }

    pub(crate) fn defaults(&self) -> ClusterDefaults {
        ClusterDefaults {
            host: self.default_host(),
            port: self.node.port().parse().ok(),
            authority: self.authority.clone(),
            certificate: self.certificate,
            has_keys_in_data: self.has_keys_in_data,
        }
    }

    /// This machine's address as the cluster sees it.
    fn default_host(&self) -> String {
        match self.connection().local_address() {
            Some(address) if !address.is_loopback() => address.to_string(),
            // The same machine as the primary's.
            _ => self.node.host().to_owned(),
        }
    }

    /// The primary's settings from its files. `postgresql.auto.conf` counts only if `with_auto_conf`.
    pub(crate) fn settings(&self, with_auto_conf: bool) -> Result<Settings> {
        file_settings(self.connection(), with_auto_conf)
    }

    pub(crate) fn settings_of_new_group(&self) -> Result<Settings> {
        settings_of_new_group(self.connection())
    }

    /// Gives a new data directory the primary's `pg_hba.conf` and `pg_ident.conf`.
    pub(crate) fn copy_access_files(&self, data_directory: &Path) -> Result<()> {
        let ident = access::read(self.connection(), "ident_file")?;
        directory::write_file(&data_directory.join("pg_ident.conf"), raw_text::encode(&ident))?;
        // The new server would skip an optional file that it lacks, and the rules in it that reject.
        let rules = access::with_included(self.connection(), &self.hba)?;
        directory::write_file(&data_directory.join("pg_hba.conf"), raw_text::encode(&rules))
    }

    /// Gives a new data directory the primary's `postgresql.auto.conf`, with these changes.
    pub(crate) fn copy_auto_conf(
        &self,
        data_directory: &Path,
        changes: &[(&str, Option<&str>)],
    ) -> Result<()> {
        const FILE: &str = "postgresql.auto.conf";
        let sql = "SELECT encode(pg_read_binary_file($1, 0, 1 << 28, true), 'hex')";
        let current = self.connection().bytes(sql, &[&FILE])?;
        let text = auto_conf::change(&raw_text::decode(&current), changes);
        directory::write_file(&data_directory.join(FILE), raw_text::encode(&text))
    }

    /// If the group's settings need a region, fails if a new member has none, and warns of one that may be mistyped.
    pub(crate) fn require_region(&self, region: Option<&str>) -> Result<()> {
        let Some((name, value)) = SiteMode::of(self.connection()).setting() else {
            return Ok(());
        };
        let Some(region) = region.filter(|region| !region.is_empty()) else {
            return Err(Error::new("the new member needs a region")
                .detail(format!(
                    "Group \"{}\" has {name} = '{value}'.",
                    self.session.group
                ))
                .hint("Add --region; in a container, set PG_HA_REGION."));
        };
        let group = GroupView::read(self.connection())?;
        let known: BTreeSet<&str> = group
            .members
            .iter()
            .map(|member| member.region.as_str())
            .collect();
        if !known.contains(region) {
            output::warn(&format!(
                "this member begins the new region \"{region}\"\n    Regions of the other members: \"{}\".\n    \
                 If the name is mistyped, correct it with ha.node_set(name, 'region', ...).",
                Vec::from_iter(known).join("\", \"")
            ));
        }
        Ok(())
    }

    /// The connection string by which the other nodes will reach the new server.
    pub(crate) fn dsn_of(&self, local: &Local<'_>) -> Result<String> {
        let address = [("host", local.host.as_str()), ("port", &local.port.to_string())];
        let address = connection::with(&Conninfo::default(), &address)?;
        Ok(self.link.with_address_of(&address).to_conninfo())
    }

    /// Checks the new server's name and address, before anything is copied. Returns whether an earlier run has registered
    /// it.
    pub(crate) fn check_newcomer(&self, local: &Local<'_>, is_standby: bool) -> Result<bool> {
        self.check_loopback(&local.host, &local.address())?;
        let name = &local.options.name;
        let is_near = |node: &Node| !self.session.is_sharded || node.group == self.session.group;
        let mut nodes = self.session.nodes.iter();
        match nodes.find(|node| node.name == *name || node.address() == local.address()) {
            None => {
                self.require_commits()?;
                self.check_catalog(name, is_standby).map(|()| false)
            }
            Some(node) if node.name == *name && node.address() == local.address() && is_near(node) => Ok(true),
            Some(node) => Err(Error::new(format!(
                "the cluster has a node \"{}\" at {}",
                node.name,
                node.address()
            ))
            .hint(format!(
                "Choose another --name and address. If that server is lost, run \"pg_ha part {}\" and then this \
                 command again.",
                shell_word(&node.name)
            ))),
        }
    }

    /// A new member is registered by a commit, so it cannot be the standby for which `sync_strict` waits.
    fn require_commits(&self) -> Result<()> {
        let sql = "SELECT FROM ha.config WHERE option = 'sync_strict' AND value = 'on' \
                      AND current_setting('transaction_read_only')::boolean \
                      AND NOT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state <> 'async')";
        if !self.connection().exists(sql, &[])? {
            return Ok(());
        }
        Err(Error::new(format!(
            "node \"{}\" cannot register a new member",
            self.node.name
        ))
        .detail("It accepts no writes, because no standby streams from it and sync_strict is on.")
        .hint("Call ha.config_set('sync_strict', 'off'), and turn it on again when the new member streams."))
    }

    /// Takes a registered node back if a forced promotion has detached it. Its new server has nothing to lose by that.
    pub(crate) fn readmit(&self, local: &Local<'_>) -> Result<()> {
        let name = &local.options.name;
        let sql = "SELECT FROM ha.status WHERE node_name = $1 AND state = 'detached'";
        if self.connection().exists(sql, &[name])? {
            local
                .options
                .step(&format!("readmit \"{name}\" to its group"), || {
                    let sql = release::with_consent(self.connection(), "ha.rejoin", "$1")?;
                    self.connection().execute(&sql, &[name])
                })?;
        }
        Ok(())
    }

    fn check_loopback(&self, host: &str, address: &str) -> Result<()> {
        if machine::is_loopback(host) == machine::is_loopback(self.node.host()) {
            return Ok(());
        }
        Err(
            Error::new("loopback and other addresses cannot be mixed in one cluster")
                .detail(format!(
                    "Node \"{}\" is at {}, and the new server would be at {address}.",
                    self.node.name,
                    self.node.address()
                ))
                .hint("Give every server a --host that all the others can reach."),
        )
    }

    /// Checks the name and address of a member of a new shard group.
    pub(super) fn check_group_member(&self, name: &str, host: &str, port: &str) -> Result<()> {
        let address = node::address(host, port);
        self.check_loopback(host, &address)?;
        let mut nodes = self.session.nodes.iter();
        match nodes.find(|node| node.name == name || node.address() == address) {
            None => self.check_group_name(name),
            Some(node) if node.name == name => {
                Err(Error::new(format!("node name \"{name}\" is already in use"))
                    .detail(format!(
                        "It is the member of group \"{}\" at {}.",
                        node.group,
                        node.address()
                    ))
                    .hint("Choose another --name. Names are unique across all groups."))
            }
            Some(node) => Err(
                Error::new(format!("the cluster has a node \"{}\" at {address}", node.name))
                    .hint("Choose another --host or --port."),
            ),
        }
    }

    /// Fails if a group has this name. A group keeps the name of its first member after that has gone.
    pub(super) fn check_group_name(&self, name: &str) -> Result<()> {
        if self.session.groups().contains(&name) {
            Err(Error::new(format!("node name \"{name}\" is already in use"))
                .detail(format!("A node of that name created group \"{name}\"."))
                .hint("Choose another --name. Only a standby of that group can have this one."))
        } else {
            Ok(())
        }
    }

    /// Checks that there is room for another node, and that the name does not belong to a group. A standby may take the
    /// place of the removed node that created its group.
    fn check_catalog(&self, name: &str, is_standby: bool) -> Result<()> {
        let sql = "SELECT group_name FROM ha.nodes WHERE node_name = $1";
        match self.connection().value(sql, &[&name])? {
            Some(group) if is_standby && group == self.session.group => return Ok(()),
            Some(group) => {
                return Err(Error::new(format!("node name \"{name}\" is already in use"))
                    .detail(format!("A node of that name created group \"{group}\"."))
                    .hint("Choose another --name. Only a standby of that group can have this one."));
            }
            None if self.session.is_sharded && name != self.session.group => self.check_group_name(name)?,
            None => {}
        }
        let sql = "SELECT count(*) FROM ha.nodes HAVING count(*) >= current_setting('ha.max_nodes')::integer";
        match self.connection().value(sql, &[])? {
            None => Ok(()),
            Some(count) => Err(Error::new("too many nodes")
                .detail(format!(
                    "The cluster has {count}, and ha.max_nodes allows no more."
                ))
                .hint("Raise ha.max_nodes on all members and restart them.")),
        }
    }

    /// Has every member admit the new server. Returns the rules that it must have itself.
    pub(crate) fn admit(&self, local: &Local<'_>) -> Result<Vec<hba::Rule>> {
        let present = access_rules::of_member(self.connection())?;
        if !present.iter().any(hba::Rule::is_link) {
            if !local.options.allow.is_empty() {
                return Err(Error::new(
                    "cannot use --allow, because the cluster's pg_hba.conf has no lines by pg_ha",
                )
                .hint("Edit that file on every member."));
            }
            return Ok(present);
        }
        let mut new = hba::missing(&[], &local.networks(self.connection())?);
        new.retain(|network| !rules::knows(&present, *network));
        if !new.is_empty() {
            local
                .options
                .step(&format!("admit {} on all members", hba::list(&new)), || {
                    access_rules::admit_networks(&self.session, &new)
                })?;
        }
        self.check_members(local)?;
        access_rules::of_member(self.connection())
    }

    /// Fails if a running member rejects this host, as one does that cannot write its `pg_hba.conf`.
    fn check_members(&self, local: &Local<'_>) -> Result<()> {
        for node in self
            .session
            .nodes
            .iter()
            .filter(|node| node.name != local.options.name)
        {
            match self.session.login.connect(node) {
                Err(error) if error.cause == Cause::NotAdmitted && !local.options.dry_run => {
                    return Err(error);
                }
                Err(error) => output::warn(&format!(
                    "could not reach node \"{}\": {}",
                    node.name, error.message
                )),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// The roles and passwords that this user has for the cluster.
    pub(super) fn known_logins(&self) -> Vec<(String, String)> {
        let user = self.connection().user();
        let mut logins: Vec<(String, String)> = self
            .session
            .login
            .password
            .iter()
            .map(|password| (user.clone(), password.clone()))
            .collect();
        let others = self.saved.iter().filter(|entry| entry.role != user);
        logins.extend(others.map(|entry| (entry.role.clone(), entry.password.clone())));
        logins
    }

    /// Saves the known logins for the new server's address too.
    pub(crate) fn share_passwords(&self, local: &Local<'_>) -> Result<()> {
        let logins = self.known_logins();
        if logins.is_empty() {
            return Ok(());
        }
        let what = format!(
            "save the passwords for this server in {}",
            password::file().display()
        );
        local.options.step(&what, || local.save_passwords(&logins))
    }
}

fn file_settings(connection: &Connection, with_auto_conf: bool) -> Result<Settings> {
    let sql = "SELECT lower(name) AS name, setting FROM pg_file_settings \
                WHERE name IS NOT NULL AND ($1::boolean OR sourcefile NOT LIKE '%/postgresql.auto.conf') \
                  AND sourcefile NOT LIKE '%/pg_ha_run.conf' \
                ORDER BY seqno";
    let mut settings = Settings::default();
    for row in connection.query(sql, &[&with_auto_conf.to_string()])?.iter() {
        settings.set(row.text("name"), row.text("setting"));
    }
    settings.retain(|name| !settings::NOT_INHERITED.contains(&name));
    Ok(settings)
}

/// A server's settings for the first member of another group. Its WAL must not reach this group's archive.
pub(crate) fn settings_of_new_group(connection: &Connection) -> Result<Settings> {
    let mut settings = file_settings(connection, true)?;
    settings.retain(|name| !settings::is_of_archive(name));
    Ok(settings)
}

/// Whether a data directory has the system identifier of the source's.
pub(crate) fn is_copy_of(path: &Path, source: &Source) -> Result<bool> {
    // It is the first field of pg_control.
    let control = std::fs::read(path.join("global/pg_control")).unwrap_or_default();
    let own = control
        .first_chunk()
        .map(|bytes| i64::from_ne_bytes(*bytes).to_string());
    let sql = "SELECT system_identifier FROM pg_control_system()";
    Ok(own == source.connection().value(sql, &[])?)
}
