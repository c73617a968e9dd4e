//! `ha.sequence_slots` and `ha.sequence_kinds`, and what the server's catalogs say about a sequence.

use pg_ha_replication::interleave::{NO_STRIDE, Position, Series, Share, Slot, last_plausible};
use pgrx::pg_sys::Oid;
use serde::{Deserialize, Serialize};

use super::comment;
use crate::logical::catalog::extensions;
use crate::logical::catalog::membership::extension_relation;
use crate::node::identity;
use crate::node::release::has_catalog;
use crate::pg::error::SqlResult;
use crate::pg::run_as;
use crate::pg::spi::{Error, execute, look_up, read, read_one};
use crate::pg::{held_locks, sequence, server, systable};

/// False without a catalog, and while pg_upgrade has created the extension but not yet its tables.
pub(crate) fn is_installed() -> bool {
    has_catalog() && extension_relation(c"sequence_kinds").is_some()
}

/// A sequence's name, which is the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Name {
    pub(super) schema: String,
    pub(super) name: String,
}

impl std::fmt::Display for Name {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&pgrx::spi::quote_qualified_identifier(&self.schema, &self.name))
    }
}

/// A user's sequence that is not temporary.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Sequence {
    /// Meaningless on another node.
    oid: u32,
    pub(super) name: Name,
    pub(super) increment: i64,
    pub(super) start: i64,
    pub(super) min: i64,
    pub(super) max: i64,
    pub(super) cycles: bool,
    /// The size of its own type.
    pub(super) bytes: i16,
    /// Set if it is interleaved.
    pub(super) series: Option<Series>,
    /// The user has declared it local, or it belongs to a local extension.
    pub(super) stays_local: bool,
    pub(super) is_unlogged: bool,
    /// It was restored from the dump of an interleaved sequence with this step.
    #[serde(default)]
    dumped_step: Option<i64>,
}

/// An integer column whose default is drawn from a sequence.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Column {
    /// Quoted.
    pub(super) table: String,
    /// Quoted.
    pub(super) name: String,
    pub(super) bytes: i16,
    table_oid: u32,
}

