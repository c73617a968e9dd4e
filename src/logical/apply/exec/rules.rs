//! Rewrite rules (`CREATE RULE`) that are `ENABLE REPLICA` or `ENABLE ALWAYS`.
//!
//! Rules rewrite statements, but the applier runs none. For a table with such a rule, it builds the statement that
//! would write the row and has the server rewrite it. The rule actions are executed. The original statement only shows
//! whether `INSTEAD` rules suppress the write; the row itself is written in the usual way.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::rc::Rc;

use pg_ha_replication::conflict::types::Operation;
use pgrx::spi::quote_identifier;
use pgrx::{PgRelation, pg_sys};

use super::applying::Applying;
use super::lookup;
use super::target::Target;
use crate::pg::run_as::ApplyUser;
use crate::pg::{compat, datum, unguarded};

/// A table with rules that fire during apply. As in SQL, the named table's rules cover all its partitions, and the
/// partitions' own rules are ignored.
pub(super) struct RewriteRules {
    name: String,
    partitioned: bool,
    owner: ApplyUser,
    apply_user: ApplyUser,
    events: Vec<pg_sys::CmdType::Type>,
}

impl RewriteRules {
    /// None: it has no such rule.
    pub(crate) fn of(target: &Target, relation: &PgRelation) -> Option<Rc<RewriteRules>> {
        // SAFETY: the array has as many members as its descriptor says.
        let events: Vec<_> = unsafe {
            let rules = (*relation.as_ptr()).rd_rules.as_ref()?;
            (0..rules.numLocks as usize)
                .map(|index| &**rules.rules.add(index))
                .filter(|rule| matches!(rule.enabled as u8, b'A' | b'R'))
                .map(|rule| rule.event)
                .collect()
        };
        (!events.is_empty()).then(|| {
            Rc::new(RewriteRules {
                name: target.name.clone(),
                partitioned: target.partitioned,
                owner: ApplyUser::for_owner(crate::pg::relation::owner(target.oid).unwrap_or_default()),
                apply_user: target.apply_user,
                events,
            })
        })
    }

    fn acts_on(&self, operation: Operation) -> bool {
        self.events.contains(&match operation {
            Operation::Insert => pg_sys::CmdType::CMD_INSERT,
            Operation::Update => pg_sys::CmdType::CMD_UPDATE,
            Operation::Delete => pg_sys::CmdType::CMD_DELETE,
        })
    }
}

/// The values of a statement's `$1`, `$2` and so on.
#[derive(Default)]
struct Parameters(Vec<pg_sys::ParamExternData>);

impl Parameters {
    /// Adds a value and returns its placeholder.
    fn add(&mut self, ptype: pg_sys::Oid, value: Option<pg_sys::Datum>) -> String {
        self.0.push(pg_sys::ParamExternData {
            value: value.unwrap_or(pg_sys::Datum::null()),
            isnull: value.is_none(),
            pflags: pg_sys::PARAM_FLAG_CONST as u16,
            ptype,
        });
        format!("${}", self.0.len())
    }
}

/// The result of rewriting a statement, allocated in the current change's memory.
struct Rewritten {
    text: CString,
    parameters: pg_sys::ParamListInfo,
    /// The remainder of the original statement, as a query that returns a row if the write should happen.
    own: Option<*mut pg_sys::Query>,
    actions: Vec<*mut pg_sys::Query>,
    owner: ApplyUser,
    apply_user: ApplyUser,
}

