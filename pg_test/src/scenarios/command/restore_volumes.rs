//! Failure story: a volume is too small for a restore of the group, or fills meanwhile, and the group stops serving.
//!
//! The oracle: the command either succeeds, and the group is whole with the restored rows; or it fails, and the group takes
//! writes and has all its rows. Both hold while the volume is still full.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::guides::{INSTALL, SUBNET, guide, holds};
use super::hosts::Hosts;
use super::machines::{DATA, Machines};
use super::package_hosts::{DEBIAN, PackageHosts};
use super::page::Page;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    guide(
        "debian_restore_volumes",
        "under systemd, a restore of the group on a volume that is too small, or fills, stops its writes",
        under_systemd,
    ),
    Scenario::new(
        "hosts_restore_volumes",
        "the same without a service manager",
        without_systemd,
    )
    .needs(&[Need::Hosts])
    .weight(2)
    .full_only(),
];

const MEMBERS: [usize; 3] = [1, 2, 3];
/// It has the data directory and the state directory.
const DATA_VOLUME: &str = "/var/lib/postgresql/15/";
const WAL_VOLUME: &str = "/srv/wal";
const SPACE_VOLUME: &str = "/srv/space";

/// When a volume gets short.
#[derive(Debug, Clone, Copy)]
enum Moment {
    Before,
    /// While the copy is made.
    Copying,
    /// At this injection point of the command.
    At(&'static str),
}

#[derive(Debug, Clone, Copy)]
struct Case {
    /// The hosts whose volume is short.
    hosts: &'static [usize],
    volume: &'static str,
    free_megabytes: u64,
    moment: Moment,
}

const fn case(hosts: &'static [usize], volume: &'static str, free_megabytes: u64, moment: Moment) -> Case {
    Case {
        hosts,
        volume,
        free_megabytes,
        moment,
    }
}

/// The command runs on db3, which is a standby until a restore succeeds.
const CASES: [Case; 8] = [
    case(&[3], DATA_VOLUME, 60, Moment::Before),
    case(&[3], SPACE_VOLUME, 1, Moment::Before),
    case(&[1], SPACE_VOLUME, 1, Moment::Before),
    case(&[3], DATA_VOLUME, 0, Moment::Copying),
    case(&[3], SPACE_VOLUME, 0, Moment::At("prepared")),
    case(&[3], WAL_VOLUME, 0, Moment::At("stopped")),
    case(&[3], DATA_VOLUME, 0, Moment::At("ready")),
    case(&[3], WAL_VOLUME, 20, Moment::Before),
];

fn without_systemd(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, MEMBERS.len())?;
    hosts.with_logs(Group::create(&hosts, POSTGRES).and_then(|group| steps(stage, &group)))
}

fn under_systemd(stage: &Stage) -> Result<()> {
    let backups = stage.install.base.join(format!("{}-backups", stage.name));
    stage.install.private_directory(&backups)?;
    let hosts = PackageHosts::boot(stage, DEBIAN, &SUBNET, |host| {
        host.share_writable(&backups, Path::new("/mnt/backup"));
        Ok(())
    })?;
    (1..=SUBNET.len()).try_for_each(|number| hosts.offer(number, "packages"))?;
    Page::parse(INSTALL)?.section(&hosts, "Install the packages")?;
    hosts.run_at_once(
        &MEMBERS,
        "pg_dropcluster --stop 15 main; chown postgres: /mnt/backup",
    )?;
    hosts.with_logs(Group::create(&hosts, "root").and_then(|group| steps(stage, &group)))
}

struct Group<'a> {
    hosts: &'a dyn Machines,
    /// The user that starts servers.
    administrator: &'static str,
    password: String,
}

