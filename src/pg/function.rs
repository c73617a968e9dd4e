//! Functions: the facts in `pg_proc` that decide with whose rights, and under which path, one may run.

use pgrx::pg_sys::{self, Oid};

use super::server;

/// The fixed OIDs of languages.
const INTERNAL: u32 = 12;
const C: u32 = 13;
const SQL: u32 = 14;

#[derive(Clone, Copy)]
pub(crate) struct Function {
    pub(crate) oid: Oid,
    pub(crate) owner: Oid,
    schema: Oid,
    language: u32,
    pub(crate) is_definer: bool,
    pub(crate) is_immutable: bool,
    pub(crate) is_volatile: bool,
    /// The number of its input parameters.
    pub(crate) arguments: i16,
    pub(crate) is_event_trigger: bool,
    /// It has a `SET` clause.
    pub(crate) has_settings: bool,
    /// One of its parameters has a default.
    pub(crate) has_defaults: bool,
}

/// Whether initdb has created the function.
pub(crate) fn is_built_in(function: Oid) -> bool {
    function.to_u32() < pg_sys::FirstNormalObjectId
}

/// The name of a function that exists, without its schema. In a transaction.
pub(crate) fn name(function: Oid) -> Option<String> {
    // SAFETY: a catalog look-up, which gives null or a nul-terminated copy. That is freed once it is read.
    unsafe {
        let name = pg_sys::get_func_name(function);
        let text = super::datum::identifier(name.as_ref()?);
        pg_sys::pfree(name.cast());
        Some(text)
    }
}

impl Function {
    /// In a transaction.
    pub(crate) fn find(oid: Oid) -> Option<Function> {
        // SAFETY: a catalog lookup; the row is read before it is released.
        unsafe {
            let tuple = pg_sys::SearchSysCache1(pg_sys::SysCacheIdentifier::PROCOID as _, oid.into());
            if tuple.is_null() {
                return None;
            }
            let form = &*pg_sys::GETSTRUCT!(tuple).get().cast::<pg_sys::FormData_pg_proc>();
            let settings = pg_sys::Anum_pg_proc_proconfig as i32;
            let function = Function {
                oid,
                owner: form.proowner,
                schema: form.pronamespace,
                language: form.prolang.to_u32(),
                is_definer: form.prosecdef,
                is_immutable: form.provolatile as u8 == pg_sys::PROVOLATILE_IMMUTABLE,
                is_volatile: form.provolatile as u8 == pg_sys::PROVOLATILE_VOLATILE,
                arguments: form.pronargs,
                is_event_trigger: form.prorettype == pg_sys::EVENT_TRIGGEROID,
                has_settings: !pg_sys::heap_attisnull(tuple, settings, std::ptr::null_mut()),
                has_defaults: form.pronargdefaults > 0,
            };
            pg_sys::ReleaseSysCache(tuple);
            Some(function)
        }
    }

    /// Whether a user has written it in SQL or a procedural language. The function manager's hook can see such calls.
    pub(crate) fn is_interpreted(self) -> bool {
        !is_built_in(self.oid) && ![INTERNAL, C].contains(&self.language)
    }

    pub(crate) fn is_in_c(self) -> bool {
        self.language == C
    }

    pub(crate) fn procedural_language(self) -> Option<Oid> {
        (self.is_interpreted() && self.language != SQL).then(|| self.language.into())
    }

    /// Whether it is written in a procedural language, and takes a snapshot for each of its statements.
    pub(crate) fn takes_snapshots(self) -> bool {
        self.is_volatile && self.procedural_language().is_some()
    }

    /// Whether the planner would inline it, unless a hook asks for its calls.
    pub(crate) fn may_be_inlined(self) -> bool {
        self.language == SQL && !self.is_definer && !self.has_settings
    }

    /// Whether it is one of the extension's.
    pub(crate) fn is_ours(self) -> bool {
        server::is_own_schema(self.schema)
    }

    pub(crate) fn may_be_called_by(self, role: Oid) -> bool {
        use pgrx::IntoDatum;
        let arguments = [role.into_datum(), self.oid.into_datum(), "EXECUTE".into_datum()];
        // SAFETY: has_function_privilege(oid, oid, text) returns a boolean.
        unsafe { pgrx::direct_function_call(pg_sys::has_function_privilege_id_id, &arguments) }
            .unwrap_or(false)
    }

    /// Its qualified name, with the types of its arguments.
    pub(crate) fn label(self) -> String {
        // SAFETY: a catalog lookup, which returns a nul-terminated text.
        unsafe { super::datum::identifier(pg_sys::format_procedure_qualified(self.oid)) }
    }
}
