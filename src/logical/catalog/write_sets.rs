//! `ha.write_sets` and `ha.table_consistency`: which tables are strict, and in which write set.

use std::cell::RefCell;
use std::rc::Rc;

use pg_ha_replication::consistency::token::{GroupId, Token};
use pgrx::pg_sys::Oid;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use super::ddl_log::TableName;
use super::membership::{self, extension_relation};
use super::residency;
use crate::pg::error::{Report, SqlResult};
use crate::pg::lock::NamedLock;
use crate::pg::process_cell::ProcessCell;
use crate::pg::spi::{execute, read};
use crate::pg::{inval, redirect, server, session, systable, xact};
use crate::shmem::tokens::{self, MAX_WRITE_SETS};
use crate::shmem::{self};

/// The write set of a strict database's tables.
pub(crate) const DEFAULT: &str = "default";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WriteSet {
    /// The number of the DDL that created it, and so the same on all groups.
    pub(crate) id: i64,
    pub(crate) slot: usize,
    pub(crate) name: String,
    /// It has every table that has no level of its own.
    covers_database: bool,
    /// It does so under the level synchronous.
    is_synchronous: bool,
}

impl WriteSet {
    pub(crate) fn covers_database(&self) -> bool {
        self.covers_database
    }

    pub(crate) fn lock(&self) -> NamedLock {
        lock_of(self.slot)
    }
}

/// Writers share it, and the token worker takes it to hand the token over.
pub(crate) fn lock_of(slot: usize) -> NamedLock {
    NamedLock {
        kind: 4,
        key: slot as u32,
    }
}

/// A change of consistency, as the DDL log has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Change {
    /// None: the database.
    pub(crate) table: Option<TableName>,
    /// None: eventual.
    pub(crate) write_set: Option<String>,
    /// The first holder, if the write set is new.
    pub(crate) holder: GroupId,
    /// The database gets the level synchronous.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_synchronous: bool,
}

#[derive(Default)]
struct Cache {
    generation: Option<u64>,
    sets: Rc<[Rc<WriteSet>]>,
    tables: FxHashMap<Oid, Option<Rc<WriteSet>>>,
}

/// The id of the first change in this transaction. Shared memory knows nothing of it yet.
static CHANGED_FROM: ProcessCell<Option<i64>> = ProcessCell::new(None);

thread_local! {
    // No catalog is read while it is borrowed.
    static CACHE: RefCell<Cache> = RefCell::default();
}

/// False if there is no write set for certain. Raises nothing.
#[inline]
pub(crate) fn may_exist() -> bool {
    !tokens::are_absent() || CHANGED_FROM.get().is_some()
}

/// What to do about a group that has a token, or the last writes under one, and does not come back.
pub(crate) fn part_hint(group: &str) -> String {
    let group = group.replace('\'', "''");
    format!(
        "Only if it is gone for good, run SELECT ha.node_part('{group}', force => true) in each database, or pg_ha part."
    )
}

/// What to do about a group that waits for [`pg_ha_model::marker::FIRST_CONTACT`].
pub(crate) const CONTACT_HINT: &str = "Restore the link. Only if the other groups have not removed this one, release it \
                                       with SELECT ha.node_accept_writes().";

/// The error of a statement that waits for [`pg_ha_model::marker::FIRST_CONTACT`].
pub(crate) fn awaits_contact(message: String) -> Report {
    report!(ERRCODE_LOCK_NOT_AVAILABLE, message)
        .detail("This group has restarted, and has not heard from the others since. They may have removed it, and given its token to another.")
        .hint(CONTACT_HINT)
}

/// Whether this transaction has created a write set, so that no other can use it.
pub(crate) fn is_new(set: &WriteSet) -> bool {
    CHANGED_FROM.get().is_some_and(|first| set.id >= first)
}

/// The write sets as last committed. In a transaction; needs no privilege and no snapshot.
///
/// A commit is visible a moment before its invalidations are sent. A process that has learned of a change in another way
/// than by waiting for a table's lock must therefore use this, and not [`all`].
pub(crate) fn latest() -> Vec<WriteSet> {
    let Some(table) = extension_relation(c"write_sets").filter(|_| server::has_extension()) else {
        return Vec::new();
    };
    systable::all(table, |row| WriteSet {
        id: row.bigint(c"write_set_id"),
        slot: row.integer(c"slot") as usize,
        name: row.name(c"write_set"),
        covers_database: row.boolean(c"covers_database"),
        is_synchronous: row.boolean(c"is_synchronous"),
    })
}