impl Applying<'_> {
    /// Calls `write` unless an `INSTEAD` rule applies, and runs the rule actions. As in the server, they run after an
    /// insert and before an update or delete.
    #[inline]
    pub(super) fn by_rules(&mut self, operation: Operation, write: impl FnOnce(&mut Self)) {
        let Some(table_rules) = self
            .rules
            .as_ref()
            .filter(|table_rules| table_rules.acts_on(operation))
        else {
            return write(self);
        };
        let table_rules = Rc::clone(table_rules);
        let table = &table_rules.name;
        // SAFETY: each query is run once, within this change.
        unsafe {
            let rewritten = self.rewrite(&table_rules, operation);
            let (before, after) = match operation {
                Operation::Insert => (&[][..], &rewritten.actions[..]),
                _ => (&rewritten.actions[..], &[][..]),
            };
            for action in before {
                rewritten.run(*action);
                self.follow_row(operation);
                if rewritten.own.is_some() && self.has_left_partition() {
                    report!(
                        ERRCODE_FEATURE_NOT_SUPPORTED,
                        "a rule on table {table} moved the row to another partition"
                    )
                    .detail("The replicated change of that row cannot be applied after the rule's action.")
                    .hint("Change the rule so that it leaves the partition key alone, or use a trigger.")
                    .raise();
                }
            }
            if rewritten.own.is_some_and(|own| rewritten.run(own) > 0) {
                (*self.estate).es_output_cid = pg_sys::GetCurrentCommandId(true);
                write(self);
            }
            for action in after {
                rewritten.run(*action);
            }
        }
    }

    /// Moves `local_row` to its newest version, since an action may have updated it and later steps use the slot's TID.
    fn follow_row(&mut self, operation: Operation) {
        let own_changes = &raw mut pg_sys::SnapshotSelfData;
        // SAFETY: the row is locked, so that all newer versions are of this transaction.
        unsafe {
            let mut tid = (*self.local_row).tts_tid;
            let scan = pg_sys::table_beginscan_tid(self.relation, own_changes);
            pg_sys::table_tuple_get_latest_tid(scan, &mut tid);
            pg_sys::table_endscan(scan);
            if pg_sys::ItemPointerEquals(&raw mut tid, &raw mut (*self.local_row).tts_tid) {
                return;
            }
            if operation == Operation::Update {
                // Its values may lie in the old row's page.
                pg_sys::ExecMaterializeSlot(self.new_row);
            }
            pg_sys::table_tuple_fetch_row_version(self.relation, &mut tid, own_changes, self.local_row);
        }
    }

    /// Whether an action has moved the old row to another partition, where no update chain leads.
    fn has_left_partition(&self) -> bool {
        // SAFETY: the row is locked, so only this transaction has written its newer versions, and none is pruned. The
        // slot of a heap holds a heap tuple.
        unsafe {
            let form = &*(*self.relation).rd_rel;
            if !form.relispartition || form.relam != pg_sys::HEAP_TABLE_AM_OID {
                return false;
            }
            let version = pg_sys::table_slot_create(self.relation, core::ptr::null_mut());
            let (mut tid, mut moved) = ((*self.local_row).tts_tid, false);
            while pg_sys::table_tuple_fetch_row_version(
                self.relation,
                &mut tid,
                &raw mut pg_sys::SnapshotAnyData,
                version,
            ) {
                let mut next = (*(*(*version.cast::<pg_sys::HeapTupleTableSlot>()).tuple).t_data).t_ctid;
                moved = u32::from(next.ip_posid) == pg_sys::MovedPartitionsOffsetNumber;
                if moved || pg_sys::ItemPointerEquals(&raw mut next, &raw mut tid) {
                    break;
                }
                tid = next;
            }
            pg_sys::ExecDropSingleTupleTableSlot(version);
            moved
        }
    }

    fn rewrite(&self, table_rules: &RewriteRules, operation: Operation) -> Rewritten {
        let mut parameters = Parameters::default();
        // SAFETY: the text is one statement, and the lists hold what the server says they do.
        unsafe {
            let text =
                crate::pg::encoding::c_string(&self.statement(table_rules, operation, &mut parameters))
                    .unwrap_or_default();
            let types: Vec<_> = parameters.0.iter().map(|parameter| parameter.ptype).collect();
            let list = pg_sys::makeParamList(types.len() as i32);
            (*list)
                .params
                .as_mut_slice(types.len())
                .copy_from_slice(&parameters.0);
            // This evaluates nothing, and a role that stands in may lack access to the table.
            let scope = table_rules.owner.enter();
            let queries = pg_sys::pg_analyze_and_rewrite_fixedparams(
                pg_sys::list_nth(pg_sys::pg_parse_query(text.as_ptr()), 0).cast(),
                text.as_ptr(),
                types.as_ptr(),
                types.len() as i32,
                core::ptr::null_mut(),
            );
            scope.leave();
            let (own, actions): (Vec<*mut pg_sys::Query>, _) =
                (0..queries.as_ref().map_or(0, |list| list.length))
                    .map(|position| pg_sys::list_nth(queries, position).cast::<pg_sys::Query>())
                    .partition(|query| (**query).querySource == pg_sys::QuerySource::QSRC_ORIGINAL);
            for query in &own {
                (**query).commandType = pg_sys::CmdType::CMD_SELECT;
                (**query).resultRelation = 0;
                (**query).targetList = core::ptr::null_mut();
            }
            Rewritten {
                text,
                parameters: list,
                own: own.first().copied(),
                actions,
                owner: table_rules.owner,
                apply_user: table_rules.apply_user,
            }
        }
    }

    /// The statement that would write the row.
    fn statement(
        &self,
        table_rules: &RewriteRules,
        operation: Operation,
        parameters: &mut Parameters,
    ) -> String {
        let table = &table_rules.name;
        let (columns, values) = self.assignments(operation, parameters);
        if operation == Operation::Insert {
            return if columns.is_empty() {
                format!("INSERT INTO {table} DEFAULT VALUES")
            } else {
                format!("INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE VALUES ({values})")
            };
        }
        // SAFETY: the relation is open, and the slot outlives the statement.
        let (oid, tid) = unsafe { ((*self.relation).rd_id, &raw mut (*self.local_row).tts_tid) };
        let row = format!(
            "tableoid OPERATOR(pg_catalog.=) {} AND ctid OPERATOR(pg_catalog.=) {}",
            parameters.add(pg_sys::OIDOID, Some(oid.into())),
            parameters.add(pg_sys::TIDOID, Some(tid.into())),
        );
        let only = if table_rules.partitioned { "" } else { "ONLY" };
        match operation {
            Operation::Delete => format!("DELETE FROM {only} {table} WHERE {row}"),
            _ => format!("UPDATE {only} {table} SET ({columns}) = ROW({values}) WHERE {row}"),
        }
    }

    /// The columns of the new row that a statement can set, and their values, as lists.
    fn assignments(&self, operation: Operation, parameters: &mut Parameters) -> (String, String) {
        let (mut columns, mut values, mut fixed) = (Vec::new(), Vec::new(), None);
        if operation == Operation::Delete {
            return Default::default();
        }
        // SAFETY: the slot has the relation's columns. Values are copied, since triggers may put another row into it.
        unsafe {
            let desc = (*self.relation).rd_att;
            for index in 0..(*desc).natts as usize {
                let column = compat::attribute(desc, index);
                if column.attisdropped {
                    continue;
                }
                let name = quote_identifier(datum::identifier(column.attname.data.as_ptr()));
                let numbered = column.attidentity as u8 == pg_sys::ATTRIBUTE_IDENTITY_ALWAYS;
                if column.attgenerated != 0 || numbered && operation == Operation::Update {
                    fixed = Some(name);
                    continue;
                }
                let mut null = false;
                let value = pg_sys::slot_getattr(self.built_row(), index as i32 + 1, &mut null);
                let copy = || lookup::datumCopy(value, column.attbyval, column.attlen.into());
                let value = (!null).then(|| unguarded::guarded(copy));
                columns.push(name);
                values.push(parameters.add(column.atttypid, value));
            }
        }
        match fixed.filter(|_| columns.is_empty()) {
            Some(column) => (column, "DEFAULT".to_owned()),
            None => (columns.join(", "), values.join(", ")),
        }
    }
}