impl<'a> Group<'a> {
    /// Three members, each with a volume for its data, one for its WAL, and one for a tablespace.
    fn create(hosts: &'a dyn Machines, administrator: &'static str) -> Result<Group<'a>> {
        for number in MEMBERS {
            let mount = format!(
                "for volume in {DATA_VOLUME} {WAL_VOLUME} {SPACE_VOLUME}; do
                     mkdir -p $volume; mount -t tmpfs -o size=1500m,mode=700 tmpfs $volume; chown postgres: $volume
                 done"
            );
            hosts.run(number, "root", &mount)?;
            let create = match hosts.password(POSTGRES) {
                None => {
                    "pg_ha init --host db1.example.com --dbname shop --backup-to /mnt/backup/shop".to_owned()
                }
                Some(password) => format!("PGPASSWORD={password} pg_ha standby --from db1.example.com"),
            };
            let script = format!(
                "{create} -D {DATA} --name n{number}; pg_ha stop -D {DATA}
                 mv {DATA}/pg_wal {WAL_VOLUME}; ln -s {WAL_VOLUME}/pg_wal {DATA}; pg_ha start -D {DATA}"
            );
            hosts.run(number, administrator, &script)?;
        }
        let group = Group {
            hosts,
            administrator,
            password: hosts.password(POSTGRES).context("no password was saved")?,
        };
        group.await_whole()?;
        group.sql(&format!("CREATE TABLESPACE space LOCATION '{SPACE_VOLUME}'"))?;
        group.sql("CREATE TABLE kept TABLESPACE space AS SELECT generate_series(1, 100000); CREATE TABLE mistakes ()")?;
        Ok(group)
    }

    /// A script that runs a statement on the primary.
    fn psql(&self, sql: &str) -> String {
        format!(
            "PGPASSWORD={} timeout 60 psql -XqAtw -c \"{sql}\" 'host=db1.example.com,db2.example.com,db3.example.com \
             dbname=shop target_session_attrs=read-write connect_timeout=5'",
            self.password
        )
    }

    fn sql(&self, sql: &str) -> Result<String> {
        self.hosts.run(1, POSTGRES, &self.psql(sql))
    }

    fn await_whole(&self) -> Result<()> {
        let sql = "SELECT count(*) = 2 FROM ha.status WHERE state = 'streaming' AND sync_state = 'quorum'";
        (MEMBERS.into_iter()).try_for_each(|number| self.hosts.until(number, &holds(sql)))
    }

    /// Waits until every member has replayed a new checkpoint.
    fn await_replay(&self) -> Result<()> {
        self.sql("CHECKPOINT")?;
        let end = self.sql("SELECT pg_current_wal_flush_lsn()")?;
        let sql = format!("SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{end}'");
        (MEMBERS.into_iter()).try_for_each(|number| self.hosts.until(number, &holds(&sql)))
    }

    /// Takes a backup that needs little WAL. That of a standby begins at its last restartpoint.
    fn back_up(&self) -> Result<()> {
        self.await_replay()?;
        for number in MEMBERS {
            self.hosts.run(number, POSTGRES, "psql -c CHECKPOINT")?;
        }
        self.hosts.run(1, POSTGRES, "pg_ha backup").map(drop)
    }

    fn fill(&self, case: Case) -> Result<()> {
        let Case {
            volume,
            free_megabytes,
            ..
        } = case;
        // Other processes write meanwhile, so the last megabytes are not reserved in one piece.
        let script = format!(
            "free() {{ df --output=avail -BM {volume} | tr -dc 0-9; }}
             fallocate -l $(($(free) - {free_megabytes} - 50))M {volume}/filler || true
             head -c $(($(free) - {free_megabytes}))M /dev/zero >>{volume}/filler || true"
        );
        (case.hosts.iter()).try_for_each(|number| self.hosts.run(*number, POSTGRES, &script).map(drop))
    }

    /// Restores the group on a host to just before `mistake`, and applies the oracle. Returns what a failed command has said.
    fn attempt(&self, host: usize, mistake: &str, case: Case) -> Result<Option<String>> {
        let hosts = self.hosts;
        let before = self.sql("SELECT clock_timestamp()")?;
        self.sql(&format!("INSERT INTO mistakes DEFAULT VALUES; {mistake}"))?;
        self.await_replay()?;
        let (prepare, reached) = match case.moment {
            Moment::Before => (String::new(), "said".to_owned()),
            Moment::Copying => (String::new(), format!("{DATA}/pg_ha_restore/pgsql_tmp_copy/base")),
            Moment::At(step) => (format!("restore_{step}.pause"), format!("restore_{step}.reached")),
        };
        hosts.run(
            host,
            POSTGRES,
            &format!("rm -f status restore_*; touch said {prepare}"),
        )?;
        if matches!(case.moment, Moment::Before) {
            self.fill(case)?;
        }
        let restore = format!(
            "PG_HA_INJECTION_DIRECTORY=$PWD pg_ha restore --group -D {DATA} --target-time '{before}' --yes \
             && touch restore_succeeded; touch status"
        );
        let mut command = hosts.spawn(host, &restore, "said")?;
        if !matches!(case.moment, Moment::Before) {
            hosts.run(
                host,
                POSTGRES,
                &format!("until test -e {reached} -o -e status; do sleep 0.05; done"),
            )?;
            self.fill(case)?;
            hosts.run(host, POSTGRES, "rm -f restore_*.reached")?;
        }
        command.wait()?;
        let said = hosts.run(host, POSTGRES, "cat said")?;
        let has_succeeded = hosts.run(host, POSTGRES, "test -e restore_succeeded").is_ok();

        let serves = hosts.until(1, &self.psql("INSERT INTO kept VALUES (0)"));
        serves.with_context(|| format!("the group takes no writes after {case:?}:\n{said}"))?;
        let mistakes =
            self.sql("WITH gone AS (DELETE FROM mistakes RETURNING 1) SELECT count(*) FROM gone")?;
        let rows = self.sql("SELECT count(*) FROM kept WHERE generate_series > 0")?;
        ensure_rows!(
            rows == "100000" && mistakes == if has_succeeded { "0" } else { "1" },
            "{rows} rows and {mistakes} mistakes after {case:?}:\n{said}"
        );
        if has_succeeded {
            self.await_whole()
                .with_context(|| format!("after {case:?}:\n{said}"))?;
        } else {
            let copies = format!("find {DATA_VOLUME} {SPACE_VOLUME} -name 'pgsql_tmp_copy*' -prune");
            let left = hosts.run(host, POSTGRES, &format!("{copies} 2>/dev/null || true"))?;
            ensure!(left.is_empty(), "{left} is left after {case:?}:\n{said}");
        }
        for number in case.hosts {
            hosts.run(*number, POSTGRES, &format!("rm {}/filler", case.volume))?;
            // The full volume may have ended the server.
            let start = format!("pg_isready || pg_ha start -D {DATA} || true");
            hosts.run(*number, self.administrator, &start)?;
        }
        self.await_whole()
            .with_context(|| format!("after {case:?}:\n{said}"))?;
        Ok((!has_succeeded).then_some(said))
    }
}

