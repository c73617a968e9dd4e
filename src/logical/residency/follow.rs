//! Rules follow DDL: what a statement makes from a private table is as private, and a statement that breaks a rule fails.
//!
//! This feature of the utility hook runs wherever the statement does, also in a replay and while multi-master is dormant.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ptr::null_mut;

use pgrx::pg_sys::{self, AlterTableType as Command, NodeTag, ObjectType, Oid};

use super::fills::derive;
use super::sources::{self, Source};
use super::{checks, drops, reads};
use crate::logical::catalog::dormancy::{self, State};
use crate::logical::catalog::membership::extension_relation;
use crate::logical::catalog::residency::{self, Change, Share};
use crate::logical::catalog::row_filter;
use crate::logical::ddl::{context, expressions, private, privileged};
use crate::logical::repset::tables;
use crate::node::release::has_catalog;
use crate::pg::error::{SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement, find_table, members};
use crate::pg::{datum, held_locks, permissions, relation, server, session, spi, systable};

/// What is done after a statement, as a superuser.
type Step = Box<dyn FnOnce() -> SqlResult<()>>;

thread_local! {
    /// The session has the setting of a dump, which is hidden during a step.
    static IS_RESTORE: Cell<bool> = const { Cell::new(false) };
    /// See [`super::restore::completes_table`].
    static COMPLETES_TABLE: Cell<bool> = const { Cell::new(false) };
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    // SAFETY: the statement is about to run, so its tree is valid.
    let examine: unsafe fn(*mut pg_sys::Node) -> Option<Step> = match unsafe { (*statement.tree()).type_ } {
        NodeTag::T_CreateStmt => create_table,
        _ if statement.is_subcommand() => return None,
        NodeTag::T_CreateTableAsStmt => create_from_query,
        NodeTag::T_RefreshMatViewStmt => refresh,
        NodeTag::T_AlterTableStmt => alter_table,
        NodeTag::T_AlterObjectSchemaStmt => set_schema,
        NodeTag::T_RenameStmt => rename,
        NodeTag::T_IndexStmt => create_index,
        NodeTag::T_DropStmt | NodeTag::T_DropOwnedStmt => |_| Some(drop_objects()),
        NodeTag::T_AlterDomainStmt => |_| Some(Box::new(check_domains)),
        _ => return None,
    };
    if !applies() {
        return None;
    }
    let step = if context::is_repack() {
        repack()
    } else {
        // SAFETY: the function was chosen by the tree's tag.
        unsafe { examine(statement.tree()) }
    }?;
    let completes_table = super::restore::completes_table(statement);
    Some(AfterStep::new(move || {
        session::next_command();
        COMPLETES_TABLE.set(completes_table);
        IS_RESTORE.set(server::setting("check_function_bodies").as_deref() == Some("off"));
        // The statement may have dropped the extension.
        if server::has_extension() {
            or_raise(privileged(step));
        }
    }))
}

/// Whether rules follow the running statement.
pub(super) fn applies() -> bool {
    !spi::is_running()
        && !session::is_read_only()
        && server::is_ordinary()
        && !server::runs_extension_script()
        && has_catalog()
}

/// pg_repack copies rows into tables that only this group has, and drops those. They are local, in case a join meets them.
fn repack() -> Option<Step> {
    let end = sources::has_rules().then(reads::begin)?;
    Some(Box::new(move || {
        let mut tables = end().created;
        tables.retain(|table| relation::is_ordinary_table(*table));
        tables.retain(|table| server::relation_name(*table).is_some_and(|(schema, _)| schema == "repack"));
        tables
            .into_iter()
            .try_for_each(|table| residency::store(table, &Share::LOCAL))
    }))
}

/// Fails if the statement has broken the rule of a table, or of one below it.
fn check(table: Oid) -> SqlResult<()> {
    // A restore loads the rules before it adds the keys.
    let is_restore = IS_RESTORE.get();
    let is_partial = || {
        residency::family(table)
            .into_iter()
            .any(|it| residency::effective(it).is_partial())
    };
    if private::is_committed()
        || restricts_nothing()
        || !is_partial()
        || is_restore && !super::has_other_groups()?
    {
        return Ok(());
    }
    if COMPLETES_TABLE.get() {
        super::restore::check_incomplete(table)
    } else {
        checks::require_valid(table)
    }
}

