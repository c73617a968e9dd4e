//! `Target`: the mapping of a remote table's columns to a local table, and the key by which rows are found.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::ffi::CString;
use std::rc::Rc;

use pg_ha_replication::origin::dedup::moves_key;
use pg_ha_replication::origin::sync_progress::SyncProgress;
use pg_ha_replication::protocol::codec::{self, OldKind, ReplicaIdentity};
use pgrx::{PgRelation, pg_sys};

use super::merge::{self, MappedMergeColumn};
use super::whole_row::SearchPlan;
use super::{ApplyError, build_tuple, checks, lookup};
use crate::logical::catalog::merge_columns::{self, TableResolvers};
use crate::logical::catalog::residency;
use crate::logical::catalog::{ddl_log, row_identity, schema_mode, subscription_tables};
use crate::pg::datum::{self, Plain};
use crate::pg::inval::{self, Invalidated};
use crate::pg::run_as::{self, ApplyUser, Operation, TablePrivileges};
use crate::pg::{bgworker, compat, encoding, spi, stored_value, xact};

/// A table as the provider described it.
pub(crate) struct RemoteTable {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) full_identity: bool,
    pub(crate) columns: Vec<RemoteColumn>,
}

pub(crate) struct RemoteColumn {
    pub(crate) name: String,
    pub(crate) type_oid: pg_sys::Oid,
    pub(crate) type_name: String,
    pub(crate) typmod: i32,
    pub(crate) key: bool,
    /// The provider sends the column's old values.
    pub(crate) counted: bool,
}

/// A local table that remote changes go to.
pub(crate) struct Target {
    /// Holds the functions' cached state; deleted with the target.
    memory: pg_sys::MemoryContext,
    pub(crate) oid: pg_sys::Oid,
    /// Schema and name, for messages.
    pub(crate) name: String,
    /// For each remote column its local one.
    pub(crate) columns: Vec<LocalColumn>,
    /// Local columns (from 0) that the provider does not send and that have, or may get, a default to be computed.
    pub(crate) defaulted: Vec<usize>,
    /// Columns that were added after the provider made its changes, with the value that its rows get from that DDL.
    pub(super) late: Vec<(LocalColumn, Option<CString>)>,
    pub(crate) key: LookupKey,
    /// For [`LookupKey::Full`].
    pub(super) search_plan: SearchPlan,
    /// This node is in schema mode `automatic`, so the table is the same as on the provider.
    pub(crate) is_mirrored: bool,
    /// For a mirrored table: which of its CHECK constraints are evaluated.
    pub(super) checks: Vec<bool>,
    /// See [`row_identity::has_row_log`].
    pub(super) has_row_log: bool,
    /// A new row is built and checked without regard to other rows, so that several can be before any is written.
    pub(super) has_independent_rows: bool,
    /// By a foreign key.
    pub(super) is_referenced: bool,
    /// Which of the remote columns a key row has, in order.
    pub(crate) key_columns: Vec<usize>,
    pub(crate) partitioned: bool,
    /// The changes that a table copy already covers and that will arrive again, for tables without a key.
    pub(crate) sync_progress: SyncProgress,
    /// Whether user triggers or rules fire on the table or its partitions during apply; computed on first use. With the
    /// invalidation generation of that answer.
    runs_triggers: Cell<Option<(u64, bool)>>,
    /// Some of these facts come from other tables, or from users' types or functions.
    depends_on_others: bool,
    /// The merge columns.
    pub(crate) merges: Vec<MappedMergeColumn>,
    /// The table's conflict resolvers, which override the setting.
    pub(crate) resolvers: Rc<TableResolvers>,
    /// The role that changes the rows, and its privileges.
    pub(crate) apply_user: ApplyUser,
    rights: TablePrivileges,
    /// The remote description, from which the partitions' targets are built.
    remote: Rc<RemoteTable>,
    partitions: RefCell<Partitions>,
}

/// The partitions of a target that were needed so far.
#[derive(Default)]
struct Partitions {
    /// The invalidation generation of the entries; any invalidation discards them all.
    generation: u64,
    known: HashMap<pg_sys::Oid, Rc<Target>>,
}

