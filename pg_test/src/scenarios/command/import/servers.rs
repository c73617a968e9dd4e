//! The two sides of an import on loopback: a source whose only superuser is its provider, and a group.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;
use testkit::writer::{self, Writer};

use super::super::load::Background;
use super::super::operator::Operator;
use super::oracle::Dumps;
use crate::harness::german::has_words;
use crate::harness::subcommands::perform;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Stage, old_server};

pub(super) const SOURCE: &str = include_str!("source.sql");
pub(super) const DATABASES: [&str; 2] = ["shop", "wiki"];
pub(super) const ADMIN: &str = "user=admin password='a long secret'";
pub(super) const SHOP: &str = "user=shop password=tea";

/// A writer then leaves the processors to the import, and is mostly within a statement when its session is ended.
const SLOWER: &str =
    "ALTER TABLE acknowledged ALTER at SET DEFAULT CASE WHEN pg_sleep(0.03) IS NOT NULL THEN now() END";

/// Without these, each subscription and each failed worker would wait five seconds.
const GROUP_SETTINGS: [&str; 2] = [
    "wal_retrieve_retry_interval=500ms",
    "max_logical_replication_workers=12",
];

pub(super) struct Servers<'a> {
    pub(super) stage: &'a Stage,
    pub(super) user: &'a Operator<'a>,
    /// The names of the source's directory, and of the member to which commands connect.
    pub(super) source: &'static str,
    pub(super) member: &'static str,
}

/// How a command has ended. `text` is its stderr and then its stdout.
pub(super) struct Ending {
    pub(super) has_succeeded: bool,
    pub(super) text: String,
}

impl<'a> Servers<'a> {
    /// Starts a source of the run's version, or of PostgreSQL 13.
    pub(super) fn start(stage: &'a Stage, user: &'a Operator<'a>, is_old: bool) -> Result<Self> {
        let (source, member, bindir) = if is_old {
            (
                "old13",
                "m1",
                old_server().context("PG_HA_OLD_SERVER is not set")?,
            )
        } else {
            ("old", "n1", PathBuf::new())
        };
        let program = |name: &str| user.program(&bindir.join(name).to_string_lossy());
        trimmed_output(program("initdb").args([
            "--no-sync",
            "--username=provider",
            "--encoding=UTF8",
            source,
        ]))?;
        // PostgreSQL's regression suite logs in under this user's name.
        let rules = "local all all trust\nhost postgres,regression regress_owner 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 md5\n";
        let own_name = trimmed_output(user.program("/usr/bin/id").arg("-un"))?;
        fs::write(
            user.home.join(source).join("pg_hba.conf"),
            rules.replace("regress_owner", &own_name),
        )?;
        // In a file, so that a scenario can change it.
        fs::write(
            user.home.join(source).join("postgresql.auto.conf"),
            "wal_level = logical\n",
        )?;
        let options = format!(
            "-p {} -k {} -c fsync=off -c shared_buffers=16MB -c max_prepared_transactions=2 \
             -c max_replication_slots=20 -c max_wal_senders=20",
            user.port(source)?,
            user.home.display()
        );
        trimmed_output(program("pg_ctl").args([
            "start",
            "-D",
            source,
            "-l",
            &format!("{source}.log"),
            "-o",
            &options,
        ]))?;
        Ok(Self {
            stage,
            user,
            source,
            member,
        })
    }

    /// Restarts a source of the run's version, with further settings.
    pub(super) fn restart_source(&self, settings: &[&str]) -> Result<()> {
        let script: String = settings
            .iter()
            .map(|setting| format!("ALTER SYSTEM SET {setting};"))
            .collect();
        self.load("postgres", &script)?;
        let log = format!("{}.log", self.source);
        trimmed_output(
            self.user
                .program("pg_ctl")
                .args(["restart", "-D", self.source, "-l", &log]),
        )
        .map(drop)
    }

