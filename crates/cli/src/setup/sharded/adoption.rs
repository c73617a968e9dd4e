//! A group that was made apart from the cluster gets the cluster's networks, authority and passwords.
//!
//! The link role's password must be equal before Citus adds the group: Citus copies the coordinator's roles, and the
//! group's standbys could no longer connect with the old one.

use pg_ha_config::access::rules;

use super::logins;
use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::Connection;
use crate::cluster::link::{rotation, tls};
use crate::cluster::session::Session;
use crate::cluster::{access_rules, node, superuser};
use crate::host::{hba, machine, password};
use crate::setup::options::ServerOptions;
use crate::setup::source::Source;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// The connection string by which other groups reach this primary, with its password.
pub(crate) fn link_of(primary: &Session) -> Result<pg_ha_model::Conninfo> {
    node::link(&primary.connection, &primary.name)
}

/// Fails if the group cannot become a shard group of this cluster.
pub(crate) fn check(group: &Session, source: &Source) -> Result<()> {
    let refuse = |reason: String, hint: &str| {
        Err(Error::new(format!("cannot add group \"{}\": {reason}", group.group)).hint(hint))
    };
    for node in group.members() {
        source.check_group_member(&node.name, node.host(), node.port())?;
    }
    source.check_group_name(&group.group)?;
    if group.connection.database() != source.database {
        let reason = format!("its database is not named \"{}\"", source.database);
        return refuse(reason, "All groups need the coordinator's database name.");
    }
    let link = link_of(group)?;
    if link.get("user") != source.link.get("user") {
        let reason = "its nodes log in as another role than the coordinator's".to_owned();
        return refuse(
            reason,
            "Change its members' connection strings with ha.node_set().",
        );
    }
    if source.authority.is_none()
        && certificates::kind(&group.connection)? == CertificateKind::Managed
        && verifies(&link)
    {
        let reason = "it verifies certificates, and the cluster has no authority".to_owned();
        return refuse(reason, "Run \"pg_ha tls enable\" on the coordinator first.");
    }
    Ok(())
}

fn verifies(link: &pg_ha_model::Conninfo) -> bool {
    link.get("sslmode").is_some_and(|mode| mode.starts_with("verify"))
}

/// Makes the group's and the cluster's members admit each other.
pub(crate) fn admit(options: &ServerOptions, group: &Session, source: &Source) -> Result<()> {
    let (theirs, own) = (
        rules::networks(&access_rules::of_member(source.connection())?),
        rules::networks(&access_rules::of_member(&group.connection)?),
    );
    let mut networks = [&theirs[..], &options.allow, &own].concat();
    for node in group.members() {
        networks.extend(machine::resolve(node.host())?.into_iter().map(hba::Network::only));
    }
    for (session, present, whose) in [(&source.session, &theirs, "cluster"), (group, &own, "group")] {
        let new = hba::missing(present, &networks);
        if present.is_empty() {
            output::warn(&format!(
                "the {whose}'s pg_hba.conf has no lines by pg_ha; it must admit all roles from all groups' members"
            ));
        } else if !new.is_empty() {
            let what = format!("admit {} on the members of the {whose}", hba::list(&new));
            options.step(&what, || access_rules::admit_networks(session, &new))?;
        }
    }
    Ok(())
}

/// Gives the group the cluster's authority and passwords, where they differ.
pub(crate) fn share_secrets(options: &ServerOptions, group: &Session, source: &Source) -> Result<()> {
    let link = link_of(group)?;
    if let Some(authority) = source
        .authority
        .as_ref()
        .filter(|_| source.certificate == CertificateKind::Managed)
    {
        let sql = "SELECT FROM ha.status_tls WHERE pem = $1";
        let is_trusted = group.connection.exists(sql, &[&authority.root_pem()])?;
        if !is_trusted || verifies(&source.link) && !verifies(&link) {
            options.step("give the group certificates from the cluster's authority", || {
                tls::adopt_authority(group, authority)
            })?;
        }
    }
    if let Some(password) = source
        .link
        .get("password")
        .filter(|password| link.get("password") != Some(password))
    {
        options.step("give the group's nodes the cluster's password", || {
            rotation::change_to(&group.reopen()?, password)
        })?;
    }
    if !logins::has_first_roles(&group.connection, source.connection())? {
        let roles = logins::first_roles(source.connection())?.join(", ");
        options.step(&format!("copy the coordinator's passwords of {roles}"), || {
            copy_first_roles(group, source)
        })?;
    }
    Ok(())
}

/// Copies the coordinator's first roles to the group. Witnesses have roles of their own. The primary is last, since it
/// tells a later run that this is done.
fn copy_first_roles(group: &Session, source: &Source) -> Result<()> {
    let witnesses = group.members().filter(|node| node.is_witness);
    let witnesses = witnesses
        .map(|node| group.login.connect(node))
        .collect::<Result<Vec<Connection>>>()?;
    for connection in witnesses.iter().chain([&group.connection]) {
        superuser::require(connection)?;
        logins::copy_first_roles(connection, source.connection())?;
    }
    let mut entries = Vec::new();
    for node in group.members() {
        // The router's ports are among those that the set-up has saved.
        let port: u32 = node.port().parse().unwrap_or_default();
        for (role, password) in source.known_logins() {
            entries.extend([port, port + 1000, port + 1001].into_iter().filter_map(|other| {
                let entry = password::Entry {
                    host: node.host().to_owned(),
                    port: other.to_string(),
                    role: role.clone(),
                    password: password.clone(),
                };
                (other == port || !password::saved_for(&entry.host, &entry.port).is_empty()).then_some(entry)
            }));
        }
    }
    password::save(&entries)
}
