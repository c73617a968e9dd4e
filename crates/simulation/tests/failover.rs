//! Groups under faults, by the thousand.
//!
//! `PG_HA_SEED=N` replays one history, `PG_HA_FAILOVERS=N` says how many there are, `PG_HA_PARTIAL_FAULTS=N` how many
//! with a lasting fault, `PG_HA_TWO_SITES=N` how many on two sites, `PG_HA_TAKEOVERS=N` how many with a forced promotion,
//! `PG_HA_SLOTS=N` how many with logical slots, `PG_HA_DRAINS=N` how many with routers,
//! `PG_HA_STEP_FAULTS=N` how many for each step of an operation, and `PG_HA_FIRST_SEED=N` where they begin. `PG_HA_BREAKAGE=Name` looks for one broken rule only, `PG_HA_BREAKAGES=N` in how many histories.
#![expect(clippy::print_stdout, reason = "what was found, for people")]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use pg_ha_simulation::failover::{
    Breakage, Summary, drain, gaps, partial, restarted_site, restore, run, sites, slots, steps, takeover,
    turns,
};

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// The seeds to run. `count` names the variable that has their number.
fn seeds(count: &str, default: u64) -> Range<u64> {
    match number("PG_HA_SEED") {
        Some(seed) => seed..seed + 1,
        None => {
            let first = number("PG_HA_FIRST_SEED").unwrap_or(0);
            first
                ..first
                    + number(count).unwrap_or(if cfg!(debug_assertions) {
                        default.min(15)
                    } else {
                        default
                    })
        }
    }
}

/// Does something with each seed, on all processors; the answers in the order of the seeds.
fn on_all_processors<T: Send>(seeds: Range<u64>, act: impl Fn(u64) -> T + Sync) -> Vec<(u64, T)> {
    let next = AtomicU64::new(seeds.start);
    let found = Mutex::new(Vec::new());
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..processors {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let answer = act(seed);
                    found
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((seed, answer));
                }
            });
        }
    });
    let mut found = found.into_inner().unwrap_or_else(PoisonError::into_inner);
    found.sort_by_key(|(seed, _)| *seed);
    found
}

/// No history may lose an acknowledged commit, and every group must recover. Random histories exercise these
/// rules, each of which is easy to get wrong:
///
/// - A sync set change is finished only when its standbys have the commits that were acknowledged before. It is not
///   enough that `synchronous_standby_names` is in force.
/// - `FinishSync` names its plan. A late one would otherwise remove a rule that was published meanwhile.
/// - The WAL that a promoted server recovered must be on its sync set before `Confirm`, and the old rules hold
///   until then. A second failover would otherwise lose commits of the first epoch.
/// - A diverged standby rejoins before `Confirm` if the chosen node needs it. Under `sync_strict` each would
///   otherwise wait for the other forever.
/// - A candidate on an older timeline may be past the fork. It can never fetch the rest, and must not be chosen.
/// - A change to `async` records a floor, so that commits acknowledged before it stay protected.
#[test]
fn groups_keep_their_promises_and_come_back() {
    check_histories(seeds("PG_HA_FAILOVERS", 500), run);
}

/// The same on two sites, with faults at the steps of each switch between them.
#[test]
fn two_sites_keep_their_promises_and_come_back() {
    let seeds = seeds("PG_HA_TWO_SITES", 80);
    let total = check_histories(seeds.clone(), sites::run);
    assert!(
        seeds.end - seeds.start < 50 || total.switches > 0 && total.abandoned_switches > 0,
        "some switches must succeed, and some must fail"
    );
}

/// A slot that is reported as copied survives a promotion, and any other is reported as lost.
#[test]
fn slots_survive_or_are_reported_as_lost() {
    let outcomes = on_all_processors(seeds("PG_HA_SLOTS", 200), slots::run);
    let failed = Vec::from_iter(
        outcomes
            .iter()
            .filter_map(|(seed, outcome)| Some((seed, outcome.as_ref().err()?))),
    );
    for (seed, what) in failed.iter().take(3) {
        println!("PG_HA_SEED={seed}: {what}");
    }
    let passed = || outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().ok());
    let continued: usize = passed().map(|outcome| outcome.continued).sum();
    let lost: usize = passed().map(|outcome| outcome.lost).sum();
    let rejoined: usize = passed().map(|outcome| outcome.rejoined).sum();
    let fresher: usize = passed().map(|outcome| outcome.fresher_reports).sum();
    println!(
        "{} histories: {continued} slots continued, {lost} lost, {rejoined} rejoins, {fresher} fresher horizons",
        outcomes.len()
    );
    let failed = Vec::from_iter(
        failed
            .iter()
            .map(|(seed, what)| (seed, what.lines().next().unwrap_or_default())),
    );
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    assert!(
        outcomes.len() < 50 || continued > 0 && lost > 0 && rejoined > 0 && fresher > 0,
        "the histories lack a kind of event"
    );
}

