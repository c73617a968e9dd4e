//! A utility statement as the features of the utility hook see it, and facts about the one that is running.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{AlterTableType, ObjectType as Object};
use pgrx::{PgMemoryContexts, pg_sys};

use super::{encoding, scope, search_path};

/// A utility statement that is about to run.
pub(crate) struct Statement {
    planned: *mut pg_sys::PlannedStmt,
    /// The string that it is a part of.
    query: *const c_char,
    context: pg_sys::ProcessUtilityContext::Type,
    /// The parse tree must not be changed.
    read_only_tree: bool,
    in_subtransaction: bool,
    /// It runs within [`super::subxact::try_statement`], and a second time if that fails.
    pub(crate) is_tentative: bool,
    /// The number of rows, if a feature has run it in the server's place.
    finished: Option<u64>,
}

/// pg_ha's own place in the chain of hooks.
pub(crate) static OWN_HOOK: std::sync::OnceLock<pg_sys::ProcessUtility_hook_type> =
    std::sync::OnceLock::new();

/// A kind of parse node.
///
/// # Safety
/// Nodes with `TAG` are of this type.
pub(crate) unsafe trait ParseNode {
    const TAG: pg_sys::NodeTag;
}

macro_rules! parse_nodes {
    ($($node:ident: $tag:ident),* $(,)?) => {$(
        // SAFETY: PostgreSQL names each tag after its struct.
        unsafe impl ParseNode for pg_sys::$node {
            const TAG: pg_sys::NodeTag = pg_sys::NodeTag::$tag;
        }
    )*};
}

parse_nodes! {
    AlterDatabaseSetStmt: T_AlterDatabaseSetStmt,
    AlterDatabaseStmt: T_AlterDatabaseStmt,
    AlterEventTrigStmt: T_AlterEventTrigStmt,
    AlterExtensionStmt: T_AlterExtensionStmt,
    AlterOwnerStmt: T_AlterOwnerStmt,
    AlterRoleSetStmt: T_AlterRoleSetStmt,
    AlterSeqStmt: T_AlterSeqStmt,
    AlterSubscriptionStmt: T_AlterSubscriptionStmt,
    AlterSystemStmt: T_AlterSystemStmt,
    AlterTableStmt: T_AlterTableStmt,
    CallStmt: T_CallStmt,
    CommentStmt: T_CommentStmt,
    CopyStmt: T_CopyStmt,
    CreatedbStmt: T_CreatedbStmt,
    CreateExtensionStmt: T_CreateExtensionStmt,
    CreateSeqStmt: T_CreateSeqStmt,
    CreateStmt: T_CreateStmt,
    CreateSubscriptionStmt: T_CreateSubscriptionStmt,
    CreateTableAsStmt: T_CreateTableAsStmt,
    CreateTableSpaceStmt: T_CreateTableSpaceStmt,
    CreateTrigStmt: T_CreateTrigStmt,
    DropStmt: T_DropStmt,
    GrantStmt: T_GrantStmt,
    IndexStmt: T_IndexStmt,
    LockStmt: T_LockStmt,
    NotifyStmt: T_NotifyStmt,
    RefreshMatViewStmt: T_RefreshMatViewStmt,
    ReindexStmt: T_ReindexStmt,
    RenameStmt: T_RenameStmt,
    SecLabelStmt: T_SecLabelStmt,
    TransactionStmt: T_TransactionStmt,
    TruncateStmt: T_TruncateStmt,
    VacuumStmt: T_VacuumStmt,
    VariableSetStmt: T_VariableSetStmt,
}

impl Statement {
    /// # Safety
    /// The arguments of the utility hook; the result is used only during that call.
    pub(crate) unsafe fn new(
        planned: *mut pg_sys::PlannedStmt,
        query: *const c_char,
        read_only_tree: bool,
        context: pg_sys::ProcessUtilityContext::Type,
    ) -> Self {
        Self {
            planned,
            query,
            context,
            read_only_tree,
            in_subtransaction: false,
            is_tentative: false,
            finished: None,
        }
    }