fn select(condition: &str, arguments: &[pgrx::datum::DatumWithOid<'_>]) -> Result<Vec<Sequence>, Error> {
    let query = format!(
        "SELECT c.oid, n.nspname::text, c.relname::text, s.seqincrement, s.seqstart, s.seqmin, s.seqmax, s.seqcycle, \
                t.typlen, k.step, k.base, \
                k.kind = 'local', c.relpersistence = 'u' \
           FROM pg_sequence s JOIN pg_class c ON c.oid = s.seqrelid JOIN pg_namespace n ON n.oid = c.relnamespace \
           JOIN pg_type t ON t.oid = s.seqtypid LEFT JOIN ha.sequence_kinds k ON k.relation = c.oid \
          WHERE c.relpersistence <> 't' AND n.nspname <> 'ha' AND {condition} ORDER BY n.nspname, c.relname"
    );
    look_up(&query, arguments, |row| {
        let (oid, increment): (Oid, i64) = (row.get(1)?, row.get(4)?);
        Ok(Sequence {
            oid: oid.to_u32(),
            name: Name {
                schema: row.get(2)?,
                name: row.get(3)?,
            },
            increment,
            start: row.get(5)?,
            min: row.get(6)?,
            max: row.get(7)?,
            cycles: row.get(8)?,
            bytes: row.get(9)?,
            series: row
                .maybe(10)?
                .zip(row.maybe(11)?)
                .map(|(step, base)| Series { step, base }),
            stays_local: row.maybe(12)?.unwrap_or_else(|| is_of_local_extension(oid)),
            is_unlogged: row.get(13)?,
            dumped_step: comment::step(oid, increment),
        })
    })
}

fn is_of_local_extension(oid: Oid) -> bool {
    sequence::extension(oid).is_some_and(|name| extensions::is_local(&name))
}

pub(super) fn all() -> Result<Vec<Sequence>, Error> {
    select("true", &[])
}

pub(super) fn by_oid(oid: Oid) -> Result<Option<Sequence>, Error> {
    Ok(select("c.oid = $1", &[oid.into()])?.pop())
}

/// Much cheaper than [`by_oid`], for the `setval` of all other sequences.
pub(super) fn is_interleaved(oid: Oid) -> Result<bool, Error> {
    let query = "SELECT 1 FROM ha.sequence_kinds WHERE relation = $1 AND kind = 'interleaved'";
    Ok(is_installed() && read_one(query, &[oid.into()], |_| Ok(()))?.is_some())
}

/// Whether the groups follow each other's draws from a sequence: it is interleaved, or the cluster interleaves none and
/// it would be otherwise. Needs no privilege and no snapshot.
pub(super) fn is_followed(oid: Oid) -> bool {
    let tables = [c"sequence_kinds", c"sequence_kinds_pkey", c"sequence_slots"].map(extension_relation);
    let [Some(kinds), Some(index), Some(slots)] = tables else {
        return false;
    };
    if !server::has_extension() {
        return false;
    }
    let mut is_interleaved = None;
    systable::each_with(kinds, index, oid, |row| {
        is_interleaved = Some(row.bigint(c"step") != 0)
    });
    is_interleaved.unwrap_or_else(|| {
        let mut is_shared = false;
        systable::each(slots, |row| is_shared |= row.integer(c"stride") == NO_STRIDE);
        is_shared && !is_of_local_extension(oid)
    })
}

/// Whether any group has a slot. Needs no privilege and no snapshot.
pub(super) fn has_slots() -> bool {
    let table = extension_relation(c"sequence_slots").filter(|_| server::has_extension());
    table.is_some_and(|table| !systable::all(table, |_| ()).is_empty())
}

pub(super) fn by_name(name: &Name) -> Result<Option<Sequence>, Error> {
    let found = look_up(
        "SELECT oid FROM pg_class \
          WHERE relname = $2::name AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = $1::name)",
        &[name.schema.as_str().into(), name.name.as_str().into()],
        |row| row.get(1),
    )?;
    found.first().map_or(Ok(None), |oid| by_oid(*oid))
}

/// The sequences on which this transaction holds a lock of this mode.
pub(super) fn locked(mode: u32) -> Result<Vec<Sequence>, Error> {
    let oids = held_locks::relations(mode, |_| true);
    select("c.oid = ANY ($1)", &[oids.into()])
}

impl Sequence {
    pub(super) fn oid(&self) -> Oid {
        self.oid.into()
    }

    /// The bound towards which it counts.
    pub(super) fn end(&self) -> i64 {
        if self.increment > 0 { self.max } else { self.min }
    }

    /// Whether schema mode `automatic` interleaves it.
    pub(super) fn is_due(&self) -> bool {
        !self.cycles && !self.stays_local
    }

    /// The series that it gets when it is interleaved.
    pub(super) fn new_series(&self, stride: i32) -> Series {
        match self.dumped_step {
            Some(step) => Series::with_step(step, self.start),
            None => Series::of(self.increment, self.start, stride),
        }
    }

    /// None unless it is interleaved.
    pub(super) fn share(&self, slot: &Slot) -> Option<Share> {
        Share::new(self.series?, slot.slot, slot.stride)
    }

    pub(super) fn position(&self) -> Result<Position, Error> {
        let query = format!("SELECT last_value, is_called FROM {}", self.name);
        let position = read_one(&query, &[], columns!(Position: value, is_called))?;
        position.ok_or(Error::Null { column: 1 })
    }

    /// Moves it, or to the nearest bound.
    pub(super) fn set_position(&self, to: Position) {
        sequence::set(self.oid(), to.value.clamp(self.min, self.max), to.is_called);
    }

    pub(super) fn columns(&self) -> Result<Vec<Column>, Error> {
        self.find_columns(false)
    }

    /// With `only_keys`, those that a unique index begins with.
    fn find_columns(&self, only_keys: bool) -> Result<Vec<Column>, Error> {
        look_up(
            "SELECT c.relation::text, quote_ident(c.column_name), c.bytes, t.oid \
               FROM ha.sequence_columns c JOIN pg_class t ON t.oid = c.relation \
              WHERE c.sequence = $1::oid::regclass \
                AND (NOT $2 OR (SELECT true FROM pg_index i JOIN pg_attribute a ON (attrelid, attnum) = (indrelid, indkey[0]) \
                                 WHERE indrelid = t.oid AND attname = c.column_name AND indpred IS NULL AND indisvalid \
                                   AND indisunique LIMIT 1)) \
              ORDER BY 3, 1, 2",
            &[self.oid().into(), only_keys.into()],
            |row| {
                Ok(Column {
                    table: row.get(1)?,
                    name: row.get(2)?,
                    bytes: row.get(3)?,
                    table_oid: row.get::<Oid>(4)?.to_u32(),
                })
            },
        )
    }

    /// `from`, moved past all values that its columns hold.
    pub(super) fn past_all_rows(&self, from: Position) -> Result<Position, Error> {
        self.past_values(&self.columns()?, from, None, self.end())
    }

    /// `from`, moved past the values in its columns that are no placeholders; with `share`, past those of this share.
    pub(super) fn past_rows(&self, from: Position, share: Option<Share>) -> Result<Position, Error> {
        self.past_plausible(&self.columns()?, from, share, &[])
    }

    /// Like [`Self::past_rows`], for those of its columns that are keys. This scans no table.
    pub(super) fn past_keys(&self, from: Position, placeholders: &[i64]) -> Result<Position, Error> {
        self.past_plausible(&self.find_columns(true)?, from, None, placeholders)
    }

    /// Passes the values up to [`last_plausible`], for as long as that finds any. So only a wide gap stops it.
    fn past_plausible(
        &self,
        columns: &[Column],
        mut from: Position,
        share: Option<Share>,
        placeholders: &[i64],
    ) -> Result<Position, Error> {
        loop {
            let last = last_plausible(from.value, self.end_in(columns), placeholders);
            let to = self.past_values(columns, from, share, last)?;
            if to.value == from.value {
                return Ok(to);
            }
            from = to;
        }
    }

    /// The nearest and the furthest value beyond `from` in each of its columns that is a key. This scans no table.
    pub(super) fn keys_ahead(&self, from: Position) -> Result<Vec<i64>, Error> {
        let beyond = match (self.increment > 0, from.is_called) {
            (true, true) => ">",
            (true, false) => ">=",
            (false, true) => "<",
            (false, false) => "<=",
        };
        let mut keys = Vec::new();
        for column in self.find_columns(true)? {
            let Column { table, name, .. } = &column;
            let query = format!(
                "SELECT min({name})::bigint, max({name})::bigint FROM {table} WHERE {name} {beyond} $1"
            );
            let found = run_as::reading_all_rows(column.table_oid.into(), || {
                read_one(&query, &[from.value.into()], |row| {
                    Ok([row.maybe::<i64>(1)?, row.maybe(2)?])
                })
            })?;
            keys.extend(found.into_iter().flatten().flatten());
        }
        Ok(keys)
    }

    /// Its bounds, narrowed to what these columns can hold.
    pub(super) fn range_in(&self, columns: &[Column]) -> (i64, i64) {
        let bytes = columns
            .iter()
            .map(|column| column.bytes)
            .fold(self.bytes, i16::min);
        let largest = match bytes {
            2 => i16::MAX.into(),
            4 => i32::MAX.into(),
            _ => i64::MAX,
        };
        (self.min.max(-largest - 1), self.max.min(largest))
    }

    fn end_in(&self, columns: &[Column]) -> i64 {
        let (min, max) = self.range_in(columns);
        if self.increment > 0 { max } else { min }
    }

    /// `from`, moved past the values up to `last`.
    fn past_values(
        &self,
        columns: &[Column],
        from: Position,
        share: Option<Share>,
        last: i64,
    ) -> Result<Position, Error> {
        let (furthest, beyond, min, max) = if self.increment > 0 {
            ("max", ">=", self.min, last)
        } else {
            ("min", "<=", last, self.max)
        };
        // With a larger step, the application may use the values between two that it draws.
        let share = share.filter(|_| self.series.is_some_and(|series| series.step.unsigned_abs() == 1));
        let (offset, increment) = share.map_or((0, 1), |share| (share.offset, share.increment));
        let mut position = from;
        for Column {
            table,
            name,
            table_oid,
            ..
        } in columns
        {
            let query = format!(
                "SELECT {furthest}({name})::bigint FROM {table} \
                  WHERE {name} {beyond} $1 AND {name} BETWEEN $2 AND $3 AND ({name}::numeric - $4) % $5 = 0"
            );
            let arguments = [from.value, min, max, offset, increment].map(Into::into);
            let found = run_as::reading_all_rows((*table_oid).into(), || {
                read_one(&query, &arguments, |row| row.maybe(1))
            })?;
            if let Some(value) = found.flatten() {
                position = position.furthest(Position::after(value), self.increment);
            }
        }
        Ok(position)
    }

    /// Makes it a sequence that is neither interleaved nor declared local.
    pub(super) fn forget(&self) -> Result<(), Error> {
        server::invalidate_relation(self.oid());
        let sql = "DELETE FROM ha.sequence_kinds WHERE relation = $1::oid::regclass";
        execute(sql, &[self.oid().into()]).map(drop)
    }

    /// Records it as interleaved with this series, or as local.
    pub(super) fn record(&self, series: Option<Series>) -> Result<(), Error> {
        // Backends cache `is_followed`.
        server::invalidate_relation(self.oid());
        execute(
            "INSERT INTO ha.sequence_kinds (relation, kind, step, base) \
             VALUES ($1::oid::regclass, CASE WHEN $2 IS NULL THEN 'local' ELSE 'interleaved' END, $2, $3) \
             ON CONFLICT (relation) DO UPDATE SET kind = excluded.kind, step = excluded.step, base = excluded.base",
            &[
                self.oid().into(),
                series.map(|series| series.step).into(),
                series.map(|series| series.base).into(),
            ],
        )
        .map(drop)
    }
}

pub(super) fn slots() -> Result<Vec<Slot>, Error> {
    read(
        "SELECT slot, stride, group_uid::text FROM ha.sequence_slots ORDER BY 1",
        &[],
        columns!(Slot: slot, stride, group_uid),
    )
}

/// Keeps other sessions from changing slots or kinds until the transaction ends.
pub(super) fn lock_slots() -> Result<(), Error> {
    execute("LOCK TABLE ha.sequence_slots IN EXCLUSIVE MODE", &[]).map(drop)
}

pub(super) fn replace_slots(new: &[Slot]) -> Result<(), Error> {
    if slots()? == new {
        return Ok(());
    }
    // Backends cache `is_followed`.
    if let Some(table) = extension_relation(c"sequence_slots") {
        server::invalidate_relation(table);
    }
    execute("DELETE FROM ha.sequence_slots", &[])?;
    for slot in new {
        execute(
            "INSERT INTO ha.sequence_slots (slot, stride, group_uid) VALUES ($1, $2, $3::uuid)",
            &[
                slot.slot.into(),
                slot.stride.into(),
                slot.group_uid.as_str().into(),
            ],
        )?;
    }
    Ok(())
}

/// Id and uid of the node that created the local group, if this database is a node.
pub(super) fn local_group() -> SqlResult<Option<(i32, String)>> {
    let Some(identity) = identity::here()? else {
        return Ok(None);
    };
    Ok(read_one(
        "SELECT node_id, node_uid::text FROM ha.node_catalog WHERE node_id = $1",
        &[identity.group_id.into()],
        columns!(_, _),
    )?)
}

/// The local group's slot. A node that is joining has none yet.
pub(crate) fn own_slot() -> SqlResult<Option<Slot>> {
    let slots = slots()?;
    if slots.is_empty() {
        return Ok(None);
    }
    let group = local_group()?;
    Ok(group.and_then(|(_, uid)| slots.into_iter().find(|slot| slot.is_for(&uid))))
}