/// A switchover gives the routers' clients no error, and every drain ends. It would not without its expiry.
#[test]
fn drains_spare_the_clients_and_end() {
    let outcomes = on_all_processors(seeds("PG_HA_DRAINS", 60), |seed| {
        drain::run(seed, pg_ha_failover::drain::EXPIRY)
    });
    let mut waits = 0;
    for (seed, outcome) in &outcomes {
        waits += outcome
            .as_ref()
            .unwrap_or_else(|what| panic!("PG_HA_SEED={seed}: {what}"));
    }
    assert!(
        outcomes.len() < 10 || waits > 0,
        "no switchover has waited for a transaction"
    );
    let never_ends = |seed| {
        drain::run(seed, pg_ha_model::Millis(u64::MAX)).is_err_and(|what| what.contains("has not ended"))
    };
    assert!((0..40).step_by(2).any(never_ends), "no history needs the expiry");
}

/// A takeover by force destroys no acknowledged commit, and the old site returns.
#[test]
fn takeovers_keep_or_list_every_commit() {
    let outcomes = on_all_processors(seeds("PG_HA_TAKEOVERS", 80), |seed| takeover::run(seed, None));
    let failed: Vec<_> = outcomes.iter().filter(|(_, outcome)| outcome.is_err()).collect();
    for (seed, outcome) in failed.iter().take(3) {
        println!("PG_HA_SEED={seed}: {}", outcome.as_ref().unwrap_err());
    }
    let passed = || outcomes.iter().filter_map(|(_, outcome)| outcome.as_ref().ok());
    let promotions: usize = passed().map(|(promotions, _)| promotions).sum();
    let trace = passed().map(|(_, trace)| *trace).fold(0, u64::wrapping_add);
    println!(
        "{} histories, {promotions} forced promotions, trace {trace}",
        outcomes.len()
    );
    let seeds: Vec<u64> = failed.iter().map(|(seed, _)| *seed).collect();
    assert!(seeds.is_empty(), "these seeds fail: {seeds:?}");
}

/// `PG_HA_STEP_FAULTS` histories for each step of an operation, which has fewer than `steps`.
fn check_each_step(name: &str, steps: u64, run: impl Fn(u64) -> Result<bool, String> + Sync) {
    let rounds = number("PG_HA_STEP_FAULTS").unwrap_or(2);
    let seeds = seeds("", rounds * steps);
    let outcomes = on_all_processors(seeds.clone(), run);
    let failed: Vec<_> = outcomes
        .iter()
        .filter_map(|(seed, outcome)| Some((seed, outcome.as_ref().err()?)))
        .collect();
    for (seed, what) in failed.iter().take(3) {
        println!("PG_HA_SEED={seed}: {what}");
    }
    let struck = outcomes.iter().filter(|(_, outcome)| *outcome == Ok(true));
    let last = struck.map(|(seed, _)| seed % steps).max().unwrap_or_default();
    println!(
        "{name}: {} histories, with faults up to step {last}",
        outcomes.len()
    );
    let failed: Vec<_> = failed
        .iter()
        .map(|(seed, what)| (seed, what.lines().next().unwrap_or_default()))
        .collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    assert!(
        seeds.end - seeds.start < steps || last + 1 < steps,
        "its last steps get no fault"
    );
}

fn check_operation(operation: steps::Operation) {
    check_each_step(&format!("{operation:?}"), operation.steps(), |seed| {
        steps::run(seed, operation)
    });
}

#[test]
fn a_fault_at_each_step_of_a_switchover() {
    check_operation(steps::Operation::Switchover);
}

#[test]
fn a_fault_at_each_step_of_a_switch_of_regions() {
    check_operation(steps::Operation::RegionSwitch);
}

#[test]
fn a_fault_at_each_step_of_a_rebuild() {
    check_operation(steps::Operation::Rebuild);
}

#[test]
fn a_fault_at_each_step_of_a_takeover() {
    check_each_step("Takeover", takeover::STEPS, takeover::run_with_fault);
}

#[test]
fn a_fault_at_each_step_of_a_restore() {
    check_each_step("Restore", restore::STEPS, restore::run);
}

