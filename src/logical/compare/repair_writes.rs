//! The transactions of a repair on the node that loses, which is the target.
//!
//! The target writes only rows that are as the comparison saw them. Before it commits, the source is read once more after
//! a barrier. So every change that the repair does not know reaches the target later, and wins there.
//!
//! A row may need a unique value that another row still has, and that one may be in any batch. Such rows are postponed.
//! At the end one transaction deletes them all, and inserts them again.

use pg_ha_model::sql::quote_literal;

use super::cluster::Cluster;
use super::comparison::{BATCH_BYTES, BATCH_ROWS, Comparison, Difference, Row};
use super::repair_rows::{Change, Step, is_conflict};
use crate::pg::error::SqlResult;
use crate::pg::libpq::FirstValue;

/// What has become of a difference.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Written,
    /// One of its rows has changed since the comparison.
    Changed,
    /// The source's row conflicts with another row of the target.
    Conflicts,
}

/// A difference that [`Outcome::Conflicts`]. Its values are not kept, but read again.
pub(super) struct Postponed {
    pub(super) difference: Difference,
    bytes: usize,
}

impl Postponed {
    pub(super) fn new(mut difference: Difference, source: usize) -> Postponed {
        let values = difference.rows[source]
            .as_ref()
            .and_then(|row| row.values.as_ref());
        let bytes = values.map_or(0, String::len);
        for row in difference.rows.iter_mut().flatten() {
            (row.values, row.shown) = Default::default();
        }
        Postponed { difference, bytes }
    }
}

/// How a transaction on the target has ended.
enum Attempt {
    /// True for the rows that it has written.
    Committed(Vec<bool>),
    /// Rolled back, because rows changed on the source. True for those that did not.
    Outdated(Vec<bool>),
}

/// Writes the rows of one side of a comparison on the other. After an error the connection is closed, which rolls back.
pub(super) struct Writer<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) comparison: &'a Comparison,
    pub(super) source: usize,
}

