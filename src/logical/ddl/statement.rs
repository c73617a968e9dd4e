//! What the parse tree of a statement tells before it runs: whether it stays local, and which tables it changes.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char, c_void};

use pgrx::pg_sys::{self, AlterTableType as Command, NodeTag, ObjectType as Object, Oid};

use super::observed::Object as Address;
use super::privileges::{acts_as, may_change, may_reference, owns_schema};
use super::settings::{require_named_value, require_named_values};
use super::targets::{self, Scope};
use super::{address, context, privileged, refusal, temporary};
use crate::logical::catalog::leftovers::{self, Extent};
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::relation::is_temporary;
use crate::pg::utility::{find_table, members, option, relation_of, tag_of};
use crate::pg::{datum, index_build, relation, server, spi};

/// The facts about one statement.
#[derive(Default)]
pub(crate) struct Facts {
    /// Its object is temporary, or belongs to the server rather than the database.
    pub(super) is_local: bool,
    pub(super) scope: Scope,
    /// The existing relations that it is about, and the other objects that it drops.
    pub(super) subjects: Vec<Address>,
    /// The tables that it may give a key or take one from.
    pub(super) altered: Vec<Oid>,
    /// The views and materialized views that it locks against readers.
    pub(super) views: Vec<Oid>,
    /// The table of an ALTER TABLE.
    pub(super) table: Option<Oid>,
    /// A partition that it detaches.
    pub(super) detached: Option<Oid>,
    pub(super) attached: Option<Oid>,
    /// An unlogged table that it makes logged, and the reverse.
    pub(super) made_logged: Option<Oid>,
    pub(super) made_unlogged: Option<Oid>,
    /// It needs the freeze only for columns that it adds, and they have no constraint but NOT NULL.
    pub(super) only_adds_columns: bool,
    pub(super) concurrently: bool,
    /// The constraints that it validates, if it does nothing else.
    pub(super) only_validates: Vec<String>,
    /// It is CREATE UNIQUE INDEX.
    pub(super) is_unique_index: bool,
    /// It is CREATE INDEX CONCURRENTLY.
    pub(super) builds_concurrently: bool,
    /// The partitioned table that it indexes together with its partitions, and the first column; empty for an expression.
    pub(super) indexed_parent: Option<(Oid, String)>,
    /// The source of each LIKE that includes indexes.
    pub(super) copied: Vec<Oid>,
    /// It alters a leftover, which another group may have too.
    pub(super) alters_leftover: bool,
    /// For a DROP INDEX that names leftovers of this group alone among others: the statement for the others.
    pub(super) drop_of_others: Option<String>,
    /// The extension that it creates or updates without naming a version.
    pub(super) unpinned_extension: Option<String>,
    /// It creates or updates an extension.
    pub(super) runs_script: bool,
}

