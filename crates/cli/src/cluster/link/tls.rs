//! TLS between the nodes: gives every member a certificate, and makes the nodes verify each other.

use std::collections::BTreeSet;
use std::time::Duration;

use pg_ha_model::sql::quote_literal;
use pg_ha_tls::Authority;

use super::members::{Cluster, MemberConnection};
use super::{announce, connection_strings};
use crate::cluster::access;
use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::host::machine;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// libpq's words for a certificate that lacks a name. They have no code, and a member's libpq always speaks English.
const WRONG_HOST_NAME: &str = "does not match host name";

const CITUS_TIMEOUT: Duration = Duration::from_secs(15);

/// Gives a group certificates from the authority of the cluster that it is about to be part of.
pub(crate) fn adopt_authority(session: &Session, authority: &Authority) -> Result<()> {
    secure(session, true, Some(authority))
}

/// Gives every member a certificate from the `given` authority, or else from the cluster's or a new one.
pub(crate) fn secure(session: &Session, force: bool, given: Option<&Authority>) -> Result<()> {
    let mut cluster = Cluster::open(session)?;
    let kinds = cluster
        .members
        .iter()
        .map(|member| member.with(|connection| check(connection, force)));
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
    if is_replacing {
        announce("let the nodes accept any certificate meanwhile");
        set_sslmode(&cluster, "require")?;
        if session.is_sharded {
            await_citus(&cluster)?;
        }
    }
    announce("give every member the cluster's authority and a certificate");
    for member in &cluster.members {
        install(member, Some(authority))?;
    }
    announce("make the nodes verify each other");
    set_sslmode(&cluster, "verify-full").map_err(|error| {
        if error.to_string().contains(WRONG_HOST_NAME) {
            error.hint("Add that name to ha.tls_names on the member, reload, and run this command again.")
        } else {
            error
        }
    })?;
    require_tls(&cluster)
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

fn set_sslmode(cluster: &Cluster, mode: &str) -> Result<()> {
    connection_strings::change(
        cluster,
        &[("sslmode", Some(mode)), ("sslrootcert", None), ("sslcrl", None)],
    )
}

/// What certificate the member has. Fails if it cannot get one from the cluster's authority.
fn check(connection: &Connection, force: bool) -> Result<CertificateKind> {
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
    match certificates::kind(connection)? {
        CertificateKind::Custom if !force => Err(Error::new("the server has a certificate that pg_ha has not made")
            .detail(format!("It is \"{}\".", connection.value("SHOW ssl_cert_file", &[])?.unwrap_or_default()))
            .hint("With --force the server stops using it. Clients that verify it then need the new root certificate.")),
        kind => Ok(kind),
    }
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
        for (name, value) in certificates::SETTINGS {
            if connection.exists("SELECT WHERE current_setting($1) <> $2", &[&name, &value])? {
                connection.execute(
                    &format!("ALTER SYSTEM SET {name} = {}", quote_literal(value)),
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
fn require_tls(cluster: &Cluster) -> Result<()> {
    announce("require TLS from the nodes in pg_hba.conf");
    let dsns = connection_strings::all(cluster)?;
    let roles: BTreeSet<&str> = dsns.iter().filter_map(|dsn| dsn.get("user")).collect();
    for role in roles {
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
    cluster
        .members
        .iter()
        .try_for_each(|member| member.with(access::require_tls))
}
