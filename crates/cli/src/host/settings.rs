//! A server's settings. Those of pg_ha are in `pg_ha.conf`, which the last line of `postgresql.conf` includes.

use std::path::Path;

use pg_ha_backup_policy::config::NO_WORKERS;
use pg_ha_model::include::Include;
use pg_ha_model::{auto_conf, raw_text};

use super::directory;
use super::programs::Programs;
use crate::terminal::error::Result;

pub(crate) const FILE: &str = "pg_ha.conf";
const INCLUDE: &str = "include = 'pg_ha.conf'";
const HEADING: &str = "# Written by the pg_ha command. These settings override postgresql.conf.\n";

pub(crate) const WORKERS: (&str, u32) = ("max_worker_processes", 64);
/// The least values of settings: room for a dozen members and subscriptions beside the server's other work. An idle
/// slot or worker costs little.
pub(crate) const MINIMUMS: [(&str, u32); 4] = [
    WORKERS,
    ("max_wal_senders", 32),
    ("max_replication_slots", 32),
    ("max_active_replication_origins", 32),
];

pub(crate) const LOCKS: &str = "max_locks_per_transaction";

/// The least size of the lock table. One transaction adopts all tables, or copies their schema. This is room for about
/// 10,000 with a key and a sequence. PostgreSQL 19 needs twice the value for the same room.
pub(crate) fn least_locks(major: u32) -> (&'static str, u32) {
    (LOCKS, if major < 19 { 256 } else { 512 })
}

/// The settings that only multi-master needs, and the one that lets a server do without them.
pub(crate) const MULTI_MASTER: [(&str, &str); 2] =
    [("wal_level", "logical"), ("track_commit_timestamp", "on")];
pub(crate) const FAILOVER_ONLY: &str = "ha.failover_only";

/// Settings that say which server this is and where its files are. A new member never inherits them.
pub(crate) const NOT_INHERITED: [&str; 19] = [
    "data_directory",
    "config_file",
    "hba_file",
    "ident_file",
    "hosts_file",
    "external_pid_file",
    "cluster_name",
    "listen_addresses",
    "port",
    "ha.local_parameters",
    "ha.node_name",
    "ha.state_directory",
    "ha.restart_method",
    "ha.restart_command",
    "primary_conninfo",
    "primary_slot_name",
    "synchronous_standby_names",
    "recovery_min_apply_delay",
    pg_ha_model::preload::START_FENCE_SETTING,
];

/// The settings that pg_ha writes where a minor release has them, and that these programs lack. They would not start
/// with such a line, and need none.
pub(crate) fn unknown_to(programs: &Programs) -> Vec<&'static str> {
    let recent = ["output_plugin_libraries"].into_iter();
    recent.filter(|name| !programs.has_setting(name)).collect()
}

/// Sets or removes parameters in the `postgresql.auto.conf` of a server that does not run.
pub(crate) fn change_auto_conf(data_directory: &Path, changes: &[(String, Option<String>)]) -> Result<()> {
    let changes = changes
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_deref()));
    directory::edit_file(&data_directory.join("postgresql.auto.conf"), |text| {
        auto_conf::change(text, &Vec::from_iter(changes))
    })
}

/// Whether a setting is about a group's WAL archive, which no other group may share.
pub(crate) fn is_of_archive(name: &str) -> bool {
    name.starts_with("archive_") || name.starts_with("recovery_") || name == "restore_command"
}

/// Names and values, in the order of the file. A name occurs once.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings(Vec<(String, String)>);

impl Settings {
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let found = self.0.iter().find(|(known, _)| known == name);
        found.map(|(_, value)| value.as_str())
    }

    pub(crate) fn set(&mut self, name: &str, value: &str) {
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some(setting) => value.clone_into(&mut setting.1),
            None => self.0.push((name.to_owned(), value.to_owned())),
        }
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.0.retain(|(name, _)| keep(name));
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    pub(crate) fn text(&self) -> String {
        self.0.iter().map(|(name, value)| line(name, value)).collect()
    }

    /// The text of a `pg_ha.conf` from the set-up of another node, as a restored server has it, with the owner's settings
    /// above the heading. There they outlast [`Settings::write`].
    pub(crate) fn with_earlier_kept(&self, text: &str) -> String {
        let Some((foreign, earlier)) = text.split_once(HEADING) else {
            return text.to_owned();
        };
        let had_authority =
            auto_conf::value(earlier, "ssl_cert_file").as_deref() == Some(pg_ha_tls::SERVER_FILE);
        let mut kept = foreign.to_owned();
        for line in earlier.lines() {
            let (name, _) = auto_conf::assignment(line);
            let is_chosen_again = self.get(&name).is_some()
                || name == FAILOVER_ONLY
                || is_of_archive(&name)
                || had_authority && ["ssl", "ssl_cert_file", "ssl_key_file"].contains(&&*name);
            if !is_chosen_again && !NOT_INHERITED.contains(&&*name) {
                kept.extend([line, "\n"]);
            }
        }
        kept + HEADING + earlier
    }

    /// Writes `pg_ha.conf` beside `configuration_file`, and includes it there. If the administrator has a file of that
    /// name, its lines stay above the new ones; or, unless they were in effect, move to `pg_ha.conf.orig`.
    pub(crate) fn write(&self, configuration_file: &Path) -> Result<()> {
        let file = configuration_file.with_file_name(FILE);
        let read = |path: &Path| raw_text::decode(&std::fs::read(path).unwrap_or_default());
        let old = read(&file);
        let mut foreign = old.split(HEADING).next().unwrap_or_default();
        if !foreign.is_empty() && !read(configuration_file).lines().any(includes_own_file) {
            directory::write_file(&directory::with_suffix(&file, ".orig"), raw_text::encode(foreign))?;
            foreign = "";
        }
        let kept: String = foreign.lines().flat_map(|line| [line, "\n"]).collect();
        directory::write_file(
            &file,
            raw_text::encode(&format!("{kept}{HEADING}{}", self.text())),
        )?;
        include_last_in(configuration_file)
    }
}

