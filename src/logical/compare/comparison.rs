//! The comparison of one table on two groups: sums per bucket, then listings of the buckets that differ, then repeated
//! reads of the suspect rows.

use std::collections::{BTreeSet, VecDeque};

use pg_ha_replication::compare::{self, Finding, MAX_READS, RowHash, Sighting, Suspect};
use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::cluster::{Cluster, LOCAL};
use super::progress::Phase;
use super::read_rows::{Request, Scan};
use super::results::Outcome;
use super::shape::{Column, Shape};
use crate::guc;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::{FirstValue, Rows};

/// The most suspect rows, and bytes of them, that are read together.
pub(super) const BATCH_ROWS: usize = 5000;
pub(super) const BATCH_BYTES: usize = 8 << 20;
/// Begins the message of a refusal whose DETAIL names only objects.
pub(super) const REFUSAL: &str = "cannot compare table";
/// Each row has up to 1000 lines.
const FETCH: &str = "FETCH 5 FROM listing";

/// A row on one node. All texts are JSON.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) sighting: Sighting,
    pub(super) shown: String,
    shown_key: Option<String>,
    /// For a repair: the texts of its values, and its commit time and origin.
    pub(super) values: Option<String>,
    pub(super) version: Option<(i64, u16)>,
}

/// A key whose rows were not found equal.
pub(super) struct Difference {
    /// As [`Shape::read`] takes it.
    pub(super) key: String,
    pub(super) rows: [Option<Row>; 2],
    pub(super) is_confirmed: bool,
}

impl Difference {
    /// The column `kind` of `ha.table_diff`, with the first group as the local one.
    pub(super) fn kind(&self, comparison: &Comparison) -> &'static str {
        match &self.rows {
            _ if !self.is_confirmed => "undecided",
            [None, _] => "missing_local",
            [_, None] => "missing_remote",
            _ if !comparison.shapes[0].key.is_empty() => "differs",
            [Some(here), Some(there)] if here.sighting.content < there.sighting.content => "missing_local",
            _ => "missing_remote",
        }
    }

    pub(super) fn shown_key(&self) -> Option<String> {
        self.rows.iter().flatten().find_map(|row| row.shown_key.clone())
    }
}

/// A row of a listing.
struct Listed {
    hash: RowHash,
    key: String,
    bytes: usize,
}

/// The fetched part of a group's listing.
#[derive(Default)]
struct Listing {
    rows: VecDeque<Listed>,
    is_open: bool,
}

pub(super) struct Comparison {
    pub(super) groups: [usize; 2],
    pub(super) shapes: [Shape; 2],
    /// A column list leaves out some columns.
    pub(super) is_partial: bool,
    pub(super) for_repair: bool,
    /// There are no more differences. A repair gets one more batch then, which is empty.
    pub(super) is_at_end: bool,
    /// After this many reads, a row that keeps changing is undecided.
    pub(super) max_reads: u32,
    /// What it has found so far.
    pub(super) outcome: Outcome,
    listings: Option<[Listing; 2]>,
}

fn unreadable() -> Report {
    report!(
        ERRCODE_PROTOCOL_VIOLATION,
        "could not read a node's answer during the comparison"
    )
}

fn number<T: std::str::FromStr>(value: Option<Option<String>>) -> Option<T> {
    value??.parse().ok()
}

impl Comparison {
    /// Checks that both groups have the table, with the same columns and key.
    pub(super) fn prepare(cluster: &mut Cluster, table: &str, groups: [usize; 2]) -> SqlResult<Comparison> {
        let answers = cluster.query_both(groups, groups.map(|_| Request::Shape.query(table, 1)))?;
        Comparison::of_shapes(cluster, table, groups, answers.map(FirstValue::value))
    }