pub(crate) struct LocalColumn {
    /// Index in the local tuple descriptor, from 0.
    pub(crate) index: usize,
    pub(crate) name: String,
    /// The plain form can be taken as it is: same type, and no length to enforce.
    pub(crate) plain: Option<Plain>,
    pub(crate) typmod: i32,
    pub(crate) output: pg_sys::Oid,
    /// In the target's memory.
    pub(crate) input: *mut pg_sys::FmgrInfo,
    pub(crate) receive: Option<*mut pg_sys::FmgrInfo>,
    pub(crate) io_param: pg_sys::Oid,
    /// Its type, if the table is mirrored and the type may have domains, whose constraints the origin has checked.
    pub(super) with_domains: Option<pg_sys::Oid>,
    /// For a local type that differs: how the provider's built-in type is read and turned into text.
    pub(super) foreign: Option<RemoteType>,
}

/// A built-in type of the provider that is not, or not exactly, the local column's.
pub(super) struct RemoteType {
    /// Set if values arrive in plain form.
    pub(crate) plain: Option<Plain>,
    /// Set if values arrive in binary form.
    pub(crate) receive: Option<*mut pg_sys::FmgrInfo>,
    pub(crate) io_param: pg_sys::Oid,
    pub(crate) output: pg_sys::Oid,
}

/// How rows are found.
pub(crate) enum LookupKey {
    /// By a unique index: its oid, the remote index of each of its columns, and as many scan keys (in the target's
    /// memory).
    Index {
        oid: pg_sys::Oid,
        columns: Vec<usize>,
        scan_keys: *mut pg_sys::ScanKeyData,
    },
    /// By comparing whole rows.
    Full,
    /// Not at all: only inserts and truncates can be applied.
    None,
}

impl Drop for Target {
    fn drop(&mut self) {
        // SAFETY: the context was made for this target alone, and no open table outlives its transaction.
        unsafe { pg_sys::MemoryContextDelete(self.memory) };
    }
}

impl RemoteColumn {
    fn like(attribute: &pg_sys::FormData_pg_attribute) -> RemoteColumn {
        RemoteColumn {
            // SAFETY: a name is nul-terminated.
            name: unsafe { datum::identifier(attribute.attname.data.as_ptr()) },
            type_oid: attribute.atttypid,
            type_name: String::new(),
            typmod: attribute.atttypmod,
            key: false,
            counted: false,
        }
    }
}

impl RemoteTable {
    pub(crate) fn new(relation: &codec::Relation<'_>) -> RemoteTable {
        RemoteTable {
            namespace: relation.namespace.to_owned(),
            name: relation.name.to_owned(),
            full_identity: relation.replica_identity == ReplicaIdentity::Full,
            columns: relation
                .columns
                .iter()
                .map(|column| RemoteColumn {
                    name: column.name.to_owned(),
                    type_oid: pg_sys::Oid::from_u32(column.type_oid),
                    type_name: format!("{}.{}", column.type_namespace, column.type_name),
                    typmod: column.typmod,
                    key: column.is_key(),
                    counted: column.flags & codec::RelationColumn::COUNTED != 0,
                })
                .collect(),
        }
    }

    pub(crate) fn qualified_name(&self) -> String {
        pgrx::spi::quote_qualified_identifier(&self.namespace, &self.name)
    }

    /// Which of the columns a key row has, in order.
    pub(crate) fn key_indexes(&self) -> impl Iterator<Item = usize> {
        (0..self.columns.len()).filter(|col_idx| self.columns[*col_idx].key)
    }
}

/// Schemas whose tables describe this server; as in `catalog::relations`, which keeps them from being sent.
const SYSTEM_SCHEMAS: [&str; 4] = ["pg_catalog", "information_schema", "pg_toast", "ha"];

impl Target {
    /// Finds the local table by name and maps its columns. In a transaction; keeps no lock beyond it.
    pub(crate) fn resolve(remote: &Rc<RemoteTable>) -> Result<Target, ApplyError> {
        let name = remote.qualified_name();
        let missing = || ApplyError::MissingTable(remote.qualified_name());
        // Their owner is a superuser: a provider that could write them could do everything here.
        if SYSTEM_SCHEMAS.contains(&remote.namespace.as_str()) && name != "ha.large_object_chunks" {
            return Err(ApplyError::NotATable(name, "system catalog"));
        }
        let schema = encoding::c_string(&remote.namespace).map_err(|_| missing())?;
        let table = encoding::c_string(&remote.name).map_err(|_| missing())?;
        // SAFETY: catalog look-ups; the relation is opened with the lock that changes take and closed before return.
        unsafe {
            let namespace = pg_sys::get_namespace_oid(schema.as_ptr(), true);
            let oid = if namespace == pg_sys::InvalidOid {
                pg_sys::InvalidOid
            } else {
                pg_sys::get_relname_relid(table.as_ptr(), namespace)
            };
            if oid == pg_sys::InvalidOid {
                return Err(missing());
            }
            super::lock_table(oid);
            let relation = pg_sys::try_table_open(oid, pg_sys::RowExclusiveLock as i32);
            if relation.is_null() {
                return Err(missing());
            }
            let target = Self::of(&PgRelation::from_pg(relation), name, remote);
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
            target
        }
    }