pub(crate) fn include_last_in(configuration_file: &Path) -> Result<()> {
    directory::edit_file(configuration_file, include_last)
}

/// A line of a configuration file.
pub(crate) fn line(name: &str, value: &str) -> String {
    auto_conf::change("", &[(name, Some(value))])
}

/// Removes what ALTER SYSTEM has set for these names, since it would override every other file.
pub(crate) fn remove_from_auto_conf<'a>(
    data_directory: &Path,
    names: impl Iterator<Item = &'a str>,
) -> Result<()> {
    let removed: Vec<(&str, Option<&str>)> = names.map(|name| (name, None)).collect();
    directory::edit_file(&data_directory.join("postgresql.auto.conf"), |text| {
        auto_conf::change(text, &removed)
    })
}

/// Lets a restored server run background workers, as many as its original has.
pub(crate) fn allow_workers(data_directory: &Path) -> Result<()> {
    let is_other = |line: &&str| {
        let (name, value) = auto_conf::assignment(line);
        (name.as_str(), value.as_str()) != NO_WORKERS
    };
    directory::edit_file(&data_directory.join("postgresql.auto.conf"), |text| {
        text.lines()
            .filter(is_other)
            .flat_map(|line| [line, "\n"])
            .collect()
    })
}

fn includes_own_file(line: &str) -> bool {
    Include::of_line(line).is_some_and(|include| Path::new(&include.name).ends_with(FILE))
}

fn include_last(text: &str) -> String {
    let others = text.lines().filter(|line| line.trim() != INCLUDE);
    others.chain([INCLUDE]).map(|line| format!("{line}\n")).collect()
}

/// Whether a comma-separated list of libraries or addresses has `item`.
pub(crate) fn list_has(list: &str, item: &str) -> bool {
    list.split(',')
        .any(|other| other.trim().trim_matches('"').trim_start_matches("$libdir/") == item)
}

/// A comma-separated list with `item` at its end, unless it has it.
pub(crate) fn list_with(list: &str, item: &str) -> String {
    match list.trim() {
        "" => item.to_owned(),
        list if list_has(list, item) => list.to_owned(),
        list => format!("{list}, {item}"),
    }
}

/// Reads the `NAME=VALUE` of `--set`.
pub(crate) fn parse_assignment(text: &str) -> std::result::Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    let name = name.trim().to_ascii_lowercase();
    if name.is_empty()
        || !name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.".contains(c))
    {
        return Err("invalid name of a setting".to_owned());
    }
    if value.contains(['\n', '\r']) {
        return Err("a value cannot contain a line break".to_owned());
    }
    let fixed = [
        "port",
        "ha.node_name",
        "ha.database",
        "data_directory",
        "config_file",
    ];
    if fixed.contains(&name.as_str()) || name.starts_with("include") {
        return Err(format!("{name} follows from the command's other options"));
    }
    Ok((name, value.to_owned()))
}

/// Whether a boolean setting has this value when it is off.
pub(crate) fn is_off(value: &str) -> bool {
    ["off", "false", "no", "0"].contains(&value.to_ascii_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_include_is_the_last_line_once() {
        let once = include_last("a = 1\ninclude = 'pg_ha.conf'\nb = 2");
        assert_eq!(once, "a = 1\nb = 2\ninclude = 'pg_ha.conf'\n");
        assert_eq!(include_last(&once), once);
    }

    #[test]
    fn an_administrators_file_of_the_same_name_is_not_lost() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().to_owned();
        let main = directory.join("postgresql.conf");
        let read = |name: &str| std::fs::read_to_string(directory.join(name)).unwrap();
        let write_twice = |main_text: &str| {
            std::fs::write(&main, main_text).unwrap();
            std::fs::write(directory.join(FILE), "a = 1").unwrap();
            let settings = Settings(vec![("b".to_owned(), "2".to_owned())]);
            assert!(settings.write(&main).is_ok() && settings.write(&main).is_ok());
            read(FILE)
        };
        assert_eq!(
            write_twice("include 'pg_ha.conf'"),
            format!("a = 1\n{HEADING}b = '2'\n")
        );
        assert_eq!(write_twice(""), format!("{HEADING}b = '2'\n"));
        assert_eq!(read("pg_ha.conf.orig"), "a = 1");
    }

    #[test]
    fn lists_keep_their_items() {
        assert_eq!(list_with("", "pg_ha"), "pg_ha");
        assert_eq!(list_with("auto_explain", "pg_ha"), "auto_explain, pg_ha");
        assert_eq!(list_with("\"$libdir/pg_ha\",a", "pg_ha"), "\"$libdir/pg_ha\",a");
    }

    #[test]
    fn an_assignment_stays_one_line() {
        let (name, value) = parse_assignment(r"Log_Line_Prefix=it's a=\n").unwrap();
        assert_eq!(line(&name, &value), "log_line_prefix = 'it''s a=\\\\n'\n");
        for bad in ["fsync", "=1", "a b=1", "a=1\nb=2", "port=1", "include_dir=x"] {
            assert!(parse_assignment(bad).is_err(), "{bad}");
        }
    }
}