    /// With the databases of `source.sql`, and a group of one whose first database is `shop`.
    pub(super) fn with_shop(stage: &'a Stage, user: &'a Operator<'a>, is_old: bool) -> Result<Self> {
        let servers = Self::start(stage, user, is_old)?;
        servers.load("postgres", SOURCE)?;
        servers.init(&["--dbname", "shop"]).map(|()| servers)
    }

    pub(super) fn init(&self, options: &[&str]) -> Result<()> {
        let mut init = self.user.setup("init", self.member, None)?;
        trimmed_output(
            init.args(options)
                .args(GROUP_SETTINGS.iter().flat_map(|setting| ["-c", setting])),
        )
        .map(drop)
    }

    /// The provider's login.
    pub(super) fn provider(&self, database: &str) -> Result<String> {
        Ok(format!(
            "host={} port={} user=provider dbname={database}",
            self.user.home.display(),
            self.user.port(self.source)?
        ))
    }

    pub(super) fn load(&self, database: &str, script: &str) -> Result<()> {
        fs::write(self.user.home.join("script.sql"), script)?;
        let mut psql = self.user.program("psql");
        trimmed_output(psql.args([
            "-Xq",
            "-v",
            "ON_ERROR_STOP=1",
            "-f",
            "script.sql",
            &self.provider(database)?,
        ]))
        .map(drop)
    }

    pub(super) fn on_source(&self, login: &str, database: &str) -> Result<String> {
        Ok(format!(
            "{} {login} dbname={database}",
            self.user.dsn(self.source)?
        ))
    }

    /// Runs statements on the source as the owner of `shop`.
    pub(super) fn in_shop(&self, statements: &str) -> Result<String> {
        self.user.sql(&self.on_source(SHOP, "shop")?, statements)
    }

    pub(super) fn on_group(&self, database: &str, statements: &str) -> Result<String> {
        self.user
            .sql(&self.user.superuser(self.member, database)?, statements)
    }

    /// `pg_ha import` with these options, and without `--from`.
    pub(super) fn command(&self, options: &[&str]) -> Result<Command> {
        self.user.on(self.member, &[&["import"][..], options].concat())
    }

    pub(super) fn import(&self, options: &[&str]) -> Result<Command> {
        let mut command = self.command(options)?;
        command.args(["--from", &self.on_source(ADMIN, "postgres")?]);
        Ok(command)
    }

    pub(super) fn finish(&self) -> Result<String> {
        perform(&mut self.command(&["--finish"])?)
    }

