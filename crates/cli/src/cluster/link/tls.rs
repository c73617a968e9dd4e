//! TLS between the nodes: gives every member a certificate, and makes the nodes verify each other. With the owner's
//! certificates they use channel binding instead.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_ha_config::access::rules;
use pg_ha_model::access::UNBOUND_METHODS;
use pg_ha_model::conninfo::{BINDING, Conninfo};
use pg_ha_model::sql::quote_literal;
use pg_ha_tls::Authority;

use super::members::{Cluster, MemberConnection};
use super::{announce, connection_strings};
use crate::cluster::access_rules;
use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::host::hba::{self, LINK_ROLE, Network, Rule};
use crate::host::{debian, machine};
use crate::terminal::error::{Error, Result};
use crate::terminal::poll::Poll;
use crate::terminal::{outcome, output};

/// libpq's words for a certificate that lacks a name. They have no code, and a member's libpq always speaks English.
const WRONG_HOST_NAME: &str = "does not match host name";

const CITUS_TIMEOUT: Duration = Duration::from_secs(15);

/// Makes a cluster like a new one. Without `force`, the owner's certificates stay.
pub(crate) fn enable(session: &Session, force: bool, yes: bool) -> Result<()> {
    let mut cluster = Cluster::open(session)?;
    let before = fingerprint(&cluster)?;
    outcome::set_changed(false);
    match own_certificate(&cluster)?.filter(|_| !force) {
        Some(own) => bind_channels(&cluster, own, session.is_sharded)?,
        None => certify(&mut cluster, None, session.is_sharded)?,
    }
    require_tls_of_nodes(&cluster)?;
    require_tls_of_clients(&cluster, yes)?;
    if fingerprint(&cluster)? != before {
        outcome::set_changed(true);
    }
    Ok(())
}

/// The connection strings, and each member's certificates and `pg_hba.conf`.
fn fingerprint(cluster: &Cluster) -> Result<(Vec<Conninfo>, Vec<String>)> {
    let sql = "SELECT concat(file, pem) FROM ha.status_tls \
               UNION SELECT encode(pg_read_binary_file(current_setting('hba_file')), 'hex') ORDER BY 1";
    let mut files = Vec::new();
    for member in &cluster.members {
        files.extend(member.with(|connection| connection.column(sql, &[]))?);
    }
    Ok((connection_strings::all(cluster)?, files))
}

pub(crate) fn replace_authority(session: &Session, authority: &Authority) -> Result<()> {
    let mut cluster = Cluster::open(session)?;
    if let Some(own) = own_certificate(&cluster)? {
        return Err(own);
    }
    certify(&mut cluster, Some(authority), session.is_sharded)?;
    require_tls_of_nodes(&cluster)
}

/// Gives a group certificates from the authority of the cluster that it is about to be part of.
pub(crate) fn adopt_authority(session: &Session, authority: &Authority) -> Result<()> {
    let mut cluster = Cluster::open(session)?;
    certify(&mut cluster, Some(authority), session.is_sharded)?;
    require_tls_of_nodes(&cluster)
}

/// If a member has a certificate that its owner has chosen: the error for a step that would replace it.
fn own_certificate(cluster: &Cluster) -> Result<Option<Error>> {
    for member in &cluster.members {
        let file = member.with(|connection| connection.value("SHOW ssl_cert_file", &[]))?;
        let file = file.unwrap_or_default();
        if member.with(certificates::kind)? == CertificateKind::Custom && file != debian::DEFAULT_CERTIFICATE
        {
            let message = format!(
                "node \"{}\" has a certificate that pg_ha has not made",
                member.node.name
            );
            return Ok(Some(Error::new(message).detail(format!("It is \"{file}\".")).hint(
                "With --force, \"pg_ha tls enable\" replaces it. Clients that verify it then need the new root certificate.",
            )));
        }
    }
    Ok(None)
}