/// Locks no table, except that of a leftover. Objects that do not exist, or that the user may not change, are left to the server.
///
/// # Safety
/// `node` is a utility statement that is about to run.
#[expect(clippy::too_many_lines, reason = "one arm for each kind of statement")]
pub(super) unsafe fn examine(node: *mut pg_sys::Node) -> SqlResult<Facts> {
    let mut facts = Facts::default();
    macro_rules! node {
        ($type:ident) => {
            &*node.cast::<pg_sys::$type>()
        };
    }
    // SAFETY: the tag gives the node's type, and the grammar those of its fields.
    unsafe {
        match (*node).type_ {
            NodeTag::T_CreateStmt | NodeTag::T_CreateForeignTableStmt => {
                facts.create_table(node!(CreateStmt))?
            }
            NodeTag::T_CreateTableAsStmt => facts.creates((*node!(CreateTableAsStmt).into).rel),
            NodeTag::T_ViewStmt => {
                facts.creates(node!(ViewStmt).view);
                let replaced = find_table(node!(ViewStmt).view).filter(|_| node!(ViewStmt).replace);
                facts
                    .subjects
                    .extend(replaced.map(|view| (pg_sys::RelationRelationId, view)));
                // The search path may have led to a view in another schema.
                if let Some(view) = replaced.filter(|view| !facts.is_local && may_change(*view))
                    && pg_sys::get_rel_namespace(view)
                        == pg_sys::RangeVarGetCreationNamespace(node!(ViewStmt).view)
                {
                    facts.views.push(view);
                }
            }
            NodeTag::T_CreateSeqStmt => facts.creates(node!(CreateSeqStmt).sequence),
            NodeTag::T_RefreshMatViewStmt => drop(facts.names(node!(RefreshMatViewStmt).relation)),
            NodeTag::T_AlterSeqStmt => drop(facts.names(node!(AlterSeqStmt).sequence)),
            NodeTag::T_AlterObjectDependsStmt
                if node!(AlterObjectDependsStmt).objectType == Object::OBJECT_INDEX =>
            {
                facts.names(node!(AlterObjectDependsStmt).relation);
            }
            NodeTag::T_AlterTableStmt => facts.alter_table(node!(AlterTableStmt)),
            NodeTag::T_DropStmt => facts.drop(node!(DropStmt))?,
            NodeTag::T_IndexStmt => {
                let index = node!(IndexStmt);
                facts.concurrently = index.concurrent;
                facts.builds_concurrently = index.concurrent;
                (facts.scope.needs_freeze, facts.is_unique_index) = (index.unique, index.unique);
                let parent = facts
                    .locks(index.relation, false)
                    .filter(|table| relation::kind(*table) == 'p' && (*index.relation).inh);
                let first = members(index.indexParams).next();
                let column = first.and_then(|element| (*element.cast::<pg_sys::IndexElem>()).name.as_ref());
                facts.indexed_parent = parent.map(|table| {
                    (
                        table,
                        column.map_or_else(String::new, |name| datum::identifier(name)),
                    )
                });
            }
            NodeTag::T_CreateSchemaStmt => members(node!(CreateSchemaStmt).schemaElts)
                .filter(|element| tag_of(*element) == NodeTag::T_CreateStmt)
                .for_each(|create| facts.copies_indexes(&*create.cast())),
            NodeTag::T_RenameStmt => {
                let rename = node!(RenameStmt);
                facts.is_local = rename.renameType == Object::OBJECT_DATABASE;
                facts.scope.needs_freeze = !matches!(
                    rename.renameType,
                    Object::OBJECT_TRIGGER
                        | Object::OBJECT_POLICY
                        | Object::OBJECT_RULE
                        | Object::OBJECT_TABCONSTRAINT
                );
                facts.locks(rename.relation, true);
                match rename.renameType {
                    Object::OBJECT_SCHEMA => {
                        facts.changes(rename.renameType, pg_sys::makeString(rename.subname).cast())
                    }
                    kind => facts.changes_named(kind, rename.object),
                }
            }
            NodeTag::T_AlterObjectSchemaStmt => {
                let moved = node!(AlterObjectSchemaStmt);
                facts.scope.needs_freeze = true;
                facts.locks(moved.relation, true);
                let schema = datum::identifier(moved.newschema);
                if !facts.scope.tables.is_empty()
                    && matches!(schema.as_str(), "pg_catalog" | "information_schema" | "ha")
                {
                    let detail = "Tables in that schema are not replicated.";
                    return Err(refusal(
                        "the move of a table into a system schema",
                        detail,
                        "Choose another schema.",
                    ));
                }
                facts.changes_named(moved.objectType, moved.object);
            }
            NodeTag::T_AlterEnumStmt if !node!(AlterEnumStmt).oldVal.is_null() => {
                facts.changes_named(Object::OBJECT_TYPE, node!(AlterEnumStmt).typeName.cast());
            }
            NodeTag::T_AlterDomainStmt => {
                facts.changes_named(Object::OBJECT_TYPE, node!(AlterDomainStmt).typeName.cast());
            }
            NodeTag::T_DropOwnedStmt => {
                let roles = members(node!(DropOwnedStmt).roles)
                    .map(|role| pg_sys::get_rolespec_oid(role.cast(), true));
                facts.scope.owners = roles.filter(|role| acts_as(*role)).collect();
                facts.scope.needs_freeze = true;
            }
            NodeTag::T_CreateTrigStmt => drop(facts.locks(node!(CreateTrigStmt).relation, false)),
            NodeTag::T_CreatePolicyStmt => drop(facts.locks(node!(CreatePolicyStmt).table, true)),
            NodeTag::T_AlterPolicyStmt => drop(facts.locks(node!(AlterPolicyStmt).table, true)),
            NodeTag::T_RuleStmt => drop(facts.locks(node!(RuleStmt).relation, true)),
            NodeTag::T_CreateStatsStmt => {
                let relations = members(node!(CreateStatsStmt).relations);
                for relation in relations.filter(|from| tag_of(*from) == NodeTag::T_RangeVar) {
                    facts.names(relation.cast());
                }
            }
            NodeTag::T_CommentStmt => facts.labels(node!(CommentStmt).objtype, node!(CommentStmt).object),
            NodeTag::T_SecLabelStmt => facts.labels(node!(SecLabelStmt).objtype, node!(SecLabelStmt).object),
            NodeTag::T_GrantStmt => {
                let grant = node!(GrantStmt);
                let relations =
                    members(grant.objects).filter(|object| tag_of(*object) == NodeTag::T_RangeVar);
                facts.names_all("GRANT or REVOKE", relations.map(<*mut c_void>::cast))?;
                facts.is_local |=
                    members(grant.objects).all(|object| is_local_object(grant.objtype, object.cast()));
            }
            NodeTag::T_AlterOwnerStmt => {
                facts.is_local =
                    is_local_object(node!(AlterOwnerStmt).objectType, node!(AlterOwnerStmt).object)
            }
            NodeTag::T_AlterDatabaseStmt | NodeTag::T_AlterDatabaseRefreshCollStmt => facts.is_local = true,
            NodeTag::T_AlterDatabaseSetStmt => facts.stores_setting(
                node!(AlterDatabaseSetStmt).dbname,
                node!(AlterDatabaseSetStmt).setstmt,
            )?,
            NodeTag::T_AlterRoleSetStmt => {
                facts.stores_setting(node!(AlterRoleSetStmt).database, node!(AlterRoleSetStmt).setstmt)?
            }
            NodeTag::T_CreateFunctionStmt => {
                facts.creates(pg_sys::makeRangeVarFromNameList(
                    node!(CreateFunctionStmt).funcname,
                ));
                if !facts.is_local {
                    require_named_values(node!(CreateFunctionStmt).options)?;
                }
            }
            NodeTag::T_AlterFunctionStmt => require_named_values(node!(AlterFunctionStmt).actions)?,
            NodeTag::T_CreateExtensionStmt => {
                facts.extension(
                    node!(CreateExtensionStmt).extname,
                    node!(CreateExtensionStmt).options,
                );
            }
            NodeTag::T_AlterExtensionStmt => {
                facts.extension(
                    node!(AlterExtensionStmt).extname,
                    node!(AlterExtensionStmt).options,
                );
                // Its script may change them in any way.
                let tables = targets::of_extension(&datum::identifier(node!(AlterExtensionStmt).extname))?;
                for table in tables.into_iter().filter(|table| may_change(*table)) {
                    facts.scope.needs_freeze = true;
                    facts.lock(table, false);
                }
            }
            _ => {}
        }
        let tag = (*node).type_;
        if let Some((pg_sys::RelationRelationId, index)) = facts.subjects.first().copied()
            && !matches!(tag, NodeTag::T_DropStmt | NodeTag::T_GrantStmt)
            && let Some(extent) = extent_of(index)?
        {
            // Only these have IF EXISTS.
            facts.alters_leftover =
                extent != Extent::Local && matches!(tag, NodeTag::T_RenameStmt | NodeTag::T_AlterTableStmt);
            facts.is_local |= !facts.alters_leftover;
        }
    }
    Ok(facts)
}

