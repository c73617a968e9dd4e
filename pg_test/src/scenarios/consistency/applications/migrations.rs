//! Migration tools, started on both groups at once. Knex excludes the second deployer with a row, and node-pg-migrate
//! with an advisory lock.

use std::fs;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use anyhow::{Result, anyhow, ensure};
use serde_json::json;
use testkit::{application, command};

use super::{connected, ensure_no_trouble, node_site, on_both};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::scenarios::replication::web_applications::Site;

/// One deployer runs it alone. Two that create the tool's own tables can collide on one server too.
const FIRST_RELEASE: &str = "
    CREATE TABLE runs (id serial PRIMARY KEY, release int NOT NULL);
    CREATE TABLE prices (id int PRIMARY KEY, amount int NOT NULL);
    INSERT INTO prices VALUES (1, 1)";

/// Each also adds a row to `runs`, because two updates of one row can converge to the result of one.
const RELEASES: [&str; 4] = [
    "UPDATE prices SET amount = amount * 100",
    "ALTER TABLE prices ADD gross int; UPDATE prices SET gross = amount + 20",
    "UPDATE prices SET gross = gross * 2",
    "UPDATE prices SET amount = amount + 1; CREATE INDEX ON prices (amount)",
];

/// Holds a migration while its server has a session named `gate`. It takes no lock that could keep deployers apart.
const GATE: &str = "
    DO $$ BEGIN
        WHILE EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'gate') LOOP
            PERFORM pg_sleep(0.02), pg_stat_clear_snapshot();
        END LOOP;
    END $$";

/// Whether the deployer waits at the gate, or for the other deployer.
const IS_HELD: &str = "SELECT count(*) > 0 FROM pg_stat_activity
                        WHERE application_name = 'deployer' AND wait_event_type IN ('Timeout', 'Lock', 'Extension')";

struct Tool {
    /// Its program in `node_modules/.bin`.
    program: &'static str,
    arguments: &'static [&'static str],
    /// The method with which a migration runs SQL.
    method: &'static str,
    /// The table of finished migrations.
    history: &'static str,
    /// The error with which it may turn the second deployer away, as it does on one server.
    refusal: Option<&'static str>,
}

impl Tool {
    fn add_migration(&self, site: &Site, release: usize, sql: &str) -> Result<()> {
        let directory = site.directory.join("migrations");
        fs::create_dir_all(&directory)?;
        let (method, sql) = (self.method, json!(sql));
        let source =
            format!("exports.up = async (db) => db.{method}({sql});\nexports.down = async () => {{}};\n");
        // node-pg-migrate wants a name that begins with a time in milliseconds.
        Ok(fs::write(
            directory.join(format!("17000000000{release:02}_release.cjs")),
            source,
        )?)
    }

    fn deployer(&self, site: &Site, group: usize) -> Result<Command> {
        let mut deployer = connected(application::node_program("node"), site, group)?;
        deployer
            .arg(format!("node_modules/.bin/{}", self.program))
            .args(self.arguments)
            .env("PGAPPNAME", "deployer");
        Ok(deployer)
    }

    /// Returns false if the tool turned this deployer away.
    fn deploy(&self, site: &Site, group: usize) -> Result<bool> {
        match command::run(&mut self.deployer(site, group)?) {
            Ok(_) => Ok(true),
            Err(error)
                if self
                    .refusal
                    .is_some_and(|words| error.to_string().contains(words)) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// No migration passes the gate until each deployer waits or has ended, so the two always overlap.
    fn deploy_on_both(&self, site: &Site) -> Result<()> {
        let gates = on_both(|group| {
            let mut gate = site.cluster.node(group)?.session()?;
            gate.exec("SET application_name = 'gate'")?;
            Ok(gate)
        })?;
        let has_ended = [AtomicBool::new(false), AtomicBool::new(false)];
        let deploy = |group: usize| {
            let outcome = self.deploy(site, group);
            has_ended[group - 1].store(true, Relaxed);
            outcome
        };
        let is_held = |group: usize| -> Result<bool> {
            Ok(has_ended[group - 1].load(Relaxed) || site.cluster.node(group)?.text(IS_HELD)? == "t")
        };
        thread::scope(|scope| {
            let deployers = scope.spawn(|| on_both(deploy));
            let overlapped = wait::until("both deployers wait or have ended", TIMEOUT, || {
                let held = [is_held(1)?, is_held(2)?];
                Ok(Probe::when(held == [true, true], format!("{held:?}")))
            });
            drop(gates);
            let succeeded = deployers.join().map_err(|_| anyhow!("a deployer panicked"))??;
            ensure!(succeeded.contains(&true), "both deployers were turned away");
            overlapped
        })
    }

    fn run_each_migration_once(&self, stage: &Stage) -> Result<()> {
        let site = node_site(stage)?;
        self.add_migration(&site, 0, FIRST_RELEASE)?;
        command::run(&mut self.deployer(&site, 1)?)?;
        site.cluster.sync_all()?;
        for (release, sql) in (1..).zip(RELEASES) {
            let sql = format!("{GATE}; {sql}; INSERT INTO runs (release) VALUES ({release})");
            self.add_migration(&site, release, &sql)?;
            self.deploy_on_both(&site)?;
            site.cluster.sync_all()?;
            let runs = format!("SELECT count(*) FROM runs WHERE release = {release}");
            site.cluster.expect_all(&runs, "1")?;
        }
        let state = format!(
            "SELECT amount, gross, (SELECT count(*) FROM {}) FROM prices",
            self.history
        );
        site.cluster.expect_all(&state, "101 | 240 | 5")?;
        ensure_no_trouble(&site)
    }
}

pub(super) fn knex(stage: &Stage) -> Result<()> {
    let knex = Tool {
        program: "knex",
        arguments: &[
            "migrate:latest",
            "--client=pg",
            "--connection=postgresql://",
            "--migrations-directory=migrations",
        ],
        method: "raw",
        history: "knex_migrations",
        refusal: Some("Migration table is already locked"),
    };
    knex.run_each_migration_once(stage)
}

const NODE_PG_MIGRATE: Tool = Tool {
    program: "node-pg-migrate",
    arguments: &["up"],
    method: "sql",
    history: "pgmigrations",
    refusal: Some("Another migration is already running"),
};

pub(super) fn node_pg_migrate(stage: &Stage) -> Result<()> {
    NODE_PG_MIGRATE.run_each_migration_once(stage)
}

/// The second deployer gets the lock after the first, and must then see what the first has recorded.
pub(super) fn waiting_deployer(stage: &Stage) -> Result<()> {
    let waiting = Tool {
        arguments: &["up", "--advisory-lock-mode=wait"],
        refusal: None,
        ..NODE_PG_MIGRATE
    };
    waiting.run_each_migration_once(stage)
}