    /// Prepares a comparison from each group's answer to [`Request::Shape`].
    pub(super) fn of_shapes(
        cluster: &Cluster,
        table: &str,
        groups: [usize; 2],
        [one, other]: [Option<String>; 2],
    ) -> SqlResult<Comparison> {
        let refuse = |code, detail: String| {
            Report::new(code, format!("{REFUSAL} {table}"))
                .detail(detail)
                .hint("See ha.schema_diff(), and give the table the same definition on both nodes.")
        };
        let load = |group, json: Option<String>| {
            let missing = || format!("It does not exist on \"{}\".", cluster.name(group));
            Shape::parse(&json.ok_or_else(|| refuse(Code::ERRCODE_UNDEFINED_TABLE, missing()))?)
        };
        let mut shapes = [load(groups[0], one)?, load(groups[1], other)?];
        let all = shapes.iter().flat_map(|shape| &shape.columns);
        let unsent: BTreeSet<String> = all
            .filter(|column| !column.is_sent)
            .map(|column| column.name.clone())
            .collect();
        for shape in &mut shapes {
            shape.columns.retain(|column| !unsent.contains(&column.name));
        }
        let described = |column: &Column| {
            format!(
                "\"{}\" {}",
                column.name,
                pg_ha_model::sql::keywords::unquote(&column.r#type)
            )
        };
        let columns = shapes
            .each_ref()
            .map(|shape| shape.columns.iter().map(described).collect::<BTreeSet<_>>());
        for (side, group) in groups.into_iter().enumerate() {
            if let Some(column) = columns[side].difference(&columns[1 - side]).next() {
                let detail = format!("Only \"{}\" has the column {column}.", cluster.name(group));
                return Err(refuse(Code::ERRCODE_DATATYPE_MISMATCH, detail));
            }
        }
        if shapes[0].key_names() != shapes[1].key_names() {
            let detail = "Its primary key or replica identity is not the same on both nodes.".to_owned();
            return Err(refuse(Code::ERRCODE_INVALID_TABLE_DEFINITION, detail));
        }
        Ok(Comparison {
            groups,
            shapes,
            is_partial: !unsent.is_empty(),
            for_repair: false,
            is_at_end: false,
            max_reads: MAX_READS,
            outcome: Outcome::default(),
            listings: None,
        })
    }

    /// The table on the first group.
    pub(super) fn relation(&self) -> Oid {
        Oid::from(self.shapes[0].oid)
    }

    fn scan(&self, cluster: &Cluster, side: usize) -> Scan {
        let columns = self.shapes[0].columns.iter();
        Scan {
            columns: columns.map(|column| column.name.clone()).collect(),
            max_rate: guc::compare_max_rate(),
            progress: cluster.progress.index().filter(|_| self.groups[side] == LOCAL),
        }
    }

    /// Fails if the nodes are not meant to be equal. For a table that the user has not named.
    pub(super) fn reject_filtered(&self) -> SqlResult<()> {
        if !self.shapes.iter().any(|shape| shape.is_withheld) {
            return self.require_same_filters();
        }
        let message = format!("table {} is not compared", self.shapes[0].name);
        Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
            .detail("One of the nodes has it in no replication set, so its rows may be private.")
            .hint("To compare it anyway, pass its name to ha.table_diff()."))
    }