// Each method needs the parts of a parse tree that its parameters say, in a transaction.
impl Facts {
    unsafe fn creates(&mut self, name: *mut pg_sys::RangeVar) {
        // SAFETY: the parser makes a RangeVar with a schema that is null or nul-terminated.
        self.is_local = unsafe {
            let schema = (*name).schemaname;
            (*name).relpersistence as u8 == pg_sys::RELPERSISTENCE_TEMP
                || !schema.is_null() && CStr::from_ptr(schema) == c"pg_temp"
        };
    }

    /// The relation that the statement is about.
    unsafe fn names(&mut self, name: *mut pg_sys::RangeVar) -> Option<Oid> {
        // SAFETY: the name is null or a RangeVar of the statement.
        let relation = unsafe { find_table(name) }?;
        self.is_local |= is_local(relation);
        self.subjects.push((pg_sys::RelationRelationId, relation));
        Some(relation)
    }

    unsafe fn names_all(
        &mut self,
        what: &str,
        names: impl Iterator<Item = *mut pg_sys::RangeVar>,
    ) -> SqlResult<Vec<Oid>> {
        // SAFETY: each name is a RangeVar of the statement.
        let found: Vec<Oid> = names.filter_map(|name| unsafe { self.names(name) }).collect();
        if self.is_local && !found.iter().all(|relation| is_local(*relation)) {
            return Err(temporary::mixed(what));
        }
        Ok(found)
    }

