//! The comparison of one table on two groups: sums per bucket, then listings of the buckets that differ, then repeated
//! reads of the suspect rows.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pg_ha_replication::compare::{self, Finding, MAX_READS, RowHash, Sighting, Suspect};
use pgrx::pg_sys::Oid;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::cluster::{Cluster, single_value};
use super::read_rows::Request;
use super::shape::{Column, Shape};
use crate::pg::error::{Report, SqlResult};

/// The most suspect rows, and bytes of them, that are read together.
const BATCH_ROWS: usize = 5000;
const BATCH_BYTES: usize = 8 << 20;
const FETCH: &str = "FETCH 10000 FROM listing";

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
    listings: Option<[Listing; 2]>,
}

fn unreadable() -> Report {
    Report::new(
        Code::ERRCODE_PROTOCOL_VIOLATION,
        "could not read a node's answer during the comparison",
    )
}

fn number<T: std::str::FromStr>(value: Option<Option<String>>) -> Option<T> {
    value??.parse().ok()
}

impl Comparison {
    /// Checks that both groups have the table, with the same columns and key.
    pub(super) fn prepare(cluster: &mut Cluster, table: &str, groups: [usize; 2]) -> SqlResult<Comparison> {
        let refuse = |code, detail: String| {
            Report::new(code, format!("cannot compare table {table}"))
                .detail(detail)
                .hint("See ha.schema_diff(), and give the table the same definition on both nodes.")
        };
        let mut load = |group| {
            let json = single_value(cluster.query(group, &Request::Shape.query(table, 1))?);
            let missing = || format!("It does not exist on \"{}\".", cluster.name(group));
            Shape::parse(&json.ok_or_else(|| refuse(Code::ERRCODE_UNDEFINED_TABLE, missing()))?)
        };
        let mut shapes = [load(groups[0])?, load(groups[1])?];
        let all = shapes.iter().flat_map(|shape| &shape.columns);
        let unsent: BTreeSet<String> = all
            .filter(|column| !column.is_sent)
            .map(|column| column.name.clone())
            .collect();
        for shape in &mut shapes {
            shape.columns.retain(|column| !unsent.contains(&column.name));
        }
        let described = |column: &Column| format!("\"{}\" {}", column.name, column.r#type);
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
            listings: None,
        })
    }

    /// The table on the first group.
    pub(super) fn relation(&self) -> Oid {
        Oid::from(self.shapes[0].oid)
    }

    fn columns(&self) -> Vec<String> {
        self.shapes[0]
            .columns
            .iter()
            .map(|column| column.name.clone())
            .collect()
    }

    pub(super) fn reject_filtered(&self) -> SqlResult<()> {
        if !self.shapes.iter().any(|shape| shape.has_row_filter) {
            return Ok(());
        }
        let message = format!("cannot compare table {}", self.shapes[0].name);
        Err(Report::new(Code::ERRCODE_FEATURE_NOT_SUPPORTED, message)
            .detail("It is replicated with a row filter, so the nodes are not meant to be equal.")
            .hint("Compare the filtered rows with a query of your own."))
    }

    /// Opens the listings of the buckets whose sums differ.
    fn open(&self, cluster: &mut Cluster) -> SqlResult<[Listing; 2]> {
        let mut sums = [BTreeMap::new(), BTreeMap::new()];
        for (side, sums) in sums.iter_mut().enumerate() {
            let query = Request::Sums(self.columns()).query(&self.shapes[side].name, 2);
            for row in cluster.query(self.groups[side], &query)? {
                let mut values = row.into_iter();
                sums.insert(
                    number::<u32>(values.next()).ok_or_else(unreadable)?,
                    values.next(),
                );
            }
        }
        let all = sums.iter().flat_map(BTreeMap::keys);
        let differing: BTreeSet<&u32> = all
            .filter(|bucket| sums[0].get(*bucket) != sums[1].get(*bucket))
            .collect();
        let buckets: Vec<u32> = differing.into_iter().copied().collect();
        let mut listings: [Listing; 2] = Default::default();
        for (side, listing) in listings.iter_mut().enumerate().filter(|_| !buckets.is_empty()) {
            // A held cursor keeps neither a snapshot nor a lock.
            let query = Request::Listing(self.columns(), buckets.clone()).query(&self.shapes[side].name, 4);
            cluster.query(
                self.groups[side],
                &format!("DECLARE listing NO SCROLL CURSOR WITH HOLD FOR {query}"),
            )?;
            listing.is_open = true;
        }
        Ok(listings)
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
            return Ok(None);
        }
        self.confirm(cluster, keys).map(Some)
    }

    /// Reads the suspect rows until each is equal, confirmed, or has used up its reads.
    fn confirm(&self, cluster: &mut Cluster, keys: BTreeSet<String>) -> SqlResult<Vec<Difference>> {
        let mut open: Vec<(String, Suspect)> =
            keys.into_iter().map(|key| (key, Suspect::default())).collect();
        let mut differences = Vec::new();
        for read in 1..=MAX_READS {
            if open.is_empty() {
                break;
            }
            let has_barrier = read == 1 || cluster.barrier(&self.groups)?;
            let keys: Vec<&str> = open.iter().map(|(key, _)| key.as_str()).collect();
            let (here, there) = (self.read(cluster, 0, &keys)?, self.read(cluster, 1, &keys)?);
            for (((key, mut suspect), here), there) in
                std::mem::take(&mut open).into_iter().zip(here).zip(there)
            {
                let rows = [here, there];
                match suspect.observe(
                    rows.each_ref()
                        .map(|row| row.as_ref().map(|row| row.sighting.clone())),
                ) {
                    Finding::Equal => {}
                    Finding::Open if has_barrier && read < MAX_READS => open.push((key, suspect)),
                    finding => differences.push(Difference {
                        key,
                        rows,
                        is_confirmed: has_barrier && finding == Finding::Confirmed,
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
        let group = self.groups[side];
        let shape = &self.shapes[side];
        let request = Request::Read(self.columns(), format!("[{}]", keys.join(",")), self.for_repair);
        let query = match self.for_repair {
            true => shape.with_versions(&request.call(&shape.name), cluster.origin(group)),
            false => request.query(&shape.name, 5),
        };
        let mut rows = vec![None; keys.len()];
        for found in cluster.query(group, &query)? {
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
}

impl Listing {
    /// Fetches more rows when none are left.
    fn fill(&mut self, cluster: &mut Cluster, group: usize) -> SqlResult<()> {
        if !self.rows.is_empty() || !self.is_open {
            return Ok(());
        }
        for row in cluster.query(group, FETCH)? {
            let mut values = row.into_iter();
            let mut parse = || {
                Some(Listed {
                    hash: (number(values.next())?, number(values.next())?),
                    key: values.next()??,
                    bytes: number(values.next())?,
                })
            };
            self.rows.push_back(parse().ok_or_else(unreadable)?);
        }
        if self.rows.is_empty() {
            self.is_open = false;
            cluster.query(group, "CLOSE listing")?;
        }
        Ok(())
    }
}
