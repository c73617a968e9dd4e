//! One run of another node's statement. Its parse tree is edited, so that it takes the origin's results instead of
//! evaluating expressions that could give others here.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{c_char, c_void};
use std::ptr::null_mut;

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::{self, AlterTableType as Command, ConstrType, NodeTag, ObjectType, Oid};

use crate::logical::catalog::ddl_log::Run;
use crate::logical::ddl::observed::{Access, Object};
use crate::logical::ddl::statement::{Facts, examine};
use crate::logical::ddl::{context, copied_indexes, names, privileged};
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::pinned_settings::with_standard_syntax;
use crate::pg::scope::{self, Scope, user_path};
use crate::pg::utility::{find_table, members, tag_of};
use crate::pg::{datum, encoding, parameter, search_path, server, spi, subxact, xact};

/// What the running statement has done.
#[derive(Default)]
struct Done {
    /// The first function that it has created or altered.
    function: Option<Oid>,
    /// Its new relations.
    relations: Vec<Oid>,
    /// Its new objects of all kinds.
    created: Vec<Object>,
}

thread_local! {
    static DONE: RefCell<Done> = RefCell::default();
}

/// A report of the object access hook during the run.
pub(crate) fn note(access: Access) {
    if let Access::Created(class, object, 0) = access {
        DONE.with_borrow_mut(|done| done.created.push((class, object)));
    }
    DONE.with_borrow_mut(|done| match access {
        Access::Created(pg_sys::ProcedureRelationId, function, _)
        | Access::Altered(pg_sys::ProcedureRelationId, function) => {
            done.function.get_or_insert(function);
        }
        Access::Created(pg_sys::RelationRelationId, relation, 0) => done.relations.push(relation),
        _ => {}
    });
}

/// A statement, with the role that it runs as.
pub(super) struct Rerun<'a> {
    pub(super) command: &'a str,
    pub(super) run: &'a Run,
    pub(super) role: Oid,
    pub(super) restricted: bool,
}

/// A statement as the grammar has made it. It lives in the transaction's memory.
struct Parsed {
    raw: *mut pg_sys::RawStmt,
    text: *const c_char,
}

fn copy(text: &str) -> *mut c_char {
    let text = encoding::c_string(text).unwrap_or_default();
    // SAFETY: copies a terminated text into the current memory context.
    unsafe { pg_sys::pstrdup(text.as_ptr()) }
}

impl Parsed {
    /// Parses a text that must be one statement.
    fn new(text: &str) -> Parsed {
        let text = copy(text);
        // SAFETY: the parser gives a list of RawStmt, or raises.
        let raw = unsafe { members(pg_sys::pg_parse_query(text)).next() };
        Parsed {
            raw: raw.map_or(null_mut(), <*mut c_void>::cast),
            text,
        }
    }

    fn tree(&self) -> *mut pg_sys::Node {
        // SAFETY: null, or a node of the parser.
        unsafe { self.raw.as_ref() }.map_or(null_mut(), |raw| raw.stmt)
    }

    /// The tree, if it has this tag, which must be that of `T` or of a node that begins with one.
    ///
    /// # Safety
    /// The result is the only reference into the tree while it is used.
    unsafe fn node<'t, T>(&self, tag: NodeTag) -> Option<&'t mut T> {
        let tree = self.tree();
        // SAFETY: each node begins with its tag.
        unsafe { (!tree.is_null() && (*tree).type_ == tag).then(|| &mut *tree.cast::<T>()) }
    }

