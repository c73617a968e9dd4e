//! The member's own files: its configuration, certificates and whatever else it keeps beside the data. The new server
//! gets a copy of them, with the paths and settings that differ in its version.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use pg_ha_backup_policy::config::{ENTRIES_FILE, SAVED_CONFIGURATION};
use pg_ha_backup_policy::group_restore;
use pg_ha_failover::retirement::LINEAGE;
use pg_ha_model::group::passwords;
use pg_ha_model::{auto_conf, record};
use pg_ha_tls::Files;

use super::description::{PARAMETER, feeds_backups};
use super::files;
use super::journal::{Journal, Workspace};
use super::layout::{DATA_ENTRIES, DISABLED_FILE, Layout, MAIN_FILE, Place, STAGING, Side};
use super::plan::{Role, Step};
use crate::host::raft_log;
use crate::host::{directory, programs, settings};
use crate::terminal::error::{Context, Error, Result};

const AUTO_FILE: &str = "postgresql.auto.conf";
/// The other entries of a data directory that describe one server's run.
const OF_A_RUN: &str = "postmaster.pid postmaster.opts current_logfiles standby.signal recovery.signal backup_label.old \
    backup_manifest tablespace_map.old pg_upgrade_output.d lost+found log pg_log postgres.log";

/// Gives the new server the old one's files, in place of earlier copies. It stays disabled.
pub(super) fn carry_over(workspace: &Workspace, journal: &Journal) -> Result<()> {
    let layout = &journal.layout;
    let old = layout.data(Side::Old);
    if journal.position.step == Step::Check {
        let mode = fs::metadata(&old).map_or(0o700, |found| found.permissions().mode() & 0o750);
        for (place, mode) in [(&layout.new.data, mode), (&layout.new.state, 0o700)] {
            files::create_directory(place.parent().unwrap_or(place), 0o755)?;
            files::create_directory(&Side::New.kept(place), mode)?;
        }
    }
    let new = layout.data(Side::New);
    copy_entries(&old, &new, layout)?;
    if layout.new.debian.is_some() {
        let configuration = layout.configuration(Side::New);
        files::create_directory(&configuration, 0o755)?;
        copy_entries(&layout.configuration(Side::Old), &configuration, layout)?;
    }
    adapt_to_version(workspace, layout)?;
    let unknown = settings::unknown_to(&layout.new.programs()).into_iter();
    settings::remove_from_auto_conf(&new, unknown.chain([pg_ha_model::preload::START_FENCE_SETTING]))?;
    directory::edit_file(&new.join(AUTO_FILE), |text| {
        with_parameters(text, &journal.parameters)
    })?;
    reset_state(journal)
}

fn copy_entries(from: &Path, to: &Path, layout: &Layout) -> Result<()> {
    let skipped = DATA_ENTRIES.split(' ').chain(OF_A_RUN.split(' '));
    let skipped = Vec::from_iter(skipped.chain([STAGING, SAVED_CONFIGURATION, group_restore::DIRECTORY]));
    for entry in files::list(from)? {
        let name = files::name(&entry);
        // Debian's link of this name says where the log is.
        if skipped.contains(&name.as_str()) && !(name == "log" && entry.is_symlink()) {
            continue;
        }
        let copy = to.join(if name == MAIN_FILE { DISABLED_FILE } else { &name });
        files::copy(&entry, &copy)?;
        relocate_files(&copy, &moved_names(&layout.old, &layout.new))?;
    }
    Ok(())
}

/// Changes the names in a configuration file, or in those of a directory. What a link leads to is the old server's too.
fn relocate_files(path: &Path, names: &[[String; 2]]) -> Result<()> {
    let name = files::name(path);
    if path.is_symlink() {
        Ok(())
    } else if path.is_dir() {
        files::list(path)?
            .iter()
            .try_for_each(|entry| relocate_files(entry, names))
    } else if name.ends_with(".conf") || name == DISABLED_FILE {
        directory::edit_file(path, |text| relocate(text, names))
    } else {
        Ok(())
    }
}