    /// At most `limit` bytes of what follows a client's statement in its string. Raises nothing.
    #[inline]
    pub(crate) fn text_after(&self, limit: usize) -> &[u8] {
        // SAFETY: the statement is alive during the hook.
        let planned = unsafe { &*self.planned };
        // A length of 0 means the rest of the string.
        if self.is_top_level()
            && let Ok(start) = usize::try_from(planned.stmt_location)
            && let Ok(length @ 1..) = usize::try_from(planned.stmt_len)
        {
            // SAFETY: the parser has found a client's statement at this place of the string, which ends with a zero byte.
            return unsafe {
                let rest = self.query.add(start + length);
                std::slice::from_raw_parts(rest.cast(), libc::strnlen(rest, limit))
            };
        }
        &[]
    }

    /// The other databases whose owner, privileges, comment or settings it changes.
    pub(crate) fn other_databases(&self) -> Vec<u32> {
        let (mut names, mut nodes) = (Vec::new(), Vec::new());
        if let Some(set) = self.node::<pg_sys::AlterDatabaseSetStmt>() {
            names.push(set.dbname);
        } else if let Some(set) = self.node::<pg_sys::AlterRoleSetStmt>() {
            names.push(set.database);
        } else if let Some(alter) = self.node::<pg_sys::AlterOwnerStmt>() {
            nodes.extend((alter.objectType == pg_sys::ObjectType::OBJECT_DATABASE).then_some(alter.object));
        } else if let Some(comment) = self.node::<pg_sys::CommentStmt>() {
            nodes.extend((comment.objtype == pg_sys::ObjectType::OBJECT_DATABASE).then_some(comment.object));
        } else if let Some(grant) = self
            .node::<pg_sys::GrantStmt>()
            .filter(|grant| grant.objtype == pg_sys::ObjectType::OBJECT_DATABASE)
        {
            // SAFETY: the grammar makes `objects` a list of nodes.
            nodes.extend(unsafe { members(grant.objects) }.map(|node| node.cast()));
        }
        // SAFETY: a node that names a database is a String.
        names.extend(
            nodes
                .into_iter()
                .map(|node| unsafe { (*node.cast::<pg_sys::String>()).sval }),
        );
        names.retain(|name| !name.is_null());
        // SAFETY: names from the statement; the lookup returns 0 for an unknown one.
        let oids = names
            .into_iter()
            .map(|name| unsafe { pg_sys::get_database_oid(name, true) }.to_u32());
        oids.filter(|oid| ![0, super::server::database_oid()].contains(oid))
            .collect()
    }

    /// The extension that it creates or updates.
    pub(crate) fn extension(&self) -> Option<String> {
        let created = self.node::<pg_sys::CreateExtensionStmt>().map(|it| it.extname);
        let name = created.or_else(|| self.node::<pg_sys::AlterExtensionStmt>().map(|it| it.extname))?;
        // SAFETY: the parser makes a nul-terminated name.
        Some(unsafe { super::datum::identifier(name) })
    }

    /// The native subscription that it creates or alters.
    pub(crate) fn subscription(&self) -> Option<String> {
        let created = self.node::<pg_sys::CreateSubscriptionStmt>().map(|it| it.subname);
        let name = created.or_else(|| self.node::<pg_sys::AlterSubscriptionStmt>().map(|it| it.subname))?;
        // SAFETY: the parser makes a nul-terminated name.
        Some(unsafe { super::datum::identifier(name) })
    }

    /// Whether it is a CREATE SUBSCRIPTION that, if it connects, creates a slot on the publisher.
    pub(crate) fn creates_slot(&self) -> bool {
        self.node::<pg_sys::CreateSubscriptionStmt>()
            .is_some_and(|create| {
                // SAFETY: the parser makes a list of DefElem.
                unsafe {
                    option(create.options, c"create_slot").is_none_or(|option| pg_sys::defGetBoolean(option))
                }
            })
    }