    fn of(open: &PgRelation, name: String, remote: &Rc<RemoteTable>) -> Result<Target, ApplyError> {
        let relation = open.as_ptr();
        // SAFETY: the relation's descriptor is valid while it is open.
        unsafe {
            let form = &*(*relation).rd_rel;
            let partitioned = form.relkind as u8 == pg_sys::RELKIND_PARTITIONED_TABLE;
            if !partitioned && form.relkind as u8 != pg_sys::RELKIND_RELATION {
                return Err(ApplyError::NotATable(name, kind_name(form.relkind as u8)));
            }
            // The persistence of a partitioned table has no effect.
            if !partitioned && form.relpersistence as u8 != pg_sys::RELPERSISTENCE_PERMANENT {
                return Err(ApplyError::NotLogged(name));
            }
            let memory = target_memory();
            let is_mirrored = schema_mode::covers_keyless_tables();
            run_as::set_mirrored(is_mirrored);
            let apply_user = ApplyUser::for_table((*relation).rd_id);
            let mut target = Target {
                memory,
                oid: (*relation).rd_id,
                name: name.clone(),
                columns: Vec::new(),
                defaulted: Vec::new(),
                late: Vec::new(),
                key: LookupKey::None,
                search_plan: SearchPlan::default(),
                is_mirrored,
                checks: Vec::new(),
                has_row_log: row_identity::has_row_log(relation),
                has_independent_rows: false,
                is_referenced: super::referrers::exist((*relation).trigdesc),
                key_columns: (0..remote.columns.len())
                    .filter(|col_idx| remote.columns[*col_idx].key)
                    .collect(),
                partitioned,
                sync_progress: SyncProgress::default(),
                runs_triggers: Cell::new(None),
                depends_on_others: true,
                merges: Vec::new(),
                resolvers: merge_columns::resolvers_of(relation),
                apply_user,
                rights: ApplyUser::for_owner(form.relowner).rights((*relation).rd_id),
                remote: Rc::clone(remote),
                partitions: RefCell::default(),
            };
            if is_mirrored {
                target.checks = checks::select(open);
            }
            let desc = (*relation).rd_att;
            let natts = (*desc).natts as usize;
            let mut columns = Vec::with_capacity(remote.columns.len());
            let mut sent = vec![false; natts];
            for column in &remote.columns {
                let index = (0..natts).find(|index| {
                    let attribute = compat::attribute(desc, *index);
                    !attribute.attisdropped
                        && attribute.attgenerated == 0
                        && datum::identifier(attribute.attname.data.as_ptr()) == column.name
                });
                let Some(index) = index else {
                    return Err(ApplyError::MissingColumn {
                        table: name,
                        column: column.name.clone(),
                    });
                };
                sent[index] = true;
                columns.push(LocalColumn::new(
                    compat::attribute(desc, index),
                    index,
                    column,
                    &name,
                    memory,
                )?);
            }
            for (number, value) in late_columns(target.oid) {
                let index = number as usize - 1;
                if sent.get(index) == Some(&false) && !compat::attribute(desc, index).attisdropped {
                    sent[index] = true;
                    let attribute = compat::attribute(desc, index);
                    let column = RemoteColumn::like(attribute);
                    target
                        .late
                        .push((LocalColumn::new(attribute, index, &column, &name, memory)?, value));
                }
            }
            for column in columns.iter_mut().filter(|_| is_mirrored) {
                let type_oid = compat::attribute(desc, column.index).atttypid;
                column.with_domains = stored_value::may_have_domain(type_oid).then_some(type_oid);
            }
            target.defaulted = (0..natts)
                .filter(|index| !sent[*index] && gets_default(compat::attribute(desc, *index)))
                .collect();
            target.key = key_of(relation, remote, &columns, memory);
            if matches!(target.key, LookupKey::Full) && !partitioned {
                target.search_plan = SearchPlan::new(relation, &columns, !target.is_mirrored);
            }
            target.columns = columns;
            target.map_merges(open);
            target.has_independent_rows = target.are_rows_independent(open);
            target.depends_on_others = target.has_dependencies(open);
            Ok(target)
        }
    }

