//! The manual's group on db1 to db3, and an application behind `pg_ha router` on db4.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;

use super::super::guides::{INSTALL, NO_FAILOVER, SUBNET, application, holds};
use super::super::machines::Machines;
use super::super::package_hosts::PackageHosts;
use super::super::page::Page;
use crate::runner::scenario::Stage;

pub(super) const MEMBERS: [usize; 3] = [1, 2, 3];
pub(super) const APPLICATION: usize = 4;
pub(super) const UNIT: &str = "postgresql@15-main";

const COMMITS: &str = "psql -XAt -c 'SELECT count(*) FROM pgbench_history'";

/// The guides call the application's host app1.
pub(super) fn page(text: &str) -> Result<Page> {
    Page::parse(&text.replace("# on app1", &format!("# on db{APPLICATION}")))
}

pub(in super::super) struct Group<'a> {
    stage: &'a Stage,
    pub(super) hosts: &'a PackageHosts,
    /// A script's first line, which makes psql and pgbench the application.
    pub(in super::super) client: String,
}

/// Runs `steps` on a new group whose third member is made by `pg_ha THIRD`.
pub(super) fn with_group(stage: &Stage, third: &str, steps: impl Fn(&Group<'_>) -> Result<()>) -> Result<()> {
    let hosts = PackageHosts::start(stage, &SUBNET)?;
    let result = Group::create(stage, &hosts, third).and_then(|group| steps(&group));
    hosts.with_logs(result)
}

impl<'a> Group<'a> {
    pub(super) fn create(stage: &'a Stage, hosts: &'a PackageHosts, third: &str) -> Result<Self> {
        let standby = "standby -D /var/lib/postgresql/15/main --name n3";
        let mut install = Page::parse(&INSTALL.replace(standby, &standby.replace("standby", third)))?;
        install.section(hosts, "Install the packages")?;
        install.section(hosts, "Create a group")?;
        install.finish()?;
        hosts.run(APPLICATION, "root", "pg_dropcluster --stop 15 main")?;
        let mut router = page(include_str!("../../../../../docs/connect.md"))?;
        router.section(hosts, "Run the router")?;
        router.finish()?;
        Self::with_application(stage, hosts)
    }

    /// A group that runs, with its router. Makes the application's tables.
    pub(in super::super) fn with_application(stage: &'a Stage, hosts: &'a PackageHosts) -> Result<Self> {
        let client = application(hosts, "127.0.0.1")?.replace(" PGCONNECT_TIMEOUT=3", "");
        hosts.until(APPLICATION, &format!("{client}psql -c SELECT"))?;
        hosts.run(APPLICATION, POSTGRES, &format!("{client}pgbench -iq -I dtGp"))?;
        let group = Self::of(stage, hosts, client);
        group.await_whole().map(|()| group)
    }

    pub(in super::super) fn of(stage: &'a Stage, hosts: &'a PackageHosts, client: String) -> Self {
        Self { stage, hosts, client }
    }

    /// Waits until each member runs, and sees all three at work.
    pub(super) fn await_whole(&self) -> Result<()> {
        let sql = "SELECT count(*) >= 3 FROM ha.status WHERE state = 'streaming' OR state = 'running' AND role <> 'standby'";
        MEMBERS
            .into_iter()
            .try_for_each(|number| self.hosts.until(number, &holds(sql)))
    }

    pub(super) fn primary(&self) -> Result<usize> {
        let script = format!("{}psql -XAt -c 'SHOW ha.node_name'", self.client);
        let name = self.hosts.run(APPLICATION, POSTGRES, &script)?;
        Ok(name.trim_start_matches('n').parse()?)
    }

    /// When the members' servers have started.
    pub(super) fn start_times(&self) -> Result<Vec<String>> {
        let script = "psql -XAt -c 'SELECT pg_postmaster_start_time()'";
        MEMBERS
            .into_iter()
            .map(|number| self.hosts.run(number, POSTGRES, script))
            .collect()
    }

    fn commits(&self) -> Result<usize> {
        let count = self
            .hosts
            .run(APPLICATION, POSTGRES, &format!("{}{COMMITS}", self.client))?;
        Ok(count.parse()?)
    }

    fn await_commits(&self) -> Result<()> {
        let more = format!("{}test $({COMMITS}) -gt {}", self.client, self.commits()? + 20);
        self.hosts
            .until(APPLICATION, &format!("test -s ended || {{ {more}; }}"))
    }

    /// Takes a step that restarts these members, under a load that never retries. Fails on a client's error, a lost commit
    /// or a failover, and reports the longest pause.
    pub(in super::super) fn under_load(
        &self,
        what: &str,
        restarted: &[usize],
        step: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let run = |script: &str| self.hosts.run(APPLICATION, POSTGRES, script);
        let (commits, start_times) = (self.commits()?, self.start_times()?);
        run("rm -f load.* ended")?;
        let script = format!(
            "{}pgbench -n -c4 -R50 -T3600 --log --log-prefix=load & echo $! >pid
             wait $! && echo 0 >ended || echo $? >ended",
            self.client
        );
        let mut load = self.hosts.spawn(APPLICATION, &script, "report")?;
        self.await_commits()?;
        step().context(what.to_owned())?;
        self.await_whole().context(what.to_owned())?;
        self.await_commits()?;
        // pgbench then finishes its transactions, as when its time is over.
        run("test -s ended || kill -ALRM $(cat pid)")?;
        load.wait()?;
        let report = run("cat report")?;
        ensure!(
            run("cat ended")? == "0"
                && report.contains("failed transactions: 0 ")
                && !report.contains("error"),
            "{what}: a client got an error:\n{report}"
        );
        let latencies = run("cut -d' ' -f3 load.*")?;
        let latencies = latencies
            .lines()
            .map(str::parse)
            .collect::<Result<Vec<u64>, _>>()?;
        let stored = self.commits()? - commits;
        ensure_rows!(
            stored == latencies.len(),
            "{what}: {} commits left {stored} rows",
            latencies.len()
        );
        self.hosts
            .run(1, POSTGRES, &holds(NO_FAILOVER))
            .with_context(|| format!("{what}: a failover"))?;
        for ((number, before), after) in MEMBERS.into_iter().zip(start_times).zip(self.start_times()?) {
            ensure!(
                before != after || !restarted.contains(&number),
                "{what}: db{number} has not restarted"
            );
        }
        let longest = Duration::from_micros(latencies.into_iter().max().unwrap_or_default());
        self.stage
            .measured(format!("{what}: longest pause {:.2} s", longest.as_secs_f64()));
        Ok(())
    }
}