/// Whether no table can have a row filter or a column list, as while multi-master is dormant.
fn restricts_nothing() -> bool {
    [c"replication_set_tables", c"residency_rules"]
        .into_iter()
        .all(|name| extension_relation(name).is_some_and(systable::is_surely_empty))
}

fn drop_objects() -> Step {
    if !residency::has_rules() {
        return Box::new(check_locked);
    }
    let (end, is_dump) = (reads::begin_drop(), crate::pg::restore::is_running());
    Box::new(move || {
        drops::record(&end(), is_dump)?;
        check_locked()
    })
}

/// Checks the residency rules of the tables that are locked exclusively. A DROP may have taken a key, a default or a
/// column along.
fn check_locked() -> SqlResult<()> {
    let is_table = |oid: Oid| matches!(relation::kind(oid), 'r' | 'p');
    let locked = held_locks::relations(pg_sys::AccessExclusiveLock, is_table);
    if locked.is_empty() || restricts_nothing() {
        return Ok(());
    }
    restricted("row_filter IS NOT NULL OR columns IS NOT NULL")?
        .into_iter()
        .filter(|table| {
            residency::family(*table)
                .iter()
                .any(|member| locked.contains(member))
        })
        .try_for_each(check)
}

fn check_domains() -> SqlResult<()> {
    restricted("columns IS NOT NULL")?.into_iter().try_for_each(check)
}

/// The tables whose rule or membership in a set meets a condition.
fn restricted(condition: &str) -> SqlResult<Vec<Oid>> {
    let sql = format!(
        "SELECT relation::oid FROM ha.replication_set_tables WHERE {condition} \
          UNION SELECT relation::oid FROM ha.residency_rules WHERE {condition}"
    );
    Ok(spi::read(&sql, &[], |row| row.get(1))?)
}

/// The new relation of this name. There is none after IF NOT EXISTS.
fn created(reads: &reads::Reads, name: &str) -> Option<Oid> {
    reads
        .created
        .iter()
        .copied()
        .find(|oid| server::relation_name(*oid).is_some_and(|(_, found)| found == name))
}

/// What is sent of a table and its partitions, parents first.
fn shares(table: Oid) -> Vec<(Oid, Share)> {
    residency::family(table)
        .into_iter()
        .map(|member| (member, private::share_of(member)))
        .collect()
}

/// Gives each table that now sends more than `before` a rule.
fn keep_private(before: Vec<(Oid, Share)>, basis: residency::Basis) -> SqlResult<()> {
    for (table, before) in before.into_iter().filter(|(_, share)| !share.is_whole()) {
        let now = basis(table);
        let kept = now.clone().and(before);
        if kept != now {
            private::keep(table, &kept)?;
        }
    }
    Ok(())
}

// Each of the following needs the parse tree of its kind of statement, which is about to run.

/// `LIKE` and `INHERITS` pass a rule on. A partition follows its parent anyway.
unsafe fn create_table(node: *mut pg_sys::Node) -> Option<Step> {
    // SAFETY: the caller's promise; each element is cast after a look at its tag.
    let (name, sources, is_partition) = unsafe {
        let create = &*node.cast::<pg_sys::CreateStmt>();
        let likes = members(create.tableElts)
            .filter(|it| (*it.cast::<pg_sys::Node>()).type_ == NodeTag::T_TableLikeClause);
        let likes = likes.map(|like| (*like.cast::<pg_sys::TableLikeClause>()).relation);
        let names = likes.chain(members(create.inhRelations).map(|parent| parent.cast()));
        let sources: Vec<Oid> = names.filter_map(|name| find_table(name)).collect();
        (
            datum::identifier((*create.relation).relname),
            sources,
            !create.partbound.is_null(),
        )
    };
    let share = sources
        .into_iter()
        .filter(|source| !residency::is_only_unreplicated(*source))
        .map(private::share_of)
        .fold(Share::default(), Share::and);
    if share.is_whole() {
        return None;
    }
    let end = reads::begin();
    Some(Box::new(move || {
        let Some(table) = created(&end(), &name) else {
            return Ok(());
        };
        let found = tables::require_relation(table)?;
        if is_partition || found.persistence == 't' || residency::own_rule(table).is_some() {
            // For the sets, an event trigger warns of a partition that lacks its replica identity yet.
            return if residency::by_rule(table).is_partial() {
                check(table)
            } else {
                Ok(())
            };
        }
        // It may lack the key or the defaults that the rule needs.
        let fits = share.is_partial() && checks::can_have(&found, &share);
        private::keep(
            table,
            &if fits {
                share.and(residency::by_rule(table))
            } else {
                Share::LOCAL
            },
        )
    }))
}