    fn map_merges(&mut self, open: &PgRelation) {
        let columns = self.columns.iter().map(|column| (column.index, column.typmod));
        self.merges = merge::map_columns(open, columns);
        for merged in &mut self.merges {
            let sent = self.remote.columns.get(merged.col_idx());
            merged.counted = sent.is_none_or(|column| column.counted);
        }
    }

    /// See [`Self::has_independent_rows`]. A default, a check or a domain may call a function that reads the table.
    fn are_rows_independent(&self, open: &PgRelation) -> bool {
        if !self.defaulted.is_empty() || !self.late.is_empty() || !self.merges.is_empty() {
            return false;
        }
        // Of a mirrored table, only self-contained checks are evaluated.
        if self.is_mirrored {
            return true;
        }
        let has_domain = self.columns.iter().any(|column| {
            // SAFETY: the column is one of the open relation's.
            let type_oid = unsafe { compat::attribute((*open.as_ptr()).rd_att, column.index).atttypid };
            type_oid.to_u32() >= pg_sys::FirstNormalObjectId && stored_value::may_have_domain(type_oid)
        });
        !has_domain && checks::are_self_contained(open)
    }

    /// See [`Self::depends_on_others`].
    fn has_dependencies(&self, open: &PgRelation) -> bool {
        // SAFETY: an open relation has a descriptor with that many attributes, and a row of pg_class.
        let (form, has_own_type) = unsafe {
            let mut attributes = (0..(*(*open.as_ptr()).rd_att).natts as usize)
                .map(|it| compat::attribute((*open.as_ptr()).rd_att, it));
            let has_own_type = attributes.any(|it| it.atttypid.to_u32() >= pg_sys::FirstNormalObjectId);
            (&*(*open.as_ptr()).rd_rel, has_own_type)
        };
        has_own_type
            || self.partitioned
            || form.relispartition
            || form.relchecks > 0
            || matches!(self.key, LookupKey::Full)
            || !self.merges.is_empty()
            || !self.resolvers.is_empty()
    }

    /// Whether these invalidations may have changed one of its facts.
    pub(crate) fn is_changed_by(&self, changed: &Invalidated) -> bool {
        match changed {
            Invalidated::Nothing => false,
            Invalidated::All => true,
            Invalidated::Relations(oids) => {
                self.depends_on_others
                    || oids.contains(&self.oid)
                    || matches!(self.key, LookupKey::Index { oid, .. } if oids.contains(&oid))
            }
        }
    }

    /// The answer of [`Self::runs_triggers`], if it is known. The lock on a partitioned table does not keep triggers
    /// from being added to its partitions, so that answer can change while the table is open.
    pub(crate) fn known_to_run_triggers(&self) -> Option<bool> {
        let (generation, runs) = self.runs_triggers.get()?;
        (!self.partitioned || generation == inval::generation()).then_some(runs)
    }

    /// Whether applying a change fires users' triggers or rules. In a transaction, unless the answer is known.
    pub(crate) fn runs_triggers(&self) -> Result<bool, spi::Error> {
        if let Some(runs) = self.known_to_run_triggers() {
            return Ok(runs);
        }
        let generation = inval::generation();
        let runs = bgworker::with_latest_snapshot(|| subscription_tables::runs_triggers(self.oid))?;
        self.runs_triggers.set(Some((generation, runs)));
        Ok(runs)
    }