    /// Runs it as a function would.
    fn execute(&self) {
        if self.raw.is_null() {
            return;
        }
        // SAFETY: the steps of SPI for one utility statement, under a snapshot that sees all earlier commands.
        unsafe {
            pg_sys::CommandCounterIncrement();
            pg_sys::PushActiveSnapshot(pg_sys::GetLatestSnapshot());
            let queries =
                pg_sys::pg_analyze_and_rewrite_fixedparams(self.raw, self.text, null_mut(), 0, null_mut());
            for planned in members(pg_sys::pg_plan_queries(queries, self.text, 0, null_mut())) {
                pg_sys::ProcessUtility(
                    planned.cast(),
                    self.text,
                    false,
                    pg_sys::ProcessUtilityContext::PROCESS_UTILITY_QUERY,
                    null_mut(),
                    null_mut(),
                    pg_sys::None_Receiver,
                    null_mut(),
                );
            }
            pg_sys::PopActiveSnapshot();
            pg_sys::CommandCounterIncrement();
        }
    }

    fn tag(&self) -> Option<NodeTag> {
        // SAFETY: null, or a node of the parser.
        unsafe { self.tree().as_ref() }.map(|node| node.type_)
    }

    /// Whether it creates or updates an extension.
    fn runs_script(&self) -> bool {
        matches!(
            self.tag(),
            Some(NodeTag::T_CreateExtensionStmt | NodeTag::T_AlterExtensionStmt)
        )
    }

    fn creates_table(&self) -> bool {
        matches!(
            self.tag(),
            Some(NodeTag::T_CreateStmt | NodeTag::T_CreateSchemaStmt)
        )
    }

    /// The commands of an ALTER TABLE.
    fn commands(&self) -> Vec<*mut pg_sys::AlterTableCmd> {
        // SAFETY: the tag is the type's, whose list holds commands.
        unsafe {
            let alter = self.node::<pg_sys::AlterTableStmt>(NodeTag::T_AlterTableStmt);
            members(alter.map_or(null_mut(), |alter| alter.cmds))
                .map(<*mut c_void>::cast)
                .collect()
        }
    }

    /// Makes a statement on the origin's database one on this node's, which may have another name.
    fn name_this_database(&self) {
        let name = || copy(&server::database_name(server::database_oid()).unwrap_or_default());
        let rename = |kind: ObjectType::Type, object: &mut *mut pg_sys::Node| {
            if kind == ObjectType::OBJECT_DATABASE {
                // SAFETY: makes a node around a text of the same memory context.
                *object = unsafe { pg_sys::makeString(name()) }.cast();
            }
        };
        // SAFETY: each tag is that of the type, and a database is named by a String.
        unsafe {
            if let Some(set) = self.node::<pg_sys::AlterDatabaseSetStmt>(NodeTag::T_AlterDatabaseSetStmt) {
                set.dbname = name();
            } else if let Some(set) = self.node::<pg_sys::AlterRoleSetStmt>(NodeTag::T_AlterRoleSetStmt) {
                set.database = if set.database.is_null() {
                    null_mut()
                } else {
                    name()
                };
            } else if let Some(alter) = self.node::<pg_sys::AlterOwnerStmt>(NodeTag::T_AlterOwnerStmt) {
                rename(alter.objectType, &mut alter.object);
            } else if let Some(comment) = self.node::<pg_sys::CommentStmt>(NodeTag::T_CommentStmt) {
                rename(comment.objtype, &mut comment.object);
            } else if let Some(label) = self.node::<pg_sys::SecLabelStmt>(NodeTag::T_SecLabelStmt) {
                rename(label.objtype, &mut label.object);
            } else if let Some(grant) = self.node::<pg_sys::GrantStmt>(NodeTag::T_GrantStmt)
                && grant.objtype == ObjectType::OBJECT_DATABASE
            {
                grant.objects = pg_sys::lappend(null_mut(), pg_sys::makeString(name()).cast());
            }
        }
    }

