//! Referential actions on private rows. The origin of a change has run them on the rows that it has, and sends the results.
//! Rows that only this group has are left to the applier.
//!
//! The change has committed, so nothing here can refuse it. Where a foreign key would, the rows stay and are reported.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;

use pg_ha_model::sql::quote_literal;
use pg_ha_replication::apply::quarantine::{self, ErrorClass};
use pg_ha_replication::conflict::ChangeKind;
use pgrx::pg_sys::{self, Oid};
use pgrx::spi::quote_identifier;

use super::applying::Applying;
use crate::logical::catalog::residency;
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, SqlResult, or_raise, sqlstate_text};
use crate::pg::run_as::Operation;
use crate::pg::{bgworker, compat, datum, inval, relation, search_path, spi, subxact, systable, xact};

/// A foreign key of a table or partition that has private rows.
#[derive(Clone)]
struct Referrer {
    table: Oid,
    name: String,
    /// As in `pg_constraint`.
    on_delete: String,
    on_update: String,
    is_deferrable: bool,
    referenced: Vec<String>,
    columns: Vec<String>,
    /// The columns that ON DELETE SET NULL or SET DEFAULT sets.
    cleared: Vec<String>,
    /// For each column: the type of the referenced value, and the SQL that follows that value in a comparison.
    types: Vec<String>,
    comparisons: Vec<String>,
    /// The SQL condition of the table's shared rows.
    shared: String,
}

/// The texts of a row's referenced columns, without those that are null.
type Values = BTreeMap<String, String>;

/// What has become of a referenced row.
pub(super) enum Fate<Row> {
    Deleted,
    Updated(Row),
    /// It is gone, but may live on under another key.
    Unknown,
}

impl Fate<()> {
    /// The fate of a row which this kind of change removes.
    pub(super) fn after(kind: ChangeKind) -> Self {
        if kind == ChangeKind::Delete {
            Fate::Deleted
        } else {
            Fate::Unknown
        }
    }
}

struct Event {
    table: Oid,
    old: Values,
    fate: Fate<Values>,
}

thread_local! {
    static KNOWN: RefCell<HashMap<Oid, Rc<[Referrer]>>> = RefCell::default();
    static GENERATION: Cell<u64> = const { Cell::new(0) };
    /// The events whose actions are due, with their subtransactions, which may have been rolled back.
    static PENDING: RefCell<Vec<(pg_sys::TransactionId, Event)>> = const { RefCell::new(Vec::new()) };
    /// A transaction, and the foreign keys that it has reported.
    static REPORTED: RefCell<(u32, Vec<(Oid, String)>)> = const { RefCell::new((0, Vec::new())) };
}

/// Whether a foreign key references a table.
///
/// # Safety
/// `triggers` is null, or those of an open table.
pub(super) unsafe fn exist(triggers: *const pg_sys::TriggerDesc) -> bool {
    // SAFETY: the caller's promise; the array has that many triggers.
    let all = unsafe {
        triggers
            .as_ref()
            .map(|all| std::slice::from_raw_parts(all.triggers, all.numtriggers as usize))
    };
    all.into_iter().flatten().any(|it| {
        it.tgconstrrelid != pg_sys::InvalidOid && it.tgtype as u32 & pg_sys::TRIGGER_TYPE_DELETE != 0
    })
}

fn referrers(table: Oid) -> SqlResult<Rc<[Referrer]>> {
    if GENERATION.replace(inval::generation()) != inval::generation() {
        KNOWN.with_borrow_mut(HashMap::clear);
    }
    if let Some(known) = KNOWN.with_borrow(|known| known.get(&table).cloned()) {
        return Ok(known);
    }
    let keys = search_path::with_fixed(|| {
        spi::look_up(
            include_str!("referrers.sql"),
            &[systable::with_ancestors(table).into()],
            |row| {
                Ok(Referrer {
                    table: row.get(1)?,
                    name: row.get(2)?,
                    on_delete: row.get(3)?,
                    on_update: row.get(4)?,
                    is_deferrable: row.get(5)?,
                    referenced: row.get(6)?,
                    columns: row.get(7)?,
                    cleared: row.get(8)?,
                    types: row.get(9)?,
                    comparisons: row.get(10)?,
                    shared: String::new(),
                })
            },
        )
    })?;
    let mut found = Vec::new();
    for key in keys {
        for part in residency::parts(key.table, residency::effective) {
            found.extend(
                residency::rows(part.oid.into(), &part.share).map(|shared| Referrer {
                    table: part.oid.into(),
                    shared,
                    ..key.clone()
                }),
            );
        }
    }
    let found: Rc<[Referrer]> = found.into();
    KNOWN.with_borrow_mut(|known| known.insert(table, Rc::clone(&found)));
    Ok(found)
}

