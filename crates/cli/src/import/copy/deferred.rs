//! Deferred indexes and constraints: those that are built after their tables have their rows, several at a time.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::schema;
use crate::cluster::connection::Connection;
use crate::import::entries::{Dump, Entry, Object};
use crate::import::record::{CopyState, Deferred, LateStatement};
use crate::import::source::tables::Relation;
use crate::import::{group, jobs, sql};
use crate::terminal::error::Result;

const FOREIGN_KEY_VIOLATION: &str = "23503";
/// How often a build may lose a deadlock, with the subscription or with another build.
const ATTEMPTS: usize = 10;

/// In a table up to this size, an index costs less row by row than to drop and build it.
const SMALL_TABLE: i64 = 256 << 10;

/// A row of `deferrable.sql`.
#[derive(Deserialize)]
pub(crate) struct Deferrable {
    pub(crate) object: Object,
    name: String,
    owner: String,
    /// Its index, quoted as in a dump.
    index: Option<String>,
    /// The OID of the topmost index of its partitioned table, or its own. A foreign key has none.
    pub(crate) root: Option<u32>,
    key_of: Option<u32>,
    /// The table, if this is an index of its own that evaluates no expression, which could read other tables.
    plain_on: Option<String>,
    /// Whether it is a foreign key from a table that a replicated TRUNCATE does not include.
    pub(crate) blocks_truncate: bool,
    /// Only a root and a foreign key have one.
    pub(crate) removal: Option<String>,
}

/// With `keeps_keys`, changes will arrive, and only the keys of the tables in `late_keys` are candidates.
pub(crate) fn candidates(
    connection: &Connection,
    keeps_keys: bool,
    late_keys: &[String],
) -> Result<Vec<Deferrable>> {
    sql::rows(
        connection,
        include_str!("deferrable.sql"),
        &[&keeps_keys.to_string(), &sql::json(late_keys)],
    )
}

/// Removes the candidates that can as well stay, given the source's relations.
pub(crate) fn keep_worthwhile(candidates: &mut Vec<Deferrable>, relations: &[Relation]) {
    let small: BTreeSet<&String> = relations
        .iter()
        .filter(|table| table.size.is_some_and(|size| size <= SMALL_TABLE))
        .map(|table| &table.name)
        .collect();
    candidates.retain(|candidate| {
        !candidate
            .plain_on
            .as_ref()
            .is_some_and(|table| small.contains(table))
    });
}

/// The entries of these objects in a verbose dump, and those that add to them, each with its digest.
pub(crate) fn entries(dump: &Dump, chosen: &[Deferrable]) -> Vec<(u64, Deferred)> {
    let indexes: BTreeSet<&String> = chosen.iter().flat_map(|it| &it.index).collect();
    let chosen: BTreeMap<Object, &Deferrable> = chosen.iter().map(|it| (it.object, it)).collect();
    let mut numbers = BTreeSet::new();
    let mut found = Vec::new();
    for entry in &dump.entries {
        let own = entry.object.and_then(|object| chosen.get(&object));
        let is_addition =
            entry.object.is_none() && entry.dependencies.iter().any(|number| numbers.contains(number));
        let is_attachment = entry.attached().is_some_and(|index| indexes.contains(&index));
        if own.is_some() || is_addition || is_attachment {
            numbers.insert(entry.number);
            found.push((entry.digest(), Deferred::new(entry, own.copied())));
        }
    }
    found
}

impl Deferred {
    fn new(entry: &Entry, object: Option<&Deferrable>) -> Deferred {
        Deferred {
            name: object.map(|object| object.name.clone()),
            key_of: object.and_then(|object| object.key_of),
            statement: LateStatement {
                text: schema::adapt(&entry.statements().join("\n")),
                owner: object.map(|object| object.owner.clone()),
            },
        }
    }
}

/// Drops these objects of a copy until [`build`]. `dump` is its verbose dump. In a transaction, which must also save `copy`.
pub(crate) fn defer(
    here: &Connection,
    dump: &Dump,
    chosen: &[Deferrable],
    copy: &mut CopyState,
) -> Result<()> {
    for object in chosen {
        if let Some(removal) = &object.removal {
            group::as_restore(here, removal, Some(&object.owner))?;
        }
    }
    copy.deferred
        .extend(entries(dump, chosen).into_iter().map(|(_, deferred)| deferred));
    Ok(())
}

/// Builds what is deferred. Unless the rows are `complete`, a foreign key that they violate stays deferred: its other table
/// may be one that the cut-over copies. `here` has the copy's lock.
pub(crate) fn build(here: &Connection, complete: bool) -> Result<()> {
    let Some(mut copy) = CopyState::load(here)?.filter(|copy| !copy.deferred.is_empty()) else {
        return Ok(());
    };
    let present = existing(here)?;
    let missing: Vec<&Deferred> = copy
        .deferred
        .iter()
        .filter(|it| it.name.as_ref().is_some_and(|name| !present.contains(name)))
        .collect();
    let mut workers = Vec::new();
    for _ in 0..jobs::workers(missing.len()) {
        workers.push(connect_worker(here)?);
    }
    jobs::run("indexes", &mut workers, &missing, |worker, deferred| {
        match run(worker, &deferred.statement) {
            Err(error) if !complete && error.sqlstate() == FOREIGN_KEY_VIOLATION => Ok(()),
            Err(error) if error.sqlstate() == FOREIGN_KEY_VIOLATION => Err(error
                .hint("The source's rows violate it too. Correct them there, or make the key NOT VALID.")),
            outcome => outcome.map_err(|error| error.within(deferred.name.as_deref().unwrap_or_default())),
        }
    })?;
    if !complete && count(here, &copy)? > 0 {
        return Ok(());
    }
    for addition in std::mem::take(&mut copy.deferred)
        .iter()
        .filter(|it| it.name.is_none())
    {
        run(here, &addition.statement)?;
    }
    copy.save(here)
}

/// Another session in the copy, for building indexes.
pub(crate) fn connect_worker(here: &Connection) -> Result<Connection> {
    let worker = group::connect(here, &here.database())?;
    let memory = "SELECT set_config(name, '256MB', false) FROM pg_settings WHERE name = 'maintenance_work_mem' AND source = 'default'";
    worker.execute(memory, &[]).map(|()| worker)
}

/// How many indexes and constraints are still to be built.
pub(crate) fn count(here: &Connection, copy: &CopyState) -> Result<usize> {
    let present = existing(here)?;
    Ok(copy
        .deferred
        .iter()
        .filter_map(|it| it.name.as_ref())
        .filter(|name| !present.contains(*name))
        .count())
}

fn existing(here: &Connection) -> Result<BTreeSet<String>> {
    let query = "SELECT (pg_identify_object(tableoid, oid, 0)).identity FROM pg_class WHERE relkind IN ('i', 'I') AND oid >= 16384 \
                 UNION ALL SELECT (pg_identify_object(tableoid, oid, 0)).identity FROM pg_constraint WHERE conrelid >= 16384";
    Ok(here.column(query, &[])?.into_iter().collect())
}

fn run(here: &Connection, statement: &LateStatement) -> Result<()> {
    let mut attempts = 1;
    loop {
        match group::as_restore(here, &statement.text, statement.owner.as_deref()) {
            Err(error) if error.sqlstate() == sql::DEADLOCK && attempts < ATTEMPTS => attempts += 1,
            outcome => return outcome,
        }
    }
}