/// The paths and names that have the version in them.
fn moved_names(old: &Place, new: &Place) -> Vec<[String; 2]> {
    let names = |place: &Place| {
        let mut names = vec![place.data.display().to_string()];
        if let Some(cluster) = place.cluster() {
            let (major, name) = (cluster.major, &cluster.name);
            names.push(cluster.configuration_directory().display().to_string());
            names.extend([format!("/{major}-{name}.pid"), format!("'{major}/{name}")]);
        }
        names
    };
    let pairs = names(old).into_iter().zip(names(new));
    pairs.map(|(old, new)| [old, new]).collect()
}

/// Replaces each name where it is whole, or the start of a path.
fn relocate(text: &str, names: &[[String; 2]]) -> String {
    names.iter().fold(text.to_owned(), |text, [old, new]| {
        let mut parts = text.split(old.as_str());
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |done, rest| {
            let goes_on = rest.starts_with(|c: char| c.is_alphanumeric() || "._-".contains(c));
            format!("{done}{}{rest}", if goes_on { old } else { new })
        })
    })
}

/// `postgresql.auto.conf` with these parameters. The new server's WAL must not reach the old group's backups.
fn with_parameters(text: &str, parameters: &BTreeMap<String, String>) -> String {
    let name = "archive_command";
    let stale = auto_conf::value(text, name).filter(|command| feeds_backups(command));
    let removed = stale.map(|_| (name, None));
    let set = parameters
        .iter()
        .map(|(name, value)| (name.as_str(), Some(value.as_str())));
    auto_conf::change(text, &Vec::from_iter(removed.into_iter().chain(set)))
}

/// Makes `pg_ha.conf` what a set-up on the new version would have written.
fn adapt_to_version(workspace: &Workspace, layout: &Layout) -> Result<()> {
    const PLUGINS: &str = "output_plugin_libraries";
    let file = layout.configuration(Side::New).join(settings::FILE);
    if !file.exists() {
        return Ok(());
    }
    let default = |place: &Place, name: &str| place.default_of(name, &workspace.path);
    let mut changes = Vec::new();
    match (default(&layout.old, PLUGINS), default(&layout.new, PLUGINS)) {
        (Some(_), Some(_)) => {}
        (_, list) => changes.push((PLUGINS, list.map(|list| settings::list_with(&list, "pg_ha")))),
    }
    for (name, minimum) in settings::MINIMUMS {
        if default(&layout.old, name).is_none() && default(&layout.new, name).is_some() {
            changes.push((name, Some(minimum.to_string())));
        }
    }
    directory::edit_file(&file, |text| {
        let [(name, before), (_, after)] =
            [&layout.old, &layout.new].map(|place| settings::least_locks(place.major));
        let locks = auto_conf::value(text, name).and_then(|value| value.parse::<u32>().ok());
        let locks = locks.filter(|_| after > before);
        changes.extend(locks.map(|locks| (name, Some((locks * (after / before)).to_string()))));
        let changes = changes.iter().map(|(name, value)| (*name, value.as_deref()));
        auto_conf::change(text, &Vec::from_iter(changes))
    })
}

