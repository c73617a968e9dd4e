//! Failure story: each procedure of the manual works on a new group, and fails on one that has been through another.
//!
//! A journey takes one deployment through many steps, and checks it after each. See docs/internals/journey.md.

mod advice;
mod application;
mod checks;
mod consumer;
mod deployment;
mod generator;
mod import;
mod manual;
mod operations;
mod report;
mod restores;
mod setup;
mod step;
mod steps;
mod upgrades;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context, Result, bail};

use self::deployment::Deployment;
use self::generator::{Coverage, Route};
use self::step::{Errors, Step, Variant};
use super::guides::guide;
use crate::runner::scenario::{Need, Scenario, Stage};

const fn journey(name: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    let story = "a procedure of the manual fails, or loses rows, after another one";
    guide(name, story, run).needs(&[Need::Debian, Need::Packages, Need::Extensions, Need::From15To17])
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    journey("journey_fixed_plain", |stage| fixed(stage, Variant::Plain)).named_only(),
    journey("journey_fixed_witness", |stage| fixed(stage, Variant::Witness)).named_only(),
    journey("journey_fixed_peer", |stage| fixed(stage, Variant::Peer)),
    journey("journey_fixed_german", |stage| fixed(stage, Variant::German)),
    journey("journey_drawn_plain", |stage| run(stage, Variant::Plain, None)).named_only(),
    journey("journey_drawn_witness", |stage| {
        run(stage, Variant::Witness, None)
    })
    .named_only(),
    journey("journey_drawn_peer", |stage| run(stage, Variant::Peer, None)).named_only(),
    journey("journey_drawn_german", |stage| run(stage, Variant::German, None)).named_only(),
];

/// Together these lists have each step.
fn fixed_list(variant: Variant) -> &'static str {
    match variant {
        Variant::Plain => {
            "import switchover upgrade_in_place crash back_in_place backup upgrade_in_place finish_in_place drill_restore"
        }
        Variant::Witness => {
            "power_loss reboot replace_host reinstall power_loss_all join part reinit consumer_leaves drill_failover \
             consumer_returns drill_reboot"
        }
        Variant::Peer => {
            "parameter renew_certificates rotate_password upgrade_pg_ha restore_table restore_group restart"
        }
        Variant::German => "upgrade_online back_online upgrade_online finish_online",
    }
}

fn fixed(stage: &Stage, variant: Variant) -> Result<()> {
    run(stage, variant, Some(fixed_list(variant)))
}

/// The steps of the journeys that have failed in this run. The runner's second attempt must not draw others.
static FAILED: Mutex<BTreeMap<&str, String>> = Mutex::new(BTreeMap::new());

/// The file of the pairs that have passed, which all journeys share.
fn pairs_file() -> PathBuf {
    let chosen = std::env::var_os("PG_HA_JOURNEY_PAIRS");
    chosen.map_or_else(|| testkit::cache_directory().join("journey-pairs"), PathBuf::from)
}

fn covered_pairs() -> String {
    fs::read_to_string(pairs_file()).unwrap_or_default()
}

/// Where the steps come from.
enum Plan {
    List(std::vec::IntoIter<&'static Step>),
    Drawn { length: usize, random: fastrand::Rng },
}

impl Plan {
    fn new(stage: &Stage, variant: Variant, list: Option<&str>) -> Result<Self> {
        // A replay draws this too, so that its steps then choose the same members.
        let random = fastrand::Rng::with_seed(stage.random(0..u64::MAX));
        let failed = FAILED.lock().unwrap_or_else(PoisonError::into_inner);
        let given = std::env::var(replay_variable(stage)).ok();
        let again = failed.get(stage.name).map(String::as_str);
        let Some(list) = given.as_deref().or(list).or(again) else {
            let length = std::env::var("PG_HA_JOURNEY_STEPS").map_or(Ok(30), |text| text.parse());
            let length = length.context("PG_HA_JOURNEY_STEPS is no number")?;
            return Ok(Plan::Drawn { length, random });
        };
        let steps = generator::parse(list)?;
        let mut route = Route::new(variant);
        steps.iter().try_for_each(|step| route.push(step))?;
        Ok(Plan::List(steps.into_iter()))
    }

    fn next(&mut self, route: &Route) -> Option<&'static Step> {
        match self {
            Plan::List(steps) => steps.next(),
            Plan::Drawn { length, random } => route.draw(*length, &Coverage::parse(&covered_pairs()), random),
        }
    }
}