    /// The relation that the statement is about, and locks.
    unsafe fn locks(&mut self, name: *mut pg_sys::RangeVar, exclusive: bool) -> Option<Oid> {
        // SAFETY: the name is null or a RangeVar of the statement.
        let relation = unsafe { self.names(name) }.filter(|relation| may_change(*relation))?;
        self.lock(relation, exclusive);
        Some(relation)
    }

    fn lock(&mut self, table: Oid, exclusive: bool) {
        // SAFETY: catalog lookups.
        unsafe {
            match pg_sys::get_rel_relkind(table) as u8 {
                pg_sys::RELKIND_RELATION | pg_sys::RELKIND_PARTITIONED_TABLE => {
                    self.scope.tables.push(TableLock { table, exclusive });
                }
                pg_sys::RELKIND_VIEW | pg_sys::RELKIND_MATVIEW if exclusive => self.views.push(table),
                pg_sys::RELKIND_COMPOSITE_TYPE => {
                    self.scope
                        .objects
                        .push((pg_sys::TypeRelationId, pg_sys::get_rel_type_id(table)));
                }
                _ => {}
            }
        }
    }

    /// A type or an extension, as ALTER names it.
    unsafe fn changes_named(&mut self, kind: Object::Type, name: *mut pg_sys::Node) {
        // SAFETY: the caller's promise; ALTER gives a type's name as a list.
        unsafe {
            match kind {
                Object::OBJECT_TYPE | Object::OBJECT_DOMAIN => {
                    self.changes(kind, pg_sys::makeTypeNameFromNameList(name.cast()).cast());
                }
                Object::OBJECT_EXTENSION => self.changes(kind, name),
                _ => {}
            }
        }
    }

    /// An object that tables may depend on.
    unsafe fn changes(&mut self, kind: Object::Type, name: *mut pg_sys::Node) {
        let mut relation = std::ptr::null_mut();
        let lock = pg_sys::AccessShareLock as i32;
        // SAFETY: the caller's promise; objects of these kinds open no relation.
        unsafe {
            let address = pg_sys::get_object_address(kind, name, &mut relation, lock, true);
            if address.objectId != pg_sys::InvalidOid {
                // Earlier DDL of another node may still have to change it.
                pg_sys::UnlockDatabaseObject(address.classId, address.objectId, 0, lock);
                // Nobody freezes tables with a statement that is going to fail.
                if !owns_schema(pg_sys::get_object_namespace(&address)) {
                    pg_sys::check_object_ownership(pg_sys::GetUserId(), kind, address, name, relation);
                }
                self.scope.objects.push((address.classId, address.objectId));
                self.scope.needs_freeze = true;
            }
        }
    }

    unsafe fn labels(&mut self, kind: Object::Type, name: *mut pg_sys::Node) {
        // SAFETY: the grammar gives each kind of object its own form of name.
        unsafe {
            self.is_local = is_local_object(kind, name);
            if let Some(relation) = relation_of(kind, name.cast()) {
                self.names(relation);
            }
        }
    }

    /// ALTER ROLE or ALTER DATABASE with SET. `database` is null for all databases.
    unsafe fn stores_setting(
        &mut self,
        database: *const c_char,
        set: *mut pg_sys::VariableSetStmt,
    ) -> SqlResult<()> {
        // SAFETY: both statements always have their SET statement.
        unsafe {
            self.is_local = !database.is_null() && !is_this_database(database);
            if self.is_local {
                Ok(())
            } else {
                require_named_value(&*set)
            }
        }
    }