impl Writer<'_> {
    pub(super) fn write(&mut self, differences: &[Difference]) -> SqlResult<Vec<Outcome>> {
        let source = self.source;
        let mut outcomes = vec![Outcome::Changed; differences.len()];
        let mut wanted: Vec<usize> = (0..differences.len()).collect();
        // Deletes go first, since they may free unique values.
        wanted.sort_by_key(|position| {
            let rows = &differences[*position].rows;
            (rows[source].is_some(), rows[1 - source].is_none())
        });
        let mut size = wanted.len();
        while !wanted.is_empty() {
            let batch: Vec<usize> = wanted.drain(..size.min(wanted.len())).collect();
            let rows: Vec<&Difference> = batch.iter().map(|position| &differences[*position]).collect();
            let again = match self.attempt(&rows) {
                Ok(Attempt::Committed(written)) => {
                    selected(&batch, &written).for_each(|position| outcomes[position] = Outcome::Written);
                    size = size.saturating_add(size / 2 + 1);
                    continue;
                }
                Ok(Attempt::Outdated(unchanged)) => {
                    // A shorter transaction meets fewer concurrent writes.
                    size = rows.len().div_ceil(4);
                    unchanged
                }
                Err(error) if !is_conflict(&error) => return Err(error),
                Err(error) => {
                    let fits = self.probe(&rows)?;
                    if !fits.contains(&false) {
                        return Err(error);
                    }
                    for (position, _) in batch.iter().zip(&fits).filter(|(_, fits)| !**fits) {
                        outcomes[*position] = Outcome::Conflicts;
                    }
                    fits
                }
            };
            wanted.splice(..0, selected(&batch, &again));
        }
        Ok(outcomes)
    }

    fn attempt(&mut self, rows: &[&Difference]) -> SqlResult<Attempt> {
        self.on_target("BEGIN")?;
        let flags = self.send(&self.changes(rows, Step::Write))?;
        self.end(&[rows], flags.chars().map(|flag| flag == 't').collect())
    }

    /// After an attempt has met a conflict: false for the rows that have one.
    fn probe(&mut self, rows: &[&Difference]) -> SqlResult<Vec<bool>> {
        self.on_target("ROLLBACK; BEGIN")?;
        let flags = self.send(&self.changes(rows, Step::Probe))?;
        self.on_target("ROLLBACK")?;
        let has_found = flags.contains('c');
        let is_delete = |row: &Difference| row.rows[self.source].is_none();
        let fits = |(row, flag): (&&Difference, char)| {
            if has_found {
                flag != 'c' || is_delete(row)
            } else {
                // The conflict has ended meanwhile.
                is_delete(row)
            }
        };
        Ok(rows.iter().zip(flags.chars()).map(fits).collect())
    }

    /// Writes the postponed rows in one transaction, and returns for each whether it did.
    pub(super) fn exchange(&mut self, postponed: &[Postponed]) -> SqlResult<Vec<bool>> {
        let mut written = vec![false; postponed.len()];
        let mut wanted: Vec<usize> = (0..postponed.len()).collect();
        while !wanted.is_empty() {
            // A row that has changed on the source frees its values by that change.
            self.cluster.barrier(&self.comparison.groups)?;
            let batches = in_batches(wanted.iter().map(|position| &postponed[*position]));
            let batches: Vec<&[&Difference]> = batches.iter().map(Vec::as_slice).collect();
            let attempt = self.attempt_exchange(&batches).map_err(|error| {
                if !is_conflict(&error) {
                    return error;
                }
                error.hint(
                    "The rows that win do not satisfy this constraint of the node that is repaired, or have changed \
                     meanwhile. Name a source, see ha.schema_diff(), or try again.",
                )
            });
            match attempt? {
                Attempt::Committed(flags) => {
                    selected(&wanted, &flags).for_each(|position| written[position] = true);
                    break;
                }
                Attempt::Outdated(unchanged) => wanted = selected(&wanted, &unchanged).collect(),
            }
        }
        Ok(written)
    }

    fn attempt_exchange(&mut self, batches: &[&[&Difference]]) -> SqlResult<Attempt> {
        let unchanged = self.unchanged(batches)?;
        if unchanged.contains(&false) {
            return Ok(Attempt::Outdated(unchanged));
        }
        self.on_target("BEGIN")?;
        let mut is_free = Vec::new();
        for rows in batches {
            let mut changes = self.changes(rows, Step::Vacate);
            changes.iter_mut().for_each(|change| change.values = None);
            let flags = self.send(&changes)?;
            let is_gone = |(change, flag): (&Change, char)| change.replaces.is_none() || flag == 't';
            is_free.extend(changes.iter().zip(flags.chars()).map(is_gone));
        }
        let (mut is_free, mut written) = (is_free.into_iter(), Vec::new());
        for rows in batches {
            let (mut changes, mut is_sent) = (Vec::new(), Vec::new());
            for (difference, now) in rows.iter().zip(self.read(rows)?) {
                // A row that has changed rolls the transaction back at its end.
                let is_wanted = is_free.next() == Some(true) && self.is_same(difference, now.as_ref());
                is_sent.push(is_wanted);
                changes.extend(is_wanted.then(|| change(difference, now.as_ref(), None, Step::Write)));
            }
            let flags = self.send(&changes)?;
            let mut flags = flags.chars();
            written.extend(
                is_sent
                    .into_iter()
                    .map(|is_sent| is_sent && flags.next() == Some('t')),
            );
        }
        self.end(batches, written)
    }

    /// Commits, unless a row has changed on the source.
    fn end(&mut self, batches: &[&[&Difference]], written: Vec<bool>) -> SqlResult<Attempt> {
        self.cluster.barrier(&[self.comparison.groups[self.source]])?;
        let unchanged = self.unchanged(batches)?;
        if unchanged.contains(&false) {
            self.on_target("ROLLBACK").map(|_| Attempt::Outdated(unchanged))
        } else {
            self.on_target("COMMIT").map(|_| Attempt::Committed(written))
        }
    }

    /// For each row, whether the source still has it as the comparison saw it.
    fn unchanged(&mut self, batches: &[&[&Difference]]) -> SqlResult<Vec<bool>> {
        let mut unchanged = Vec::new();
        for rows in batches {
            let now = self.read(rows)?;
            unchanged.extend(
                rows.iter()
                    .zip(now)
                    .map(|(row, now)| self.is_same(row, now.as_ref())),
            );
        }
        Ok(unchanged)
    }

    fn is_same(&self, difference: &Difference, now: Option<&Row>) -> bool {
        difference.rows[self.source].as_ref().map(|row| &row.sighting) == now.map(|row| &row.sighting)
    }

    fn read(&mut self, rows: &[&Difference]) -> SqlResult<Vec<Option<Row>>> {
        let keys: Vec<&str> = rows.iter().map(|difference| difference.key.as_str()).collect();
        self.comparison.read(self.cluster, self.source, &keys)
    }

    fn changes(&self, rows: &[&Difference], step: Step) -> Vec<Change> {
        let of = |row: &&Difference| {
            change(
                row,
                row.rows[self.source].as_ref(),
                row.rows[1 - self.source].as_ref(),
                step,
            )
        };
        rows.iter().map(of).collect()
    }

    /// Returns the answer of `ha.repair_rows`.
    fn send(&mut self, changes: &[Change]) -> SqlResult<String> {
        let table = quote_literal(&self.comparison.shapes[1 - self.source].name);
        let changes = quote_literal(&serde_json::to_string(changes).unwrap_or_default());
        self.on_target(&format!("SELECT ha.repair_rows({table}, {changes})"))
    }

    fn on_target(&mut self, sql: &str) -> SqlResult<String> {
        let answer = self.cluster.query(self.comparison.groups[1 - self.source], sql)?;
        Ok(answer.value().unwrap_or_default())
    }
}

fn change(difference: &Difference, winner: Option<&Row>, loser: Option<&Row>, step: Step) -> Change {
    Change {
        key: difference.key.clone(),
        replaces: loser.map(|row| row.sighting.writer.clone()),
        values: winner.and_then(|row| row.values.clone()),
        version: winner.and_then(|row| row.version),
        step,
    }
}

/// The positions whose flag is true.
fn selected<'a>(positions: &'a [usize], flags: &'a [bool]) -> impl Iterator<Item = usize> + 'a {
    let flagged = positions.iter().zip(flags);
    flagged.filter_map(|(position, flag)| flag.then_some(*position))
}

fn in_batches<'a>(rows: impl Iterator<Item = &'a Postponed>) -> Vec<Vec<&'a Difference>> {
    let (mut batches, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for row in rows {
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_ROWS && bytes < BATCH_BYTES => batch.push(&row.difference),
            _ => {
                batches.push(vec![&row.difference]);
                bytes = 0;
            }
        }
        bytes += row.bytes;
    }
    batches
}