/// The variable whose list replaces this scenario's steps.
fn replay_variable(stage: &Stage) -> String {
    format!("PG_HA_{}", stage.name.to_uppercase())
}

fn run(stage: &Stage, variant: Variant, list: Option<&str>) -> Result<()> {
    let plan = Plan::new(stage, variant, list)?;
    let logs = Path::new("target/logs").join(stage.name);
    // Those of an earlier attempt.
    _ = fs::remove_dir_all(logs.with_extension("before"));
    _ = fs::rename(&logs, logs.with_extension("before"));
    fs::create_dir_all(&logs)?;
    let mut journey = Journey {
        deployment: Deployment::new(stage, variant, File::create(logs.join("transcript"))?)?,
        route: Route::new(variant),
        faults: Vec::new(),
    };
    if let Err(error) = journey.travel(plan) {
        journey.add_faults(vec![format!("{error:#}")]);
    }
    let steps = journey.route.list();
    if journey.faults.is_empty() {
        let missing = Coverage::parse(&covered_pairs()).missing();
        stage.measured(format!(
            "{steps}\n{missing} pairs are not yet in {}",
            pairs_file().display()
        ));
        return Ok(());
    }
    let mut failed = FAILED.lock().unwrap_or_else(PoisonError::into_inner);
    failed.insert(stage.name, steps.clone());
    drop(failed);
    bail!(
        "{}\nTo replay: {}={steps} cargo verify --only {} --seed {}\nAll commands and their output are in {}{}",
        journey.faults.join("\n"),
        replay_variable(stage),
        stage.name,
        stage.seed,
        logs.join("transcript").display(),
        report::of_hosts(&journey.deployment, &logs)
    )
}

struct Journey<'a> {
    deployment: Deployment<'a>,
    route: Route,
    faults: Vec<String>,
}

impl Journey<'_> {
    /// Goes on after a fault as long as the deployment works, so that one run finds several.
    fn travel(&mut self, mut plan: Plan) -> Result<()> {
        self.deployment.set_up()?;
        let faults = checks::after_step(&mut self.deployment, Errors::None)?;
        self.add_faults(faults);
        while let Some(step) = plan.next(&self.route) {
            let pair = self.route.pair_with(step);
            self.route.push(step)?;
            self.deployment.note(&format!("==== {}", step.name));
            let started = Instant::now();
            let faults = self.take(step)?;
            if faults.is_empty() {
                let seconds = started.elapsed().as_secs_f64();
                self.deployment
                    .note(&format!("==== {} has passed in {seconds:.0} s", step.name));
                pair.iter().try_for_each(|pair| self.record(pair))?;
            }
            self.add_faults(faults);
        }
        Ok(())
    }

    fn take(&mut self, step: &Step) -> Result<Vec<String>> {
        let deployment = &mut self.deployment;
        if step.loses_slot {
            consumer::drop_slot(deployment)?;
        }
        (step.run)(deployment)?;
        if step.loses_commits {
            deployment.application.allow_loss(&deployment.point_of_return);
        }
        if step.loses_slot {
            deployment.await_writes()?;
            deployment.await_whole()?;
            consumer::create_slot(deployment)?;
        }
        checks::after_step(deployment, step.errors)
    }

    fn add_faults(&mut self, faults: Vec<String>) {
        for fault in faults {
            let fault = format!("after the set-up and [{}]: {fault}", self.route.list());
            self.deployment.note(&format!("==== {fault}"));
            self.faults.push(fault);
        }
    }

    /// Appends one line with one call, so that those of several journeys do not mix.
    fn record(&self, pair: &str) -> Result<()> {
        let mut file = File::options().create(true).append(true).open(pairs_file())?;
        let line = format!("{pair} {:?}\n", self.deployment.variant);
        Ok(file.write_all(line.as_bytes())?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fixed_journeys_can_be_taken_and_have_each_step() {
        let mut left = Vec::from_iter(steps::STEPS.iter().map(|step| step.name));
        for variant in [Variant::Plain, Variant::Witness, Variant::Peer, Variant::German] {
            let mut route = Route::new(variant);
            for step in generator::parse(fixed_list(variant)).unwrap() {
                route.push(step).unwrap();
                left.retain(|name| *name != step.name);
            }
        }
        assert!(left.is_empty(), "{left:?}");
    }
}