    unsafe fn extension(&mut self, name: *const c_char, options: *mut pg_sys::List) {
        // SAFETY: the parser makes a nul-terminated name and a list of DefElem.
        let (name, version) = unsafe { (datum::identifier(name), option(options, c"new_version")) };
        (self.is_local, self.runs_script) = (name == "pg_ha", true);
        self.unpinned_extension = version.is_none().then_some(name);
    }

    /// A column or a constraint, whose foreign keys lock the tables that they reference.
    unsafe fn defines(&mut self, element: *mut c_void) {
        // SAFETY: the caller's promise; the tag gives the type.
        unsafe {
            match tag_of(element) {
                NodeTag::T_ColumnDef => {
                    let constraints = (*element.cast::<pg_sys::ColumnDef>()).constraints;
                    members(constraints).for_each(|constraint| self.defines(constraint));
                }
                NodeTag::T_Constraint => {
                    let table = find_table((*element.cast::<pg_sys::Constraint>()).pktable);
                    if let Some(table) = table.filter(|table| may_reference(*table)) {
                        self.lock(table, false);
                    }
                }
                _ => {}
            }
        }
    }

    unsafe fn copies_indexes(&mut self, create: &pg_sys::CreateStmt) {
        // SAFETY: the caller's promise; the tag gives the type.
        unsafe {
            for element in members(create.tableElts).filter(|it| tag_of(*it) == NodeTag::T_TableLikeClause) {
                let like = &*element.cast::<pg_sys::TableLikeClause>();
                if like.options & pg_sys::TableLikeOption::CREATE_TABLE_LIKE_INDEXES != 0 {
                    self.copied.extend(find_table(like.relation));
                }
            }
        }
    }

    unsafe fn create_table(&mut self, create: &pg_sys::CreateStmt) -> SqlResult<()> {
        // SAFETY: the caller's promise; the tag gives the type.
        unsafe {
            self.creates(create.relation);
            self.copies_indexes(create);
            for element in members(create.tableElts) {
                self.defines(element);
                if !self.is_local
                    && tag_of(element) == NodeTag::T_TableLikeClause
                    && find_table((*element.cast::<pg_sys::TableLikeClause>()).relation)
                        .is_some_and(is_temporary)
                {
                    return Err(refusal(
                        "CREATE TABLE LIKE a temporary table",
                        "Other nodes do not have that table.",
                        "List the columns, or use CREATE TABLE AS.",
                    ));
                }
            }
            for parent in members(create.inhRelations).filter(|_| !create.partbound.is_null()) {
                self.scope.parent = self.locks(parent.cast(), true);
            }
        }
        Ok(())
    }

