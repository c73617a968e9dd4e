//! Citus as the command sees it: its versions, its settings and its catalogs.

use std::ops::RangeInclusive;

use pg_ha_model::Conninfo;
use pg_ha_model::sql::quote_identifier;

use super::connection::Connection;
use super::superuser;
use crate::host::programs::Programs;
use crate::host::settings::{self, Settings};
use crate::terminal::error::{Error, Result};

const SUPPORTED: RangeInclusive<u32> = 13..=14;
/// What a shard needs beyond a connection for each client of the coordinator: for other groups, moves and monitoring.
pub(crate) const CONNECTION_RESERVE: u32 = 100;

/// Fails unless this is a supported version, such as `13.2-1`. `None` means that Citus is not installed.
pub(crate) fn require_version(version: Option<&str>, major: u32) -> Result<()> {
    let (first, last) = SUPPORTED.into_inner();
    let Some(version) = version else {
        return Err(Error::new(format!("Citus is not installed for PostgreSQL {major}"))
            .detail("Every member with data in a sharded cluster needs it.")
            .hint(format!(
                "Install Citus {first} or {last} from its own packages or source; pg_ha does not include it."
            )));
    };
    let release = version.split('.').next().and_then(|release| release.parse().ok());
    if release.is_some_and(|release| SUPPORTED.contains(&release)) {
        Ok(())
    } else {
        Err(Error::new(format!("Citus {version} is not supported")).hint(format!(
        "Install Citus {first} or {last}. Where the extension exists, then run: ALTER EXTENSION citus UPDATE"
    )))
    }
}

/// Checks an installation on this machine.
pub(crate) fn require_installed(programs: &Programs) -> Result<()> {
    // Without pg_config the server has the last word.
    let Some(file) = programs.control_file("citus") else {
        return Ok(());
    };
    let control = std::fs::read_to_string(file).unwrap_or_default();
    require_version(default_version(&control), programs.major)
}

fn default_version(control: &str) -> Option<&str> {
    let mut values = control
        .lines()
        .filter_map(|line| line.trim_start().strip_prefix("default_version"));
    values.next_back()?.split('\'').nth(1)
}

/// Checks the installation of a running server, and the extension if the database has it.
pub(crate) fn require_available(connection: &Connection) -> Result<()> {
    let sql = "SELECT default_version, installed_version, current_setting('server_version_num')::integer / 10000 AS major \
                 FROM (SELECT) one LEFT JOIN pg_available_extensions ON name = 'citus'";
    for row in connection.query(sql, &[])?.iter() {
        let major = row.text("major").parse().unwrap_or_default();
        require_version(row.get("default_version"), major)?;
        require_version(row.get("installed_version").or(row.get("default_version")), major)?;
    }
    Ok(())
}

/// A list of libraries that begins with Citus, which refuses to be loaded after another one.
pub(crate) fn first_in(list: &str) -> String {
    let others = list.split(',').map(str::trim);
    let others = others.filter(|item| !item.is_empty() && !settings::list_has(item, "citus"));
    std::iter::once("citus")
        .chain(others)
        .collect::<Vec<_>>()
        .join(", ")
}

/// The settings that a member with these `current` ones must change. It needs `connections` connections or more.
pub(crate) fn missing_settings(current: impl Fn(&str) -> Option<String>, connections: u32) -> Settings {
    let mut missing = Settings::default();
    // Only recent minor releases have this list. Shard splits use Citus's output plugin.
    if let Some(list) = current("output_plugin_libraries").filter(|list| !settings::list_has(list, "citus")) {
        missing.set("output_plugin_libraries", &settings::list_with(&list, "citus"));
    }
    let libraries = current("shared_preload_libraries").unwrap_or_default();
    if !settings::list_has(libraries.split(',').next().unwrap_or_default(), "citus") {
        missing.set("shared_preload_libraries", &first_in(&libraries));
    }
    let number = |name: &str| current(name).and_then(|value| value.parse::<u32>().ok());
    let present = number("max_connections").unwrap_or_default();
    if present < connections {
        missing.set("max_connections", &connections.to_string());
    }
    // Citus's own default. A prepared transaction can outlive its connection.
    if number("max_prepared_transactions").unwrap_or_default() == 0 {
        let count = present.max(connections).saturating_mul(2);
        missing.set("max_prepared_transactions", &count.to_string());
    }
    missing
}

/// The setting for a group without TLS. With Citus's default, `CREATE EXTENSION` would turn `ssl` on for the primary
/// alone, and require it from all.
pub(crate) const WITHOUT_TLS: (&str, &str) = ("citus.node_conninfo", "sslmode=prefer");

/// Keeps this session's DDL and changes of roles from reaching other groups. Without Citus it does nothing.
pub(crate) fn keep_local(connection: &Connection) -> Result<()> {
    let sql = "SELECT set_config(name, 'off', false) FROM unnest(ARRAY['citus.enable_ddl_propagation', \
                      'citus.enable_create_role_propagation', 'citus.enable_alter_role_propagation']) name \
                WHERE current_setting(name, true) IS NOT NULL";
    connection.execute(sql, &[])
}