    /// Fills new columns with constants. A further command then sets the default that the statement named.
    fn fill_with(&self, values: &[(String, Option<String>)]) {
        let mut commands = null_mut();
        // SAFETY: the definition of ADD COLUMN is a column, with a list of constraints.
        unsafe {
            for command in self.commands() {
                commands = pg_sys::lappend(commands, command.cast());
                if (*command).subtype != Command::AT_AddColumn {
                    continue;
                }
                let column = &*(*command).def.cast::<pg_sys::ColumnDef>();
                let name = datum::identifier(column.colname);
                let Some((_, value)) = values.iter().find(|(filled, _)| *filled == name) else {
                    continue;
                };
                let constraints = members(column.constraints).map(|it| &mut *it.cast::<pg_sys::Constraint>());
                for default in constraints.filter(|it| it.contype == ConstrType::CONSTR_DEFAULT) {
                    let mut set = pgrx::PgBox::<pg_sys::AlterTableCmd>::alloc_node(NodeTag::T_AlterTableCmd);
                    (set.subtype, set.name) = (Command::AT_ColumnDefault, column.colname);
                    set.def = std::mem::replace(
                        &mut default.raw_expr,
                        stored_constant(value.as_deref(), column.typeName),
                    );
                    commands = pg_sys::lappend(commands, set.into_pg().cast());
                }
            }
            if let Some(alter) = self.node::<pg_sys::AlterTableStmt>(NodeTag::T_AlterTableStmt) {
                alter.cmds = commands;
            }
        }
    }

    /// Replaces each USING by NULL, for a table that is empty.
    fn skip_conversions(&self) {
        // SAFETY: the definition of ALTER COLUMN TYPE is a column, whose default is the USING expression.
        unsafe {
            for command in self.commands() {
                if (*command).subtype == Command::AT_AlterColumnType {
                    (*(*command).def.cast::<pg_sys::ColumnDef>()).raw_default = constant(None);
                }
            }
        }
    }

    /// Replaces the bound of a new or an attached partition.
    fn set_bound(&self, bound: &str) {
        // The origin has composed it with standard string constants, whatever its session had set.
        let model = with_standard_syntax(|| Parsed::new(&format!("CREATE TABLE a PARTITION OF b {bound}")));
        // SAFETY: a foreign table's statement begins with a table's, and ATTACH PARTITION has a PartitionCmd.
        unsafe {
            let Some(model) = model.node::<pg_sys::CreateStmt>(NodeTag::T_CreateStmt) else {
                return;
            };
            for tag in [NodeTag::T_CreateStmt, NodeTag::T_CreateForeignTableStmt] {
                if let Some(create) = self.node::<pg_sys::CreateStmt>(tag) {
                    create.partbound = model.partbound;
                }
            }
            for command in self.commands() {
                if (*command).subtype == Command::AT_AttachPartition {
                    (*(*command).def.cast::<pg_sys::PartitionCmd>()).bound = model.partbound;
                }
            }
        }
    }

    fn create_with_no_data(&self) {
        // SAFETY: the tag is the type's, which always has an INTO clause.
        unsafe {
            if let Some(create) = self.node::<pg_sys::CreateTableAsStmt>(NodeTag::T_CreateTableAsStmt) {
                (*create.into).skipData = true;
            }
        }
    }

    /// Keeps ALTER TABLE from evaluating CHECK constraints, which the origin has found to hold for the same rows.
    fn trust_table_checks(&self, with_foreign_keys: bool) -> SqlResult<()> {
        let mut validated = Vec::new();
        // SAFETY: each kind of command has its own kind of definition.
        let table = unsafe {
            // The constraint is stored as valid all the same.
            let trust = |constraint: *mut c_void| {
                let constraint = &mut *constraint.cast::<pg_sys::Constraint>();
                constraint.skip_validation |= constraint.contype == ConstrType::CONSTR_CHECK
                    || with_foreign_keys && constraint.contype == ConstrType::CONSTR_FOREIGN;
            };
            for command in self.commands().into_iter().map(|command| &*command) {
                match command.subtype {
                    Command::AT_AddConstraint => trust(command.def.cast()),
                    Command::AT_AddColumn => {
                        members((*command.def.cast::<pg_sys::ColumnDef>()).constraints).for_each(trust)
                    }
                    Command::AT_ValidateConstraint => validated.push(datum::identifier(command.name)),
                    _ => {}
                }
            }
            let alter = self.node::<pg_sys::AlterTableStmt>(NodeTag::T_AlterTableStmt);
            alter.and_then(|alter| find_table(alter.relation))
        };
        let Some(table) = table.filter(|_| !validated.is_empty()) else {
            return Ok(());
        };
        // VALIDATE CONSTRAINT has no way to skip its scan, but does nothing for a constraint that is valid.
        let sql = "WITH RECURSIVE family (oid) AS (SELECT $1 UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = oid) \
                   UPDATE pg_constraint SET convalidated = true \
                    WHERE (contype = 'c' OR contype = 'f' AND $3) AND conname::text = ANY ($2) AND conrelid IN (TABLE family) \
                      AND (conrelid = $1 OR coninhcount > 0) AND oid NOT IN (SELECT conparentid FROM pg_constraint) \
                      AND conparentid = 0 RETURNING conrelid";
        let changed = privileged(|| {
            Ok(spi::write(
                sql,
                &[table.into(), validated.into(), with_foreign_keys.into()],
                |row| row.get(1),
            )?)
        })?;
        changed.into_iter().for_each(server::invalidate_relation);
        Ok(())
    }

