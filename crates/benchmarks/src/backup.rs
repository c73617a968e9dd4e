//! The backup benchmark (`--parts backup`): the driver `directory` against pgBackRest with the same compression, on a
//! primary with one standby and pgbench's tables.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use devkit::apt;
use devkit::console::Step;
use testkit::cleanup::{self, Resource};
use testkit::command::run as run_command;
use testkit::group::literal;
use testkit::instance::group::{Group, MemberLocation};
use testkit::instance::{Instance, free_port};
use testkit::server;

use super::figures::{Row, section};
use super::mesh::LIMIT;
use super::report::{Page, Section};
use super::site::Rounds;
use super::{DATABASE, Site, cpu};

const SCALE: usize = 50;
/// The peer first.
const DRIVERS: [&str; 2] = ["pgbackrest", "directory"];

struct Bench<'a> {
    site: &'a Site<'a>,
    primary: &'a Instance,
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    apt::install(&["pgbackrest"])?;
    let location = MemberLocation {
        user: site.user.clone(),
        address: None,
    };
    let mut step = Step::begin("backups");
    let group = Group::start(
        &site.prefix.bin,
        &vec![location; 2],
        site.directory,
        "backup",
        DATABASE,
        7800,
        &mut |what| step.progress(what),
    )?;
    let primary = group.members.first().context("a group has members")?;
    primary.sql(DATABASE, "SELECT ha.parameter_set('archive_mode', 'on')")?;
    primary.sql(DATABASE, "SELECT ha.restart()")?;
    let restarted =
        "SELECT bool_and(state = 'done') AND current_setting('archive_mode') = 'on' FROM ha.status_restart";
    primary.wait_for(DATABASE, "the restart", restarted, LIMIT)?;
    group.wait_until_complete(LIMIT)?;
    let bench = Bench { site, primary };
    step.progress("loading");
    let site = site.with_rounds(Rounds::up_to(5));
    let [load] = site.alternate(DRIVERS, |driver, _| bench.with_repository(driver, Bench::load))?;
    let [backup, restore, megabytes, share] = site.alternate(DRIVERS, |driver, round| {
        step.progress(&format!("round {round}, {driver}"));
        bench.with_repository(driver, Bench::back_up_and_restore)
    })?;
    step.done("");
    let row = |work, unit, samples| Row::new(work, unit, "pgBackRest", samples);
    let rows = [
        row("Full backup", "s", backup),
        row("Restore", "s", restore),
        row("Size of the backup", "MB", megabytes),
        // pgBackRest's processes are no children of the postmaster, and its backup does not run on a standby.
        row(
            "CPU of the primary during the backup",
            "% of a core",
            share.without_peer(),
        ),
        row("Bulk load, until its WAL is archived", "s", load),
    ];
    let method = "pgbench scale 50 on a primary with one standby. Both drivers compress the backup with zstd at level 3 in one \
                  process. `directory` backs up the standby and pgBackRest the primary. A restore ends when the server accepts \
                  writes.";
    Ok(section(
        Page::Backup,
        "backup",
        "The driver `directory` against pgBackRest",
        method,
        &rows,
    ))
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
        self.site.user.inside(&self.site.directory.join(name))
    }

    /// Runs `work` while the driver has a new repository.
    fn with_repository<T>(&self, driver: &str, work: fn(&Self) -> Result<T>) -> Result<T> {
        let repository = self.site.directory.join("repository");
        std::fs::create_dir(&repository)?;
        self.site.user.chown(&repository)?;
        let _repository = cleanup::guard(Resource::Directory(repository));
        let location = literal(&self.inside("repository").to_string_lossy());
        self.sql(&format!(
            "SELECT ha.backup_configure('{driver}', {location}, NULL, verify_schedule => NULL)"
        ))?;
        self.wait_for_archive()?;
        let figures = work(self)?;
        self.sql("SELECT ha.backup_disable()")?;
        Ok(figures)
    }

    fn wait_for_archive(&self) -> Result<()> {
        // Without a record in the current segment there would be nothing to switch from.
        self.sql("SELECT pg_current_xact_id()")?;
        let last = self.sql("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        let archived = format!("SELECT last_archived_wal >= '{last}' FROM pg_stat_archiver");
        self.primary.wait_for(DATABASE, "the archive", &archived, LIMIT)
    }

    /// The seconds of the load, until its WAL is archived.
    fn load(&self) -> Result<[f64; 1]> {
        let mut pgbench = self.primary.client("pgbench");
        pgbench.args([
            "--initialize",
            "--quiet",
            "--init-steps=dtGvp",
            &format!("--scale={}", self.site.size(SCALE)),
            DATABASE,
        ]);
        let load = timed(|| run_command(&mut pgbench).map(drop))?;
        let behind = timed(|| self.wait_for_archive())?;
        let replayed = "SELECT bool_and(replay_lsn >= sent_lsn) FROM pg_stat_replication";
        self.sql("CHECKPOINT")?;
        self.primary.wait_for(DATABASE, "the standby", replayed, LIMIT)?;
        Ok([load + behind])
    }

    /// The seconds of both, the backup's size, and the primary's share of a core during the backup.
    fn back_up_and_restore(&self) -> Result<[f64; 4]> {
        let before = cpu::server(self.primary)?;
        let backup = timed(|| {
            let wait = format!(
                "SELECT ha.backup_wait(ha.backup_start(), '{} s')",
                LIMIT.as_secs()
            );
            ensure!(self.sql(&wait)? == "t", "the backup did not end");
            Ok(())
        })?;
        let share = (cpu::server(self.primary)? - before) / backup * 100.0;
        let megabytes = self
            .sql("SELECT max(bytes) / 1048576.0 FROM ha.backups")?
            .parse()?;
        Ok([backup, self.restore()?, megabytes, share])
    }

    fn restore(&self) -> Result<f64> {
        let data = self.site.directory.join("restored");
        let _data = cleanup::guard(Resource::Directory(data.clone()));
        let _server = cleanup::guard(Resource::Server(data));
        let mut command = server::program(self.site.user, &self.site.prefix.bin.join("pg_ha"), &[], &[]);
        command.args(["restore", "--port", &free_port(7810)?.to_string(), "--from"]);
        command
            .arg(self.inside("repository"))
            .arg("-D")
            .arg(self.inside("restored"));
        timed(|| run_command(&mut command).map(drop))
    }
}