/// Leaves only the certificate authority in the new state directory and, on the primary, the group's parameters,
/// passwords, access rules and lineage. A group that is founded takes its entries from that file.
pub(super) fn reset_state(journal: &Journal) -> Result<()> {
    let [old, new] =
        [Side::Old, Side::New].map(|side| Files::find(journal.layout.data(side), journal.layout.state(side)));
    files::list(&new.state_directory)?
        .iter()
        .try_for_each(|entry| files::remove(entry))?;
    if old.authority_file().exists() {
        files::copy(&old.authority_file(), &new.authority_file())?;
    }
    if journal.position.role != Role::Primary {
        return Ok(());
    }
    let mut parameters = journal.description.parameters.clone();
    parameters.retain(|name, value| name != "archive_command" || !feeds_backups(value));
    for name in settings::unknown_to(&journal.layout.new.programs()) {
        parameters.remove(name);
    }
    parameters.extend(journal.parameters.clone());
    let names = moved_names(&journal.layout.old, &journal.layout.new);
    let entry = |(name, value): (&String, &String)| (format!("{PARAMETER}{name}"), relocate(value, &names));
    let failed = || "could not write the group's parameters".to_owned();
    let mut entries = BTreeMap::from_iter(parameters.iter().map(entry));
    // `pg_control_system()` shows the identifier with a sign.
    let old_identifier = journal
        .identity
        .system_identifier
        .parse::<i64>()
        .context(failed)?;
    let inherited = journal.description.lineage.clone();
    let lineage = inherited.unwrap_or_else(|| old_identifier.cast_unsigned().to_string());
    entries.insert(LINEAGE.to_owned(), lineage);
    let old_state = raft_log::read(&old.state_directory)?;
    let kept = old_state
        .entries
        .iter()
        .filter(|(key, _)| key.starts_with(passwords::PREFIX) || *key == pg_ha_config::access::ENTRY);
    entries.extend(kept.map(|(key, value)| (key.to_owned(), value.to_owned())));
    let text = serde_json::to_vec(&entries).context(failed)?;
    directory::write_file(
        &new.state_directory.join(ENTRIES_FILE),
        record::seal(&text).context(failed)?,
    )
}

/// Fails if the new version rejects the configuration.
pub(super) fn check(layout: &Layout) -> Result<()> {
    let mut postgres = layout.new.programs().command("postgres");
    postgres
        .args(["-C", "port", "-D"])
        .arg(layout.configuration(Side::New));
    for (name, path) in [
        ("config_file", layout.main_file(Side::New)),
        ("data_directory", layout.data(Side::New)),
    ] {
        postgres.arg("-c").arg(format!("{name}={}", path.display()));
    }
    programs::run(&mut postgres).map(drop).map_err(|error| {
        Error::new(format!(
            "PostgreSQL {} rejects this member's configuration",
            layout.new.major
        ))
        .detail(error.detail.unwrap_or_default())
        .hint("That is a copy. Change the running server's file, and run this command again.")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_names_get_the_new_version() {
        let place = |major| Place {
            bindir: "/bin".into(),
            major,
            data: format!("/var/lib/postgresql/{major}/main").into(),
            state: "/state".into(),
            wal: None,
            debian: Some("main".to_owned()),
        };
        let text = "data_directory = '/var/lib/postgresql/V/main'\nhba_file = '/etc/postgresql/V/main/pg_hba.conf'\n\
                    external_pid_file = '/var/run/postgresql/V-main.pid'\ncluster_name = 'V/main'\n\
                    a = 'cp %p /var/lib/postgresql/15/main.wal /var/lib/postgresql/15/main2 /mnt/15/main'\n";
        let names = moved_names(&place(15), &place(18));
        assert_eq!(
            relocate(&text.replace('V', "15"), &names),
            text.replace('V', "18")
        );
    }

    #[test]
    fn the_new_server_does_not_archive_into_the_old_backups() {
        let line = |command: &str| settings::line("archive_command", command);
        let own = line(r#""$PG_HA_BINDIR/pg_ha_backup" wal-push directory '/b' %p"#);
        let none = BTreeMap::new();
        assert_eq!(with_parameters(&format!("a = '1'\n{own}"), &none), "a = '1'\n");
        assert_eq!(with_parameters(&line("cp %p /a"), &none), line("cp %p /a"));
        let given = BTreeMap::from([("archive_command".to_owned(), "cp %p /b".to_owned())]);
        assert_eq!(with_parameters(&own, &given), line("cp %p /b"));
    }
}
