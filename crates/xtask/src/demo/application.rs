//! The demo's application: `pg_ha router`, and pgbench with its one address.

use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use devkit::console::Step;
use devkit::process;
use testkit::cleanup::{self, Guard, Resource};
use testkit::instance::group::Group;
use testkit::instance::{Instance, free_port};

use super::cluster::DATABASE;
use super::operator;

const FIRST_PORT: u16 = 6701;
/// A rate that leaves the processor to the servers. The time never ends the run.
const PGBENCH: [&str; 6] = ["-n", "-c4", "-R200", "-T3600", "--max-tries=10", DATABASE];

/// A program in the background, which ends on drop.
struct Running {
    child: Child,
    log: PathBuf,
    _guard: Guard,
}

impl Running {
    fn start(command: &mut Command, log: PathBuf) -> Result<Running> {
        let output = File::create(&log)?;
        let child = command
            .stdout(output.try_clone()?)
            .stderr(output)
            .process_group(0)
            .spawn()?;
        let _guard = cleanup::guard(Resource::ProcessGroup(child.id()));
        Ok(Running { child, log, _guard })
    }
}

pub(super) struct Application {
    pub(super) port: u16,
    /// The superuser's password, which the router does not know.
    pub(super) password: String,
    pgbench: Running,
    _router: Running,
}

impl Application {
    pub(super) fn start(group: &Group) -> Result<Application> {
        let first = group.members.first().context("a group has members")?;
        let home = &first.paths.socket_directory;
        let passwords = fs::read_to_string(operator::password_file(home))?;
        let login = format!("127.0.0.1:{}:*:{}:", first.port, first.superuser);
        let password = passwords.lines().find_map(|line| line.strip_prefix(&login));
        let password = password
            .context("the superuser has no saved password")?
            .to_owned();

        let port = free_port(FIRST_PORT)?;
        let address = |member: &Instance| format!("127.0.0.1:{}", member.port);
        let from = group.members.iter().map(address).collect::<Vec<_>>().join(",");
        let words = [
            "router",
            "--from",
            &from,
            "--listen",
            &format!("127.0.0.1:{port}"),
        ];
        let step = Step::begin(&format!("pg_ha {}", words.join(" ")));
        let router = Running::start(first.client("pg_ha").args(words), home.join("router.log"))?;
        let listens = || fs::read_to_string(&router.log).is_ok_and(|log| log.contains("listening on"));
        ensure!(
            testkit::poll(Duration::from_secs(30), Duration::from_millis(20), listens),
            "the router does not start:\n{}",
            process::tail(&router.log, 10)
        );
        step.done("");

        let pgbench = || {
            let mut command = first.client("pgbench");
            command
                .env("PGHOST", "127.0.0.1")
                .env("PGPORT", port.to_string())
                .env("PGPASSWORD", &password);
            command
        };
        let step = Step::begin(&format!("pgbench -p {port} {}", PGBENCH.join(" ")));
        process::trimmed_output(pgbench().args(["-i", "-q", DATABASE]))?;
        let pgbench = Running::start(pgbench().args(PGBENCH), home.join("pgbench.log"))?;
        step.done("TPC-B");
        Ok(Application {
            port,
            password,
            pgbench,
            _router: router,
        })
    }

    /// Ends pgbench, and compares its count with the primary's tables. Returns a sentence about that.
    pub(super) fn finish(mut self, primary: &Instance) -> Result<String> {
        testkit::process::finish_pgbench(self.pgbench.child.id());
        let status = self.pgbench.child.wait()?;
        let report = fs::read_to_string(&self.pgbench.log)?;
        let number = |label: &str| {
            let rest = report.lines().find_map(|line| line.strip_prefix(label));
            rest.and_then(|rest| rest.split_whitespace().next())
                .unwrap_or_default()
        };
        ensure!(
            status.success() && number("number of failed transactions:") == "0",
            "a client of pgbench has failed:\n{report}"
        );
        let count = number("number of transactions actually processed:");
        let audit = "SELECT count(*), sum(delta) = ALL (ARRAY[(SELECT sum(abalance) FROM pgbench_accounts), \
                     (SELECT sum(tbalance) FROM pgbench_tellers), (SELECT sum(bbalance) FROM pgbench_branches)]) \
                     FROM pgbench_history";
        let found = primary.sql(DATABASE, audit)?;
        ensure!(
            found == format!("{count}|t"),
            "pgbench has counted {count} transactions; the history's rows, and whether the balances agree: {found}"
        );
        Ok(format!(
            "pgbench: no client aborted. The history has its {count} transactions ({} retried), and the balances agree.",
            number("number of transactions retried:")
        ))
    }
}
