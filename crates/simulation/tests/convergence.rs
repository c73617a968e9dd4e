//! Convergence tests over thousands of random histories.
//!
//! `PG_HA_SEED=N` replays one, `PG_HA_HISTORIES=N` says how many, and `PG_HA_FIRST_SEED=N` where they begin.
#![expect(clippy::print_stdout, reason = "what was found, for people")]

use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_simulation::convergence::{Breakage, Summary, run, run_with_newcomer};

/// Runs the history of a seed.
type History = fn(u64, Breakage) -> Result<Summary, String>;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[test]
fn all_nodes_converge() {
    converge(run);
}

#[test]
fn a_newcomer_converges() {
    converge(run_with_newcomer);
}

fn converge(run: History) {
    let seeds = match number("PG_HA_SEED") {
        Some(seed) => seed..seed + 1,
        None => {
            let first = number("PG_HA_FIRST_SEED").unwrap_or(0);
            first..first + number("PG_HA_HISTORIES").unwrap_or(2000)
        }
    };
    let mut failed = Vec::new();
    let mut total = Summary::default();
    for seed in seeds.clone() {
        match run(seed, Breakage::None) {
            Ok(summary) => {
                total.transactions += summary.transactions;
                total.conflicts += summary.conflicts;
                total.quarantined += summary.quarantined;
                total.fetched += summary.fetched;
                total.skipped_tombstones += summary.skipped_tombstones;
                total.omitted_versions += summary.omitted_versions;
                total.parked += summary.parked;
                for (total, found) in total.types.iter_mut().zip(summary.types) {
                    *total += found;
                }
            }
            Err(difference) => {
                if failed.is_empty() {
                    println!("seed {seed}:\n{difference}");
                }
                failed.push(seed);
            }
        }
    }
    println!("{} histories: {total:?}", seeds.end - seeds.start);
    let first = failed.first().copied().unwrap_or_default();
    assert!(
        failed.is_empty(),
        "{} seeds failed: {:?}; replay one with\n    cargo verify --parts simulation --seed {first}",
        failed.len(),
        failed.iter().take(20).collect::<Vec<_>>(),
    );
}

/// Histories in which nothing happens prove nothing.
#[test]
fn everything_happens() {
    let histories = (0..500).filter_map(|seed| run(seed, Breakage::None).ok());
    let found: Vec<Summary> = histories.collect();
    let sum = |count: fn(&Summary) -> usize| found.iter().map(count).sum::<usize>();
    for (what, count) in [
        ("conflicts", sum(|summary| summary.conflicts)),
        ("quarantined changes", sum(|summary| summary.quarantined)),
        ("fetched rows", sum(|summary| summary.fetched)),
        ("parked rows", sum(|summary| summary.parked)),
    ] {
        assert!(count > 0, "no {what}");
    }
    for (index, kind) in ConflictType::ALL.into_iter().enumerate() {
        let count: usize = found.iter().map(|summary| summary.types[index]).sum();
        // Conflicts between rows of several keys are decided by `placement`, which reports nothing here.
        let never = kind == ConflictType::MultipleUniqueConflicts;
        assert_eq!(count == 0, never, "{} {count} times", kind.as_str());
    }
}

#[test]
fn tombstones_and_versions_are_left_out() {
    let histories = (0..500).filter_map(|seed| run_with_newcomer(seed, Breakage::None).ok());
    let found: Vec<Summary> = histories.collect();
    assert!(found.iter().any(|summary| summary.skipped_tombstones > 0));
    assert!(found.iter().any(|summary| summary.omitted_versions > 0));
}

#[test]
fn broken_rules_are_found_out() {
    find_out(&Breakage::ALL, run);
}

#[test]
fn broken_rules_are_found_out_by_a_newcomer() {
    find_out(&Breakage::WITH_NEWCOMER, run_with_newcomer);
}

fn find_out(breakages: &[Breakage], run: History) {
    let mut unnoticed = Vec::new();
    for &broken in breakages {
        // These need a rare interleaving of three nodes: use a known history instead of a long search.
        let seeds = match broken {
            Breakage::PrunesBeforeAnnouncing => 1_010_342..1_010_343,
            Breakage::FetchNotAnnounced => 128248..128249,
            Breakage::SkipsDespiteNewcomer => 14_023..14_024,
            Breakage::HorizonNotDurable => 51_265..51_266,
            _ => 0..5000,
        };
        let found = seeds
            .clone()
            .find(|seed| run(*seed, broken).is_err() && run(*seed, Breakage::None).is_ok());
        println!("{broken:?}: {found:?}");
        if found.is_none() {
            unnoticed.push(broken);
        }
    }
    assert!(unnoticed.is_empty(), "no history notices {unnoticed:?}");
}