/// The write sets, from a cache of [`latest`].
pub(crate) fn all() -> Rc<[Rc<WriteSet>]> {
    inval::register();
    let generation = Some(inval::generation());
    if CACHE.with_borrow(|cache| cache.generation != generation) {
        let sets = latest().into_iter().map(Rc::new).collect();
        CACHE.set(Cache {
            generation,
            sets,
            tables: FxHashMap::default(),
        });
    }
    CACHE.with_borrow(|cache| Rc::clone(&cache.sets))
}

pub(crate) fn by_id(id: i64) -> Option<WriteSet> {
    latest().into_iter().find(|set| set.id == id)
}

pub(crate) fn is_database_strict() -> bool {
    may_exist() && all().iter().any(|set| set.covers_database)
}

pub(crate) fn is_database_synchronous() -> bool {
    may_exist() && all().iter().any(|set| set.covers_database && set.is_synchronous)
}

/// The database's level, as `ha.set_consistency` names it.
pub(crate) fn database_level() -> &'static str {
    match (is_database_synchronous(), is_database_strict()) {
        (true, _) => "synchronous",
        (false, true) => "strict",
        (false, false) => "eventual",
    }
}

fn set_synchronous(is_synchronous: bool) -> SqlResult<()> {
    let sql = "UPDATE ha.write_sets SET is_synchronous = NOT is_synchronous WHERE is_synchronous <> (covers_database AND $1)";
    execute(sql, &[is_synchronous.into()])?;
    Ok(())
}

/// Whether the database or one of its tables is strict. A write set outlasts its dropped tables. Needs a superuser.
pub(crate) fn are_in_use() -> SqlResult<bool> {
    let any = "SELECT FROM ha.table_consistency WHERE write_set_id IS NOT NULL LIMIT 1";
    Ok(is_database_strict() || !all().is_empty() && !read(any, &[], |_| Ok(()))?.is_empty())
}

/// The table through which large objects are replicated. It is strict in a synchronous database.
pub(crate) fn large_objects() -> Option<Oid> {
    extension_relation(c"large_object_chunks").filter(|_| server::has_extension())
}

/// The write set of a strict table. A partition has that of its root.
pub(crate) fn of(table: Oid) -> Option<Rc<WriteSet>> {
    let sets = all();
    if sets.is_empty() {
        return None;
    }
    if let Some(known) = CACHE.with_borrow(|cache| cache.tables.get(&table).cloned()) {
        return known;
    }
    let find = || {
        membership::of(table)?;
        if Some(table) == large_objects() {
            return sets
                .iter()
                .find(|set| set.covers_database && set.is_synchronous)
                .cloned();
        }
        // No other group writes the rows of a local table.
        if residency::has_rules()
            && residency::summary(systable::partition_root(table), residency::by_rule) == "local"
        {
            return None;
        }
        let (levels, index) = (
            extension_relation(c"table_consistency")?,
            extension_relation(c"table_consistency_pkey")?,
        );
        // No write set has the id 0, which stands for a null.
        let mut own = None;
        systable::each_with(levels, index, systable::partition_root(table), |row| {
            own = Some(row.bigint(c"write_set_id"))
        });
        sets.iter()
            .find(|set| own.map_or(set.covers_database, |id| id == set.id))
            .cloned()
    };
    let found = find();
    CACHE.with_borrow_mut(|cache| cache.tables.insert(table, found.clone()));
    found
}

/// Carries out a change, on its origin and on the other groups. `id`: the number of its DDL. Needs a superuser.
pub(crate) fn apply(change: &Change, id: i64) -> SqlResult<()> {
    let name = change.write_set.as_deref();
    match &change.table {
        Some((schema, table)) => {
            let table = session::find_relation(schema, table);
            execute(
                "DELETE FROM ha.table_consistency WHERE relation = $1",
                &[table.into()],
            )?;
        }
        None => drop(execute(
            "UPDATE ha.write_sets SET covers_database = false WHERE covers_database",
            &[],
        )?),
    }
    execute(
        "DELETE FROM ha.write_sets s WHERE NOT covers_database AND write_set::text IS DISTINCT FROM $1 \
            AND NOT EXISTS (SELECT FROM ha.table_consistency t WHERE t.write_set_id = s.write_set_id)",
        &[name.into()],
    )?;
    if let Some(name) = name {
        create(id, name, Token::new(change.holder))?;
    }
    match &change.table {
        Some((schema, table)) => execute(
            "INSERT INTO ha.table_consistency \
             SELECT $1, (SELECT write_set_id FROM ha.write_sets WHERE write_set::text = $2) WHERE $1 IS NOT NULL",
            &[session::find_relation(schema, table).into(), name.into()],
        )?,
        None => execute(
            "UPDATE ha.write_sets SET covers_database = true WHERE write_set::text = $1",
            &[name.into()],
        )?,
    };
    if change.table.is_none() {
        set_synchronous(change.is_synchronous)?;
        super::choices::note_level()?;
    }
    if CHANGED_FROM.get().is_none() {
        CHANGED_FROM.set(Some(id));
        xact::after_commit(|| CHANGED_FROM.set(None));
        xact::on_abort(|| CHANGED_FROM.set(None));
    }
    announce();
    Ok(())
}

