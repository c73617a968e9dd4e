//! The idle benchmark (`--parts idle`): CPU use of pg_ha's processes on a single node and on the members of a group.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use devkit::console::Step;
use devkit::process::ServerUser;
use devkit::server::Prefix;
use testkit::instance::Instance;
use testkit::instance::group::{Group, MemberLocation};

use super::DATABASE;
use super::cpu::Meter;
use super::pair::pids;
use super::report::{Page, Section};

const LENGTH: Duration = Duration::from_secs(60);
/// Startup work has finished after this time.
const WARM_UP: Duration = Duration::from_secs(10);

/// It has no database, so that pg_stat_activity does not show it.
const CONTROLLER: &str = "pg_ha controller";
/// The supervisor, and the sessions over which other members' controllers ask.
const OTHERS: &str = "SELECT pid FROM pg_stat_activity \
                      WHERE backend_type = 'pg_ha supervisor' OR application_name = 'pg_ha controller'";

pub(super) fn run(prefix: &Prefix, user: &ServerUser, directory: &Path) -> Result<Section> {
    let location = MemberLocation {
        user: user.clone(),
        address: None,
    };
    let mut rows = Vec::new();
    for (count, names) in [
        (1, &["a node by itself"][..]),
        (3, &["the primary of three", "a standby", "the other standby"]),
    ] {
        let mut step = Step::begin(&format!("idling, {count} together"));
        let group = Group::start(
            &prefix.bin,
            &vec![location.clone(); count],
            directory,
            &format!("idle{count}_"),
            DATABASE,
            7700,
            &mut |what| step.progress(what),
        )?;
        std::thread::sleep(WARM_UP);
        let meters: Vec<_> = group.members.iter().map(Watched::start).collect::<Result<_>>()?;
        for second in 0..LENGTH.as_secs() {
            step.progress(&format!("{second} s"));
            std::thread::sleep(Duration::from_secs(1));
        }
        for (watched, name) in meters.iter().zip(names) {
            let share = |seconds: f64| format!("{:.2}", seconds / LENGTH.as_secs_f64() * 100.0);
            rows.push(vec![
                (*name).to_owned(),
                share(watched.controller.used_by(&watched.controllers)?),
                share(watched.rest.used_by(&watched.others)?),
            ]);
        }
        step.done("");
    }
    let header = ["", "controller %", "others %"];
    Ok(Section {
        page: Page::Failover,
        name: "idle".to_owned(),
        title: "Idle CPU use".to_owned(),
        preface:
            "`cargo bench-peers --parts idle`: CPU time of pg_ha's processes over a minute, in percent of a \
                  core. Others are the supervisor and the sessions that serve the other members' controllers."
                .to_owned(),
        header: header.map(str::to_owned).to_vec(),
        rows,
        names: 1,
    })
}

struct Watched {
    controllers: Vec<u32>,
    controller: Meter,
    others: Vec<u32>,
    rest: Meter,
}

impl Watched {
    fn start(member: &Instance) -> Result<Self> {
        let postmaster = member.pid()?;
        let controllers = Vec::from_iter(testkit::process::child_titled(postmaster, CONTROLLER));
        controllers
            .first()
            .with_context(|| format!("{} has no controller", member.name))?;
        let others = pids(&member.sql(DATABASE, OTHERS)?)?;
        Ok(Self {
            controller: Meter::start(&controllers),
            controllers,
            rest: Meter::start(&others),
            others,
        })
    }
}
