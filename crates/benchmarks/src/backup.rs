//! The backup benchmark (`--parts backup`): the driver `directory` against pgBackRest with the same compression, on a
//! primary with one standby and pgbench's tables.

pub(super) mod shapes;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use devkit::apt;
use devkit::console::Step;
use testkit::cleanup::{self, Guard, Resource};
use testkit::command::run as run_command;
use testkit::group::literal;
use testkit::instance::group::{Group, MemberLocation};
use testkit::instance::{Instance, free_port};
use testkit::server;

use super::figures::{Row, Samples, section};
use super::report::{Page, Section};
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site, cpu};

const SCALE: usize = 50;
const TABLES: usize = 2000;
/// Thousands of rows, whose WAL a restore replays.
const REPLAYED: usize = 2000;
/// Changes a hundredth of the pages, each of which has 61 rows.
const CHANGE: &str = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid % 6100 = 0";
const DAYS: usize = 6;
const PEER: &str = "pgbackrest";
const DRIVERS: [&str; 2] = [PEER, "directory"];

const METHOD: &str = "pgbench scale 50 on a primary with one standby. Both drivers compress the backup with zstd at level 3 on one \
                  core. `directory` backs up the standby and pgBackRest the primary. A restore is `pg_ha restore`, or \
                  pgBackRest's own and a start of the server, and ends when that accepts writes. Each day changes \
                  another 1% of the pages. *Blocks* are pgBackRest's incremental backups with `repo-bundle` and `repo-block`, \
                  which need its version 2.46.";

struct Bench<'a> {
    site: &'a Site<'a>,
    primary: &'a Instance,
}

