//! The member's certificate, in step with its settings: the user's own may come and go, one member at a time.

use pg_ha_model::Conninfo;
use pg_ha_tls::{Files, SERVER_FILE};

use super::log::log;
use super::member::{Member, Role};
use super::record::Record;
use super::registration;
use super::volume::{self, Volume};
use crate::cluster::certificates::{self, CertificateKind};
use crate::cluster::connection::{self, Connection};
use crate::cluster::session::Session;
use crate::host::{directory, settings};
use crate::terminal::error::{Context, Error, Result};

const NAMES: &str = "ha.tls_names";
/// The record's keys: the names of the declared settings about TLS, and how other members connect to this one.
const DECLARED: &str = "tls settings";
const SSLMODE: &str = "sslmode";

/// Whether a set-up command needs the setting, because it decides about certificates before it starts a server.
pub(super) fn is_about_tls(name: &str) -> bool {
    name.starts_with("ssl") && !name.contains("passphrase") || name == NAMES
}

/// Whether the setting would replace pg_ha's certificate.
pub(super) fn replaces_managed(name: &str) -> bool {
    certificates::SETTINGS.iter().any(|(known, _)| *known == name)
}

/// Removes the certificates and the settings that a copy has from its original.
pub(super) fn forget(volume: &Volume) -> Result<()> {
    let names = [
        "ssl",
        "ssl_cert_file",
        "ssl_key_file",
        "ssl_ca_file",
        "ssl_crl_file",
        NAMES,
    ];
    volume.remove_settings(&names)?;
    settings::remove_from_auto_conf(&volume.data, names.into_iter())?;
    volume::remove_tree(&pg_ha_tls::key_directory_of(&volume.data))?;
    volume::remove_tree(&volume.data.join("pg_ha_tls"))
}

/// Takes back what the set-up has made of settings that are no longer declared.
pub(super) fn remove_undeclared(member: &Member, volume: &Volume) -> Result<()> {
    // Without "ssl" the server would quietly stop encrypting.
    let declared = member
        .settings
        .names()
        .filter(|name| is_about_tls(name) && *name != "ssl");
    let declared: Vec<&str> = declared.collect();
    let recorded = volume.record.get(DECLARED).unwrap_or_default();
    let written = std::fs::read_to_string(volume.data.join(settings::FILE)).unwrap_or_default();
    let is_managed = |name: &str| {
        pg_ha_model::auto_conf::value(&written, name).is_some_and(|file| pg_ha_tls::is_managed_key(&file))
    };
    let dropped = recorded
        .split_whitespace()
        .filter(|name| !declared.contains(name) && !is_managed(name));
    let dropped: Vec<&str> = dropped.collect();
    volume.remove_settings(&dropped)?;
    // A member that was cloned while its group used the user's certificate has one from pg_ha, but has never named it.
    if files(volume).authority_file().exists() {
        for name in dropped.into_iter().filter(|name| replaces_managed(name)) {
            directory::edit_file(&volume.data.join(settings::FILE), |text| {
                pg_ha_model::auto_conf::change(text, &[(name, Some(SERVER_FILE))])
            })?;
        }
    }
    volume.record.set(DECLARED, Some(&declared.join(" ")))?;

    let names = member.settings.get(NAMES).unwrap_or_default();
    let recorded = volume.record.get(NAMES).unwrap_or_default();
    if recorded
        .split(',')
        .map(str::trim)
        .any(|name| !name.is_empty() && !settings::list_has(names, name))
    {
        issue(member, volume, names)?;
    }
    volume.record.set(NAMES, Some(names))
}

fn files(volume: &Volume) -> Files {
    Files::find(volume.data.clone(), volume.state.clone())
}

/// Replaces pg_ha's certificate by one with these names only. A renewal would keep the former ones.
fn issue(member: &Member, volume: &Volume, names: &str) -> Result<()> {
    let files = files(volume);
    let Ok(Some(authority)) = files.authority() else {
        return Ok(());
    };
    let names = names
        .split(',')
        .map(str::trim)
        .chain([member.address.host.as_str()]);
    let _missing = std::fs::remove_file(files.server_file());
    let issued = files.renew(
        &authority,
        &names.map(str::to_owned).collect::<Vec<_>>(),
        certificates::now(),
        true,
    );
    issued
        .map(drop)
        .context(|| "could not write the server's certificate".to_owned())
}

/// Fails if the user has taken out a certificate in whose place the group has none.
pub(super) fn require_one(member: &Member, volume: &Volume) -> Result<()> {
    let server = volume.server();
    let is_missing = |file: String| file != SERVER_FILE && !volume.data.join(file).exists();
    let is_taken_out = member.settings.get("ssl_cert_file").is_none()
        && server.setting("ssl_cert_file").is_some_and(is_missing)
        && server.setting("ssl").as_deref() == Some("on");
    if is_taken_out {
        Err(Error::new("the server has no certificate")
            .detail("The group was founded with one of your own, which the settings no longer name.")
            .hint("Put it back, run \"pg_ha tls enable --force\", and then take it out."))
    } else {
        Ok(())
    }
}

/// Tells the other nodes not to verify this one while it has the user's certificate, which pg_ha's authority has not
/// signed, and to verify it again afterwards.
pub(super) fn announce(
    member: &Member,
    record: &Record,
    own: &Connection,
    primary: impl FnOnce() -> Result<Session>,
) -> Result<()> {
    let recorded = record.get(SSLMODE);
    let has_root = || own.exists("SELECT FROM ha.status_tls WHERE kind = 'root'", &[]);
    let mode = match certificates::kind(own)? {
        CertificateKind::Custom if member.settings.get("ssl_cert_file").is_some() && has_root()? => "require",
        CertificateKind::Managed if recorded.is_some() => "verify-full",
        _ => return Ok(()),
    };
    if recorded.as_deref() == Some(mode) {
        return Ok(());
    }
    let primary = primary()?;
    set_sslmode(member, &primary, mode)?;
    for group in primary.groups().into_iter().skip(1) {
        set_sslmode(member, &primary.move_to_group(group)?.into_primary()?, mode)?;
    }
    log(&format!(
        "the other nodes now connect to this one with sslmode={mode}"
    ));
    record.set(SSLMODE, Some(mode))
}

/// Changes the member's connection string in each replicated database of a primary, unless it is the user's own make.
fn set_sslmode(member: &Member, primary: &Session, mode: &str) -> Result<()> {
    let is_ours = |dsn: &Conninfo| {
        matches!(dsn.get("sslmode"), Some("require" | "verify-full")) && dsn.get("sslrootcert").is_none()
    };
    let is_witness = member.role == Role::Witness;
    if is_witness && !primary.members().any(|node| node.name == member.name) {
        return Ok(());
    }
    // A witness has only the first database.
    let further = if is_witness {
        Vec::new()
    } else {
        primary.in_further_databases()?
    };
    for session in std::iter::once(primary).chain(&further) {
        let dsn = registration::link_of(&session.connection, &member.name)?;
        if is_ours(&dsn) {
            let mut dsn = connection::with(&dsn, &[("sslmode", mode)])?;
            if !dsn.verifies() {
                dsn.stop_verifying();
            }
            let dsn = dsn.to_conninfo();
            session
                .connection
                .execute("SELECT ha.node_set($1, 'dsn', $2)", &[&member.name, &dsn])?;
        }
    }
    Ok(())
}
