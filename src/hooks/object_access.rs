//! The object access hook: rejects dropping a node's database or the extension, and reports TRUNCATE, table
//! rewrites, and large objects that are created or removed.
//!
//! Through `object_access_hook` rather than by reading statements: it sees every way to drop something (DROP OWNED,
//! CASCADE, inside DO blocks), after the permission checks and before anything is removed.

use std::ffi::{c_int, c_void};
use std::sync::OnceLock;

use pgrx::{pg_guard, pg_sys};

use super::idle_triggers;
use crate::group::consumers;
use crate::group::fence::{self, notifications, sequences};
use crate::group::slot_sync::wait as slot_wait;
use crate::logical::capture::{delete_trigger, rewrite};
use crate::logical::catalog::residency_labels;
use crate::logical::consistency::{admission, redirect};
use crate::logical::ddl::observed::Access;
use crate::logical::join::gate;
use crate::logical::large_object::{capture as large_objects, wrappers};
use crate::logical::output::polling;
use crate::logical::residency::{drops, labels, reads, restore};
use crate::logical::{clock, ddl, sequence};
use crate::pg::error::or_raise;
use crate::pg::{large_object, scope, server};
use crate::router::session;
use crate::topology::drop_checks;

/// `pg_inherits`. The object of such a report is the child.
const INHERITS: pg_sys::Oid = pg_sys::Oid::from_u32(2611);

static PREVIOUS: OnceLock<pg_sys::object_access_hook_type> = OnceLock::new();

/// Sets the hook. Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread; the hook is a function of a library that is never unloaded.
    unsafe {
        let previous = pg_sys::object_access_hook;
        if PREVIOUS.set(previous).is_ok() {
            pg_sys::object_access_hook = Some(on_object_access);
        }
    }
}

/// Not guarded: every function in a query is reported. An ERROR jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn on_object_access(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    sub_id: c_int,
    arg: *mut c_void,
) {
    if let Some(Some(previous)) = PREVIOUS.get() {
        // SAFETY: the hook that was there before us, with the arguments that are meant for it.
        unsafe { previous(access, class, object, sub_id, arg) };
    }
    match access {
        pg_sys::ObjectAccessType::OAT_FUNCTION_EXECUTE => function_called(object),
        pg_sys::ObjectAccessType::OAT_NAMESPACE_SEARCH => {}
        pg_sys::ObjectAccessType::OAT_DROP => {
            // SAFETY: that is the argument of this report.
            let flags = unsafe { (*arg.cast::<pg_sys::ObjectAccessDrop>()).dropflags };
            // The server itself drops the former storage of a rewritten table.
            let is_internal = flags & pg_sys::PERFORM_DELETION_INTERNAL as c_int != 0;
            if class == pg_sys::RelationRelationId && !is_internal && !clock::is_alone() {
                check_private_data(object, sub_id);
            }
            object_changed(access, class, object, sub_id);
        }
        _ => object_changed(access, class, object, sub_id),
    }
}

/// Passes to `run` the part of each feature that must see a call of this function. The conditions are evaluated without a
/// guard, and perhaps twice: they must not raise or panic.
#[inline(always)]
fn each_watcher(function: pg_sys::Oid, mut run: impl FnMut(fn(pg_sys::Oid))) {
    if ddl::capture::is_observing() {
        run(|function| ddl::capture::note(Access::Called(function)));
    }
    // Before those that act, because it may refuse the whole request.
    if session::watches(function) {
        run(session::function_called);
    }
    if scope::call::watches(function) {
        run(scope::call::function_called);
    }
    if wrappers::is_writer(function) {
        run(|function| {
            gate::before_write();
            large_objects::require_choice();
            admission::before_large_object_write();
            wrappers::function_called(function);
        });
    } else if wrappers::is_reader(function) {
        run(|function| {
            fence::reads::reject_reads();
            admission::before_large_object_read();
            wrappers::function_called(function);
        });
    }
    if rewrite::repack::has_locked() {
        run(rewrite::repack::function_called);
    }
    if redirect::watches(function) {
        run(redirect::function_called);
    }
    if function.to_u32() == pg_sys::F_PG_NOTIFY {
        run(|_| notifications::note());
    }
    if consumers::watches(function) {
        run(|_| consumers::wrap_advance());
    }
    if slot_wait::watches(function) {
        run(|_| slot_wait::wrap());
    }
    if polling::watches(function) {
        run(|_| polling::wrap());
    }
    if reads::watches(function) {
        run(reads::function_called);
    }
}