fn referenced_columns(referrers: &[Referrer]) -> BTreeSet<&String> {
    referrers.iter().flat_map(|key| &key.referenced).collect()
}

impl Applying<'_> {
    /// Notes what becomes of the row that was found. An update makes it the row that was built.
    #[inline]
    pub(super) fn note_for_referrers(&self, fate: Fate<()>) {
        if self.target.is_referenced {
            self.add_event(fate);
        }
    }

    fn add_event(&self, fate: Fate<()>) {
        let table = self.target.oid;
        let referrers = or_raise(referrers(table));
        if referrers.is_empty() {
            return;
        }
        let wanted = referenced_columns(&referrers);
        // SAFETY: both slots hold rows of the open table, and output functions run as its owner.
        let values = |slot: *mut pg_sys::TupleTableSlot| unsafe {
            let (columns, mut values) = ((*slot).tts_tupleDescriptor, Values::new());
            pg_sys::slot_getallattrs(slot);
            for index in 0..(*columns).natts as usize {
                let column = compat::attribute(columns, index);
                let name = datum::identifier(column.attname.data.as_ptr());
                if wanted.contains(&name) && !*(*slot).tts_isnull.add(index) {
                    let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
                    pg_sys::getTypeOutputInfo(column.atttypid, &raw mut output, &raw mut is_varlena);
                    values.insert(
                        name,
                        datum::identifier(pg_sys::OidOutputFunctionCall(
                            output,
                            *(*slot).tts_values.add(index),
                        )),
                    );
                }
            }
            values
        };
        let old = values(self.found_row());
        let fate = match fate {
            Fate::Deleted => Fate::Deleted,
            Fate::Unknown => Fate::Unknown,
            Fate::Updated(()) => Fate::Updated(values(self.built_row())),
        };
        if !matches!(&fate, Fate::Updated(new) if *new == old) {
            // SAFETY: in a transaction that writes.
            let writer = unsafe { pg_sys::GetCurrentTransactionId() };
            PENDING.with_borrow_mut(|pending| pending.push((writer, Event { table, old, fate })));
        }
    }
}

/// The number of events whose actions are due.
#[inline]
pub(super) fn pending() -> usize {
    PENDING.with_borrow(Vec::len)
}

/// A row is inserted into a partition. After a delete from another, that is how the stream shows an UPDATE that moves a row.
pub(super) fn note_insert(partition: Oid) {
    let Some(table) = PENDING.with_borrow(|pending| pending.last().map(|(_, event)| event.table)) else {
        return;
    };
    if table != partition && systable::partition_root(table) == systable::partition_root(partition) {
        PENDING.with_borrow_mut(|pending| pending.last_mut().map(|(_, event)| event.fate = Fate::Unknown));
    }
}

/// Runs the actions of the first `count` events, or forgets them if `origin` sends private rows too.
pub(super) fn run(count: usize, origin: Option<u16>) {
    if origin.is_some_and(residency::is_partner) {
        return PENDING.set(Vec::new());
    }
    for (writer, event) in PENDING.with_borrow_mut(|pending| Vec::from_iter(pending.drain(..count))) {
        // SAFETY: only compares the id with those of this transaction.
        if unsafe { pg_sys::TransactionIdIsCurrentTransactionId(writer) } {
            or_raise(bgworker::with_latest_snapshot(|| cascade(event)));
        }
    }
}

fn cascade(first: Event) -> SqlResult<()> {
    let mut events = vec![first];
    while let Some(event) = events.pop() {
        for key in referrers(event.table)?.iter() {
            match subxact::run(|| key.act(&event)).map_err(Report::from).flatten() {
                Ok(Some(further)) => events.extend(further),
                Ok(None) => key.report_orphans(),
                Err(error) if quarantine::classify(&sqlstate_text(error.code())) == ErrorClass::Transient => {
                    return Err(error);
                }
                Err(error) => {
                    error.log_as(&format!(
                        "pg_ha could not run the action of foreign key \"{}\"",
                        key.name
                    ));
                    key.report_orphans();
                }
            }
        }
    }
    Ok(())
}