fn steps(stage: &Stage, group: &Group<'_>) -> Result<()> {
    // The member's WAL is larger than the room on the volume of its data.
    group.sql("SELECT ha.parameter_set('wal_keep_size', '400MB')")?;
    group.sql(
        "SELECT count(pg_create_restore_point('')), count(pg_switch_wal()) FROM generate_series(1, 25)",
    )?;
    group.back_up()?;
    let failure = group.attempt(2, "", case(&[2], DATA_VOLUME, 270, Moment::Before))?;
    ensure!(failure.is_none(), "there was room: {failure:?}");
    group.sql("SELECT ha.parameter_set('wal_keep_size', NULL)")?;

    for case in CASES {
        let failure = group.attempt(3, "", case)?;
        let error = failure
            .as_deref()
            .and_then(|said| said.lines().find(|line| line.contains("error:")));
        stage.measured(format!("{case:?}: {}", error.unwrap_or("restored")));
    }

    // The standbys have used the room of the dropped table, and could not be rebuilt.
    group.sql(
        "CREATE TABLE big WITH (fillfactor = 10) AS SELECT repeat('x', 700) FROM generate_series(1, 15000)",
    )?;
    group.back_up()?;
    let failure = group.attempt(
        3,
        "DROP TABLE big",
        case(&[1, 2], DATA_VOLUME, 80, Moment::Before),
    )?;
    ensure!(
        failure
            .as_ref()
            .is_some_and(|said| said.contains("not enough space on member")),
        "{failure:?}"
    );
    Ok(())
}
