//! Clients that keep running while a scenario operates the cluster.

use std::fs;
use std::io::Write;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;

use super::operator::Operator;
use crate::harness::wait::{self, Probe, TIMEOUT};

/// A child process that does not outlive a failed scenario.
pub(super) struct Background(pub(super) Child);

impl Drop for Background {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

impl Background {
    /// A session that has run these statements and stays connected.
    pub(super) fn session(user: &Operator<'_>, dsn: &str, statements: &str) -> Result<Background> {
        let mut command = user.program("psql");
        command.args(["-Xqw", "-v", "ON_ERROR_STOP=1", "-d", dsn]);
        let command = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut session = Background(command.spawn()?);
        let mark = format!("ready{}", session.0.id());
        session.send(&format!("{statements}\n\\! touch {mark}"))?;
        wait::until("the session has begun", TIMEOUT, || {
            Ok(Probe::when(user.home.join(&mark).exists(), statements))
        })?;
        Ok(session)
    }

    pub(super) fn send(&mut self, line: &str) -> Result<()> {
        Ok(writeln!(self.0.stdin.as_mut().context("no input")?, "{line}")?)
    }

    pub(super) fn succeeds(&mut self) -> Result<bool> {
        drop(self.0.stdin.take());
        Ok(self.0.wait()?.success())
    }
}

/// TPC-B through routers. Each row of its history has an id from a sequence.
pub(super) struct Load<'a> {
    user: &'a Operator<'a>,
    /// Also the name of its owner.
    database: &'a str,
    clients: Vec<Background>,
}

const HISTORY: &str = "SELECT count(*) FROM pgbench_history";
pub(super) const BALANCED: &str = "SELECT sum(delta) = ALL (ARRAY[(SELECT sum(abalance) FROM pgbench_accounts), \
                        (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches)]) \
                        FROM pgbench_history";

impl<'a> Load<'a> {
    pub(super) fn create_tables(user: &Operator<'_>, database: &str) -> Result<()> {
        let login = user.owner("n1", database)?;
        trimmed_output(user.program("pgbench").args(["-iq", "-Idtp", &login]))?;
        let rows = "ALTER TABLE pgbench_history ADD id bigserial PRIMARY KEY; CREATE TABLE stop (id serial PRIMARY KEY); \
                    INSERT INTO pgbench_branches VALUES (1, 0); \
                    INSERT INTO pgbench_tellers SELECT generate_series(1, 10), 1, 0; \
                    INSERT INTO pgbench_accounts SELECT generate_series(0, 1000), 1, 0";
        // pgbench ends, with its log complete, at the only error that this script can raise.
        let script = "SELECT count(*) AS stop FROM stop \\gset\n\\if :stop\n\\shell false\n\\endif\n";
        fs::write(user.home.join("load.sql"), format!("{script}{TPCB}"))?;
        user.sql(&login, rows).map(drop)
    }

    pub(super) fn start(
        user: &'a Operator<'a>,
        database: &'a str,
        routers: &[(&str, &str)],
    ) -> Result<Load<'a>> {
        let mut clients = Vec::new();
        for (router, mode) in routers {
            user.wait_for_value(&user.owner(router, database)?, "SELECT count(*) FROM stop", "0")?;
            let mut pgbench = user.program("pgbench");
            pgbench.args([
                "-nlc2",
                "-R40",
                "-T900",
                "-fload.sql",
                &format!("--log-prefix={database}.commits"),
                "-M",
                mode,
            ]);
            pgbench.arg(user.owner(router, database)?).stdout(Stdio::null());
            pgbench.stderr(fs::File::create(
                user.home.join(format!("{database}.errors.{router}")),
            )?);
            clients.push(Background(pgbench.spawn()?));
        }
        Ok(Load {
            user,
            database,
            clients,
        })
    }

    /// Waits for more commits on a server.
    pub(super) fn await_progress(&self, server: &str) -> Result<()> {
        let dsn = self.user.superuser(server, self.database)?;
        let before = self.user.sql(&dsn, HISTORY)?;
        let more = format!("SELECT count(*) > {before} + 20 FROM pgbench_history");
        self.user
            .wait_for_value(&dsn, &more, "t")
            .with_context(|| self.read("errors.").unwrap_or_default())
    }

    fn read(&self, prefix: &str) -> Result<String> {
        let mut text = String::new();
        for entry in fs::read_dir(&self.user.home)? {
            let entry = entry?;
            if entry
                .file_name()
                .to_string_lossy()
                .starts_with(&format!("{}.{prefix}", self.database))
            {
                text += &fs::read_to_string(entry.path())?;
            }
        }
        Ok(text)
    }

    /// Ends the load, and checks that no client saw an error and that `server` has each commit once. Returns their times.
    pub(super) fn finish(mut self, server: &str) -> Result<Vec<Duration>> {
        let dsn = self.user.superuser(server, self.database)?;
        self.user.sql(&dsn, "INSERT INTO stop DEFAULT VALUES")?;
        for client in &mut self.clients {
            client.succeeds()?;
        }
        let errors = self.read("errors.")?;
        let is_planned = |line: &str| {
            ["(shell)", "Run was aborted", "launch shell"]
                .iter()
                .any(|text| line.contains(text))
        };
        ensure!(
            errors.matches("(shell)").count() == 2 * self.clients.len() && errors.lines().all(is_planned),
            "clients saw errors: {errors}"
        );
        let mut times = Vec::new();
        for line in self.read("commits.")?.lines() {
            let fields: Vec<u64> = line.split(' ').map(str::parse).collect::<Result<_, _>>()?;
            let time = fields.get(4..6).context("a short line in pgbench's log")?;
            times.push(Duration::from_secs(time[0]) + Duration::from_micros(time[1]));
        }
        times.sort();
        // Of two rows with one id, one would be gone.
        let rows = self.user.sql(&dsn, HISTORY)?;
        ensure_rows!(
            rows == times.len().to_string(),
            "{} commits left {rows} rows",
            times.len()
        );
        ensure_rows!(self.user.sql(&dsn, BALANCED)? == "t", "an update was lost");
        Ok(times)
    }
}

/// pgbench's own script, for a thousand accounts.
const TPCB: &str = "\\set aid random(1, 1000)\n\\set tid random(1, 10)\n\\set delta random(-5000, 5000)\nBEGIN;\n\
    UPDATE pgbench_accounts SET abalance = abalance + :delta WHERE aid = :aid;\n\
    SELECT abalance FROM pgbench_accounts WHERE aid = :aid;\n\
    UPDATE pgbench_tellers SET tbalance = tbalance + :delta WHERE tid = :tid;\n\
    UPDATE pgbench_branches SET bbalance = bbalance + :delta WHERE bid = 1;\n\
    INSERT INTO pgbench_history (tid, bid, aid, delta, mtime) VALUES (:tid, 1, :aid, :delta, now());\nEND;\n";
