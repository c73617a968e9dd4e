//! The watch over a scenario's hosts. After each step it learns the present secrets, collects what the group shows, and
//! searches that and all files.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::hosts::Hosts;
use super::super::link_password::LINK_PASSWORD;
use super::super::machines::Machines;
use super::processes;
use super::search::{self, Secrets};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) const AUTHORITY: &str = "the authority's key";
const MEMBER_KEY: &str = "a member's key";
/// The state directory, and during an upgrade in place the old server's and that of the journal.
const STATE_SUFFIXES: [&str; 3] = [".ha", ".ha.before_upgrade", ".upgrade"];
const NODES: &str = "the nodes' password";
/// A value that a scenario has put into a table, to see that the search finds it.
pub(super) const CONTROL: &str = "the control";

/// The user's own files with secrets.
const PASSWORD_FILES: [&str; 3] = [".pgpass", "passwords", "pgbackrest.conf"];

const REPORTS: &str =
    "pg_ha status --json; pg_ha status; pg_ha doctor --all; pg_ha history; pg_ha tls status";
const VIEWS: &str = "psql -XAt shop -c 'SET ROLE pg_monitor' -c 'TABLE ha.events' -c 'TABLE pg_settings' \
    -c 'TABLE pg_stat_activity' -c 'TABLE pg_stat_wal_receiver'";
const PAGES: &str = "for page in ui metrics patroni cluster history config; do
    exec 3<>/dev/tcp/127.0.0.1/6434; printf 'GET /%s HTTP/1.1\\r\\nHost: db\\r\\n\\r\\n' $page >&3; cat <&3
    done";

/// The output plugins of the consumers, with their options. Each has a slot of its name.
const CONSUMERS: [(&str, &str); 2] = [
    ("test_decoding", ""),
    (
        "pgoutput",
        ", 'proto_version', '1', 'publication_names', 'everything', 'messages', 'true'",
    ),
];

pub(super) struct Watch<'a> {
    pub(super) hosts: &'a Hosts,
    /// The scenario's directory: the hosts' files, the backups, and those of the watch.
    directory: PathBuf,
    secrets: RefCell<Secrets>,
    /// The files that were searched for all present secrets, with the time of their last change.
    searched: RefCell<BTreeMap<PathBuf, SystemTime>>,
    /// The first sighting of each secret in each kind of place.
    findings: RefCell<BTreeMap<(String, String), String>>,
}

impl<'a> Watch<'a> {
    pub(super) fn new(stage: &Stage, hosts: &'a Hosts) -> Result<Self> {
        let directory = stage.install.base.join(stage.name);
        fs::create_dir(directory.join("shown"))?;
        Ok(Self {
            hosts,
            directory,
            secrets: RefCell::default(),
            searched: RefCell::default(),
            findings: RefCell::default(),
        })
    }

    pub(super) fn add_secret(&self, name: &str, value: &str) -> Result<()> {
        if self.secrets.borrow_mut().add(name, value)? {
            self.searched.borrow_mut().clear();
        }
        Ok(())
    }

    /// A secret that the user chooses.
    pub(super) fn invent(&self, name: &str) -> Result<String> {
        let value: String = (0..search::LENGTH).map(|_| fastrand::alphanumeric()).collect();
        self.add_secret(name, &value).map(|()| value)
    }

    pub(super) fn knows(&self, name: &str) -> bool {
        self.secrets.borrow().knows(name)
    }

    /// Keeps a text for all later searches, since a secret may become known later.
    fn keep(&self, kind: &str, text: &str) -> Result<()> {
        let file = self.directory.join("shown").join(kind);
        let mut file = File::options().create(true).append(true).open(file)?;
        Ok(writeln!(file, "{text}")?)
    }

    /// Runs a script, which gets secrets only through `variables`. Returns whether it has succeeded, and its output.
    pub(super) fn attempt(
        &self,
        number: usize,
        user: &str,
        script: &str,
        variables: &[(&str, &str)],
    ) -> Result<(bool, String)> {
        let mut shell = self.hosts.shell(number, user, &format!("exec 2>&1\n{script}"))?;
        // This stands in for typing the password when the command asks for it.
        if script.contains("--from db") {
            shell.envs(self.hosts.password(POSTGRES).map(|it| ("PGPASSWORD", it)));
        }
        let output = shell.envs(variables.iter().copied()).output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        self.keep("output", &text)?;
        Ok((output.status.success(), text))
    }