    unsafe fn alter_table(&mut self, alter: &pg_sys::AlterTableStmt) {
        // SAFETY: the caller's promise; each kind of command has its own kind of definition.
        unsafe {
            let Some(table) = self.names(alter.relation).filter(|table| may_change(*table)) else {
                return;
            };
            let mut level = pg_sys::AlterTableGetLockLevel(alter.cmds) as u32;
            for command in members(alter.cmds).map(|command| &*command.cast::<pg_sys::AlterTableCmd>()) {
                self.scope.needs_freeze |= !keeps_rows_valid(command.subtype) || sets_merge_rule(command);
                match command.subtype {
                    Command::AT_AddColumn | Command::AT_AddConstraint => self.defines(command.def.cast()),
                    Command::AT_DropColumn | Command::AT_DropConstraint | Command::AT_AlterColumnType => {
                        self.scope.parts.push((table, datum::identifier(command.name)));
                    }
                    // A sequence is in no set of tables, and on a partitioned table the command does nothing.
                    Command::AT_SetLogged | Command::AT_SetUnLogged
                        if pg_sys::get_rel_relkind(table) as u8 != pg_sys::RELKIND_RELATION => {}
                    Command::AT_SetLogged => self.made_logged = is_unlogged(table).then_some(table),
                    Command::AT_SetUnLogged => self.made_unlogged = (!is_unlogged(table)).then_some(table),
                    Command::AT_AttachPartition
                    | Command::AT_DetachPartition
                    | Command::AT_DetachPartitionFinalize => {
                        let command = (command.subtype, &*command.def.cast::<pg_sys::PartitionCmd>());
                        let partition = self.locks(command.1.name, true);
                        self.altered.extend(partition);
                        self.scope.regrouped = Some(table);
                        if command.0 == Command::AT_AttachPartition {
                            self.attached = partition;
                        } else {
                            (self.detached, self.concurrently) =
                                (partition, command.1.concurrent && !has_default_partition(table));
                            level = pg_sys::AccessExclusiveLock;
                        }
                    }
                    _ => {}
                }
            }
            let mut commands = members(alter.cmds).map(|command| &*command.cast::<pg_sys::AlterTableCmd>());
            self.only_adds_columns = alter.objtype == Object::OBJECT_TABLE
                && self.scope.needs_freeze
                && commands.all(|command| {
                    keeps_rows_valid(command.subtype) && !sets_merge_rule(command)
                        || adds_plain_column(command)
                });
            self.table = Some(table);
            let validated = members(alter.cmds).map(|command| {
                let command = &*command.cast::<pg_sys::AlterTableCmd>();
                (command.subtype == Command::AT_ValidateConstraint).then(|| datum::identifier(command.name))
            });
            self.only_validates = validated.collect::<Option<_>>().unwrap_or_default();
            if members(alter.cmds).any(|command| may_change_key(&*command.cast())) {
                self.altered.push(table);
            }
            if self.scope.needs_freeze || level >= pg_sys::ShareLock {
                let others = std::mem::take(&mut self.scope.tables);
                self.lock(table, level == pg_sys::AccessExclusiveLock);
                self.scope.tables.extend(others);
            }
        }
    }

    /// The other groups must not lose an index that merely has the name of this group's leftover.
    unsafe fn leave_out_leftovers(&mut self, drop: &pg_sys::DropStmt) -> SqlResult<()> {
        let (mut others, mut has_local) = (Vec::new(), false);
        // SAFETY: the caller's promise; an index is named by a list of strings.
        unsafe {
            for name in members(drop.objects) {
                let index = relation_of(drop.removeType, name).and_then(|name| find_table(name));
                match index.map(extent_of).transpose()?.flatten() {
                    Some(Extent::Local) => has_local = true,
                    _ => others.push(datum::identifier(pg_sys::NameListToQuotedString(name.cast()))),
                }
            }
        }
        let cascades = drop.behavior == pg_sys::DropBehavior::DROP_CASCADE;
        self.is_local |= others.is_empty();
        self.drop_of_others = has_local.then(|| {
            format!(
                "DROP INDEX {}{}",
                others.join(", "),
                if cascades { " CASCADE" } else { "" }
            )
        });
        Ok(())
    }

    unsafe fn drop(&mut self, drop: &pg_sys::DropStmt) -> SqlResult<()> {
        let kind = drop.removeType;
        // The server rejects the other forms.
        // SAFETY: a DROP names at least one object.
        let is_single = unsafe { (*drop.objects).length } == 1;
        self.concurrently =
            drop.concurrent && is_single && drop.behavior != pg_sys::DropBehavior::DROP_CASCADE;
        // SAFETY: the caller's promise; the kind gives the type of the names.
        unsafe {
            let names = members(drop.objects).filter_map(|name| relation_of(kind, name));
            let found = self.names_all("DROP", names)?;
            if kind == Object::OBJECT_INDEX {
                self.leave_out_leftovers(drop)?;
            }
            let others: Vec<Address> = members(drop.objects)
                .filter_map(|name| address::find(kind, name.cast()))
                .collect();
            self.is_local |= !others.is_empty() && privileged(|| temporary::are_all("DROP", &others))?;
            self.subjects.extend(others);
            // Functions do this before they create a temporary object, and must not need the other groups for it.
            self.is_local |= self.subjects.is_empty()
                && drop.missing_ok
                && (kind == Object::OBJECT_TABLE
                    || kind == Object::OBJECT_VIEW
                    || address::may_be_temporary(kind));
            for relation in found.into_iter().filter(|found| may_change(*found)) {
                let table = match kind {
                    Object::OBJECT_INDEX => pg_sys::IndexGetRelation(relation, true),
                    _ => relation,
                };
                self.concurrently &=
                    pg_sys::get_rel_relkind(relation) as u8 != pg_sys::RELKIND_PARTITIONED_INDEX;
                self.lock(table, true);
                if kind == Object::OBJECT_TABLE {
                    self.scope.needs_freeze = true;
                    self.scope.dropped.push(table);
                } else if kind == Object::OBJECT_INDEX {
                    self.altered.push(table);
                }
            }
            for name in members(drop.objects) {
                if kind == Object::OBJECT_EXTENSION {
                    self.is_local |= CStr::from_ptr((*name.cast::<pg_sys::String>()).sval) == c"pg_ha";
                }
                let holds_columns = matches!(
                    kind,
                    Object::OBJECT_SCHEMA
                        | Object::OBJECT_TYPE
                        | Object::OBJECT_DOMAIN
                        | Object::OBJECT_EXTENSION
                        | Object::OBJECT_COLLATION
                );
                let cascades = drop.behavior == pg_sys::DropBehavior::DROP_CASCADE;
                if holds_columns && (cascades || kind == Object::OBJECT_EXTENSION && !self.is_local) {
                    self.changes(kind, name.cast());
                }
            }
        }
        Ok(())
    }
}