    /// One of the table's partitions as a target of the same changes. In a transaction; locks the partition.
    pub(super) fn partition(&self, oid: pg_sys::Oid) -> Result<Rc<Target>, ApplyError> {
        // SAFETY: the partition was found by routing or in the catalog, and is closed before return.
        unsafe {
            let relation = pg_sys::table_open(oid, pg_sys::RowExclusiveLock as i32);
            // Taking the lock has processed all invalidations.
            let generation = inval::generation();
            let known = {
                let mut partitions = self.partitions.borrow_mut();
                if partitions.generation != generation {
                    partitions.generation = generation;
                    partitions.known.clear();
                }
                partitions.known.get(&oid).cloned()
            };
            let target = match known {
                Some(target) => Ok(target),
                None => {
                    let form = &*(*relation).rd_rel;
                    let schema = pg_sys::get_namespace_name(form.relnamespace);
                    let schema = if schema.is_null() {
                        String::new()
                    } else {
                        datum::identifier(schema)
                    };
                    let table = datum::identifier(form.relname.data.as_ptr());
                    let name = pgrx::spi::quote_qualified_identifier(&schema, &table);
                    Self::of(&PgRelation::from_pg(relation), name, &self.remote).map(|target| {
                        let target = Rc::new(target);
                        let mut partitions = self.partitions.borrow_mut();
                        partitions.known.insert(oid, Rc::clone(&target));
                        target
                    })
                }
            };
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
            target
        }
    }

    /// A value of a remote column as text, as the local column's type writes it; None is null.
    ///
    /// # Errors
    /// The value does not fit; what PostgreSQL raises comes as a panic.
    pub(crate) fn text_of(
        &self,
        col_idx: usize,
        value: &codec::Column<'_>,
    ) -> Result<Option<String>, ApplyError> {
        let Some(column) = self.columns.get(col_idx) else {
            return Ok(None);
        };
        let scope = self.apply_user.enter();
        // SAFETY: in a transaction, with a snapshot for functions that want one.
        let text = unsafe {
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            let text = build_tuple::text_of(self, column, value);
            pg_sys::PopActiveSnapshot();
            text
        };
        scope.leave();
        text
    }

    /// The old key if an update changes it; None if the key is unchanged or the table has none.
    pub(crate) fn changed_key<'t, 'a>(
        &self,
        old: Option<(OldKind, &'t codec::Tuple<'a>)>,
        new: &codec::Tuple<'a>,
    ) -> Option<(OldKind, &'t codec::Tuple<'a>)> {
        let LookupKey::Index { columns, .. } = &self.key else {
            return None;
        };
        old.filter(|old| moves_key(columns, &self.key_columns, *old, new))
    }

    /// The provider's table, quoted.
    pub(crate) fn remote_name(&self) -> String {
        self.remote.qualified_name()
    }

    /// Whether a remote column is a merge column.
    pub(crate) fn is_merged(&self, col_idx: usize) -> bool {
        self.merges.iter().any(|merged| merged.col_idx() == col_idx)
    }

    pub(super) fn incomplete(&self, col_idx: usize) -> ApplyError {
        let column = self.columns.get(col_idx);
        ApplyError::Incomplete {
            table: self.name.clone(),
            column: column.map_or_else(String::new, |column| column.name.clone()),
        }
    }

    /// Whether the apply user may make this change.
    pub(crate) fn check(&self, operation: Operation) -> Result<(), ApplyError> {
        Ok(self.rights.check(self.apply_user, &self.name, operation)?)
    }

    pub(crate) fn no_key(&self) -> ApplyError {
        ApplyError::NoKey(self.name.clone())
    }
}