/// A query or a fast-path request is about to use a function.
fn function_called(function: pg_sys::Oid) {
    let mut is_watched = false;
    each_watcher(function, |_| is_watched = true);
    if is_watched {
        run_watchers(function);
    }
    // These only set flags, so `nextval` needs no guard.
    sequence::function_called(function);
    sequences::function_called(function);
}

#[pg_guard]
extern "C-unwind" fn run_watchers(function: pg_sys::Oid) {
    each_watcher(function, |run| run(function));
}

/// A user's statement is about to drop a relation, or its column with this number.
#[pg_guard]
extern "C-unwind" fn check_private_data(relation: pg_sys::Oid, column: c_int) {
    or_raise(drops::require_allowed(relation, column as i16));
}

/// An object was created or altered, or is about to be dropped or truncated.
#[pg_guard]
extern "C-unwind" fn object_changed(
    access: pg_sys::ObjectAccessType::Type,
    class: pg_sys::Oid,
    object: pg_sys::Oid,
    sub_id: c_int,
) {
    let is_relation = class == pg_sys::RelationRelationId && sub_id == 0;
    match access {
        pg_sys::ObjectAccessType::OAT_POST_CREATE => {
            ddl::capture::note(Access::Created(class, object, sub_id))
        }
        pg_sys::ObjectAccessType::OAT_POST_ALTER => ddl::capture::note(Access::Altered(class, object)),
        pg_sys::ObjectAccessType::OAT_DROP => ddl::capture::note(Access::Dropped(class, object)),
        _ => {}
    }
    if class == INHERITS {
        idle_triggers::note_inheritance();
    }
    if may_change_label(access, class, sub_id) {
        labels::note_changed(object);
    }
    match access {
        pg_sys::ObjectAccessType::OAT_TRUNCATE if is_relation => {
            admission::before_truncate(object);
            ddl::private::note_replaced(object);
            delete_trigger::on_truncate(object)
        }
        pg_sys::ObjectAccessType::OAT_POST_CREATE if is_relation => {
            or_raise(ddl::extension::relation_created(object));
            ddl::rebuilds::note_created_relation();
            reads::note_created(object);
            restore::note_created(object);
            rewrite::alter_table::relation_created(object)
        }
        pg_sys::ObjectAccessType::OAT_DROP if is_relation && reads::is_active() => {
            reads::note_dropped(object)
        }
        pg_sys::ObjectAccessType::OAT_POST_CREATE if class == large_object::CLASS => {
            large_objects::created(object)
        }
        pg_sys::ObjectAccessType::OAT_DROP if class == large_object::CLASS && large_objects::is_active() => {
            or_raise(large_objects::before_change(object, false))
        }
        _ => {}
    }
    if access != pg_sys::ObjectAccessType::OAT_DROP {
        return;
    }
    if class == pg_sys::DatabaseRelationId {
        or_raise(drop_checks::database(object.to_u32()));
    } else if is_relation && is_extension_drop(object) {
        or_raise(drop_checks::extension());
        residency_labels::remove_all();
    }
}

/// Whether a relation is new, may have another schema or parent, or loses a column.
fn may_change_label(access: pg_sys::ObjectAccessType::Type, class: pg_sys::Oid, sub_id: c_int) -> bool {
    use pg_sys::ObjectAccessType::{OAT_DROP, OAT_POST_ALTER, OAT_POST_CREATE};
    match (access, class) {
        (OAT_POST_CREATE | OAT_POST_ALTER, pg_sys::RelationRelationId | INHERITS) => sub_id == 0,
        (OAT_DROP, pg_sys::RelationRelationId) => sub_id != 0,
        _ => false,
    }
}

/// Whether dropping this relation means that the extension is being dropped.
///
/// An extension's members are dropped before the extension, and a view before its tables. So all tables can still be
/// read when the view `ha.subscriptions` is dropped. As a member it cannot be dropped alone, except by the extension's
/// own upgrade scripts.
fn is_extension_drop(relation: pg_sys::Oid) -> bool {
    !server::runs_extension_script()
        && server::relation_name(relation)
            .is_some_and(|(schema, name)| schema == "ha" && name == "subscriptions")
}