/// Gives channel binding to the links that do not verify. `own` is the error if only new certificates would help.
fn bind_channels(cluster: &Cluster, own: Error, is_sharded: bool) -> Result<()> {
    for member in &cluster.members {
        if member.with(certificates::kind)? == CertificateKind::None {
            return Err(own.detail(format!("Node \"{}\" has none.", member.node.name)));
        }
    }
    let dsns = connection_strings::all(cluster)?;
    // These links stay as they are, and pg_hba.conf would no longer admit them.
    let avoids_tls =
        |dsn: &&Conninfo| dsn.get("sslmode") == Some("disable") || dsn.get("gssencmode") == Some("require");
    if dsns
        .iter()
        .filter(avoids_tls)
        .any(|dsn| !dsn.protection().is_open())
    {
        return Err(
            Error::new("cannot require TLS from nodes whose connection strings rule it out")
                .hint("Take sslmode=disable and gssencmode=require out of them with ha.node_set()."),
        );
    }
    if !dsns.iter().any(|dsn| dsn.protection().is_open()) {
        return Ok(());
    }
    let obstacle = if is_sharded {
        Some("Citus has no channel binding.".to_owned())
    } else {
        obstacle_to_binding(cluster)?
    };
    if let Some(obstacle) = obstacle {
        return Err(Error::new("cannot protect the logins to servers that are not verified").detail(obstacle).hint(
            "Put sslmode=verify-full and sslrootcert into the nodes' connection strings with ha.node_set(), and run this \
             command again. With --force, it replaces your certificates instead.",
        ));
    }
    announce("make the nodes require channel binding");
    let options = BINDING.map(|(keyword, value)| (keyword, Some(value)));
    connection_strings::change_where(cluster, &options, |dsn| dsn.protection().is_open())
}

/// Why channel binding would lock out the nodes, or clients of their routers.
fn obstacle_to_binding(cluster: &Cluster) -> Result<Option<String>> {
    let lacks_scram = "SELECT FROM pg_authid WHERE rolname = $1 \
                          AND (rolpassword LIKE 'SCRAM%' IS NOT TRUE OR EXISTS ( \
                               SELECT FROM pg_hba_file_rules WHERE type <> 'local' AND rolname = ANY (user_name) \
                                  AND auth_method NOT IN ('scram-sha-256', 'md5', 'reject')))";
    let roles = link_roles(cluster)?;
    for member in &cluster.members {
        let name = &member.node.name;
        for role in &roles {
            if member.with(|connection| connection.exists(lacks_scram, &[role]))? {
                return Ok(Some(format!(
                    "Role \"{role}\" does not log in to node \"{name}\" by SCRAM."
                )));
            }
        }
        let methods = member.with(|connection| connection.column(UNBOUND_METHODS, &[]))?;
        let has_router = "SELECT WHERE current_setting('ha.router') <> 'off'";
        if !methods.is_empty() && member.with(|connection| connection.exists(has_router, &[]))? {
            return Ok(Some(format!(
                "Routers would refuse the clients that log in to node \"{name}\" by {}.",
                methods.join(", ")
            )));
        }
    }
    Ok(None)
}

fn link_roles(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let dsns = connection_strings::all(cluster)?;
    Ok(dsns
        .iter()
        .filter_map(|dsn| dsn.get("user"))
        .map(str::to_owned)
        .collect())
}

