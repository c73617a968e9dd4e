//! Failure story: each procedure of the manual works on a new group, and fails on one that has been through another.
//!
//! A journey takes one deployment through many steps, and checks it after each. See docs/internals/journey.md.

mod advice;
mod application;
mod checks;
mod consumer;
mod damage;
mod deployment;
mod generator;
mod import;
mod manual;
mod operations;
mod pairs;
mod report;
mod restores;
mod setup;
mod step;
mod steps;
mod upgrades;

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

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

/// Another attempt would draw other steps.
const fn drawn(name: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    journey(name, run).named_only().without_second_attempt()
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    journey("journey_fixed_plain", |stage| fixed(stage, Variant::Plain)),
    journey("journey_fixed_witness", |stage| fixed(stage, Variant::Witness)),
    journey("journey_fixed_peer", |stage| fixed(stage, Variant::Peer)),
    journey("journey_fixed_german", |stage| fixed(stage, Variant::German)),
    drawn("journey_drawn_plain", |stage| run(stage, Variant::Plain, None)),
    drawn("journey_drawn_witness", |stage| {
        run(stage, Variant::Witness, None)
    }),
    drawn("journey_drawn_peer", |stage| run(stage, Variant::Peer, None)),
    drawn("journey_drawn_german", |stage| run(stage, Variant::German, None)),
];

/// Together these lists have each step.
fn fixed_list(variant: Variant) -> &'static str {
    match variant {
        Variant::Plain => {
            "import reporting config_apply restore_group switchover reporting damage_pages upgrade_in_place crash \
             back_in_place backup upgrade_in_place finish_in_place restore_group drill_restore"
        }
        Variant::Witness => {
            "power_loss reboot replace_host reinstall power_loss_all join part restore_group reinit consumer_leaves drill_failover \
             consumer_returns drill_reboot"
        }
        Variant::Peer => {
            "parameter renew_certificates rotate_password upgrade_pg_ha restore_table restore_lost_group restart"
        }
        Variant::German => "upgrade_online back_online upgrade_online finish_online",
    }
}

fn fixed(stage: &Stage, variant: Variant) -> Result<()> {
    run(stage, variant, Some(fixed_list(variant)))
}

/// The number in an environment variable, if that is set.
fn number(variable: &str) -> Result<Option<u32>> {
    let text = std::env::var(variable).ok();
    let number = text.map(|text| text.parse()).transpose();
    number.with_context(|| format!("{variable} is no number"))
}

/// Where the steps come from.
enum Plan {
    List(std::vec::IntoIter<&'static Step>),
    Drawn {
        length: usize,
        /// After it, only the closing drills begin.
        deadline: Option<Instant>,
        random: fastrand::Rng,
    },
}

impl Plan {
    fn new(stage: &Stage, variant: Variant, list: Option<&str>) -> Result<Self> {
        // A replay draws this too, so that its steps then choose the same members.
        let random = fastrand::Rng::with_seed(stage.random(0..u64::MAX));
        let given = std::env::var(replay_variable(stage)).ok();
        let Some(list) = given.as_deref().or(list) else {
            let seconds = number("PG_HA_JOURNEY_SECONDS")?;
            return Ok(Plan::Drawn {
                length: number("PG_HA_JOURNEY_STEPS")?.unwrap_or(30) as usize,
                deadline: seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds.into())),
                random,
            });
        };
        let steps = generator::parse(list)?;
        let mut route = Route::new(variant);
        steps.iter().try_for_each(|step| route.push(step))?;
        Ok(Plan::List(steps.into_iter()))
    }

    fn next(&mut self, route: &Route) -> Option<&'static Step> {
        match self {
            Plan::List(steps) => steps.next(),
            Plan::Drawn {
                length,
                deadline,
                random,
            } => {
                if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    *length = 0;
                }
                route.draw(*length, &Coverage::parse(&pairs::passed_or_claimed()), random)
            }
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
        let missing = Coverage::parse(&pairs::passed()).missing();
        stage.measured(format!(
            "{steps}\n{missing} pairs are not yet in {}",
            pairs::file().display()
        ));
        return Ok(());
    }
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
    /// Goes on after a fault as long as the deployment works, so that one run finds several. Two steps with faults in a row
    /// end it: the first fault has probably stayed.
    fn travel(&mut self, mut plan: Plan) -> Result<()> {
        self.deployment.set_up()?;
        let faults = checks::after_step(&mut self.deployment, Errors::None)?;
        self.add_faults(faults);
        let mut last_had_faults = false;
        while let Some(step) = plan.next(&self.route) {
            let pair = self.route.pair_with(step);
            pair.iter().try_for_each(|pair| pairs::claim(pair))?;
            self.route.push(step)?;
            self.deployment.note(&format!("==== {}", step.name));
            let started = Instant::now();
            let faults = self.take(step)?;
            let has_faults = !faults.is_empty();
            self.add_faults(faults);
            if has_faults && last_had_faults {
                break;
            }
            last_had_faults = has_faults;
            if !has_faults {
                let seconds = started.elapsed().as_secs_f64();
                self.deployment
                    .note(&format!("==== {} has passed in {seconds:.0} s", step.name));
                let variant = self.deployment.variant;
                pair.iter().try_for_each(|pair| pairs::record(pair, variant))?;
            }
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