/// Makes all tables eventual, on this node alone.
pub(crate) fn delete_all() -> SqlResult<()> {
    // Nobody has chosen `eventual` by that.
    if are_in_use()? {
        super::choices::change(|choices| choices.has_level = false)?;
    }
    execute("DELETE FROM ha.table_consistency; DELETE FROM ha.write_sets", &[])?;
    announce();
    Ok(())
}

/// Adds a write set, unless one has that name.
fn create(id: i64, name: &str, token: Token) -> SqlResult<()> {
    let known = read(
        "SELECT write_set::text, slot FROM ha.write_sets",
        &[],
        columns!(String, i32),
    )?;
    if known.iter().any(|(other, _)| other == name) {
        return Ok(());
    }
    let Some(slot) = (0..MAX_WRITE_SETS as i32).find(|slot| known.iter().all(|(_, taken)| taken != slot))
    else {
        return Err(report!(
            ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "cannot create write set \"{name}\""
        )
        .detail(format!(
            "A database can have at most {MAX_WRITE_SETS} write sets."
        ))
        .hint("Use one of those in ha.status_write_sets."));
    };
    execute(
        "INSERT INTO ha.write_sets (write_set_id, write_set, slot, token_number, holder, giver) VALUES ($1, $2::text::name, $3, $4, $5, $6)",
        &[
            id.into(),
            name.into(),
            slot.into(),
            token.number.into(),
            token.holder.into(),
            token.giver.into(),
        ],
    )?;
    Ok(())
}

/// Makes all processes read the write sets again.
fn announce() {
    extension_relation(c"write_sets").inspect(|table| server::invalidate_relation(*table));
    redirect::reset_all_plans();
    session::next_command();
    xact::after_commit(shmem::catalog_changed);
    xact::after_commit(tokens::note_move);
}

/// The write sets and their tables, as a joining group receives them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) sets: Vec<StoredSet>,
    /// Each with the id of its write set; None: eventual.
    tables: Vec<(TableName, Option<i64>)>,
    #[serde(default)]
    is_synchronous: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredSet {
    pub(crate) id: i64,
    pub(crate) name: String,
    covers_database: bool,
    pub(crate) token: Token,
}

/// Waits for a handover that is being committed.
pub(crate) fn state() -> SqlResult<State> {
    let sql = "SELECT write_set_id, write_set::text, covers_database, token_number, holder, giver FROM ha.write_sets ORDER BY 1 FOR SHARE";
    let sets = crate::pg::spi::write(sql, &[], |row| {
        let token = Token {
            number: row.get(4)?,
            holder: row.get(5)?,
            giver: row.get(6)?,
        };
        Ok(StoredSet {
            id: row.get(1)?,
            name: row.get(2)?,
            covers_database: row.get(3)?,
            token,
        })
    })?;
    let tables = read(
        "SELECT n.nspname::text, c.relname::text, t.write_set_id FROM ha.table_consistency t \
           JOIN pg_class c ON c.oid = t.relation JOIN pg_namespace n ON n.oid = c.relnamespace",
        &[],
        |row| Ok(((row.get(1)?, row.get(2)?), row.maybe(3)?)),
    )?;
    let is_synchronous = latest().iter().any(|set| set.is_synchronous);
    Ok(State {
        sets,
        tables,
        is_synchronous,
    })
}

/// Takes another group's state. A token that is newer here stays.
pub(crate) fn adopt(state: &State) -> SqlResult<()> {
    for set in &state.sets {
        create(set.id, &set.name, set.token)?;
        execute(
            "UPDATE ha.write_sets SET covers_database = $2 WHERE write_set_id = $1",
            &[set.id.into(), set.covers_database.into()],
        )?;
        super::tokens::store(set.id, set.token, None)?;
    }
    set_synchronous(state.is_synchronous)?;
    execute("DELETE FROM ha.table_consistency", &[])?;
    for ((schema, name), set) in &state.tables {
        let sql = "INSERT INTO ha.table_consistency SELECT $1, $2 WHERE $1 IS NOT NULL";
        execute(sql, &[session::find_relation(schema, name).into(), (*set).into()])?;
    }
    announce();
    Ok(())
}