    /// Keeps SET NOT NULL from scanning the table: the server does not for a column that is marked already.
    fn trust_not_null(&self) -> SqlResult<()> {
        // SAFETY: the tag is the type's, which names a relation; this kind of command names a column.
        let (columns, table) = unsafe {
            let commands = self.commands().into_iter().map(|command| &*command);
            let columns = commands.filter(|command| command.subtype == Command::AT_SetNotNull);
            let columns = Vec::from_iter(columns.map(|command| datum::identifier(command.name)));
            let alter = self.node::<pg_sys::AlterTableStmt>(NodeTag::T_AlterTableStmt);
            (
                columns,
                alter.and_then(|alter| Some((find_table(alter.relation)?, (*alter.relation).inh))),
            )
        };
        let Some((table, has_children)) = table.filter(|_| !columns.is_empty()) else {
            return Ok(());
        };
        let sql = "WITH RECURSIVE family (oid) AS (SELECT $1 UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = oid AND $3) \
                   UPDATE pg_attribute SET attnotnull = true \
                    WHERE attrelid IN (TABLE family) AND attname::text = ANY ($2) AND NOT attnotnull";
        let arguments = [table.into(), columns.into(), has_children.into()];
        privileged(|| Ok(spi::execute(sql, &arguments).map(drop)?))
    }

    /// A change of a column's type adds its CHECK constraints again, and evaluates the valid ones. This marks them as not
    /// valid, and returns their tables and names.
    fn invalidate_rebuilt_checks(&self) -> SqlResult<Vec<(Oid, String)>> {
        let (mut columns, mut dropped) = (Vec::new(), Vec::new());
        // SAFETY: both kinds of command have a name.
        let table = unsafe {
            for command in self.commands().into_iter().map(|command| &*command) {
                match command.subtype {
                    Command::AT_AlterColumnType => columns.push(datum::identifier(command.name)),
                    Command::AT_DropConstraint => dropped.push(datum::identifier(command.name)),
                    _ => {}
                }
            }
            let alter = self.node::<pg_sys::AlterTableStmt>(NodeTag::T_AlterTableStmt);
            alter.and_then(|alter| find_table(alter.relation))
        };
        let Some(table) = table.filter(|_| !columns.is_empty()) else {
            return Ok(Vec::new());
        };
        let sql = "WITH RECURSIVE family (oid) AS (SELECT $1 UNION SELECT inhrelid FROM family JOIN pg_inherits ON inhparent = oid) \
                   UPDATE pg_constraint SET convalidated = false \
                    WHERE contype = 'c' AND convalidated AND conrelid IN (TABLE family) AND conname::text <> ALL ($3) \
                      AND conkey && ARRAY(SELECT attnum FROM pg_attribute WHERE attrelid = conrelid AND attname::text = ANY ($2)) \
                   RETURNING conrelid, conname::text";
        let arguments = [table.into(), columns.into(), dropped.into()];
        privileged(|| Ok(spi::write(sql, &arguments, columns!(_, _))?))
    }

