//! The steps of a major upgrade, from one server on db1 to one on db2. The application is on db3.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::application::{Application, DATABASES};
use super::super::hosts::Hosts;
use super::super::load::Background;
use super::super::machines::{DATA, Machines};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// A superuser's table, in a database whose owner has the schema `public`.
const UNQUALIFIED: &str = "
    CREATE FUNCTION inner_f(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n + 1';
    CREATE FUNCTION outer_f(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN inner_f(n); END';
    CREATE TABLE numbers (n int PRIMARY KEY); CREATE INDEX ON numbers (outer_f(n)); INSERT INTO numbers VALUES (1)";
const SET_PATH: &str = "ALTER FUNCTION public.outer_f(integer) SET search_path = public";

/// A database, what would fail the join there, what the rehearsal says of that, and the cure.
const OBSTACLES: &[[&str; 4]] = &[
    ["wiki", UNQUALIFIED, SET_PATH, SET_PATH],
    [
        "shop",
        "CREATE FUNCTION secret(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN n; END';
         CREATE FUNCTION open(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.secret(n); END';
         CREATE TABLE prices (n int PRIMARY KEY, m int GENERATED ALWAYS AS (open(n)) STORED); INSERT INTO prices VALUES (1);
         CREATE ROLE clerk; ALTER TABLE prices OWNER TO clerk; REVOKE ALL ON FUNCTION secret FROM PUBLIC",
        "permission denied for function secret",
        "GRANT EXECUTE ON FUNCTION secret TO clerk",
    ],
    [
        "shop",
        "CREATE FUNCTION hidden(n int) RETURNS int IMMUTABLE RETURN n; REVOKE ALL ON FUNCTION hidden FROM PUBLIC;
         CREATE TABLE empty (n int PRIMARY KEY); CREATE INDEX ON empty (hidden(n)); ALTER TABLE empty OWNER TO clerk",
        "GRANT EXECUTE ON FUNCTION public.hidden(integer) TO clerk",
        "GRANT EXECUTE ON FUNCTION hidden TO clerk",
    ],
];

struct Upgrade<'a> {
    hosts: &'a Hosts,
    application: Application,
    password: String,
    /// The new server's major version: the run's other one if that is later.
    major: u32,
    is_newer: bool,
}

impl<'a> Upgrade<'a> {
    fn begin(stage: &Stage, hosts: &'a Hosts) -> Result<Self> {
        // A loaded machine must not cut the drain short.
        super::init(hosts, "-c ha.switchover_drain_timeout=60s")?;
        let other = stage.install.other.as_ref().map_or(0, |other| other.major);
        Ok(Self {
            hosts,
            application: Application::through_routers(hosts, 3, "db1")?,
            password: hosts.password(POSTGRES).context("no password was generated")?,
            major: other.max(stage.install.major),
            is_newer: other > stage.install.major,
        })
    }

    /// Runs `pg_ha` on a host. Returns whether it has succeeded, and all that it has said.
    fn try_run(&self, number: usize, words: &str) -> Result<(bool, String)> {
        let script = format!("PGPASSWORD={} pg_ha {words} 2>&1", self.password);
        let output = self.hosts.shell(number, POSTGRES, &script)?.output()?;
        Ok((
            output.status.success(),
            String::from_utf8_lossy(&output.stdout).into_owned(),
        ))
    }

    fn run(&self, number: usize, words: &str) -> Result<String> {
        let (has_succeeded, said) = self.try_run(number, words)?;
        ensure!(has_succeeded, "pg_ha {words} has failed: {said}");
        Ok(said)
    }

    fn refused(&self, number: usize, words: &str, wanted: &[&str]) -> Result<String> {
        let (has_succeeded, said) = self.try_run(number, words)?;
        let has_said = wanted.iter().all(|text| said.contains(text));
        ensure!(
            !has_succeeded && has_said,
            "pg_ha {words} had to fail with {wanted:?}: {said}"
        );
        Ok(said)
    }

    fn bindir(&self) -> String {
        format!("--bindir /usr/lib/postgresql/{}/bin", self.major)
    }

    fn data(&self) -> String {
        format!("/var/lib/postgresql/{}/main", self.major)
    }

    fn join(&self) -> String {
        // Only a join of a newer version needs no level.
        let level = if self.is_newer {
            ""
        } else {
            "--consistency eventual"
        };
        format!(
            "join -D {} --name m1 --from db1 {} {level}",
            self.data(),
            self.bindir()
        )
    }

    /// A subscription may still be starting.
    fn await_ready(&self) -> Result<()> {
        wait::until("the clients can be moved", TIMEOUT, || {
            self.run(1, "upgrade --to m1 --dry-run --no-compare")
                .map(Probe::Ready)
        })
        .map(drop)
    }

    /// Checks that this node takes the application's writes in both databases, and that no client has seen an error.
    fn is_served_by(&self, node: &str) -> Result<()> {
        self.application.await_progress()?;
        for database in DATABASES {
            let found = self.application.sql(database, "SHOW ha.node_name")?;
            ensure!(found == node, "{database} is served by {found}, not by {node}");
        }
        self.application.ensure_no_errors()
    }

    /// A transaction that has written, in a session of the server's own port.
    fn open_transaction(&self, number: usize, database: &str) -> Result<Background> {
        let mut psql = self.hosts.host(number)?.command(POSTGRES, "psql");
        psql.args(["-Xq", database]).stdin(Stdio::piped());
        let mut session = Background(psql.spawn()?);
        session.send("SET application_name = long; BEGIN; INSERT INTO acknowledged VALUES (-1);")?;
        let is_open =
            "SELECT FROM pg_stat_activity WHERE application_name = 'long' AND backend_xid IS NOT NULL";
        let script = format!("psql -XAtc \"SELECT EXISTS ({is_open})\" | grep t");
        self.hosts.until(number, &script).map(|()| session)
    }
}

pub(super) fn to_one_server(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 3)?;
    let steps = || {
        let upgrade = Upgrade::begin(stage, &hosts)?;
        rehearse(&upgrade)?;
        upgrade.run(2, &upgrade.join())?;
        move_clients(upgrade)
    };
    hosts.with_logs(steps())
}

fn rehearse(upgrade: &Upgrade<'_>) -> Result<()> {
    let hosts = upgrade.hosts;
    for [database, obstacle, ..] in OBSTACLES {
        hosts.sql(1, database, obstacle)?;
    }
    // The owner of a table logs in on the scratch server, and may not become this role.
    hosts.sql(1, "shop", "ALTER ROLE clerk SET role = shop")?;
    let (first_step, dry_run) = (
        format!("upgrade -h db1 {}", upgrade.bindir()),
        format!("{} --dry-run", upgrade.join()),
    );
    let wanted = Vec::from_iter(OBSTACLES.iter().map(|[_, _, wanted, _]| *wanted));
    let said = upgrade.refused(2, &first_step, &wanted)?;
    ensure!(!said.contains("set role"), "{said}");
    upgrade.refused(2, &dry_run, &wanted)?;
    let said = upgrade.refused(2, &format!("{dry_run} --region far"), &["No row was tried"])?;
    ensure!(!said.contains("outer_f"), "a row has left its region: {said}");
    for [database, _, _, cure] in OBSTACLES {
        hosts.sql(1, database, cure)?;
    }
    upgrade.run(2, &first_step)?;
    upgrade.run(2, &dry_run).map(drop)
}

fn move_clients(upgrade: Upgrade<'_>) -> Result<()> {
    const MOVE: &str = "upgrade --to m1 --yes";
    upgrade.await_ready()?;
    // A transaction in either database keeps both where they are, in either direction.
    for (number, database, words, from, to) in [
        (1, "shop", MOVE, "n1", "m1"),
        (2, "wiki", "upgrade --back --yes", "m1", "n1"),
    ] {
        let mut transaction = upgrade.open_transaction(number, database)?;
        let place = format!("database \"{database}\"");
        upgrade.refused(1, words, &[&place, "The clients stay on this group"])?;
        upgrade.is_served_by(from)?;
        transaction.succeeds()?;
        upgrade.run(1, words)?;
        upgrade.is_served_by(to)?;
    }

    // In SQL, one database moves alone.
    upgrade.hosts.sql(1, "shop", "SELECT ha.move_clients('m1')")?;
    upgrade.refused(1, "upgrade --finish --yes", &["still serves", "databases: wiki."])?;
    let create = "psql -X shop -c 'SET ha.replicate_ddl = off' -c 'CREATE DATABASE reports'";
    upgrade.hosts.run(1, POSTGRES, create)?;
    upgrade.refused(1, MOVE, &["old group: reports"])?;
    let said = upgrade.run(1, &format!("{MOVE} --force=omissions"))?;
    ensure!(
        said.contains("compare the rows") && said.contains("for them: reports"),
        "{said}"
    );
    upgrade.is_served_by("m1")?;
    // As after an interrupted --finish.
    upgrade.hosts.sql(2, "wiki", "SELECT ha.node_part('n1')")?;
    upgrade.refused(1, "upgrade --back --yes", &["cannot go back", "database wiki"])?;
    upgrade.run(1, "upgrade --finish --yes")?;
    upgrade.refused(1, "upgrade --abandon --yes", &["cannot go back"])?;
    upgrade.is_served_by("m1")?;
    upgrade.run(1, "upgrade --finish --yes")?;
    upgrade.hosts.run(1, POSTGRES, &format!("pg_ha stop -D {DATA}"))?;
    for database in DATABASES {
        let state = upgrade.hosts.sql(2, database, "SELECT ha.cluster_state()")?;
        ensure!(state == "dormant", "{database} is {state}");
    }
    upgrade.application.finish(upgrade.hosts, 2)
}

pub(super) fn lost_group(stage: &Stage) -> Result<()> {
    let hosts = Hosts::start(stage, 3)?;
    let steps = || {
        let upgrade = Upgrade::begin(stage, &hosts)?;
        join_at_second_attempt(&upgrade)?;
        upgrade.await_ready()?;
        upgrade.refused(1, "upgrade --abandon --yes", &["has not moved its clients"])?;
        upgrade.run(1, "upgrade --to m1 --yes")?;
        upgrade.is_served_by("m1")?;
        upgrade.refused(1, "upgrade --abandon --yes", &["it has a primary"])?;

        // After a clean stop, the old group has every row.
        upgrade.run(2, &format!("stop -D {}", upgrade.data()))?;
        upgrade.run(1, "upgrade --abandon --yes")?;
        upgrade.application.await_progress()?;
        upgrade.application.forget_errors();
        upgrade.is_served_by("n1")?;
        let slots = hosts.sql(
            1,
            "shop",
            "SELECT count(*) FROM pg_replication_slots WHERE database IS NOT NULL",
        )?;
        ensure!(slots == "0", "{slots} slots retain WAL for the lost group");
        upgrade.application.finish(&hosts, 1)
    };
    hosts.with_logs(steps())
}

/// The first database gets a warning, and the join of the second one fails.
fn join_at_second_attempt(upgrade: &Upgrade<'_>) -> Result<()> {
    const WARNING: &str = "could not copy public.only_here";
    let hosts = upgrade.hosts;
    let view = "CREATE FUNCTION on_n1(n int) RETURNS int IMMUTABLE RETURN n / (current_setting('ha.node_name') = 'n1')::int; \
         CREATE MATERIALIZED VIEW only_here AS SELECT 1 AS n; CREATE INDEX ON only_here (on_n1(n))";
    hosts.sql(1, "shop", view)?;
    hosts.sql(1, "wiki", UNQUALIFIED)?;
    let wanted = [
        WARNING,
        SET_PATH,
        "only in these databases: shop;",
        "in database \"wiki\" on this server",
    ];
    upgrade.refused(2, &upgrade.join(), &wanted)?;
    hosts.sql(2, "wiki", "SELECT ha.node_join_cancel()")?;
    hosts.sql(1, "wiki", SET_PATH)?;
    upgrade.run(2, &upgrade.join())?;
    let said = upgrade.run(1, "database add notes")?;
    ensure!(!said.contains(WARNING), "another database's warning: {said}");
    hosts.sql(1, "shop", "DROP MATERIALIZED VIEW only_here").map(drop)
}