    /// The table of a `COPY table TO`.
    pub(crate) fn copied_table(&self) -> Option<pg_sys::Oid> {
        let copy = self.node::<pg_sys::CopyStmt>().filter(|copy| !copy.is_from)?;
        // SAFETY: the name is null, or a part of the parse tree.
        unsafe { find_table(copy.relation) }
    }

    /// The procedure of a CALL.
    pub(crate) fn called_procedure(&self) -> Option<pg_sys::Oid> {
        // SAFETY: the expression is null, or a part of the analyzed tree.
        unsafe { self.node::<pg_sys::CallStmt>()?.funcexpr.as_ref() }.map(|call| call.funcid)
    }

    /// Whether it is a SET or RESET of this setting.
    pub(crate) fn sets(&self, setting: &CStr) -> bool {
        self.node::<pg_sys::VariableSetStmt>().is_some_and(|set| {
            // SAFETY: the parser makes a name that is null or nul-terminated.
            !set.name.is_null() && unsafe { CStr::from_ptr(set.name) } == setting
        })
    }

    /// The commands of an ALTER TABLE.
    pub(crate) fn alter_commands(&self) -> impl Iterator<Item = &pg_sys::AlterTableCmd> {
        let alter = self.node::<pg_sys::AlterTableStmt>().into_iter();
        // SAFETY: the grammar makes `cmds` a list of AlterTableCmd, which lives as long as the statement.
        alter.flat_map(|alter| unsafe {
            members(alter.cmds).map(|command| &*command.cast::<pg_sys::AlterTableCmd>())
        })
    }

    /// The relation that it attaches as a partition.
    pub(crate) fn attached_partition(&self) -> Option<pg_sys::Oid> {
        let mut commands = self.alter_commands();
        let attach = commands.find(|it| it.subtype == pg_sys::AlterTableType::AT_AttachPartition)?;
        // SAFETY: the grammar gives this command a PartitionCmd.
        unsafe { find_table((*attach.def.cast::<pg_sys::PartitionCmd>()).name) }
    }

    /// For a CREATE TABLE with a qualified name, a function that finds the table once the statement has run.
    pub(crate) fn created_table(&self) -> Option<impl FnOnce() -> Option<pg_sys::Oid> + use<>> {
        // SAFETY: the grammar gives the statement a name, whose parts are null or nul-terminated.
        let (schema, name) = unsafe {
            let name = &*self.node::<pg_sys::CreateStmt>()?.relation;
            (
                super::datum::identifier(name.schemaname.as_ref()?),
                super::datum::identifier(name.relname),
            )
        };
        Some(move || super::session::find_relation(&schema, &name))
    }

    /// The tables from which it drops a constraint, a default, an index, a policy, a rule or a trigger. Takes no lock.
    pub(crate) fn tables_losing_parts(&self) -> Vec<pg_sys::Oid> {
        if let Some(alter) = self.node::<pg_sys::AlterTableStmt>() {
            let removes = self.alter_commands().any(|command| {
                command.subtype == AlterTableType::AT_DropConstraint
                    || command.subtype == AlterTableType::AT_ColumnDefault && command.def.is_null()
            });
            // SAFETY: the name is from the statement.
            return Vec::from_iter(removes.then(|| unsafe { find_table(alter.relation) }).flatten());
        }
        let Some(drop) = self.node::<pg_sys::DropStmt>() else {
            return Vec::new();
        };
        // SAFETY: the grammar gives each name the form of the statement's kind of object.
        let table_of = |name| unsafe {
            let named = || find_table(relation_of(drop.removeType, name)?);
            match drop.removeType {
                Object::OBJECT_POLICY | Object::OBJECT_RULE | Object::OBJECT_TRIGGER => named(),
                Object::OBJECT_INDEX => named().map(|index| pg_sys::IndexGetRelation(index, true)),
                _ => None,
            }
        };
        // SAFETY: the grammar makes `objects` a list of names.
        let tables = unsafe { members(drop.objects) }.filter_map(table_of);
        tables.filter(|table| *table != pg_sys::InvalidOid).collect()
    }

    /// Says that a feature has run it, so that neither later features nor the server do.
    pub(crate) fn finish(&mut self, rows: u64) {
        self.finished = Some(rows);
    }