    pub(super) fn run_with(
        &self,
        number: usize,
        user: &str,
        script: &str,
        variables: &[(&str, &str)],
    ) -> Result<String> {
        let (has_succeeded, text) = self.attempt(number, user, script, variables)?;
        ensure!(has_succeeded, "on db{number}, {script} has failed:\n{text}");
        Ok(text)
    }

    pub(super) fn run(&self, number: usize, user: &str, script: &str) -> Result<String> {
        self.run_with(number, user, script, &[])
    }

    /// Runs a command on the primary's host.
    pub(super) fn operate(&self, script: &str) -> Result<()> {
        self.run(self.primary()?, POSTGRES, script).map(drop)
    }

    /// The host of the primary of the first group.
    pub(super) fn primary(&self) -> Result<usize> {
        let query = "SELECT 1 FROM ha.status WHERE is_local AND role = 'primary' AND state = 'running'";
        wait::until("there is a primary", TIMEOUT, || {
            let mut members = 1..=self.hosts.count().min(3);
            let found = members.find(|it| self.hosts.sql(*it, "shop", query).is_ok_and(|rows| rows == "1"));
            found.map(Probe::Ready).context("none")
        })
    }

    /// Waits until a query on the primary gives true.
    pub(super) fn await_true(&self, query: &str) -> Result<()> {
        wait::until(query, TIMEOUT, || {
            let found = self.hosts.sql(self.primary()?, "shop", query)?;
            Ok(Probe::when(found == "t", found))
        })
    }

    /// Runs a procedure, and then searches.
    pub(super) fn step(&self, name: &str, procedure: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let command_lines = processes::sample(self.hosts, || procedure(self));
        let command_lines = command_lines.with_context(|| format!("in step {name:?}"))?;
        self.keep("processes", &command_lines)?;
        self.look(name).with_context(|| format!("after step {name:?}"))
    }

    pub(super) fn look(&self, step: &str) -> Result<()> {
        let primary = self.primary()?;
        self.learn_secrets(primary)?;
        self.consume_changes(primary)?;
        // After an upgrade, the one on the path is too old.
        let dump = r#""$(psql -XAtc "SELECT setting FROM pg_config WHERE name = 'BINDIR'")/pg_dumpall""#;
        self.keep("dump", &self.hosts.run(primary, POSTGRES, dump)?)?;
        self.attempt(primary, POSTGRES, &format!("set +e; {REPORTS}"), &[])?;
        for number in 1..=self.hosts.count() {
            let (_, shown) = self.attempt(number, POSTGRES, &format!("{VIEWS}; {PAGES}"), &[])?;
            ensure!(
                number != primary || shown.contains("# TYPE pg_ha_"),
                "no metrics in {shown}"
            );
        }
        self.search(step)
    }

    fn learn_secrets(&self, primary: usize) -> Result<()> {
        for role in [POSTGRES, "shop", "wiki"] {
            if let Some(password) = self.hosts.password(role) {
                self.add_secret(&format!("the password of {role}"), &password)?;
            }
        }
        let passwords = self.hosts.sql(primary, "shop", LINK_PASSWORD)?;
        passwords
            .split('\n')
            .try_for_each(|password| self.add_secret(NODES, password))?;
        for file in search::files_in(&self.directory) {
            let name = match file.file_name().and_then(|name| name.to_str()) {
                Some("authority.pem") => AUTHORITY,
                Some("pg_ha.key") => MEMBER_KEY,
                _ => continue,
            };
            self.add_secret(name, &private_part(&fs::read_to_string(&file)?)?)?;
        }
        Ok(())
    }

    /// Reads the consumers' slots, and creates those that are missing.
    fn consume_changes(&self, primary: usize) -> Result<()> {
        let sql = |statement: &str| self.hosts.sql(primary, "shop", statement);
        if sql("SELECT 1 FROM pg_publication WHERE pubname = 'everything'")?.is_empty() {
            sql("CREATE PUBLICATION everything FOR ALL TABLES")?;
        }
        for (plugin, options) in CONSUMERS {
            sql(&format!(
                "SELECT pg_create_logical_replication_slot('{plugin}', '{plugin}') \
                  WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{plugin}')"
            ))?;
            let changes = sql(&format!(
                "SELECT encode(data, 'escape') FROM pg_logical_slot_get_binary_changes('{plugin}', NULL, NULL{options})"
            ))?;
            ensure_rows!(
                !changes.contains("prefix: pg_ha."),
                "{plugin} has got a message of pg_ha"
            );
            self.keep(plugin, &changes)?;
        }
        Ok(())
    }