/// Gives every member a certificate from the `given` authority, or else from the cluster's or a new one.
fn certify(cluster: &mut Cluster, given: Option<&Authority>, is_sharded: bool) -> Result<()> {
    let kinds = cluster.members.iter().map(|member| member.with(check));
    let kinds = kinds.collect::<Result<Vec<CertificateKind>>>()?;
    // The authority's key must not cross the network in clear text, so a member without TLS begins with one of its own.
    for (member, _) in cluster
        .members
        .iter()
        .zip(&kinds)
        .filter(|(_, kind)| **kind == CertificateKind::None)
    {
        announce(&format!("turn TLS on for \"{}\"", member.node.name));
        install(member, None)?;
    }
    let mut authorities = Vec::new();
    for (member, kind) in cluster.members.iter_mut().zip(&kinds) {
        if let Some(protected) = member.with(certificates::protect)? {
            member.connection = protected;
        }
        let authority = member.with(certificates::read_authority)?;
        if authority.is_none() {
            outcome::set_changed(true);
        }
        authorities.extend(authority.map(|authority| (*kind != CertificateKind::Managed, authority)));
    }
    // The one that was there first is the one that nodes and clients trust.
    authorities.sort_by_key(|(is_new, authority)| (*is_new, authority.root().not_before));
    let new;
    let authority = match given.or(authorities.first().map(|(_, authority)| authority)) {
        Some(authority) => authority,
        None => {
            new = certificates::new_authority()?;
            &new
        }
    };
    let mut is_replacing = false;
    for (member, kind) in cluster.members.iter().zip(&kinds) {
        let sql = "SELECT FROM ha.status_tls WHERE pem = $1";
        let is_trusted = member.with(|connection| connection.exists(sql, &[&authority.root_pem()]))?;
        is_replacing |= *kind == CertificateKind::Custom || *kind == CertificateKind::Managed && !is_trusted;
    }
    let mut binding = None;
    if is_replacing {
        announce("let the nodes accept any certificate meanwhile");
        binding = obstacle_to_binding(cluster)?
            .is_none()
            .then_some("channel_binding");
        set_sslmode(
            cluster,
            "require",
            binding.map(|keyword| (keyword, Some("require"))),
        )?;
        if is_sharded {
            await_citus(cluster)?;
        }
    }
    announce("give every member the cluster's authority and a certificate");
    for member in &cluster.members {
        install(member, Some(authority))?;
    }
    announce("make the nodes verify each other");
    set_sslmode(cluster, "verify-full", binding.map(|keyword| (keyword, None))).map_err(|error| {
        if error.to_string().contains(WRONG_HOST_NAME) {
            error.hint("Add that name to ha.tls_names on the member, reload, and run this command again.")
        } else {
            error
        }
    })
}

/// Waits until Citus has stopped verifying too. Its connections follow the members' strings a moment later.
fn await_citus(cluster: &Cluster) -> Result<()> {
    let sql = "SELECT WHERE current_setting('citus.node_conninfo', true) LIKE '%verify-%'";
    let verifying = Poll::within(CITUS_TIMEOUT).until_empty(|| {
        let mut names = Vec::new();
        for member in &cluster.members {
            if member.with(|connection| connection.exists(sql, &[]))? {
                names.push(member.node.name.as_str());
            }
        }
        Ok(names)
    })?;
    if !verifying.is_empty() {
        output::warn(&format!(
            "Citus still verifies certificates on {}; new connections between groups may fail for a moment",
            verifying.join(", ")
        ));
    }
    Ok(())
}

fn set_sslmode(cluster: &Cluster, mode: &str, further: Option<(&str, Option<&str>)>) -> Result<()> {
    let options = [("sslmode", Some(mode)), ("sslrootcert", None), ("sslcrl", None)];
    connection_strings::change(cluster, &[&options, further.as_slice()].concat())
}

/// What certificate the member has. Fails if it cannot get one from the cluster's authority.
fn check(connection: &Connection) -> Result<CertificateKind> {
    // A missing view gives the error that asks for an update of the extension.
    connection.execute("SELECT FROM ha.status_tls", &[])?;
    let sql = "SELECT name FROM pg_settings WHERE name IN ('ssl', 'ssl_cert_file', 'ssl_key_file') \
                  AND source = 'command line'";
    if let Some(name) = connection.value(sql, &[])? {
        return Err(Error::new(format!(
            "cannot change \"{name}\", which is on the server's command line"
        ))
        .hint("Restart the server without it."));
    }
    certificates::kind(connection)
}