    /// See [`Self::finish`].
    pub(crate) fn finished(&self) -> Option<u64> {
        self.finished
    }

    pub(crate) fn node_tag(&self) -> pg_sys::NodeTag {
        // SAFETY: a valid parse tree.
        unsafe { (*self.tree()).type_ }
    }

    /// Whether the client has sent it.
    pub(crate) fn is_top_level(&self) -> bool {
        self.context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL
    }

    pub(crate) fn planned(&self) -> *mut pg_sys::PlannedStmt {
        self.planned
    }

    pub(crate) fn tree(&self) -> *mut pg_sys::Node {
        // SAFETY: the statement is alive (see `new`).
        unsafe { (*self.planned).utilityStmt }
    }

    /// Its command tag.
    pub(crate) fn tag(&self) -> &'static str {
        // SAFETY: a valid parse tree; the name is a constant of the server.
        let name =
            unsafe { CStr::from_ptr(pg_sys::GetCommandTagName(pg_sys::CreateCommandTag(self.tree()))) };
        name.to_str().unwrap_or_default()
    }

    /// Its own text, without the other statements of the query string.
    pub(crate) fn text(&self) -> String {
        // SAFETY: the statement is alive (see `new`).
        let planned = unsafe { &*self.planned };
        // Measuring the whole string for each of its statements would take quadratic time.
        if self.is_top_level()
            && let Ok(start) = usize::try_from(planned.stmt_location)
            && let Ok(length @ 1..) = usize::try_from(planned.stmt_len)
        {
            // SAFETY: the parser has found a client's statement at this place of the string.
            let own = unsafe { std::slice::from_raw_parts(self.query.add(start).cast::<u8>(), length) };
            return encoding::decode(own.trim_ascii());
        }
        // SAFETY: the nul-terminated string is alive too.
        let query = unsafe { CStr::from_ptr(self.query) }.to_bytes();
        let rest = usize::try_from(planned.stmt_location)
            .ok()
            .and_then(|start| query.get(start..));
        // A length of 0 means the rest of the string.
        let length = usize::try_from(planned.stmt_len)
            .ok()
            .filter(|length| *length > 0);
        let own = rest.map(|rest| length.and_then(|length| rest.get(..length)).unwrap_or(rest));
        encoding::decode(own.unwrap_or(query).trim_ascii())
    }

    /// Whether the server made it as a part of another statement.
    pub(crate) fn is_subcommand(&self) -> bool {
        self.context == pg_sys::ProcessUtilityContext::PROCESS_UTILITY_SUBCOMMAND
    }

    /// Whether it is a transaction of its own, so that it may commit by itself.
    pub(crate) fn may_commit(&self) -> bool {
        self.is_top_level() && !super::xact::is_in_block()
    }

    /// Runs another statement first, as if the client had sent it. If [`Self::may_commit`], that one may commit, and leaves
    /// no snapshot active then.
    ///
    /// Other libraries may refuse a top-level statement while they know of another, as pgaudit does. So the hooks around
    /// ours do not see this one, and those within lose their memory of it afterwards.
    pub(crate) fn precede_by(&self, sql: &str) {
        run(sql, self.context);
    }

    pub(crate) fn is_read_only_tree(&self) -> bool {
        self.read_only_tree
    }

    /// Lets the server run the statement within [`super::subxact::wrap_rewrite`]. It must not commit.
    pub(crate) fn run_in_subtransaction(&mut self) {
        self.in_subtransaction = true;
    }

    pub(crate) fn is_in_subtransaction(&self) -> bool {
        self.in_subtransaction
    }

    /// The parse tree, if the statement is of this kind.
    pub(crate) fn node<T: ParseNode>(&self) -> Option<&T> {
        // SAFETY: the statement is alive (see `new`), and the tag gives the node's type.
        unsafe {
            let node = (*self.planned).utilityStmt;
            (!node.is_null() && (*node).type_ == T::TAG).then(|| &*node.cast::<T>())
        }
    }

    /// Replaces the statement by a copy that may be changed. The original may be cached, in a function for example.
    pub(crate) fn make_writable(&mut self) {
        // SAFETY: copies a valid node into the memory context of the statement.
        self.planned = unsafe { pg_sys::copyObjectImpl(self.planned.cast_const().cast()) }.cast();
        self.read_only_tree = false;
    }
}