    /// Drops the consumers' slots, for a procedure that cannot keep them.
    pub(super) fn drop_slots(&self) -> Result<()> {
        let primary = self.primary()?;
        for (slot, _) in CONSUMERS {
            let statement = format!("SELECT pg_drop_replication_slot('{slot}')");
            self.hosts.sql(primary, "shop", &statement)?;
        }
        Ok(())
    }

    fn search(&self, step: &str) -> Result<()> {
        self.unpack_backups()?;
        let mut files = search::files_in(&self.directory);
        files.retain(|file| !is_home_of_secrets(file) && self.is_unsearched(file));
        for sighting in self.secrets.borrow().search(&files)? {
            let file = sighting.file.strip_prefix(&self.directory)?.to_string_lossy();
            if sighting.secret == MEMBER_KEY && file.ends_with(".tls/pg_ha.key") {
                continue;
            }
            let finding = format!("after {step}, {file}: {}", sighting.excerpt);
            let key = (sighting.secret, kind_of_place(&file));
            self.findings.borrow_mut().entry(key).or_insert(finding);
        }
        Ok(())
    }

    /// Also notes that the file is searched now.
    fn is_unsearched(&self, file: &Path) -> bool {
        let Ok(changed_at) = fs::metadata(file).and_then(|it| it.modified()) else {
            return false;
        };
        self.searched.borrow_mut().insert(file.to_owned(), changed_at) != Some(changed_at)
    }

    /// Decompresses the new files of base backups and of the WAL archive.
    fn unpack_backups(&self) -> Result<()> {
        let backups = self.directory.join("backup");
        for file in search::files_in(&backups) {
            let within_location: PathBuf = file.strip_prefix(&backups)?.iter().skip(1).collect();
            let unpacked = self.directory.join("unpacked").join(within_location);
            if file.extension().is_none_or(|it| it != "zst") || unpacked.exists() {
                continue;
            }
            // A file that is still being written gets its turn in the next search.
            if let Ok(contents) = File::open(&file).and_then(zstd::decode_all) {
                fs::create_dir_all(unpacked.parent().context("no directory")?)?;
                fs::write(unpacked, contents)?;
            }
        }
        Ok(())
    }

    /// The kinds of places in which a secret was seen. They are no findings any more.
    pub(super) fn take_places(&self, secret: &str) -> Vec<String> {
        let mut findings = self.findings.borrow_mut();
        let taken = findings.extract_if(.., |(name, _), _| name == secret);
        taken.map(|((_, place), _)| place).collect()
    }

    /// Fails if a secret was seen outside its homes.
    pub(super) fn verdict(&self) -> Result<()> {
        let findings = self.findings.borrow();
        let lines = findings
            .iter()
            .map(|((secret, _), seen)| format!("\n{secret}: {seen}"));
        ensure_rows!(
            findings.is_empty(),
            "secrets have left:{}",
            lines.collect::<String>()
        );
        Ok(())
    }
}

fn is_home_of_secrets(file: &Path) -> bool {
    let mut directories = file.ancestors().skip(1).filter_map(Path::to_str);
    let is_state = directories.any(|it| STATE_SUFFIXES.iter().any(|suffix| it.ends_with(suffix)));
    is_state || PASSWORD_FILES.iter().any(|name| file.ends_with(name))
}

/// The path without the numbers of hosts, relations, segments and backups.
fn kind_of_place(file: &str) -> String {
    file.replace(|c: char| c.is_ascii_digit() || ('A'..='F').contains(&c), "")
}

/// The characters of a PEM file that have the secret number of its P-256 key. Those before are the same in all keys.
fn private_part(pem: &str) -> Result<String> {
    let (_, key) = pem.split_once("BEGIN PRIVATE KEY-----").context("no key")?;
    Ok(key.chars().filter(|c| !c.is_whitespace()).skip(50).collect())
}