impl LocalColumn {
    /// # Safety
    /// In a transaction.
    unsafe fn new(
        attribute: &pg_sys::FormData_pg_attribute,
        index: usize,
        remote: &RemoteColumn,
        table: &str,
        memory: pg_sys::MemoryContext,
    ) -> Result<LocalColumn, ApplyError> {
        let local_type = attribute.atttypid;
        let (mut input, mut io_param) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        // SAFETY: look-ups of an existing type; function descriptions live in the target's memory.
        unsafe {
            pg_sys::getTypeInputInfo(datum::read_as(local_type), &mut input, &mut io_param);
            let input_call = function(input, memory);
            let (mut local_output, mut varlena) = (pg_sys::InvalidOid, false);
            pg_sys::getTypeOutputInfo(local_type, &mut local_output, &mut varlena);
            let same = local_type == remote.type_oid;
            // A length or precision that may not hold the value is enforced by way of text, so that an error can show
            // the value.
            let as_is = same && (attribute.atttypmod == -1 || attribute.atttypmod == remote.typmod);
            let binary = datum::has_binary_form(remote.type_oid);
            let receive_call = |memory| {
                let (mut receive, mut io_param) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
                pg_sys::getTypeBinaryInputInfo(datum::read_as(remote.type_oid), &mut receive, &mut io_param);
                (function(receive, memory), io_param)
            };
            let remote_plain = Plain::of(remote.type_oid);
            let foreign = match remote_plain {
                plain if !as_is && (plain.is_some() || binary) => {
                    if !same && !text_converts(local_type, remote.type_oid) {
                        return Err(ApplyError::TypeMismatch {
                            table: table.to_owned(),
                            column: remote.name.clone(),
                            local: format_type(local_type),
                            remote: remote.type_name.clone(),
                        });
                    }
                    let (mut output, mut varlena) = (pg_sys::InvalidOid, false);
                    pg_sys::getTypeOutputInfo(remote.type_oid, &mut output, &mut varlena);
                    let receive = binary.then(|| receive_call(memory));
                    Some(RemoteType {
                        plain,
                        receive: receive.map(|(function, _)| function),
                        io_param: receive.map_or(pg_sys::InvalidOid, |(_, io_param)| io_param),
                        output,
                    })
                }
                _ => None,
            };
            Ok(LocalColumn {
                index,
                name: remote.name.clone(),
                plain: if as_is { remote_plain } else { None },
                typmod: attribute.atttypmod,
                output: local_output,
                input: input_call,
                receive: (as_is && binary).then(|| receive_call(memory).0),
                io_param,
                with_domains: None,
                foreign,
            })
        }
    }
}

/// Whether a type has a default or may get one. Tables are not invalidated when a domain's default changes.
fn may_have_default(type_oid: pg_sys::Oid) -> bool {
    xact::require();
    // SAFETY: catalog look-ups of an existing type.
    unsafe {
        pg_sys::get_typtype(type_oid) as u8 == pg_sys::TYPTYPE_DOMAIN
            || !pg_sys::get_typdefault(type_oid).is_null()
    }
}

/// A function, ready to be called any number of times.
///
/// # Safety
/// The function exists.
unsafe fn function(oid: pg_sys::Oid, memory: pg_sys::MemoryContext) -> *mut pg_sys::FmgrInfo {
    // SAFETY: allocated and filled in the target's memory, where the function may keep things of its own.
    unsafe {
        let call = pg_sys::MemoryContextAllocZero(memory, core::mem::size_of::<pg_sys::FmgrInfo>())
            .cast::<pg_sys::FmgrInfo>();
        pg_sys::fmgr_info_cxt(oid, call, memory);
        call
    }
}

/// Whether values of one built-in type can be read by another's input function without surprise: the same category,
/// or text on the receiving side.
fn text_converts(local: pg_sys::Oid, remote: pg_sys::Oid) -> bool {
    xact::require();
    let category = |type_oid| {
        let (mut category, mut preferred) = (0, false);
        // SAFETY: a look-up of an existing type.
        unsafe { pg_sys::get_type_category_preferred(type_oid, &mut category, &mut preferred) };
        category as u8
    };
    let local = category(local);
    local == b'S' || local == category(remote)
}

fn format_type(type_oid: pg_sys::Oid) -> String {
    xact::require();
    // SAFETY: palloc'd, nul-terminated text.
    unsafe { datum::identifier(pg_sys::format_type_be(type_oid)) }
}

/// How rows of the table are found with what the provider sends of them: by [`row_identity::key_index`], the replica
/// identity index or the primary key, else by any other unique index of key columns alone; the two nodes need not have chosen the same one.
///
/// # Safety
/// `relation` is open and locked.
unsafe fn key_of(
    relation: pg_sys::Relation,
    remote: &RemoteTable,
    columns: &[LocalColumn],
    memory: pg_sys::MemoryContext,
) -> LookupKey {
    // SAFETY: the relation's own list of indexes, a copy that is freed again.
    unsafe {
        let mut candidates = vec![
            row_identity::key_index(relation),
            pg_sys::RelationGetReplicaIndex(relation),
            compat::primary_key_index(relation),
        ];
        // Whole rows may have nulls, of which such an index can have many.
        if !remote.full_identity {
            let list = pg_sys::RelationGetIndexList(relation);
            let count = if list.is_null() { 0 } else { (*list).length };
            candidates.extend((0..count).map(|position| pg_sys::list_nth_oid(list, position)));
            pg_sys::list_free(list);
        }
        candidates.retain(|oid| *oid != pg_sys::InvalidOid);
        let found = candidates
            .into_iter()
            .find_map(|oid| key_by_index(oid, remote, columns, memory));
        found.unwrap_or(if remote.full_identity {
            LookupKey::Full
        } else {
            LookupKey::None
        })
    }
}