    /// Runs an ALTER DOMAIN that would check the stored values, without that check. False for other statements.
    fn execute_trusting_domain_check(&self) -> SqlResult<bool> {
        // SAFETY: the tag is the type's; the definition of ADD CONSTRAINT is a constraint.
        let (domain, validated) = unsafe {
            let Some(alter) = self.node::<pg_sys::AlterDomainStmt>(NodeTag::T_AlterDomainStmt) else {
                return Ok(false);
            };
            let validated = match (alter.subtype as u8, alter.def.cast::<pg_sys::Constraint>()) {
                (b'V', _) => Some(datum::identifier(alter.name)),
                (b'C', added)
                    if (*added).contype == ConstrType::CONSTR_CHECK && !(*added).skip_validation =>
                {
                    (*added).skip_validation = true;
                    None
                }
                _ => return Ok(false),
            };
            let name = pg_sys::makeTypeNameFromNameList(alter.typeName);
            (pg_sys::typenameTypeId(null_mut(), name), validated)
        };
        let sql = "SELECT conname::text FROM pg_constraint WHERE contypid = $1";
        let names = || privileged(|| Ok(spi::read(sql, &[domain.into()], |row| row.get::<String>(1))?));
        let validated = match validated {
            Some(name) => Some(name),
            None => {
                let before = names()?;
                self.execute();
                names()?.into_iter().find(|name| !before.contains(name))
            }
        };
        let sql = "UPDATE pg_constraint SET convalidated = true WHERE contypid = $1 AND conname::text = $2";
        privileged(|| Ok(spi::execute(sql, &[domain.into(), validated.into()])?))?;
        Ok(true)
    }

    /// Takes the SET and RESET clauses out of CREATE or ALTER FUNCTION, and returns those that are `wanted`.
    fn take_function_settings(&self, wanted: impl Fn(&pg_sys::VariableSetStmt) -> bool) -> *mut pg_sys::List {
        let (mut taken, mut kept) = (null_mut(), null_mut());
        // SAFETY: each tag is that of the type; both have a list of DefElem.
        unsafe {
            let create = self.node::<pg_sys::CreateFunctionStmt>(NodeTag::T_CreateFunctionStmt);
            let alter = self.node::<pg_sys::AlterFunctionStmt>(NodeTag::T_AlterFunctionStmt);
            let Some(options) = create
                .map(|it| &mut it.options)
                .or(alter.map(|it| &mut it.actions))
            else {
                return taken;
            };
            for option in members(*options) {
                let argument = (*option.cast::<pg_sys::DefElem>()).arg;
                match !argument.is_null() && tag_of(argument.cast()) == NodeTag::T_VariableSetStmt {
                    true if wanted(&*argument.cast()) => taken = pg_sys::lappend(taken, option),
                    true => {}
                    false => kept = pg_sys::lappend(kept, option),
                }
            }
            *options = kept;
        }
        taken
    }

    /// For ALTER ROLE or ALTER DATABASE with SET or RESET: that clause. Replaces CURRENT_USER by its name.
    fn stored_setting(&self) -> Option<&pg_sys::VariableSetStmt> {
        // SAFETY: each tag is that of the type; both always have their SET statement.
        unsafe {
            let set = match self.node::<pg_sys::AlterRoleSetStmt>(NodeTag::T_AlterRoleSetStmt) {
                Some(alter) => {
                    if let Some(role) = alter.role.as_mut() {
                        role.rolename = pg_sys::get_rolespec_name(role);
                        role.roletype = pg_sys::RoleSpecType::ROLESPEC_CSTRING;
                    }
                    alter.setstmt
                }
                None => {
                    self.node::<pg_sys::AlterDatabaseSetStmt>(NodeTag::T_AlterDatabaseSetStmt)?
                        .setstmt
                }
            };
            set.as_ref()
        }
    }
}