/// What the executor does not report at its start: a table whose query does not run or is a prepared statement, and the
/// materialized view that it fills.
unsafe fn create_from_query(node: *mut pg_sys::Node) -> Option<Step> {
    let (mut used, mut functions, mut has_policies) = (null_mut(), null_mut(), false);
    // SAFETY: the caller's promise; the server has analysed the query, and `used` is a list of oids.
    let (name, named) = unsafe {
        let create = &*node.cast::<pg_sys::CreateTableAsStmt>();
        if create.objtype == ObjectType::OBJECT_TABLE {
            let is_prepared = !(*create.query.cast::<pg_sys::Query>()).utilityStmt.is_null();
            if !(*create.into).skipData && !is_prepared {
                return None;
            }
            pg_sys::extract_query_dependencies(
                create.query,
                &raw mut used,
                &raw mut functions,
                &raw mut has_policies,
            );
        }
        let count = used.as_ref().map_or(0, |list: &pg_sys::List| list.length);
        let named: Vec<Oid> = (0..count)
            .map(|index| pg_sys::list_nth_oid(used, index))
            .collect();
        (datum::identifier((*(*create.into).rel).relname), named)
    };
    let named = Vec::from_iter(named.into_iter().filter_map(sources::of_model));
    let end = reads::begin_within();
    Some(Box::new(move || {
        let reads = end();
        created(&reads, &name).map_or(Ok(()), |table| derive(table, [named, reads.sources].concat()))
    }))
}

unsafe fn refresh(node: *mut pg_sys::Node) -> Option<Step> {
    // SAFETY: the node's tag is that of this statement.
    let view = unsafe { find_table((*node.cast::<pg_sys::RefreshMatViewStmt>()).relation) }?;
    let end = reads::begin();
    Some(Box::new(move || derive(view, end().sources)))
}

unsafe fn alter_table(node: *mut pg_sys::Node) -> Option<Step> {
    // SAFETY: the caller's promise; the list holds commands.
    let (table, commands) = unsafe {
        let alter = &*node.cast::<pg_sys::AlterTableStmt>();
        (
            find_table(alter.relation)?,
            Vec::from_iter(members(alter.cmds).map(|it| &*it.cast::<pg_sys::AlterTableCmd>())),
        )
    };
    for command in commands {
        match command.subtype {
            Command::AT_AttachPartition | Command::AT_DetachPartition => {
                // SAFETY: the grammar gives both a PartitionCmd.
                let partition = unsafe { find_table((*command.def.cast::<pg_sys::PartitionCmd>()).name) }?;
                let before = shares(partition);
                if command.subtype == Command::AT_AttachPartition {
                    return Some(Box::new(move || {
                        keep_private(before, private::share_of)?;
                        check(partition)
                    }));
                }
                // Beforehand, since CONCURRENTLY commits on its way. An error of the statement takes the rule back.
                let (_, share) = before.first().filter(|_| relation::kind(partition) != 'f')?;
                if !share.is_whole()
                    && residency::own_rule(partition).as_ref() != Some(share)
                    && permissions::is_owner(table)
                {
                    or_raise(privileged(|| private::keep(partition, share)));
                }
                return Some(Box::new(move || keep_private(before, residency::by_rule)));
            }
            // Otherwise the capture of the statement has done this.
            Command::AT_SetUnLogged
                if dormancy::state() == State::Dormant && permissions::is_owner(table) =>
            {
                or_raise(privileged(|| private::keep_unlogged(table)));
            }
            Command::AT_AlterColumnType if !private::is_committed() => {
                // SAFETY: the command is of that kind.
                or_raise(unsafe { check_conversion(table, command) })
            }
            _ => {}
        }
    }
    let end = reads::begin();
    Some(Box::new(move || {
        let read = end().sources;
        if relation::is_temporary(table) {
            reads::note_filled(table, &read);
        }
        private::set_source(read.iter().find_map(Source::relation));
        check(table)
    }))
}

