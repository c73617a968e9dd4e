//! The oracle: a plain server must be able to give the results that the groups gave.
//!
//! A token makes steps wait that one server would let pass, so the suite's expected files do not apply. Instead the plain server
//! gets the steps in the orders that the clients could not tell apart: no step comes before one that had ended when it began. A
//! stale read has no such order.

use std::collections::HashSet;

use anyhow::Result;

use super::spec::Step;
use super::tester::{Record, Run, Tester};

/// The most orders that are tried for a run.
const ORDERS: usize = 40;

/// Whether the step failed with an error that asks for a retry, in a transaction that overlaps one of another group.
pub(super) fn is_excused(steps: &[Step], records: &[Record], index: usize) -> bool {
    // Since when a step's session has had a snapshot or a lock without a break.
    let since = |index: usize| {
        let earlier = (0..index)
            .rev()
            .filter(|other| steps[*other].session == steps[index].session);
        let first = earlier.take_while(|other| records[*other].holds).last();
        records[first.unwrap_or(index)].start
    };
    let failed = &records[index];
    ["40001", "40P01"].contains(&failed.result.as_str())
        && records.iter().enumerate().any(|(other, record)| {
            record.server != failed.server && since(other) < failed.end && since(index) < record.end
        })
}

/// Each step takes effect at a moment between its start and its end: first all at their ends, then at their starts, then anywhere.
fn orders(records: &[Record]) -> impl Iterator<Item = Vec<usize>> {
    let (mut random, mut seen) = (fastrand::Rng::with_seed(0), HashSet::new());
    let order = move |attempt| {
        let mut order: Vec<usize> = (0..records.len()).collect();
        order.sort_by_cached_key(|index| {
            let (start, end) = (records[*index].start * 16, records[*index].end * 16);
            match if attempt < 2 { attempt } else { random.usize(..3) } {
                0 => end,
                1 => start,
                _ => random.usize(start..end),
            }
        });
        order
    };
    (0..100 * ORDERS)
        .map(order)
        .filter(move |order| seen.insert(order.clone()))
        .take(ORDERS)
}

/// None if the plain server gives the same. Otherwise the run's transcript, with what differs in the closest order.
pub(super) fn difference(plain: &mut Tester<'_>, steps: &[Step], run: &Run) -> Result<Option<String>> {
    let excused = |index: usize| is_excused(steps, &run.records, index);
    let replayed = |index: &usize| Step {
        session: steps[*index].session,
        sql: match (excused(*index), run.records[*index].in_block) {
            (false, _) => steps[*index].sql.clone(),
            (true, true) => "BEGIN; SELECT 1 / 0".to_owned(),
            (true, false) => "ROLLBACK".to_owned(),
        },
    };
    let mut transcripts = Vec::new();
    for order in orders(&run.records) {
        let replay = plain.run(&order.iter().map(replayed).collect::<Vec<_>>())?;
        let mut lines = Vec::new();
        for (index, wanted) in order.into_iter().zip(&replay.records) {
            let (step, found) = (&steps[index], &run.records[index]);
            lines.push(format!(
                "{}-{} session {} on n{}: {:.150} => {:.300} {}",
                found.start,
                found.end,
                step.session + 1,
                found.server + 1,
                step.sql.split_whitespace().collect::<Vec<_>>().join(" "),
                found.result,
                found.error.as_deref().unwrap_or_default()
            ));
            if found.result != wanted.result && !excused(index) {
                lines.push(format!("    but one server gives {:.300}", wanted.result));
            }
        }
        if run.tables.iter().any(|tables| *tables != replay.tables[0]) {
            lines.push(format!(
                "the tables are {:?}, but one server has {:?}",
                run.tables, replay.tables
            ));
        }
        if lines.len() == steps.len() {
            return Ok(None);
        }
        transcripts.push(lines);
    }
    Ok(transcripts
        .into_iter()
        .min_by_key(Vec::len)
        .map(|lines| lines.join("\n")))
}