/// Work that a feature does after the server has run the statement without an error.
///
/// It has no destructor, because an ERROR jumps over the frame that holds it. The closure belongs to the memory context
/// of the statement.
#[derive(Clone, Copy)]
pub(crate) struct AfterStep(*mut Option<Box<dyn FnOnce()>>);

impl AfterStep {
    pub(crate) fn new(work: impl FnOnce() + 'static) -> Self {
        let work: Option<Box<dyn FnOnce()>> = Some(Box::new(work));
        Self(PgMemoryContexts::CurrentMemoryContext.leak_and_drop_on_delete(work))
    }

    /// # Safety
    /// Called during the call of the utility hook in which the step was made.
    pub(crate) unsafe fn run(self) {
        // SAFETY: the hook's caller keeps its memory context for the whole call, also if the statement commits.
        if let Some(work) = unsafe { (*self.0).take() } {
            work();
        }
    }
}

/// Whether the ALTER TABLE that runs, or ran last, attaches a partition.
static ATTACHES: AtomicBool = AtomicBool::new(false);

/// For event triggers at the end of an ALTER TABLE: whether it attaches a partition.
pub(crate) fn attaches_partition() -> bool {
    ATTACHES.load(Relaxed)
}

/// Whether this command of ALTER TABLE may give the table new storage, or create its indexes again.
pub(crate) fn may_rewrite_table(command: pg_sys::AlterTableType::Type) -> bool {
    use pg_sys::AlterTableType as Type;
    // AT_SetExpression exists from PostgreSQL 17 on, between these two.
    let sets_expression = (Type::AT_SetNotNull + 1..Type::AT_DropExpression).contains(&command);
    sets_expression
        || matches!(
            command,
            Type::AT_AddColumn
                | Type::AT_AlterColumnType
                | Type::AT_SetLogged
                | Type::AT_SetUnLogged
                | Type::AT_SetAccessMethod
        )
}

/// Records the fact that [`attaches_partition`] reports.
pub(crate) fn track(statement: &mut Statement) -> Option<AfterStep> {
    statement.node::<pg_sys::AlterTableStmt>()?;
    let attaches = statement
        .alter_commands()
        .any(|command| command.subtype == pg_sys::AlterTableType::AT_AttachPartition);
    ATTACHES.store(attaches, Relaxed);
    None
}

/// The relation that a statement names, if it exists. Takes no lock.
///
/// # Safety
/// In a transaction; `name` is null or from a parse tree.
pub(crate) unsafe fn find_table(name: *const pg_sys::RangeVar) -> Option<pg_sys::Oid> {
    let (lock, missing_ok) = (pg_sys::NoLock as i32, pg_sys::RVROption::RVR_MISSING_OK);
    // SAFETY: a null name returns early, and the parse tree outlives the lookup.
    let oid = unsafe {
        pg_sys::RangeVarGetRelidExtended(name.as_ref()?, lock, missing_ok, None, core::ptr::null_mut())
    };
    (oid != pg_sys::InvalidOid).then_some(oid)
}

/// The relation in an object's name, if it is a relation or a part of one.
///
/// # Safety
/// `name` is the name of an object of this kind in a parse tree.
pub(crate) unsafe fn relation_of(kind: Object::Type, name: *mut c_void) -> Option<*mut pg_sys::RangeVar> {
    let own_parts = match kind {
        Object::OBJECT_TABLE
        | Object::OBJECT_VIEW
        | Object::OBJECT_MATVIEW
        | Object::OBJECT_FOREIGN_TABLE
        | Object::OBJECT_INDEX
        | Object::OBJECT_SEQUENCE => 0,
        Object::OBJECT_COLUMN
        | Object::OBJECT_TABCONSTRAINT
        | Object::OBJECT_TRIGGER
        | Object::OBJECT_POLICY
        | Object::OBJECT_RULE => 1,
        _ => return None,
    };
    let names: *mut pg_sys::List = name.cast();
    // SAFETY: these kinds are named by lists of strings.
    unsafe {
        let length = (*names).length - own_parts;
        (length > 0).then(|| {
            pg_sys::makeRangeVarFromNameList(pg_sys::list_truncate(pg_sys::list_copy(names), length))
        })
    }
}