/// Whether a row that another node wrote before this ALTER TABLE command means the same afterwards.
fn keeps_rows_valid(command: Command::Type) -> bool {
    matches!(
        command,
        Command::AT_ColumnDefault
            | Command::AT_DropNotNull
            | Command::AT_SetStatistics
            | Command::AT_SetOptions
            | Command::AT_ResetOptions
            | Command::AT_SetStorage
            | Command::AT_SetCompression
            | Command::AT_ChangeOwner
            | Command::AT_ClusterOn
            | Command::AT_DropCluster
            | Command::AT_SetRelOptions
            | Command::AT_ResetRelOptions
            | Command::AT_EnableTrig
            | Command::AT_EnableAlwaysTrig
            | Command::AT_EnableReplicaTrig
            | Command::AT_DisableTrig
            | Command::AT_EnableTrigAll
            | Command::AT_DisableTrigAll
            | Command::AT_EnableTrigUser
            | Command::AT_DisableTrigUser
            | Command::AT_EnableRule
            | Command::AT_DisableRule
            | Command::AT_EnableRowSecurity
            | Command::AT_DisableRowSecurity
            | Command::AT_AddIdentity
            | Command::AT_SetIdentity
            | Command::AT_DropIdentity
    )
}

/// Whether the command sets or resets `LOG_OLD_VALUE`. A write under the other rule would be missing from the sum.
///
/// # Safety
/// `command` is from a parse tree.
unsafe fn sets_merge_rule(command: &pg_sys::AlterTableCmd) -> bool {
    // SAFETY: the definition of these commands is a list of options, whose names are nul-terminated.
    matches!(command.subtype, Command::AT_SetOptions | Command::AT_ResetOptions)
        && unsafe {
            members(command.def.cast())
                .any(|option| CStr::from_ptr((*option.cast::<pg_sys::DefElem>()).defname) == c"log_old_value")
        }
}

/// Whether the table may have a replica identity after the command and not before, or the reverse.
///
/// # Safety
/// `command` is from a parse tree.
unsafe fn may_change_key(command: &pg_sys::AlterTableCmd) -> bool {
    // SAFETY: the caller's promise; the definition of ADD CONSTRAINT is a constraint.
    unsafe {
        match command.subtype {
            Command::AT_AddConstraint => {
                (*command.def.cast::<pg_sys::Constraint>()).contype == pg_sys::ConstrType::CONSTR_PRIMARY
            }
            Command::AT_SetNotNull | Command::AT_AlterColumnType | Command::AT_ValidateConstraint => false,
            other => !keeps_rows_valid(other) && !adds_plain_column(command),
        }
    }
}

/// # Safety
/// `command` is from a parse tree.
unsafe fn adds_plain_column(command: &pg_sys::AlterTableCmd) -> bool {
    use pg_sys::ConstrType::{CONSTR_DEFAULT, CONSTR_NOTNULL, CONSTR_NULL};
    // SAFETY: the definition of ADD COLUMN is a column, with a list of constraints.
    command.subtype == Command::AT_AddColumn
        && unsafe {
            members((*command.def.cast::<pg_sys::ColumnDef>()).constraints).all(|constraint| {
                matches!(
                    (*constraint.cast::<pg_sys::Constraint>()).contype,
                    CONSTR_NULL | CONSTR_NOTNULL | CONSTR_DEFAULT
                )
            })
        }
}