    pub(super) fn require_same_filters(&self) -> SqlResult<()> {
        let [one, other] = &self.shapes;
        let have_same_filters = !one.row_rules.is_empty() && one.row_rules == other.row_rules;
        if have_same_filters || !self.shapes.iter().any(|shape| shape.has_row_filter) {
            return Ok(());
        }
        let message = format!("{REFUSAL} {}", self.shapes[0].name);
        Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
            .detail("The nodes do not have the same row filter for it, so they are not meant to be equal.")
            .hint("Give it one rule with ha.table_set_residency(), or compare it with a query of your own."))
    }

    pub(super) fn sums_query(&self, cluster: &Cluster, side: usize) -> String {
        Request::Sums(self.scan(cluster, side)).query(&self.shapes[side].name, 1)
    }

    /// Finishes the comparison of a table whose sums are equal.
    pub(super) fn set_equal(&mut self) {
        self.listings = Some(Default::default());
    }

    /// Opens the listings of the buckets whose sums differ. Both nodes scan at the same time, so their snapshots differ by
    /// little more than the changes in flight, however long the scans take.
    fn open(&self, cluster: &mut Cluster) -> SqlResult<[Listing; 2]> {
        let local = self.groups.iter().position(|group| *group == LOCAL);
        let (relation, bytes) = local.map_or((0, 0), |side| (self.shapes[side].oid, self.shapes[side].bytes));
        let other = self.groups[usize::from(local != Some(1))];
        cluster.progress.set_table(relation, cluster.origin(other), bytes);
        cluster.progress.set_phase(Phase::Scanning);
        let queries = [0, 1].map(|side| self.sums_query(cluster, side));
        let sums = cluster.query_both(self.groups, queries)?;
        let [one, other] = sums.map(|answer| answer.value().unwrap_or_default());
        let buckets = compare::differing_buckets([&one, &other]).ok_or_else(unreadable)?;
        if buckets.is_empty() {
            return Ok(Default::default());
        }
        cluster.progress.set_phase(Phase::Listing);
        let queries = [0, 1].map(|side| {
            let query =
                Request::Listing(self.scan(cluster, side), buckets.clone()).query(&self.shapes[side].name, 1);
            // A held cursor keeps neither a snapshot nor a lock.
            format!("DECLARE listing NO SCROLL CURSOR WITH HOLD FOR {query}")
        });
        cluster.query_both(self.groups, queries)?;
        cluster.progress.set_phase(Phase::Confirming);
        Ok([(); 2].map(|()| Listing {
            rows: VecDeque::new(),
            is_open: true,
        }))
    }

    /// The next differences, possibly none. `None`: the comparison is finished.
    pub(super) fn next_batch(&mut self, cluster: &mut Cluster) -> SqlResult<Option<Vec<Difference>>> {
        let mut listings = match self.listings.take() {
            Some(listings) => listings,
            None => self.open(cluster)?,
        };
        let (mut keys, mut bytes, mut last_key_hash) = (BTreeSet::new(), 0, None);
        loop {
            for (listing, group) in listings.iter_mut().zip(self.groups) {
                listing.fill(cluster, group)?;
            }
            let next = listings
                .each_ref()
                .map(|listing| listing.rows.front().map(|row| row.hash));
            let Some((key_hash, _)) = next.into_iter().flatten().min() else {
                break;
            };
            // Both rows of a key belong to the same batch.
            if (keys.len() >= BATCH_ROWS || bytes >= BATCH_BYTES) && last_key_hash != Some(key_hash) {
                break;
            }
            last_key_hash = Some(key_hash);
            let advance = compare::advance(next);
            for (listing, _) in listings.iter_mut().zip(advance).filter(|(_, advances)| *advances) {
                if let Some(row) = listing.rows.pop_front().filter(|_| advance != [true; 2]) {
                    bytes += row.bytes;
                    keys.insert(row.key);
                }
            }
        }
        self.listings = Some(listings);
        if keys.is_empty() {
            let was_at_end = std::mem::replace(&mut self.is_at_end, true);
            return Ok((self.for_repair && !was_at_end).then(Vec::new));
        }
        let differences = self.confirm(cluster, keys)?;
        let confirmed = differences.iter().filter(|found| found.is_confirmed).count();
        cluster.progress.add_differences(confirmed as u64);
        self.outcome.differences += confirmed as u64;
        self.outcome.undecided += (differences.len() - confirmed) as u64;
        Ok(Some(differences))
    }

    /// Reads the suspect rows until each is equal, confirmed, or has used up its reads.
    fn confirm(&self, cluster: &mut Cluster, keys: BTreeSet<String>) -> SqlResult<Vec<Difference>> {
        let mut open: Vec<(String, Suspect)> =
            keys.into_iter().map(|key| (key, Suspect::default())).collect();
        let mut differences = Vec::new();
        for read in 1..=self.max_reads {
            if open.is_empty() {
                break;
            }
            // Without a key each read is a scan, so the first one waits for the changes in flight too.
            if read > 1 || self.shapes[0].key.is_empty() {
                cluster.barrier(&self.groups)?;
            }
            let keys: Vec<&str> = open.iter().map(|(key, _)| key.as_str()).collect();
            let queries = [0, 1].map(|side| self.read_query(cluster, side, &keys));
            let [here, there] = cluster.query_both(self.groups, queries)?;
            let (here, there) = (rows_by_key(here, keys.len())?, rows_by_key(there, keys.len())?);
            for (((key, mut suspect), here), there) in
                std::mem::take(&mut open).into_iter().zip(here).zip(there)
            {
                let rows = [here, there];
                match suspect.observe(
                    rows.each_ref()
                        .map(|row| row.as_ref().map(|row| row.sighting.clone())),
                ) {
                    Finding::Equal => {}
                    Finding::Open if read < self.max_reads => open.push((key, suspect)),
                    finding => differences.push(Difference {
                        key,
                        rows,
                        is_confirmed: finding == Finding::Confirmed,
                    }),
                }
            }
        }
        Ok(differences)
    }

    /// The row of each key on one side.
    pub(super) fn read(
        &self,
        cluster: &mut Cluster,
        side: usize,
        keys: &[&str],
    ) -> SqlResult<Vec<Option<Row>>> {
        let query = self.read_query(cluster, side, keys);
        rows_by_key(cluster.query(self.groups[side], &query)?, keys.len())
    }

    fn read_query(&self, cluster: &Cluster, side: usize, keys: &[&str]) -> String {
        let shape = &self.shapes[side];
        let request = Request::Read(
            self.scan(cluster, side),
            format!("[{}]", keys.join(",")),
            self.for_repair,
        );
        if self.for_repair {
            shape.with_versions(&request.call(&shape.name), cluster.origin(self.groups[side]))
        } else {
            request.query(&shape.name, 5)
        }
    }
}

