//! The backup benchmark (`--parts backup`): the driver `directory` against pgBackRest with the same compression, on a
//! primary with one standby and pgbench's tables.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use testkit::cleanup::{self, Resource};
use testkit::command::run as run_command;
use testkit::group::literal;
use testkit::server;

use super::report::{Section, median};
use super::{DATABASE, LIMIT, cpu};
use crate::console::{self, Step};
use crate::group::{Group, MemberLocation};
use crate::instance::{Instance, free_port};
use crate::prerequisites;
use crate::process::ServerUser;
use crate::server::Prefix;

const SCALE: u32 = 50;
const COLUMNS: [&str; 6] = [
    "load s",
    "archive behind s",
    "backup s",
    "primary CPU %",
    "backup MB",
    "restore s",
];

struct Bench<'a> {
    prefix: &'a Prefix,
    user: &'a ServerUser,
    directory: &'a Path,
    primary: &'a Instance,
}

pub(super) fn run(prefix: &Prefix, user: &ServerUser, directory: &Path, rounds: usize) -> Result<Section> {
    prerequisites::install(&["pgbackrest"])?;
    let location = MemberLocation {
        user: user.clone(),
        address: None,
    };
    let mut step = Step::begin("backups");
    let names = ("backup", DATABASE);
    let group = Group::start(prefix, &vec![location; 2], directory, names, 7800, &mut |what| {
        step.progress(what)
    })?;
    let primary = group.members.first().context("a group has members")?;
    primary.sql(DATABASE, "SELECT ha.parameter_set('archive_mode', 'on')")?;
    primary.sql(DATABASE, "SELECT ha.restart()")?;
    let restarted =
        "SELECT bool_and(state = 'done') AND current_setting('archive_mode') = 'on' FROM ha.status_restart";
    primary.wait_for(DATABASE, "the restart", restarted, LIMIT)?;
    group.wait_until_complete(LIMIT)?;
    let bench = Bench {
        prefix,
        user,
        directory,
        primary,
    };
    let mut results = [("directory", Vec::new()), ("pgbackrest", Vec::new())];
    for round in 1..=rounds {
        for (driver, measures) in &mut results {
            step.progress(&format!("round {round}, {driver}"));
            measures.push(bench.round(driver)?);
        }
    }
    step.done("");
    let medians = |measures: &[[f64; 6]]| -> Vec<f64> {
        (0..COLUMNS.len())
            .map(|column| median(measures.iter().map(|measure| measure[column])))
            .collect()
    };
    let [ours, theirs] = results.map(|(_, measures)| medians(&measures));
    let ratios = ours
        .iter()
        .zip(&theirs)
        .map(|(ours, theirs)| ours / theirs)
        .collect();
    let row = |(name, values): (&str, Vec<f64>)| {
        let cells = values.into_iter().map(|value| format!("{value:.2}"));
        std::iter::once(name.to_owned()).chain(cells).collect::<Vec<_>>()
    };
    let rows = [("directory", ours), ("pgbackrest", theirs), ("ratio", ratios)]
        .map(row)
        .to_vec();
    let header: Vec<&str> = std::iter::once("driver").chain(COLUMNS).collect();
    for line in console::table(&header, &rows, &[1, 2, 3, 4, 5, 6]) {
        say!("{line}");
    }
    Ok(Section {
        name: "backup",
        title: "Backup and restore",
        preface: "`cargo bench-peers --parts backup`: pgbench scale 50 on a primary with one standby. Both drivers \
                  compress the backup with zstd at level 3 in one process. Archive behind is the time from the end of \
                  the load until its WAL is archived. `directory` backs up the standby and pgBackRest the primary; \
                  primary CPU is in percent of a core during the backup. A restore ends when the server accepts writes.",
        header: header.into_iter().map(str::to_owned).collect(),
        rows,
        names: 1,
    })
}

fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let started = Instant::now();
    work().map(|()| started.elapsed().as_secs_f64())
}

impl Bench<'_> {
    fn sql(&self, statement: &str) -> Result<String> {
        self.primary.sql(DATABASE, statement)
    }

    fn inside(&self, name: &str) -> PathBuf {
        self.user.inside(&self.directory.join(name))
    }

    /// The values of [`COLUMNS`], with a new repository.
    fn round(&self, driver: &str) -> Result<[f64; 6]> {
        let repository = self.directory.join("repository");
        std::fs::create_dir(&repository)?;
        self.user.chown(&repository)?;
        let _repository = cleanup::guard(Resource::Directory(repository));
        let location = literal(&self.inside("repository").to_string_lossy());
        self.sql(&format!(
            "SELECT ha.backup_configure('{driver}', {location}, verify_schedule => NULL)"
        ))?;

        let mut pgbench = self.primary.client("pgbench");
        pgbench.args([
            "--initialize",
            "--quiet",
            "--init-steps=dtGvp",
            &format!("--scale={SCALE}"),
            DATABASE,
        ]);
        let load = timed(|| run_command(&mut pgbench).map(drop))?;
        let last = self.sql("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        let archived = format!("SELECT archived_through >= '{last}' FROM ha.status_archive");
        let behind = timed(|| self.primary.wait_for(DATABASE, "the archive", &archived, LIMIT))?;
        let replayed = "SELECT bool_and(replay_lsn >= sent_lsn) FROM pg_stat_replication";
        self.sql("CHECKPOINT")?;
        self.primary.wait_for(DATABASE, "the standby", replayed, LIMIT)?;

        let before = cpu::server(self.primary)?;
        let backup = timed(|| self.sql("SELECT ha.backup_wait(ha.backup_start())").map(drop))?;
        let share = (cpu::server(self.primary)? - before) / backup * 100.0;
        let megabytes = self
            .sql("SELECT max(bytes) / 1048576.0 FROM ha.backups")?
            .parse()?;
        let restore = self.restore()?;
        self.sql("SELECT ha.backup_disable()")?;
        Ok([load, behind, backup, share, megabytes, restore])
    }

    fn restore(&self) -> Result<f64> {
        let data = self.directory.join("restored");
        let _data = cleanup::guard(Resource::Directory(data.clone()));
        let _server = cleanup::guard(Resource::Server(data));
        let mut command = server::program(self.user, &self.prefix.bin.join("pg_ha"), &[], &[]);
        command.args(["restore", "--port", &free_port(7810)?.to_string(), "--from"]);
        command
            .arg(self.inside("repository"))
            .arg("-D")
            .arg(self.inside("restored"));
        timed(|| run_command(&mut command).map(drop))
    }
}
