//! Omissions: if a function cannot find a name because its path lacks a schema, its error says so, and names the cure.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;

use pg_ha_model::marker::SCHEMA_OMITTED;
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, Oid, TimestampTz};

use crate::pg::function::Function;

/// The schemas that one role's path lacks.
pub(super) struct Omission {
    role: String,
    omitted: String,
    /// The path of that role's sessions.
    whole: String,
    /// The functions that were called. After an error, their names can no longer be looked up.
    labels: RefCell<HashMap<Oid, String>>,
}

thread_local! {
    /// The last call that has failed under an omission, and the start of its transaction.
    static FAILED: RefCell<Option<(Rc<Omission>, Oid, TimestampTz)>> = const { RefCell::new(None) };
}

fn transaction_start() -> TimestampTz {
    // SAFETY: a variable of this process.
    unsafe { pg_sys::GetCurrentTransactionStartTimestamp() }
}

impl Omission {
    pub(super) fn new(role: String, omitted: String, whole: String) -> Rc<Omission> {
        Rc::new(Omission {
            role,
            omitted,
            whole,
            labels: RefCell::default(),
        })
    }

    pub(super) fn note_call(&self, function: Oid) {
        if !self.labels.borrow().contains_key(&function) {
            let label = Function::find(function).map(Function::label);
            self.labels
                .borrow_mut()
                .insert(function, label.unwrap_or_default());
        }
    }

    pub(super) fn note_failure(self: Rc<Self>, function: Oid) {
        FAILED.set(Some((self, function, transaction_start())));
    }
}

/// The DETAIL and HINT for an error that was just caught, if an omission may have caused it.
pub(crate) fn take_advice(code: Code) -> Option<[String; 2]> {
    let (omission, function, start) = FAILED.take()?;
    let is_missing = matches!(
        code,
        Code::ERRCODE_UNDEFINED_FUNCTION | Code::ERRCODE_UNDEFINED_TABLE | Code::ERRCODE_UNDEFINED_OBJECT
    );
    let function = omission.labels.borrow().get(&function)?.clone();
    let Omission {
        role, omitted, whole, ..
    } = &*omission;
    (is_missing && start == transaction_start()).then(|| {
        [
            format!(
                "Function {function} ran as role \"{role}\" without {omitted} in its search_path, because less privileged \
                 {SCHEMA_OMITTED}"
            ),
            format!(
                "Qualify the name in its body, or run: ALTER FUNCTION {function} SET search_path = {whole}; If it belongs \
                 to an extension, give the schema to a superuser instead."
            ),
        ]
    })
}