/// The members of a list of nodes.
///
/// # Safety
/// `list` is null or a list of pointers, which stays as it is during the iteration.
pub(crate) unsafe fn members(list: *mut pg_sys::List) -> impl Iterator<Item = *mut c_void> {
    let count: c_int = if list.is_null() {
        0
    } else {
        // SAFETY: the list is not null here.
        unsafe { (*list).length }
    };
    (0..count).map(move |index| {
        // SAFETY: the caller's promise; a list has as many elements as its length says.
        unsafe { (*(*list).elements.add(index as usize)).ptr_value }
    })
}

/// Runs `work` with the rights and the search path of the `ha.*` functions. A role that may alter a table may lack the
/// privileges to change the extension's tables.
pub(crate) fn as_extension_owner<R>(work: impl FnOnce() -> R) -> R {
    scope::as_superuser(|| search_path::with_fixed(work))
}

/// # Safety
/// `node` is a node.
pub(crate) unsafe fn tag_of(node: *mut c_void) -> pg_sys::NodeTag {
    // SAFETY: every node begins with its tag.
    unsafe { (*node.cast::<pg_sys::Node>()).type_ }
}

/// Whether a Boolean option is given, and true. Raises for another value.
///
/// # Safety
/// `options` is a list of DefElem.
pub(crate) unsafe fn is_on(options: *mut pg_sys::List, name: &CStr) -> bool {
    // SAFETY: the list holds DefElem, and so does what is found in it.
    unsafe { option(options, name).is_some_and(|option| pg_sys::defGetBoolean(option)) }
}

/// # Safety
/// `options` is a list of DefElem.
pub(crate) unsafe fn option(options: *mut pg_sys::List, name: &CStr) -> Option<*mut pg_sys::DefElem> {
    // SAFETY: each member is a DefElem with a nul-terminated name.
    unsafe {
        let options = members(options).map(<*mut c_void>::cast::<pg_sys::DefElem>);
        options
            .filter(|option| CStr::from_ptr((**option).defname) == name)
            .last()
    }
}

/// Within the utility hook: runs another statement as if the client had sent it.
pub(crate) fn run_at_top_level(sql: &str) {
    run(sql, pg_sys::ProcessUtilityContext::PROCESS_UTILITY_TOPLEVEL);
}

fn run(sql: &str, context: pg_sys::ProcessUtilityContext::Type) {
    let sql = encoding::c_string(sql).unwrap_or_default();
    let Some(hook) = OWN_HOOK.get().copied().flatten() else {
        return;
    };
    // SAFETY: as a backend runs a client's statement. The hook's memory context outlasts the commits, and is current again
    // afterwards.
    unsafe {
        let text = pg_sys::pstrdup(sql.as_ptr());
        let raw: *mut pg_sys::RawStmt = pg_sys::list_nth(pg_sys::pg_parse_query(text), 0).cast();
        let mut planned = pg_sys::PlannedStmt {
            type_: pg_sys::NodeTag::T_PlannedStmt,
            commandType: pg_sys::CmdType::CMD_UTILITY,
            utilityStmt: (*raw).stmt,
            ..Default::default()
        };
        let planned = &raw mut planned;
        let null = std::ptr::null_mut::<c_void>();
        let receiver = pg_sys::None_Receiver;
        super::memory::with_temporary(|| {
            pg_sys::ffi::pg_guard_ffi_boundary(|| {
                hook(
                    planned,
                    text,
                    false,
                    context,
                    null.cast(),
                    null.cast(),
                    receiver,
                    null.cast(),
                );
            });
            pg_sys::CommandCounterIncrement();
        });
    }
}