/// # Safety
/// The index belongs to a relation that is open and locked.
unsafe fn key_by_index(
    oid: pg_sys::Oid,
    remote: &RemoteTable,
    columns: &[LocalColumn],
    memory: pg_sys::MemoryContext,
) -> Option<LookupKey> {
    // SAFETY: index metadata is read while the index is open; operators come from its own operator families.
    unsafe {
        let index = pg_sys::index_open(oid, pg_sys::AccessShareLock as i32);
        let form = &*(*index).rd_index;
        let usable = form.indisunique
            && form.indimmediate
            && form.indisvalid
            // Test the catalog column: loading the predicate could run the owner's functions, which is not allowed
            // here.
            && pg_sys::heap_attisnull(
                (*index).rd_indextuple,
                pg_sys::Anum_pg_index_indpred as i32,
                core::ptr::null_mut(),
            );
        let count = if usable { form.indnkeyatts as usize } else { 0 };
        let attributes = form.indkey.values.as_slice(count);
        // The functions of the keys may keep things of their own in the context that is current here.
        let previous = pg_sys::MemoryContextSwitchTo(memory);
        let scan_keys: *mut pg_sys::ScanKeyData =
            pg_sys::palloc0(count.max(1) * core::mem::size_of::<pg_sys::ScanKeyData>()).cast();
        let usable =
            usable && lookup::equality_keys(index, core::slice::from_raw_parts_mut(scan_keys, count));
        let col_idxs: Vec<usize> = attributes
            .iter()
            .map_while(|attribute| {
                columns
                    .iter()
                    .position(|column| column.index + 1 == *attribute as usize)
                    .filter(|col_idx| remote.full_identity || remote.columns[*col_idx].key)
            })
            .collect();
        pg_sys::MemoryContextSwitchTo(previous);
        pg_sys::index_close(index, pg_sys::AccessShareLock as i32);
        (usable && col_idxs.len() == count).then_some(LookupKey::Index {
            oid,
            columns: col_idxs,
            scan_keys,
        })
    }
}

fn kind_name(kind: u8) -> &'static str {
    match kind {
        pg_sys::RELKIND_VIEW => "view",
        pg_sys::RELKIND_MATVIEW => "materialized view",
        pg_sys::RELKIND_FOREIGN_TABLE => "foreign table",
        pg_sys::RELKIND_SEQUENCE => "sequence",
        pg_sys::RELKIND_PARTITIONED_TABLE => "partitioned table",
        pg_sys::RELKIND_INDEX | pg_sys::RELKIND_PARTITIONED_INDEX => "index",
        pg_sys::RELKIND_COMPOSITE_TYPE => "composite type",
        _ => "relation",
    }
}

fn target_memory() -> pg_sys::MemoryContext {
    // SAFETY: the parent always exists, and the name is a literal.
    unsafe {
        pg_sys::AllocSetContextCreateInternal(
            pg_sys::TopMemoryContext,
            c"pg_ha target table".as_ptr(),
            pg_sys::ALLOCSET_SMALL_MINSIZE as usize,
            pg_sys::ALLOCSET_SMALL_INITSIZE as usize,
            pg_sys::ALLOCSET_SMALL_MAXSIZE as usize,
        )
    }
}

/// Whether a column has a value to compute when a row arrives without it.
fn gets_default(attribute: &pg_sys::FormData_pg_attribute) -> bool {
    !attribute.attisdropped
        && attribute.attgenerated == 0
        && (attribute.atthasdef || attribute.attidentity != 0 || may_have_default(attribute.atttypid))
}

/// See [`ddl_log::late_columns`]. A private column is missing from every change, and must keep its value.
fn late_columns(table: pg_sys::Oid) -> Vec<(i32, Option<CString>)> {
    let mut columns = ddl_log::late_columns(table);
    columns.retain(|(number, _)| {
        // SAFETY: a lookup in the catalog cache, whose result is null or a terminated name.
        let name = unsafe {
            pg_sys::get_attname(table, *number as i16, true)
                .as_ref()
                .map(|name| datum::identifier(name))
        };
        residency::effective(table)
            .columns
            .zip(name)
            .is_none_or(|(list, name)| list.contains(&name))
    });
    columns
}