    fn dumps(
        &self,
        is_source: bool,
        take: impl Fn(super::oracle::Program<'_>) -> Result<Dumps>,
    ) -> Result<Dumps> {
        let (port, socket) = (
            self.user
                .port(if is_source { self.source } else { self.member })?,
            &self.user.home,
        );
        take(&|program, arguments| {
            let mut command = self.user.program(program);
            command
                .arg("--host")
                .arg(socket)
                .args(["--port", &port.to_string()]);
            command
                .env("PGTZ", "UTC")
                .args(is_source.then_some("--username=provider"));
            trimmed_output(command.args(arguments))
        })
    }

    pub(super) fn source_schemas(&self, databases: &[&str]) -> Result<Dumps> {
        self.dumps(true, |run| Dumps::of_schemas(run, databases))
    }

    pub(super) fn group_schemas(&self, databases: &[&str]) -> Result<Dumps> {
        self.dumps(false, |run| Dumps::of_schemas(run, databases))
    }

    /// The oracle, after the cut-over. `schemas` are the source's before it.
    pub(super) fn ensure_imported(&self, schemas: &Dumps, databases: &[&str], report: &str) -> Result<()> {
        schemas.ensure_imported(&self.group_schemas(databases)?, report)?;
        let contents = |is_source| self.dumps(is_source, |run| Dumps::of_contents(run, databases));
        self.with_seal_lifted(|| contents(true))?
            .ensure_same(&contents(false)?)?;
        self.ensure_no_slots()
    }

    /// Lets only superusers into the databases that a cut-over has sealed, for the time of `read`.
    pub(super) fn with_seal_lifted<T>(&self, read: impl FnOnce() -> Result<T>) -> Result<T> {
        let query =
            "SELECT quote_ident(datname) FROM pg_database WHERE NOT datallowconn AND datname <> 'template0'";
        let sealed = self.user.sql(&self.provider("template1")?, query)?;
        let alter = |options: &str| {
            let statements = sealed
                .lines()
                .map(|name| format!("ALTER DATABASE {name} {options};"));
            self.load("template1", &String::from_iter(statements))
        };
        alter("ALLOW_CONNECTIONS true CONNECTION LIMIT 0")?;
        let value = read()?;
        alter("ALLOW_CONNECTIONS false CONNECTION LIMIT -1").map(|()| value)
    }

    pub(super) fn ensure_no_slots(&self) -> Result<()> {
        let slots = self.user.sql(
            &self.provider("template1")?,
            "SELECT slot_name FROM pg_replication_slots",
        )?;
        ensure!(slots.is_empty(), "the source retains WAL for {slots}");
        Ok(())
    }

    /// A client of the source, which connects again whenever it can. It has a new table of its own.
    pub(super) fn start_writer(&self, login: &str, database: &str) -> Result<Writer> {
        let (dsn, install) = (self.on_source(login, database)?, Arc::clone(&self.stage.install));
        self.user.sql(&dsn, &format!("{}; {SLOWER}", writer::TABLE))?;
        let writer = Writer::start_patient(move || install.command("psql", None), dsn);
        await_writes(&writer).map(|()| writer)
    }

    /// Stops a writer, and checks that the group has every row that the source has acknowledged.
    pub(super) fn ensure_written(&self, database: &str, writer: Writer) -> Result<()> {
        let rows = writer.stop();
        let found = self.on_group(database, &writer::count(&rows))?;
        ensure_rows!(
            found == rows.len().to_string(),
            "{database} has {found} of {} acknowledged rows",
            rows.len()
        );
        Ok(())
    }
}

pub(super) fn await_writes(writer: &Writer) -> Result<()> {
    let wanted = writer.acknowledged() + 5;
    wait::until("the source takes writes", TIMEOUT, || {
        Ok(Probe::when(writer.acknowledged() >= wanted, "none"))
    })
}

/// Runs a command, and shows each of its steps to `at_step`. If that returns true, the command is killed.
pub(super) fn follow(command: &mut Command, mut at_step: impl FnMut(&str) -> Result<bool>) -> Result<Ending> {
    let mut child = Background(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?);
    let (mut stdout, stderr) = (
        child.0.stdout.take().context("no output")?,
        child.0.stderr.take().context("no output")?,
    );
    let report = std::thread::spawn(move || {
        let mut text = String::new();
        stdout.read_to_string(&mut text).map(|_| text)
    });
    let mut text = String::new();
    for line in BufReader::new(stderr).lines() {
        let line = line?;
        text += &format!("{line}\n");
        if line.starts_with("- ") && at_step(&line)? {
            child.0.kill()?;
            break;
        }
    }
    let has_succeeded = child.0.wait()?.success();
    text += &report.join().ok().context("could not read the output")??;
    Ok(Ending { has_succeeded, text })
}

/// Runs a command that must succeed or fail, and print all these texts.
pub(super) fn expect(command: &mut Command, succeeds: bool, wanted: &[&str]) -> Result<String> {
    let Ending { has_succeeded, text } = follow(command, |_| Ok(false))?;
    let missing: Vec<_> = wanted.iter().filter(|wanted| !has_words(&text, wanted)).collect();
    ensure!(
        has_succeeded == succeeds && missing.is_empty() && !text.contains("a long secret"),
        "{command:?} had to {}, and print {missing:?} and no password:\n{text}",
        if succeeds { "succeed" } else { "fail" }
    );
    Ok(text)
}