impl Referrer {
    /// The referenced values as SQL.
    fn constants(&self, values: &Values) -> Vec<String> {
        let constant = |(name, r#type): (&String, &String)| {
            format!(
                "{}::{type}",
                values
                    .get(name)
                    .map_or("NULL".to_owned(), |text| quote_literal(text))
            )
        };
        self.referenced.iter().zip(&self.types).map(constant).collect()
    }

    /// Runs the action on the private rows, and returns what that means for their own referrers. None if it leaves orphans.
    fn act(&self, event: &Event) -> SqlResult<Option<Vec<Event>>> {
        let (old, table) = (self.constants(&event.old), residency::quoted(self.table));
        let matches = Vec::from_iter(
            old.iter()
                .zip(&self.comparisons)
                .map(|(value, rest)| format!("{value} {rest}")),
        );
        let condition = format!("{} AND ({}) IS NOT TRUE", matches.join(" AND "), self.shared);
        let (action, columns, new) = match &event.fate {
            Fate::Updated(new) if self.constants(new) == old => return Ok(Some(Vec::new())),
            Fate::Updated(new) => (self.on_update.as_str(), &self.columns, Some(self.constants(new))),
            Fate::Deleted => (self.on_delete.as_str(), &self.cleared, None),
            Fate::Unknown => ("r", &self.columns, None),
        };
        let values = match action {
            "c" => new,
            "n" => Some(vec!["NULL".to_owned(); columns.len()]),
            "d" => Some(vec!["DEFAULT".to_owned(); columns.len()]),
            // The transaction may yet bring the key back. If it does not, the doctor finds the rows.
            "a" if self.is_deferrable => return Ok(Some(Vec::new())),
            _ => return Ok((residency::count_rows(self.table, &condition, 1)? == 0).then(Vec::new)),
        };
        let (operation, statement) = values.map_or(
            (Operation::Delete, format!("DELETE FROM ONLY {table}")),
            |values| {
                let set = Vec::from_iter(
                    columns
                        .iter()
                        .zip(values)
                        .map(|(name, value)| format!("{} = {value}", quote_identifier(name))),
                );
                (
                    Operation::Update,
                    format!("UPDATE ONLY {table} SET {}", set.join(", ")),
                )
            },
        );
        let further = referrers(self.table)?;
        let wanted = referenced_columns(&further);
        let texts = Vec::from_iter(
            wanted
                .iter()
                .map(|name| format!("{}::pg_catalog.text", quote_identifier(name))),
        );
        let sql = format!("{statement} WHERE {condition}");
        let rows: Vec<Vec<Option<String>>> = residency::as_owner(self.table, operation, || {
            if texts.is_empty() {
                spi::execute(&sql, &[]).map(|_| Vec::new())
            } else {
                spi::write(
                    &format!("{sql} RETURNING ARRAY[{}]", texts.join(", ")),
                    &[],
                    |row| row.get(1),
                )
            }
        })?;
        let event_of = |row: Vec<Option<String>>| {
            let now: Values = wanted
                .iter()
                .zip(row)
                .filter_map(|(name, text)| Some(((*name).clone(), text?)))
                .collect();
            let mut old = now.clone();
            old.extend(
                self.columns
                    .iter()
                    .zip(&self.referenced)
                    .filter_map(|(own, its)| Some((own.clone(), event.old.get(its)?.clone()))),
            );
            let fate = if operation == Operation::Delete {
                Fate::Deleted
            } else {
                Fate::Updated(now)
            };
            Event {
                table: self.table,
                old,
                fate,
            }
        };
        Ok(Some(rows.into_iter().map(event_of).collect()))
    }

    /// Once for each transaction, and without values. At once, since a transaction with a callback cannot be prepared.
    fn report_orphans(&self) {
        let (id, key) = (xact::id(), (self.table, self.name.clone()));
        let (earlier, mut reported) = REPORTED.take();
        reported.retain(|_| earlier == id);
        if !reported.contains(&key) {
            reported.push(key);
            let (table, name) = (relation::label(self.table), &self.name);

            let message = format!(
                "a change of another group has left private rows of table \"{table}\" that violate foreign key \"{name}\"; \
                     see ha.check_foreign_keys()"
            );
            pgrx::warning!("{message}");
            events::record(
                "orphans",
                Severity::Warning,
                &message,
                serde_json::json!({"table": table, "constraint": name}),
            );
        }
        REPORTED.set((id, reported));
    }
}
