//! Consumers of logical slots: one that has read beyond the fork on a former primary is refused, since it would miss this
//! server's first commits. The rule is in [`pg_ha_replication::consumer`].
//!
//! pg_ha's own subscribers are left out. They compare whole timeline histories.
#![allow(unsafe_code)]

use pg_ha_model::Lsn;
use pg_ha_replication::apply::timeline_history::TimelineHistory;
use pg_ha_replication::consumer::{self, LastStart};
use pgrx::{pg_guard, pg_sys};
use serde_json::json;

use super::membership;
use crate::node::entries;
use crate::node::events::{self, Severity};
use crate::pg::builtin;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::slot::logical::{self, LogicalSlot};
use crate::pg::{datum, server, slot, wal};

/// With a slot's name, the key of the group's entry that has its [`LastStart`].
const KEY_PREFIX: &str = "slot.";

const ADVANCE: u32 = pg_sys::F_PG_REPLICATION_SLOT_ADVANCE;

/// A slot whose consumer is checked, and what is known of that.
struct Consumer {
    slot: String,
    last: Option<LastStart>,
    fork: Option<Lsn>,
}

impl Consumer {
    fn of(slot: &LogicalSlot, history: &TimelineHistory) -> Consumer {
        let last = entries::get(&key(&slot.name)).and_then(|text| LastStart::parse(&text));
        Consumer {
            slot: slot.name.clone(),
            last,
            fork: consumer::fork(history, slot.position.confirmed, last.unwrap_or_default()),
        }
    }

    /// None unless this is a member of a group and its primary.
    fn named(name: &str, history: &TimelineHistory) -> Option<Consumer> {
        let slots = logical::logical_slots();
        let slot = slots
            .iter()
            .find(|slot| slot.name == name && slot.plugin != "pg_ha")?;
        (!server::in_recovery() && matches!(membership::load(), Ok(Some(_))))
            .then(|| Consumer::of(slot, history))
    }

    fn error_at(&self, start: Lsn) -> Option<Report> {
        let (slot, fork) = (&self.slot, self.fork.filter(|fork| start > *fork)?);
        let message = format!("cannot continue replication slot \"{slot}\" at {start}");
        let report = report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
            .detail(format!(
                "This server's WAL forked from that of a former primary at {fork}. The consumer may have changes that the \
                 group has lost, and it would miss this server's commits up to {start}."
            ))
            .hint(format!(
                "Drop the slot, and copy the data again with a new one. Or remove the lost changes from the consumer, and \
                 start it at {fork}; for a subscription, disable it and set that position with \
                 pg_replication_origin_advance()."
            ));
        Some(report)
    }

    /// Fails, and reports the slot, if `start` is beyond the fork.
    fn check(&self, start: Lsn) -> SqlResult<()> {
        let Some(error) = self.error_at(start) else {
            return Ok(());
        };
        let refused = LastStart {
            refused: Some(start),
            ..self.last.unwrap_or_default()
        };
        if self.last != Some(refused) {
            let message = format!("{}: its consumer has read beyond the fork", error.message());
            events::record(
                "slot_beyond_fork",
                Severity::Error,
                &message,
                json!({"slot": self.slot}),
            );
            self.store(refused);
        }
        Err(error)
    }

    /// A failure need not stop the consumer: without the record, it is at worst refused when it starts again.
    fn store(&self, start: LastStart) {
        let stored = entries::set(&key(&self.slot), Some(&start.to_string()));
        if let Err(report) = stored.and_then(|()| remove_unused_entries()) {
            report.log();
        }
    }
}

fn key(slot: &str) -> String {
    format!("{KEY_PREFIX}{slot}")
}

/// Removes the entries of slots that were dropped.
fn remove_unused_entries() -> SqlResult<()> {
    let mut unused = entries::all();
    for slot in logical::logical_slots() {
        unused.remove(&key(&slot.name));
    }
    let mut keys = unused.keys().filter(|key| key.starts_with(KEY_PREFIX));
    keys.try_for_each(|key| entries::set(key, None))
}

/// Called in a logical walsender that has acquired its slot, before it begins to stream. Raises if it must not.
#[pg_guard]
pub(crate) extern "C-unwind" fn before_stream() {
    let history = wal::history();
    let Some(consumer) = Consumer::named(&slot::own_name(), &history) else {
        return;
    };
    // SAFETY: null, or the text of the command that is running.
    let command = unsafe {
        pg_sys::debug_query_string
            .as_ref()
            .map(|text| std::ffi::CStr::from_ptr(text))
    };
    if let Some(start) = command.and_then(|command| consumer::start_position(&command.to_string_lossy())) {
        or_raise(consumer.check(start));
    }
    let start = LastStart::on(&history);
    if consumer
        .last
        .map_or(consumer.fork.is_some(), |last| last != start)
    {
        consumer.store(start);
    }
}

/// Whether the object access hook must call [`wrap_advance`] for this function. Raises nothing.
#[inline]
pub(crate) fn watches(function: pg_sys::Oid) -> bool {
    function.to_u32() == ADVANCE && server::is_walsender()
}

/// Some versions of Debezium advance their slot to their position before they start, on the replication connection. Only
/// there is the function wrapped, so an administrator can still skip changes.
pub(crate) fn wrap_advance() {
    // SAFETY: the wrapper passes its call on.
    if let Err(error) = unsafe { builtin::wrap(&[(ADVANCE, advance)]) } {
        pgrx::log!("pg_ha could not wrap pg_replication_slot_advance(): {error}");
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn advance(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: the function is strict, and takes a name and an LSN. The call is passed on unchanged.
    unsafe {
        let arguments = (*call).args.as_slice(2);
        let name = datum::identifier(arguments[0].value.cast_mut_ptr());
        if let Some(consumer) = Consumer::named(&name, &wal::history()) {
            or_raise(consumer.check(Lsn(arguments[1].value.value() as u64)));
        }
        pg_sys::ffi::pg_guard_ffi_boundary(|| builtin::pass_on::<ADVANCE>(call))
    }
}

/// On a primary: the error with which this slot's consumer was refused, unless that has been cured.
pub(crate) fn refusal(slot: &LogicalSlot) -> Option<Report> {
    let consumer = Consumer::of(slot, &wal::history());
    consumer.error_at(consumer.last?.refused?)
}