impl Rewritten {
    /// Runs one of the queries, which sees all that was written before; returns the number of its rows.
    ///
    /// # Safety
    /// Within the change that it was made for; once for each query.
    unsafe fn run(&self, query: *mut pg_sys::Query) -> u64 {
        let text: &CStr = &self.text;
        let scope = self.apply_user.scope().with_tables_of(self.owner.role()).enter();
        crate::pg::scope::note_statement(text);
        // SAFETY: as the server runs each of the queries of a rewritten statement; an abort releases what is left.
        let rows = unsafe {
            pg_sys::CommandCounterIncrement();
            pg_sys::PushCopiedSnapshot(pg_sys::GetLatestSnapshot());
            let one = pg_sys::lappend(core::ptr::null_mut(), query.cast());
            let plans = pg_sys::pg_plan_queries(one, text.as_ptr(), 0, self.parameters);
            let plan: *mut pg_sys::PlannedStmt = pg_sys::list_nth(plans, 0).cast();
            let (nowhere, none) = (pg_sys::None_Receiver, core::ptr::null_mut::<()>());
            let mut rows = 0;
            if (*plan).commandType == pg_sys::CmdType::CMD_UTILITY {
                // NOTIFY.
                let context = pg_sys::ProcessUtilityContext::PROCESS_UTILITY_QUERY;
                pg_sys::ProcessUtility(
                    plan,
                    text.as_ptr(),
                    false,
                    context,
                    self.parameters,
                    none.cast(),
                    nowhere,
                    none.cast(),
                );
            } else {
                let snapshot = pg_sys::GetActiveSnapshot();
                let state = pg_sys::CreateQueryDesc(
                    plan,
                    text.as_ptr(),
                    snapshot,
                    none.cast(),
                    nowhere,
                    self.parameters,
                    none.cast(),
                    0,
                );
                pg_sys::ExecutorStart(state, 0);
                compat::run_executor(state);
                rows = (*(*state).estate).es_processed;
                pg_sys::ExecutorFinish(state);
                pg_sys::ExecutorEnd(state);
                pg_sys::FreeQueryDesc(state);
            }
            pg_sys::PopActiveSnapshot();
            pg_sys::CommandCounterIncrement();
            rows
        };
        scope.leave();
        rows
    }
}