/// A string constant of unknown type, or NULL.
fn constant(value: Option<&str>) -> *mut pg_sys::Node {
    // SAFETY: a zeroed node with its tag, filled as the grammar fills it.
    unsafe {
        let mut constant = pgrx::PgBox::<pg_sys::A_Const>::alloc_node(NodeTag::T_A_Const);
        (constant.isnull, constant.location) = (value.is_none(), -1);
        if let Some(value) = value {
            constant.val.sval = *pg_sys::makeString(copy(value));
        }
        constant.into_pg().cast()
    }
}

/// Like [`constant`], for a default. The server stores no constant of type `regrole` or `regdatabase`, so the value of
/// an OID alias type is cast from text. `regclass` is the exception: its cast from text takes neither `-` nor a number.
///
/// # Safety
/// `type_name` is the column's, and stays valid as long as the result.
unsafe fn stored_constant(value: Option<&str>, type_name: *mut pg_sys::TypeName) -> *mut pg_sys::Node {
    // SAFETY: zeroed nodes with their tags, filled as the grammar fills them.
    unsafe {
        let cast = |operand, to| {
            let mut cast = pgrx::PgBox::<pg_sys::TypeCast>::alloc_node(NodeTag::T_TypeCast);
            (cast.arg, cast.typeName, cast.location) = (operand, to, -1);
            cast.into_pg().cast()
        };
        let found = pg_sys::LookupTypeNameOid(null_mut(), type_name, true);
        let needs_cast = |base| base != pg_sys::REGCLASSOID && datum::is_oid_alias(base);
        if found == pg_sys::InvalidOid || !needs_cast(pg_sys::getBaseType(found)) {
            return constant(value);
        }
        let text = pg_sys::makeTypeNameFromOid(pg_sys::TEXTOID, -1);
        cast(cast(constant(value), text), type_name)
    }
}

