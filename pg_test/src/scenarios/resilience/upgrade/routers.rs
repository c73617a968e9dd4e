//! The upgrade of a group that uses `pg_ha router`, of the previous release and of the current one.

use std::sync::Arc;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use testkit::writer;

use super::procedure;
use super::{DB, PREVIOUS, check_end, finish, starts_with};
use crate::harness::cluster::Plan;
use crate::harness::install::Install;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::harness::region::{self, Region, Writer};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{Wire, execute, parse, query};
use crate::runner::scenario::Stage;

const PASSWORD: &str = "secret";
const HBA: &str = "local all postgres trust\nhost all postgres 0.0.0.0/0 trust\nhost all all 0.0.0.0/0 scram-sha-256\n\
                   local replication all trust\nhost replication all 0.0.0.0/0 trust\n";

/// A router with two clients of one role: one writes all the time, and one keeps a session.
struct Application {
    role: &'static str,
    writer: writer::Writer,
    session: Wire,
    router: StandaloneRouter,
}

impl Application {
    fn start(stage: &Stage, group: &Region, install: &Install, role: &'static str) -> Result<Application> {
        group.primary()?.session()?.exec(&format!(
            "CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA AUTHORIZATION {role}; SET ROLE {role}; {}",
            writer::TABLE
        ))?;
        for node in group.nodes()? {
            node.eventually(&format!("SELECT to_regrole('{role}')"), role)?;
        }
        let router = StandaloneRouter::start_of(stage, install, None, &addresses(group.nodes()?), &[])?;
        let mut session = router.log_in(router.port, role, DB, PASSWORD)?;
        session.run("SET app.key = kept")?;
        session.check_batch(
            &[&parse(
                "s",
                "SELECT current_setting('app.key'), pg_is_in_recovery()",
            )],
            "1Z",
            "",
        )?;
        let login = format!(
            "host=127.0.0.1 port={} dbname={DB} user={role} password={PASSWORD}",
            router.port
        );
        let clients = Arc::clone(&stage.install);
        Ok(Application {
            role,
            writer: writer::Writer::start_patient(move || clients.command("psql", None), login).slowed(),
            session,
            router,
        })
    }

    fn check(&mut self) -> Result<()> {
        let wanted = self.writer.acknowledged() + 3;
        let has_written = wait::until("the router's client commits", TIMEOUT, || {
            Ok(Probe::when(self.writer.acknowledged() >= wanted, "too few rows"))
        });
        has_written
            .and_then(|()| self.session.check_batch(&[&execute("s")], "2DCZ", "kept|f"))
            .map_err(|error| self.router.explain(error).context(self.role))
    }

    fn finish(self, group: &Region) -> Result<()> {
        let rows = self.writer.stop();
        let mut session = self.router.log_in(self.router.port, self.role, DB, PASSWORD)?;
        let found = session.run(&writer::count(&rows))?;
        ensure_rows!(
            found == rows.len().to_string(),
            "{} has {found} of the {} rows of {}",
            group.primary()?.name,
            rows.len(),
            self.role
        );
        Ok(())
    }
}

fn with_passwords(plan: Plan) -> Plan {
    (1..=3).fold(plan, |plan, number| {
        plan.node(number, |spec| spec.hba = Some(HBA.to_owned()))
    })
}

pub(super) fn rolling(stage: &Stage) -> Result<()> {
    let release = release_files(PREVIOUS)?;
    let old = stage.install.scratch_copy(stage.name)?;
    old.replace_extension(&release)?;
    let regions = region::start_as(stage, &[3], |plan| {
        with_passwords(plan).private_copies(Some(release))
    })?;
    let settings = starts_with(&regions, PREVIOUS)?;
    let group = &regions[0];
    let mut applications = [
        Application::start(stage, group, &old, "behind_old_router")?,
        Application::start(stage, group, &stage.install, "behind_new_router")?,
    ];
    let direct = Writer::start(group, 1)?;
    procedure::rolling(
        stage,
        &regions,
        &[DB],
        |_| Ok(()),
        |step| {
            direct
                .wait_for_more(10)
                .and_then(|()| applications.iter_mut().try_for_each(Application::check))
                .with_context(|| format!("after {step}"))
        },
    )?;
    for application in applications {
        application.finish(group)?;
    }
    check_end(&regions, &finish(stage, vec![direct])?, &settings)
}

/// The old primary has committed an INSERT, and waits for its standbys. The new library finds the old one's tag.
pub(super) fn forgotten(stage: &Stage, release: &str) -> Result<()> {
    let files = release_files(release)?;
    let old = stage.install.scratch_copy(stage.name)?;
    old.replace_extension(&files)?;
    let regions = region::start_as(stage, &[3], |plan| {
        with_passwords(plan).private_copies(Some(files))
    })?;
    let group = &regions[0];
    let (n1, nodes) = (group.primary()?, group.nodes()?);
    n1.exec(&format!(
        "CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'; CREATE TABLE once (n int); GRANT ALL ON once TO app"
    ))?;
    group
        .cluster()
        .on_all(|node| node.eventually("SELECT to_regrole('app')", "app"))?;
    let router = StandaloneRouter::start_of(stage, &old, None, &addresses(group.nodes()?), &[])?;
    let mut client = router.log_in(router.port, "app", DB, PASSWORD)?;
    client.run("INSERT INTO once VALUES (1)")?;

    nodes[1..]
        .iter()
        .try_for_each(|standby| standby.freeze_all_but("pg_ha controller"))?;
    client.send(&[&query("INSERT INTO once VALUES (2)")])?;
    n1.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
        "1",
    )?;
    for node in nodes {
        node.kill_server()?;
        procedure::install_current(stage, node)?;
    }
    // Without a synchronous standby the outcome is unknown in any case.
    router.freeze();
    group.cluster().on_all(Node::start)?;
    group.wait_complete()?;
    router.signal(Signal::SIGCONT);
    let answer = client.answer()?;
    stage.measured(format!("the client got {:?}", answer.message));
    let stored = group.primary()?.number("SELECT count(*) FROM once WHERE n = 2")?;
    let is_error = |line: &&String| line.starts_with("ERROR ") || line.starts_with("FATAL ");
    let is_true = match answer.lines.iter().find(is_error) {
        Some(error) if error.ends_with("08007") => stored <= 1,
        Some(_) => stored == 0,
        None => stored == 1,
    };
    ensure_rows!(is_true, "the row is there {stored} times, after {answer:?}");
    Ok(())
}