/// The role as which Citus does its own work in other groups. `None` if the database lacks the extension.
pub(crate) fn owner(connection: &Connection) -> Result<Option<String>> {
    connection.value(
        "SELECT pg_get_userbyid(extowner) FROM pg_extension WHERE extname = 'citus'",
        &[],
    )
}

/// Creates the extension, unless it exists. All groups must give it the same `owner`.
pub(crate) fn create_extension(connection: &Connection, owner: &str) -> Result<()> {
    if self::owner(connection)?.is_some() {
        return Ok(());
    }
    let connection = connection.again_with(&[])?;
    superuser::require(&connection)?;
    connection.execute(&format!("SET ROLE {}", quote_identifier(owner)), &[])?;
    connection.execute("CREATE EXTENSION citus", &[])
}

/// A primary in `pg_dist_node`.
pub(crate) struct CitusNode {
    /// Citus's number of the group, which is 0 for the coordinator.
    pub(crate) group: u32,
    pub(crate) host: String,
    pub(crate) port: u16,
}

pub(crate) fn nodes(connection: &Connection) -> Result<Vec<CitusNode>> {
    if owner(connection)?.is_none() {
        return Ok(Vec::new());
    }
    let sql =
        "SELECT groupid, nodename, nodeport FROM pg_dist_node WHERE noderole = 'primary' ORDER BY groupid";
    let rows = connection.query(sql, &[])?;
    let nodes = rows.iter().map(|row| CitusNode {
        group: row.text("groupid").parse().unwrap_or_default(),
        host: row.text("nodename").to_owned(),
        port: row.text("nodeport").parse().unwrap_or_default(),
    });
    Ok(nodes.collect())
}

/// Citus's number of the connected server's group, if that is a worker.
pub(crate) fn worker_group(connection: &Connection) -> Result<Option<u32>> {
    if owner(connection)?.is_none() {
        return Ok(None);
    }
    let group = connection.value("SELECT groupid FROM pg_dist_local_group WHERE groupid <> 0", &[])?;
    Ok(group.and_then(|group| group.parse().ok()))
}

/// Whether Citus has a password with which this role logs in to other groups.
pub(crate) fn has_password(connection: &Connection, role: &str) -> Result<bool> {
    connection.exists("SELECT FROM pg_dist_authinfo WHERE rolename = $1", &[&role])
}

/// That password, unless the role logs in otherwise or it would not fit on a line of the password file.
pub(crate) fn password(connection: &Connection, role: &str) -> Result<Option<String>> {
    let sql = "SELECT authinfo FROM pg_dist_authinfo WHERE rolename = $1 AND nodeid = 0";
    let options = Conninfo::parse(&connection.value(sql, &[&role])?.unwrap_or_default()).unwrap_or_default();
    let password = options
        .get("password")
        .filter(|password| !password.contains(['\n', '\r']));
    Ok(password.map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn missing(current: &[(&str, &str)], connections: u32) -> String {
        let find = |name: &str| current.iter().find(|(known, _)| *known == name);
        missing_settings(|name| Some(find(name)?.1.to_owned()), connections).text()
    }

    #[test]
    fn citus_moves_to_the_front() {
        assert_eq!(first_in(""), "citus");
        assert_eq!(
            first_in("pg_ha,\"$libdir/citus\" , citus_columnar"),
            "citus, pg_ha, citus_columnar"
        );
    }

    #[test]
    fn only_what_is_lacking_changes() {
        let plain = [
            ("shared_preload_libraries", "pg_ha"),
            ("output_plugin_libraries", "pgoutput"),
            ("max_connections", "100"),
            ("max_prepared_transactions", "0"),
        ];
        assert_eq!(
            missing(&plain, 200),
            "output_plugin_libraries = 'pgoutput, citus'\nshared_preload_libraries = 'citus, pg_ha'\n\
             max_connections = '200'\nmax_prepared_transactions = '400'\n"
        );
        let ready = [
            ("shared_preload_libraries", "$libdir/citus,pg_ha"),
            ("max_connections", "300"),
            ("max_prepared_transactions", "50"),
        ];
        assert_eq!(missing(&ready, 200), "");
    }

    #[test]
    fn versions_are_read_and_checked() {
        assert_eq!(
            default_version("# a\ndefault_version = '13.2-1' # b\n"),
            Some("13.2-1")
        );
        assert!(require_version(Some("13.2-1"), 15).is_ok() && require_version(Some("14.0-1"), 18).is_ok());
        for bad in [None, Some("12.1-1"), Some("15.0-1"), Some("130"), Some("")] {
            assert!(require_version(bad, 15).is_err(), "{bad:?}");
        }
    }
}