impl Rerun<'_> {
    pub(super) fn execute(&self) -> SqlResult<()> {
        let (statement, results) = (Parsed::new(self.command), &self.run.results);
        statement.name_this_database();
        statement.fill_with(&results.fill_values);
        if results.skips_conversions {
            statement.skip_conversions();
        }
        if results.view.is_some() || self.run.local_view.is_some() {
            statement.create_with_no_data();
        }
        if let Some(bound) = &self.run.partition_bound {
            statement.set_bound(bound);
        }
        if let Some(set) = self.as_role(|| statement.stored_setting()) {
            // RESET ALL keeps the settings that the role may not change.
            let resets_all = set.kind == pg_sys::VariableSetKind::VAR_RESET_ALL;
            if self.may_store(set) {
                self.store_settings(resets_all.then_some(self.role), || statement.execute());
            }
            return Ok(());
        }
        if statement.runs_script() {
            let path = || {
                self.run
                    .default_search_path
                    .clone()
                    .unwrap_or_else(user_path::of_new_session)
            };
            search_path::with_default(path, || self.as_role(|| statement.execute()));
            return Ok(());
        }
        let settings = statement.take_function_settings(|set| self.may_store(set));
        let copied = if statement.creates_table() && text::has_word(self.command, "like") {
            self.facts()?.copied
        } else {
            Vec::new()
        };
        DONE.take();
        self.as_role(|| {
            if !self.run.is_validated {
                statement.execute();
                return Ok(());
            }
            let rebuilt = statement.invalidate_rebuilt_checks()?;
            if self.run.is_tried {
                statement.trust_not_null()?;
            }
            statement.trust_table_checks(self.run.trusts_foreign_keys)?;
            if !statement.execute_trusting_domain_check()? {
                statement.execute();
            }
            rebuilt.iter().try_for_each(|(table, name)| {
                let sql =
                    "UPDATE pg_constraint SET convalidated = true WHERE conrelid = $1 AND conname::text = $2";
                privileged(|| Ok(spi::execute(sql, &[(*table).into(), name.as_str().into()])?))?;
                server::invalidate_relation(*table);
                SqlResult::Ok(())
            })
        })?;
        let done = DONE.take();
        if let Some(function) = done.function.filter(|_| !settings.is_null()) {
            self.store_settings(None, || set_function_settings(function, settings));
        }
        match &self.run.copied_indexes {
            Some(wanted) => privileged(|| copied_indexes::make_equal(&done.relations, wanted, self.role)),
            None if copied.is_empty() => Ok(()),
            None => privileged(|| copied_indexes::remove_unwanted(&copied, &done.relations, false)),
        }?;
        privileged(|| self.take_names(&done.created))
    }

    /// Gives the new objects the origin's names. If this node's own DDL has taken one, that fails a trial, but stops no stream.
    fn take_names(&self, created: &[Object]) -> SqlResult<()> {
        let differing = self
            .run
            .names
            .as_ref()
            .map(|names| names::differing(created, names));
        let Some(differing) = differing.transpose()?.filter(|all| !all.is_empty()) else {
            return Ok(());
        };
        match subxact::run(|| names::give(&differing))
            .map_err(Report::from)
            .flatten()
        {
            Err(error) if !context::is_trial() && sqlstate_text(error.code()).starts_with("42") => {
                let message = format!(
                    "could not give new objects the names that they have on their origin: {}",
                    error.message()
                );
                xact::after_commit(move || {
                    pgrx::warning!("{message}");
                    events::record("ddl", Severity::Warning, &message, serde_json::json!({}));
                });
                Ok(())
            }
            outcome => outcome,
        }
    }

    pub(super) fn facts(&self) -> SqlResult<Facts> {
        let tree = Parsed::new(self.command).tree();
        if tree.is_null() {
            return Ok(Facts::default());
        }
        // SAFETY: a utility statement from the parser.
        self.as_role(|| unsafe { examine(tree) })
    }

    fn as_role<R>(&self, work: impl FnOnce() -> R) -> R {
        Scope::of_replay(self.role, self.restricted).run(work)
    }

    /// Whether the role may store this setting here. If not, that is reported, and the stream goes on without it.
    fn may_store(&self, set: &pg_sys::VariableSetStmt) -> bool {
        // Only a superuser of the origin is not restricted. RESET ALL has no name.
        if !self.restricted || set.name.is_null() {
            return true;
        }
        // SAFETY: a name from the parser.
        let name = unsafe { datum::identifier(set.name) };
        if !parameter::is_denied(&name, self.role) {
            return true;
        }
        let message = format!(
            "setting \"{name}\" in a statement of another node was skipped: its role may not set it here"
        );
        xact::after_commit(move || {
            pgrx::warning!("{message}");
            events::record(
                "ddl",
                Severity::Warning,
                &message,
                serde_json::json!({ "setting": name }),
            );
        });
        false
    }

    /// Runs `work`, which stores settings for later sessions or calls, as a superuser unless a role is given.
    ///
    /// The server tries each setting. That fails for `role` while the user is switched, and for a setting of a library that
    /// only the origin's session has loaded. See [`Self::may_store`]. No code of a user runs here.
    fn store_settings(&self, role: Option<Oid>, work: impl FnOnce()) {
        search_path::with_written(self.run.written_search_path.as_deref(), || {
            scope::as_outer_user(role.unwrap_or(scope::SUPERUSER), work);
        });
    }
}

fn set_function_settings(function: Oid, settings: *mut pg_sys::List) {
    // SAFETY: the name is a new text; the statement has the tag of its type, and takes a list of DefElem.
    unsafe {
        let name = datum::identifier(pg_sys::format_procedure_qualified(function));
        let statement = Parsed::new(&format!("ALTER ROUTINE {name} RESET ALL"));
        if let Some(alter) = statement.node::<pg_sys::AlterFunctionStmt>(NodeTag::T_AlterFunctionStmt) {
            alter.actions = settings;
            pg_sys::AlterFunction(pg_sys::make_parsestate(null_mut()), alter);
        }
        pg_sys::CommandCounterIncrement();
    }
}
