//! Failure story: a region is down, its slot fills the disks of all members with WAL, and nothing says so.

use std::process::Command;

use anyhow::{Result, ensure};
use testkit::cleanup::{self, Guard, Resource};

use super::members::superuser;
use super::operator::Operator;
use super::setup::{application, init};
use crate::harness::http;
use crate::harness::install::run;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_dead_region",
    "a dead region's slot fills the disks without a warning, or that region cannot come back afterwards",
    dead_region,
)
.needs(&[Need::Root])
.weight(2)
.full_only()];

/// The standby's disk is the smaller one, so it has to let go of its copy of the slot first.
const DISKS: [(&str, u32); 2] = [("n1", 480), ("n2", 360)];
const STEP_MEGABYTES: u32 = 4;

fn mount(stage: &Stage, user: &Operator<'_>, name: &str, megabytes: u32) -> Result<Guard> {
    let path = user.home.join(name);
    stage.install.private_directory(&path)?;
    let options = format!("size={megabytes}m,{}", stage.install.mount_owner());
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", &options, "pgha"])
        .arg(&path))?;
    Ok(cleanup::guard(Resource::Mount(path)))
}

fn wait_for_page(user: &Operator<'_>, path: &str, words: &[&str]) -> Result<String> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n");
    wait::until(&format!("{path} shows {words:?}"), TIMEOUT, || {
        let body = http::send(user.port("n1")? + 1002, request.as_bytes())?.body;
        Ok(if words.iter().all(|word| body.contains(word)) {
            Probe::Ready(body)
        } else {
            Probe::NotYet(body)
        })
    })
}

fn dead_region(stage: &Stage) -> Result<()> {
    // Declared first, so that the servers stop before their disks go.
    let mut mounts = Vec::new();
    let user = Operator::new(stage)?;
    for (name, megabytes) in DISKS {
        mounts.push(mount(stage, &user, name, megabytes)?);
    }
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    user.add("join", "eu1", "n1")?;
    let here = superuser(&user, "n1")?;
    user.sql(
        &application(&user, "n1")?,
        "CREATE TABLE orders (id int PRIMARY KEY)",
    )?;
    user.crash("eu1")?;
    let write = |megabytes: u32| {
        let step =
            format!("SELECT pg_logical_emit_message(true, 'filler', repeat('x', {STEP_MEGABYTES} << 20))");
        (0..megabytes / STEP_MEGABYTES).try_for_each(|_| user.sql(&here, &step).map(drop))
    };

    write(40)?;
    user.wait_for("n1", &["status"], "DOWN unknown")?;
    user.wait_for("n1", &["status"], "Retained WAL Room left Time left Limited by")?;
    let finding = "SELECT count(*) || ' ' || bool_and(found ~ 'retains 4\\d MB of WAL; ha.min_free_space invalidates it after \
                   another \\d+ MB, in about \\d+') FROM ha.doctor() WHERE NOT ok AND check_name NOT LIKE '%survives'";
    user.wait_for_value(&here, finding, "1 true")?;
    wait_for_page(
        &user,
        "/metrics",
        &["pg_ha_slot_left_bytes{", "pg_ha_slot_time_left_seconds{"],
    )?;
    let page = wait_for_page(&user, "/ui", &["Retained WAL", "Time left", "No member of group"])?;
    // The others say that the state directories are not on the small disks.
    let (_, of_doctor) = page.split_once("Doctor&#39;s findings").unwrap_or_default();
    let findings = of_doctor.matches("class=\"finding\"").count() - of_doctor.matches("survives<").count();
    ensure!(findings == 1, "{page}");

    write(800)?;
    user.sql(&application(&user, "n2")?, "INSERT INTO orders VALUES (1)")?;
    user.wait_for("n1", &["status"], "eu1 LOST")?;
    user.wait_for("n1", &["status"], "pg_ha part --group --force eu1")?;
    user.wait_for("n1", &["status"], "standby streaming")?;
    for (name, _) in DISKS {
        let log = std::fs::read_to_string(user.home.join(format!("{name}.log")))?;
        ensure!(
            !log.contains("No space left"),
            "the disk of {name} was full:\n{log}"
        );
    }

    // The region returns, and its operator follows the hint.
    run(user.program("pg_ha").args(["start", "-D", "eu1"]))?;
    user.wait_for("eu1", &["status"], "pg_ha part --group --force eu1")?;
    user.wait_for("eu1", &["status"], "Follow the HINT in the error.")?;
    user.run("n1", &["part", "--group", "--force", "eu1", "--yes"])?;
    run(user.program("pg_ha").args(["stop", "-D", "eu1"]))?;
    for directory in ["eu1", "eu1.ha"] {
        std::fs::remove_dir_all(user.home.join(directory))?;
    }
    user.add("join", "eu1", "n1")?;
    user.wait_for_value(&application(&user, "eu1")?, "SELECT count(*) FROM orders", "1")?;
    let findings = "SELECT string_agg(check_name, ', ') FROM ha.doctor() WHERE NOT ok AND check_name NOT LIKE '%survives'";
    user.wait_for_value(&here, findings, "")
}