/// The row of each of `count` keys, from the answer to a read.
fn rows_by_key(answer: Rows, count: usize) -> SqlResult<Vec<Option<Row>>> {
    let mut rows = vec![None; count];
    for found in answer {
        let mut values = found.into_iter();
        let position = number::<usize>(values.next()).and_then(|position| position.checked_sub(1));
        let mut parse = || {
            Some(Row {
                sighting: Sighting {
                    writer: values.next()??,
                    content: number(values.next())?,
                },
                shown: values.next()??,
                shown_key: values.next().flatten(),
                values: values.next().flatten(),
                version: number(values.next()).zip(number(values.next())),
            })
        };
        let row = parse().ok_or_else(unreadable)?;
        *position
            .and_then(|position| rows.get_mut(position))
            .ok_or_else(unreadable)? = Some(row);
    }
    Ok(rows)
}

impl Listing {
    /// Fetches more rows when none are left.
    fn fill(&mut self, cluster: &mut Cluster, group: usize) -> SqlResult<()> {
        if !self.rows.is_empty() || !self.is_open {
            return Ok(());
        }
        let parse = |line: &str| {
            let (key_hash, line) = line.split_once(' ')?;
            let (row_hash, line) = line.split_once(' ')?;
            let (bytes, key) = line.split_once(' ')?;
            Some(Listed {
                hash: (key_hash.parse().ok()?, row_hash.parse().ok()?),
                key: key.to_owned(),
                bytes: bytes.parse().ok()?,
            })
        };
        for lines in cluster.query(group, FETCH)?.into_iter().flatten().flatten() {
            for line in lines.split('\n') {
                self.rows.push_back(parse(line).ok_or_else(unreadable)?);
            }
        }
        if self.rows.is_empty() {
            self.is_open = false;
            cluster.query(group, "CLOSE listing")?;
        }
        Ok(())
    }
}