/// Refuses a USING that moves rows across a row filter, or private values into a shared column.
unsafe fn check_conversion(table: Oid, command: &pg_sys::AlterTableCmd) -> SqlResult<()> {
    let mut partial = shares(table);
    partial.retain(|(_, share)| share.is_partial());
    if partial.is_empty() || !permissions::is_owner(table) {
        return Ok(());
    }
    // SAFETY: the command is from a parse tree, and changes a column's type.
    let (column, used) = unsafe {
        (
            datum::identifier(command.name),
            expressions::columns_of_conversion(command, table),
        )
    };
    let Some(used) = used else { return Ok(()) };
    for (member, share) in partial {
        let filtered = share
            .row_filter
            .as_ref()
            .map(|filter| row_filter::check(member, filter))
            .transpose()?;
        let detail = if filtered.is_some_and(|columns| columns.contains(&column)) {
            "The table's row filter uses the column, so private rows could become shared ones, or the reverse."
        } else if share.has_column(&column) && !used.iter().all(|name| share.has_column(name)) {
            "The column is shared, and its new values would come from a private one."
        } else {
            continue;
        };
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot replicate USING for column \"{column}\""
        )
        .detail(detail)
        .hint("Change the values with UPDATE, and the type without USING."));
    }
    Ok(())
}

unsafe fn set_schema(node: *mut pg_sys::Node) -> Option<Step> {
    // SAFETY: the caller's promise; an object that is no relation has a null name.
    let table = unsafe { find_table((*node.cast::<pg_sys::AlterObjectSchemaStmt>()).relation) }?;
    let before = matches!(relation::kind(table), 'r' | 'p' | 'm').then(|| shares(table))?;
    Some(Box::new(move || keep_private(before, private::share_of)))
}

unsafe fn rename(node: *mut pg_sys::Node) -> Option<Step> {
    // SAFETY: the caller's promise; a statement that names a part also has its new name.
    let (kind, table, old, new) = unsafe {
        let rename = &*node.cast::<pg_sys::RenameStmt>();
        let old = datum::identifier(rename.subname.as_ref()?);
        (
            rename.renameType,
            find_table(rename.relation),
            old,
            datum::identifier(rename.newname),
        )
    };
    if kind == ObjectType::OBJECT_SCHEMA && residency::local_schemas().contains(&old) {
        return Some(Box::new(move || {
            Change::Schema(new, true).store()?;
            Change::Schema(old, false).store()
        }));
    }
    let table = table.filter(|_| kind == ObjectType::OBJECT_COLUMN)?;
    Some(Box::new(move || {
        for member in residency::family(table) {
            let mut rule = residency::own_rule(member).unwrap_or_default();
            if rule.columns.as_ref().is_some_and(|list| list.contains(&old)) {
                rule.columns
                    .iter_mut()
                    .flatten()
                    .filter(|name| **name == old)
                    .for_each(|name| name.clone_from(&new));
                residency::store(member, &rule)?;
            }
        }
        check(table)
    }))
}

unsafe fn create_index(node: *mut pg_sys::Node) -> Option<Step> {
    // SAFETY: the node's tag is that of this statement.
    let table = unsafe {
        let index = &*node.cast::<pg_sys::IndexStmt>();
        // After a concurrent build it is too late to refuse.
        find_table(index.relation).filter(|_| index.unique && !index.concurrent)?
    };
    Some(Box::new(move || check(table)))
}