fn install(member: &MemberConnection, authority: Option<&Authority>) -> Result<()> {
    let hosts = member
        .node
        .host()
        .split(',')
        .filter(|host| pg_ha_tls::is_valid_name(host));
    let hosts = Vec::from_iter(hosts);
    member.with(|connection| {
        let sql = "SELECT rtrim(pg_read_file('/proc/sys/kernel/hostname', 0, 255, true), E'\\n')";
        let machine_name = connection.value(sql, &[])?;
        let further = hosts
            .iter()
            .flat_map(|host| machine::names_of(host, machine_name.as_deref()));
        let mut names: Vec<String> = Vec::new();
        for name in hosts.iter().map(|host| (*host).to_owned()).chain(further) {
            if !names.iter().any(|known| known.eq_ignore_ascii_case(&name)) {
                names.push(name);
            }
        }
        let sql = "SELECT ha.tls_install(string_to_array($1, ','), $2)";
        connection.execute(sql, &[&names.join(","), &authority.map(Authority::to_pem)])?;
        for (name, value) in certificates::settings_of(connection)? {
            if connection.exists("SELECT WHERE current_setting($1) <> $2", &[&name, &value])? {
                connection.execute(
                    &format!("ALTER SYSTEM SET {name} = {}", quote_literal(&value)),
                    &[],
                )?;
            }
        }
        connection.reload()?;
        match certificates::kind(connection)? {
            CertificateKind::Managed => Ok(()),
            _ => Err(Error::new("the server has not loaded its certificate")
                .hint("Its log names the error in its configuration files.")),
        }
    })
}

/// Ends the admission of clear text, once the nodes have stopped using it.
fn require_tls_of_nodes(cluster: &Cluster) -> Result<()> {
    announce("require TLS from the nodes in pg_hba.conf");
    for role in &link_roles(cluster)? {
        let condition = "NOT ssl AND pg_stat_activity.client_addr IS NOT NULL AND application_name LIKE 'pg_ha%' \
                         AND application_name <> 'pg_ha command'";
        let remaining = cluster.await_sessions(condition, role)?;
        if !remaining.is_empty() {
            output::warn(&format!(
                "these sessions stay in clear text until they end: {}",
                remaining.join(", ")
            ));
        }
    }
    require_tls(cluster, false)
}

fn require_tls(cluster: &Cluster, of_clients: bool) -> Result<()> {
    let require = |list: &mut Vec<Rule>| {
        rules::require_tls(list, of_clients);
        Ok(())
    };
    for primary in cluster.primaries.iter().filter_map(|sessions| sessions.first()) {
        access_rules::change_group(primary, &require)?.complete()?;
    }
    Ok(())
}

/// Asks first if that may lock out a client that is connected now.
fn require_tls_of_clients(cluster: &Cluster, yes: bool) -> Result<()> {
    let addresses = Vec::from_iter(clear_clients(cluster)?).join(", ");
    if !addresses.is_empty() {
        let consequence = format!(
            "Clients from {addresses} are connected without TLS, and would need it for their next connection."
        );
        output::confirm(&consequence, yes).map_err(|_| {
            Error::new("the nodes are protected, but clients need no TLS yet").detail(consequence).hint(
                "Let those clients connect again with TLS, or run \"pg_ha allow NETWORK --no-tls\" for them. Then run this \
                 command again. With --yes it goes ahead regardless.",
            )
        })?;
    }
    announce("require TLS from clients on other hosts in pg_hba.conf");
    require_tls(cluster, true)
}

/// The other hosts that are connected without TLS to a member whose lines are about to change, and have no exception.
fn clear_clients(cluster: &Cluster) -> Result<BTreeSet<String>> {
    let sql = "SELECT host(client_addr) \
                 FROM (SELECT client_addr FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) \
                        WHERE NOT ssl AND application_name NOT LIKE 'pg_ha command%' AND usename <> $1 \
                       UNION SELECT client_addr FROM ha.status_router_clients WHERE NOT ssl) c \
                WHERE NOT client_addr <<= ANY ('{127.0.0.0/8, ::1}'::inet[])";
    let mut addresses = BTreeSet::new();
    for member in &cluster.members {
        let list = member.with(access_rules::of_member)?;
        if !list
            .iter()
            .any(|rule| rule.admits_either_way() && !rule.is_for_loopback())
        {
            continue;
        }
        let excepted = Vec::from_iter(
            list.iter()
                .filter(|rule| rule.is_exception())
                .filter_map(Rule::network),
        );
        let found = member.with(|connection| connection.column(sql, &[&LINK_ROLE]))?;
        let found = Vec::from_iter(found.iter().flat_map(|address| Network::parse(address)));
        addresses.extend(hba::missing(&excepted, &found).iter().map(Network::to_string));
    }
    Ok(addresses)
}