/// Whether an object belongs to this node alone. The replicated database does not.
///
/// # Safety
/// `name` is the name of an object of this kind in a parse tree.
unsafe fn is_local_object(kind: Object::Type, name: *mut pg_sys::Node) -> bool {
    match kind {
        // SAFETY: a database is named by a String.
        Object::OBJECT_DATABASE => unsafe { !is_this_database((*name.cast::<pg_sys::String>()).sval) },
        Object::OBJECT_TABLESPACE
        | Object::OBJECT_LARGEOBJECT
        | Object::OBJECT_PUBLICATION
        | Object::OBJECT_SUBSCRIPTION => true,
        _ => false,
    }
}

/// # Safety
/// `name` is terminated.
unsafe fn is_this_database(name: *const c_char) -> bool {
    // SAFETY: a catalog lookup, which gives 0 for an unknown name.
    unsafe { pg_sys::get_database_oid(name, true) }.to_u32() == server::database_oid()
}

/// Whether a table has a default partition. The server does not detach concurrently then.
fn has_default_partition(table: Oid) -> bool {
    let sql = "SELECT FROM pg_partitioned_table WHERE partrelid = $1 AND partdefid <> 0";
    privileged(|| Ok(spi::read_one(sql, &[table.into()], |_| Ok(()))?)).is_ok_and(|found| found.is_some())
}

/// None unless the relation is a leftover. On the origin it waits for a build that is running, which may yet succeed.
fn extent_of(relation: Oid) -> SqlResult<Option<Extent>> {
    let extent = || {
        leftovers::includes(relation)?
            .then(|| leftovers::extent(relation))
            .transpose()
    };
    match extent()? {
        Some(Extent::Local | Extent::Unknown) if !context::is_replaying() && may_change(relation) => {
            index_build::table_of(relation)
                .into_iter()
                .for_each(index_build::exclude_builds);
            Ok(extent()?)
        }
        other => Ok(other),
    }
}

fn is_unlogged(table: Oid) -> bool {
    // SAFETY: a catalog lookup, which raises for a table that is gone.
    unsafe { pg_sys::get_rel_persistence(table) as u8 == pg_sys::RELPERSISTENCE_UNLOGGED }
}

/// Whether other nodes lack a relation of this name. Those of TOAST tables and their indexes contain an OID.
fn is_local(relation: Oid) -> bool {
    // SAFETY: a catalog lookup, which gives no schema for a relation that is gone.
    is_temporary(relation)
        || unsafe { pg_sys::get_rel_namespace(relation) } == pg_sys::PG_TOAST_NAMESPACE.into()
}

/// Makes a statement with CONCURRENTLY an ordinary one.
///
/// # Safety
/// `node` is a utility statement that may be changed.
pub(super) unsafe fn clear_concurrently(node: *mut pg_sys::Node) {
    // SAFETY: the tag gives the type. DETACH PARTITION is the only command of its statement.
    unsafe {
        match (*node).type_ {
            NodeTag::T_IndexStmt => (*node.cast::<pg_sys::IndexStmt>()).concurrent = false,
            NodeTag::T_DropStmt => (*node.cast::<pg_sys::DropStmt>()).concurrent = false,
            NodeTag::T_AlterTableStmt => {
                for command in members((*node.cast::<pg_sys::AlterTableStmt>()).cmds) {
                    (*(*command.cast::<pg_sys::AlterTableCmd>())
                        .def
                        .cast::<pg_sys::PartitionCmd>())
                    .concurrent = false;
                }
            }
            _ => {}
        }
    }
}

/// Whether this transaction has created the table.
pub(crate) fn is_new(table: Oid) -> bool {
    // SAFETY: the entry is null or open until it is closed. Without a lock it may be outdated, but not in this field.
    unsafe {
        let relation = pg_sys::RelationIdGetRelation(table);
        !relation.is_null() && {
            let is_new = (*relation).rd_createSubid != 0;
            pg_sys::RelationClose(relation);
            is_new
        }
    }
}