/// A primary that archives, and its standby.
fn start_group(site: &Site<'_>, step: &mut Step) -> Result<Group> {
    apt::install(&["pgbackrest", "age"])?;
    let location = MemberLocation {
        user: site.user.clone(),
        address: None,
    };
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
    Ok(group)
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    let mut step = Step::begin("backups");
    let group = start_group(site, &mut step)?;
    let primary = group.members.first().context("a group has members")?;
    let bench = Bench { site, primary };
    step.progress("restores");
    let empty = bench.restores(&[])?;
    let rows = site.size(REPLAYED) * 1000;
    let write =
        format!("CREATE TABLE replayed AS SELECT id, md5(id::text) FROM generate_series(1, {rows}) id");
    let with_wal = bench.restores(&[&write, "DROP TABLE replayed"])?;
    let for_each_table = |statement: &str| {
        let tables = site.size(TABLES);
        bench.sql(&format!(
            "DO $$ BEGIN FOR i IN 1..{tables} LOOP EXECUTE format('{statement}', i); COMMIT; END LOOP; END $$"
        ))
    };
    for_each_table(
        "CREATE TABLE t%1$s (id bigserial PRIMARY KEY, v text); INSERT INTO t%1$s DEFAULT VALUES",
    )?;
    let with_tables = bench.restores(&[])?;
    for_each_table("DROP TABLE t%s")?;
    step.progress("loading");
    let site = site.with_rounds(Rounds::exactly(3));
    let [load] = site.alternate(DRIVERS, |driver, _| {
        bench.with_repository(driver, || bench.load())
    })?;
    let [
        backup,
        restore,
        megabytes,
        share,
        next,
        full_cpu,
        next_cpu,
        next_restore,
    ] = site.alternate(DRIVERS, |driver, round| {
        step.progress(&format!("round {round}, {driver}"));
        bench.with_repository(driver, || bench.back_up_and_restore(driver))
    })?;
    step.progress("six days, and encryption");
    let days = bench.days(&site)?;
    let encryption = bench.encryption(&site)?;
    step.done("");
    let row = |work, unit, samples| Row::new(work, unit, "pgBackRest", samples);
    let mut rows = vec![
        row("Full backup", "s", backup),
        row("Restore", "s", restore),
        row("Restore of an empty database", "s", empty),
        row("The same, and the WAL of 2 million rows", "s", with_wal),
        row("Restore of 2,000 small tables", "s", with_tables),
        row("Size of the backup", "MB", megabytes),
        row(
            "Size of the next one, after changes in 1% of the pages",
            "MB",
            next,
        ),
        row("Restore of that one", "s", next_restore),
        row("CPU of the full backup, with the server's", "s", full_cpu),
        row("CPU of the next one", "s", next_cpu),
        Row::new(
            "CPU of an encrypted full backup",
            "s",
            "without a key",
            encryption,
        ),
        // pgBackRest's processes are no children of the postmaster, and its backup does not run on a standby.
        row(
            "CPU of the primary during the backup",
            "% of a core",
            share.without_peer(),
        ),
        row("Bulk load, until its WAL is archived", "s", load),
    ];
    rows.extend(days);
    Ok(section(
        Page::Backup,
        "backup",
        "The driver `directory` against pgBackRest",
        METHOD,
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

    /// Gives the driver a new repository, which goes with the result.
    fn configure(&self, driver: &str) -> Result<Guard> {
        let repository = self.site.directory.join(driver);
        std::fs::create_dir(&repository)?;
        self.site.user.chown(&repository)?;
        let repository = cleanup::guard(Resource::Directory(repository));
        let location = literal(&self.inside(driver).to_string_lossy());
        self.sql(&format!(
            "SELECT ha.backup_configure('{driver}', {location}, NULL, verify_schedule => NULL)"
        ))?;
        self.wait_for_archive().map(|()| repository)
    }

    /// Runs `work` while the driver has a new repository.
    fn with_repository<T>(&self, driver: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let _repository = self.configure(driver)?;
        let figures = work()?;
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

    /// Makes pgbench's tables.
    fn initialize(&self, scale: usize) -> Result<()> {
        let mut pgbench = self.primary.client("pgbench");
        pgbench.args([
            "--initialize",
            "--quiet",
            "--init-steps=dtGvp",
            &format!("--scale={}", self.site.size(scale)),
            DATABASE,
        ]);
        run_command(&mut pgbench).map(drop)
    }

    /// The seconds of the load, until its WAL is archived.
    fn load(&self) -> Result<[f64; 1]> {
        let load = timed(|| self.initialize(SCALE))?;
        let behind = timed(|| self.wait_for_archive())?;
        self.checkpoint()?;
        Ok([load + behind])
    }

    fn back_up(&self) -> Result<()> {
        let wait = format!(
            "SELECT ha.backup_wait(ha.backup_start(), '{} s')",
            LIMIT.as_secs()
        );
        ensure!(self.sql(&wait)? == "t", "the backup did not end");
        Ok(())
    }

    fn last_megabytes(&self) -> Result<f64> {
        let sql = "SELECT bytes / 1048576.0 FROM ha.backups ORDER BY backup_id DESC LIMIT 1";
        Ok(self.sql(sql)?.parse()?)
    }

    /// A backup of the standby begins at the last checkpoint that it has replayed.
    fn checkpoint(&self) -> Result<()> {
        self.sql("CHECKPOINT")?;
        self.sql(
            "SET synchronous_commit = remote_apply; SELECT pg_logical_emit_message(true, 'replayed', '')",
        )
        .map(drop)
    }

    /// The machine's CPU seconds for a backup.
    fn cpu_of_backup(&self) -> Result<f64> {
        let before = cpu::machine()?;
        self.back_up()?;
        Ok(cpu::machine()? - before)
    }

    /// The seconds of both, the backup's size, the primary's share of a core during the backup, the size of the next
    /// backup after scattered changes, the CPU seconds of both backups, and the seconds of the next one's restore.
    fn back_up_and_restore(&self, driver: &str) -> Result<[f64; 8]> {
        let (before, started) = (cpu::server(self.primary)?, Instant::now());
        let (full_cpu, backup) = (self.cpu_of_backup()?, started.elapsed().as_secs_f64());
        let share = (cpu::server(self.primary)? - before) / backup * 100.0;
        let megabytes = self.last_megabytes()?;
        let restore = self.restore(driver, 1)?;
        self.sql(CHANGE)?;
        self.checkpoint()?;
        self.wait_for_archive()?;
        let (next_cpu, next) = (self.cpu_of_backup()?, self.last_megabytes()?);
        Ok([
            backup,
            restore,
            megabytes,
            share,
            next,
            full_cpu,
            next_cpu,
            self.restore(driver, 1)?,
        ])
    }

    /// A backup by our driver, or by pgBackRest in blocks. Returns its megabytes and the machine's CPU seconds.
    fn nightly(&self, driver: &str, kind: &str) -> Result<[f64; 2]> {
        self.checkpoint()?;
        self.wait_for_archive()?;
        if driver != PEER {
            let seconds = self.cpu_of_backup()?;
            return Ok([self.last_megabytes()?, seconds]);
        }
        let (before, mut backup) = (cpu::machine()?, self.pgbackrest("backup"));
        backup.args(
            "--repo1-bundle --repo1-block --compress-type=zst --start-fast --no-expire-auto --type"
                .split(' '),
        );
        backup
            .arg(kind)
            .arg(format!("--pg1-port={}", self.sql("SHOW port")?));
        for (option, path) in [
            ("path", &self.primary.paths.data),
            ("socket-path", &self.primary.paths.socket_directory),
        ] {
            backup.arg(format!(
                "--pg1-{option}={}",
                self.site.user.inside(path).display()
            ));
        }
        run_command(backup.args(["--no-archive-check", "--pg1-user=postgres"]))?;
        let seconds = cpu::machine()? - before;
        // Its own figure lacks the manifest.
        let latest = self.site.directory.join(PEER).join("backup/pg_ha/latest/");
        let size = devkit::process::trimmed_output(Command::new("du").arg("-sb").arg(latest))?;
        let bytes: f64 = size.split_whitespace().next().unwrap_or_default().parse()?;
        Ok([bytes / 1_048_576.0, seconds])
    }

    fn has_blocks(&self) -> Result<bool> {
        let help = devkit::process::trimmed_output(self.site.user.command(PEER).args(["help", "backup"]))?;
        Ok(help.contains("--repo-block"))
    }

    /// A full backup, and one on each of six days. None if pgBackRest has no blocks.
    fn days(&self, site: &Site<'_>) -> Result<Vec<Row>> {
        if !self.has_blocks()? {
            return Ok(Vec::new());
        }
        let [first, cpu, all, restore, parallel] = site.alternate(DRIVERS, |driver, _| {
            self.with_repository(driver, || {
                self.nightly(driver, "full")?;
                let mut nights = Vec::new();
                let mut restores = [0.0; 2];
                for day in 0..DAYS {
                    self.sql(&CHANGE.replace("= 0", &format!("= {}", day * 1000)))?;
                    nights.push(self.nightly(driver, "incr")?);
                    if day == 0 {
                        self.wait_for_archive()?;
                        restores = [self.restore(driver, 1)?, self.restore(driver, 2)?];
                    }
                }
                let all = nights.iter().map(|[megabytes, _]| megabytes).sum();
                Ok([nights[0][0], nights[0][1], all, restores[0], restores[1]])
            })
        })?;
        Ok(vec![
            Row::new("Size of the first day's backup", "MB", "blocks", first),
            Row::new("Its CPU", "s", "blocks", cpu),
            Row::new("Its restore", "s", "blocks", restore),
            Row::new("Its restore", "s", "blocks, two processes", parallel),
            Row::new("Size of six days' backups", "MB", "blocks", all),
        ])
    }

    /// The CPU seconds of a full backup without a key and with one.
    fn encryption(&self, site: &Site<'_>) -> Result<Samples> {
        run_command(
            self.site
                .user
                .command("age-keygen")
                .arg("-o")
                .arg(self.inside("key")),
        )?;
        let key = literal(&self.inside("key").to_string_lossy());
        let [seconds] = site.alternate([false, true], |has_key, _| {
            self.with_repository("directory", || {
                let before = cpu::machine()?;
                // A new key begins a backup.
                if has_key {
                    self.sql(&format!("SELECT ha.backup_configure(key_file => {key})"))?;
                } else {
                    self.sql("SELECT ha.backup_start()")?;
                }
                self.sql("SELECT ha.backup_wait(max(backup_id)) FROM ha.backups")?;
                Ok([cpu::machine()? - before])
            })
        })?;
        Ok(seconds)
    }

    /// The seconds of restoring a backup of the present data, and the WAL of the statements `then`.
    fn restores(&self, then: &[&str]) -> Result<Samples> {
        self.checkpoint()?;
        let mut repositories = Vec::new();
        for driver in DRIVERS {
            repositories.push(self.configure(driver)?);
            self.back_up()?;
            then.iter()
                .try_for_each(|statement| self.sql(statement).map(drop))?;
            self.wait_for_archive()?;
            self.sql("SELECT ha.backup_disable()")?;
        }
        let site = self.site.with_rounds(Rounds::exactly(3));
        let [seconds] = site.alternate(DRIVERS, |driver, _| Ok([self.restore(driver, 1)?]))?;
        Ok(seconds)
    }

    /// `processes` are pgBackRest's.
    fn restore(&self, driver: &str, processes: usize) -> Result<f64> {
        let data = self.site.directory.join("restored");
        let _data = cleanup::guard(Resource::Directory(data.clone()));
        let _server = cleanup::guard(Resource::Server(data));
        let port = free_port(7810)?.to_string();
        if driver == PEER {
            return timed(|| self.restore_with_pgbackrest(&port, processes));
        }
        let mut command = self.program("pg_ha");
        command.args(["restore", "--port", &port, "--from"]);
        command
            .arg(self.inside(driver))
            .arg("-D")
            .arg(self.inside("restored"));
        timed(|| run_command(&mut command).map(drop))
    }

    fn program(&self, name: &str) -> Command {
        server::program(self.site.user, &self.site.prefix.bin.join(name), &[], &[])
    }

    fn pgbackrest(&self, name: &str) -> Command {
        let mut command = self.site.user.command(PEER);
        command
            .arg(name)
            .args("--no-config --stanza=pg_ha --log-level-file=off".split(' '));
        command.arg(format!("--repo1-path={}", self.inside(PEER).display()));
        command
    }

    /// Without any program of pg_ha's.
    fn restore_with_pgbackrest(&self, port: &str, processes: usize) -> Result<()> {
        let (data, mut restore) = (self.inside("restored"), self.pgbackrest("restore"));
        restore.args(["--archive-mode=off", &format!("--process-max={processes}")]);
        run_command(restore.arg(format!("--pg1-path={}", data.display())))?;
        // The start fence would keep a server without the library down.
        let settings = self.site.directory.join("restored/postgresql.auto.conf");
        let text = std::fs::read_to_string(&settings)?;
        std::fs::write(
            settings,
            text.replace("wal_consistency_checking", "# wal_consistency_checking"),
        )?;
        let mut start = self.program("pg_ctl");
        let options = format!("-p {port} -c shared_preload_libraries= -c hot_standby=off");
        start
            .args(["start", "--no-wait", "-o", &options, "-D"])
            .arg(&data);
        run_command(start.arg("-l").arg(self.inside("restored.log")))?;
        let lock_file = self.site.directory.join("restored/postmaster.pid");
        let is_ready = || std::fs::read_to_string(&lock_file).is_ok_and(|text| text.contains("\nready"));
        ensure!(
            testkit::poll(LIMIT, Duration::from_millis(10), is_ready),
            "pgBackRest's server does not start"
        );
        Ok(())
    }
}