#[test]
fn a_fault_at_each_step_of_planned_stops() {
    check_each_step("Stops", turns::STEPS, turns::run);
}

#[test]
fn planned_stops_take_turns_and_pause_writes_briefly() {
    for (seed, outcome) in on_all_processors(seeds("PG_HA_GAPS", 100), turns::run_undisturbed) {
        assert!(outcome.is_ok(), "PG_HA_SEED={seed}: {}", outcome.unwrap_err());
    }
}

#[test]
fn a_restarted_site_waits_until_it_is_released() {
    for (seed, outcome) in on_all_processors(seeds("PG_HA_RESTARTED_SITES", 40), restarted_site::run) {
        assert!(outcome.is_ok(), "PG_HA_SEED={seed}: {}", outcome.unwrap_err());
    }
}

#[test]
fn flawed_takeovers_are_found_out() {
    use takeover::Flaw;
    for (flaw, finding) in [
        (Flaw::NoClaim, "takes over"),
        (Flaw::NoStartDelay, "the old site has acknowledged"),
        (Flaw::NoLastCopy, "neither kept nor listed"),
    ] {
        let is_found = |seed| takeover::run(seed, Some(flaw)).is_err_and(|what| what.contains(finding));
        assert!((0..40).any(is_found), "{flaw:?} went unnoticed");
    }
}

type Run = fn(u64, Breakage) -> Result<Summary, String>;

fn check_histories(seeds: Range<u64>, run: Run) -> Summary {
    let mut failed = Vec::new();
    let mut total = Summary::default();
    for (seed, result) in on_all_processors(seeds.clone(), |seed| run(seed, Breakage::None)) {
        match result {
            Ok(summary) => total.add(&summary),
            Err(violation) => {
                if failed.len() < 3 {
                    println!("seed {seed}:\n{violation}");
                }
                failed.push(seed);
            }
        }
    }
    println!("{} groups: {total:?}", seeds.end - seeds.start);
    let first = failed.first().copied().unwrap_or_default();
    assert!(
        failed.is_empty(),
        "{} seeds failed: {:?}; replay one with\n    cargo verify --parts simulation --seed {first}",
        failed.len(),
        failed.iter().take(20).collect::<Vec<_>>(),
    );
    total
}

/// The known limits are too rare for the seeds of the next test.
#[test]
fn known_limits_keep_their_bounds() {
    use partial::Limit::{BlockedSuccessor, HungRestart, RestartWithoutStandby};
    let most = if cfg!(debug_assertions) { 1 } else { usize::MAX };
    let mut violations = Vec::new();
    for limit in [RestartWithoutStandby, HungRestart, BlockedSuccessor] {
        let seeds = (0..5_000).filter(|seed| partial::limit_of(*seed) == Some(limit));
        let outcomes: Vec<_> = seeds.take(most).map(|seed| (seed, partial::run(seed))).collect();
        let gaps: Vec<u64> = outcomes.iter().filter_map(|(_, outcome)| outcome.gap).collect();
        assert!(!outcomes.is_empty(), "no history may meet {limit:?}");
        println!(
            "{limit:?}: {} histories; gaps: {}",
            outcomes.len(),
            quantiles(gaps)
        );
        for (seed, outcome) in outcomes {
            let found = outcome.violations.iter();
            violations.extend(found.map(|what| format!("seed {seed}: {:?}\n{what}", outcome.case)));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

/// While a fault lasts that leaves a working majority with all commits, writes go on.
#[test]
fn groups_go_on_through_partial_faults() {
    let outcomes = on_all_processors(seeds("PG_HA_PARTIAL_FAULTS", 500), partial::run);
    let mut failed: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (seed, outcome) in &outcomes {
        let case = &outcome.case;
        for violation in &outcome.violations {
            let check = violation.split([':', '\n']).next().unwrap_or_default();
            let kind = format!(
                "{check}: {:?} on {:?} during {:?}",
                case.failure, case.place, case.activity
            );
            let seeds = failed.entry(kind).or_default();
            if seeds.is_empty() {
                println!("seed {seed}: {case:?}\n{violation}");
            }
            seeds.push(*seed);
        }
    }
    let writable = outcomes
        .iter()
        .filter(|(_, outcome)| outcome.allows_writes)
        .count();
    println!(
        "{} lasting faults, of which {writable} allow writes; gaps: {}; trace {}",
        outcomes.len(),
        quantiles(outcomes.iter().filter_map(|(_, outcome)| outcome.gap).collect()),
        outcomes
            .iter()
            .map(|(_, outcome)| outcome.trace)
            .fold(0, u64::wrapping_add)
    );
    let lines: Vec<String> = failed
        .iter()
        .map(|(kind, seeds)| format!("{kind}: seeds {seeds:?}"))
        .collect();
    assert!(
        lines.is_empty(),
        "{}\nreplay one with\n    cargo verify --parts simulation --seed N",
        lines.join("\n")
    );
    assert!(
        outcomes.len() < 100 || 2 * writable > outcomes.len(),
        "most faults must allow writes"
    );
}

fn quantiles(mut gaps: Vec<u64>) -> String {
    gaps.sort_unstable();
    let at = |percent: usize| {
        gaps.get(gaps.len().saturating_sub(1) * percent / 100)
            .copied()
            .unwrap_or_default()
    };
    format!("median {} ms, 90% {} ms, longest {} ms", at(50), at(90), at(100))
}

/// Simulated time does not depend on the machine, so the limits can be close.
#[test]
fn a_change_of_primary_pauses_writes_briefly() {
    use gaps::Cause;
    for (cause, limit) in [
        (Cause::Crash, 2_500),
        (Cause::Partition, 4_000),
        (Cause::Switchover, 2_000),
    ] {
        let outcomes = on_all_processors(seeds("PG_HA_GAPS", 100), |seed| gaps::run(seed, cause));
        let gaps: Vec<u64> = outcomes.into_iter().map(|(_, gap)| gap.unwrap()).collect();
        println!("{cause:?}: {}", quantiles(gaps.clone()));
        assert!(gaps.iter().all(|gap| *gap <= limit), "{cause:?}");
    }
}

/// Histories in which nothing happens prove nothing.
#[test]
#[cfg_attr(
    debug_assertions,
    ignore = "minutes in a build without optimisation; cargo verify's part simulation has it"
)]
fn everything_happens() {
    let found: Vec<Summary> = on_all_processors(0..200, |seed| run(seed, Breakage::None).ok())
        .into_iter()
        .filter_map(|(_, summary)| summary)
        .collect();
    let sum = |count: fn(&Summary) -> usize| found.iter().map(count).sum::<usize>();
    for (what, count) in [
        ("acknowledged commits", sum(|summary| summary.acknowledged)),
        ("changes of epoch", sum(|summary| summary.epochs)),
        ("confirmed primaries", sum(|summary| summary.primaries)),
        ("planned changes that ended cleanly", sum(|summary| summary.clean)),
        ("crashes", sum(|summary| summary.crashes)),
        ("torn records", sum(|summary| summary.torn)),
        ("members without their records", sum(|summary| summary.lost)),
        ("foreign standbys", sum(|summary| summary.foreign_standbys)),
        ("edited settings", sum(|summary| summary.edited_settings)),
        ("handovers", sum(|summary| summary.handovers)),
        ("rejoined servers", sum(|summary| summary.rejoined)),
        (
            "commits stopped by the second fence check",
            sum(|summary| summary.second_check),
        ),
    ] {
        assert!(count > 0, "no {what}");
    }
}

#[test]
#[cfg_attr(
    debug_assertions,
    ignore = "minutes in a build without optimisation; cargo verify's part simulation has it"
)]
fn broken_rules_are_found_out() {
    // A broken rule may make raft panic. The history's result reports that.
    std::panic::set_hook(Box::new(|_| {}));
    let searched = number("PG_HA_BREAKAGES").unwrap_or(3000);
    let only = std::env::var("PG_HA_BREAKAGE").ok();
    let mut unnoticed = Vec::new();
    let of_sites = Breakage::OF_SITES.map(|broken| (broken, sites::run as Run));
    for (broken, run) in Breakage::ALL
        .map(|broken| (broken, run as Run))
        .into_iter()
        .chain(of_sites)
    {
        if only.as_ref().is_some_and(|only| *only != format!("{broken:?}")) {
            continue;
        }
        let enough = AtomicBool::new(false);
        let found = on_all_processors(0..searched, |seed| {
            if enough.load(Ordering::Relaxed) {
                return None;
            }
            let what = run(seed, broken).err();
            enough.fetch_or(what.is_some(), Ordering::Relaxed);
            what
        });
        let first = found.into_iter().find_map(|(seed, what)| Some((seed, what?)));
        match &first {
            Some((seed, what)) => println!("{broken:?}: {seed} {}", what.lines().next().unwrap_or_default()),
            None => unnoticed.push(broken),
        }
    }
    let _ = std::panic::take_hook();
    assert!(unnoticed.is_empty(), "no history notices {unnoticed:?}");
}
