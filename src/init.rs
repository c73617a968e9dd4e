//! `_PG_init`: the initialization steps of the library, in order.

use pgrx::pg_guard;

use crate::group::{fence, recovery_settings, rejoin, restart, settings, start_fence};
use crate::guc;
use crate::hooks::{
    authentication, executor, function_call, object_access, permissions, planner, redact_log, shmem, utility,
    xact,
};
use crate::logical::catalog::write_sets;
use crate::logical::clock;
use crate::logical::output::own_messages;
use crate::node::tls;
use crate::pg::error::{self};
use crate::pg::{bgworker, root_certificate, server, slot, wal};
use crate::router::{login, session};

/// Called by the server once per process that loads the library (under fork, once in the postmaster).
#[pg_guard]
extern "C-unwind" fn _PG_init() {
    if !server::is_preloading() {
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "pg_ha must be loaded via \"shared_preload_libraries\""
        )
        .detail("The library was not loaded at server start.")
        .hint(format!(
            "Add this line to postgresql.conf and restart the server: shared_preload_libraries = '{}'",
            pg_ha_model::preload::with_pg_ha(&server::preload_list())
        ))
        .raise();
    }
    guc::register();
    guc::follow_consistency(
        write_sets::is_database_strict,
        write_sets::is_database_synchronous,
    );
    start_fence::lift();
    redact_log::register();
    root_certificate::register(tls::files().root_file());
    if restart::is_starting_postmaster() && server::is_ordinary() {
        restart::register();
        crate::backup::program::publish_environment();
        // A rejoin needs room too.
        crate::group::wal_reserve::release_if_needed();
        error::or_raise(
            settings::reject_shared_state_directory()
                .and_then(|()| rejoin::run_pending())
                .and_then(|()| crate::migration::files())
                .and_then(|()| rejoin::adopt_new_copy())
                .and_then(|()| rejoin::remove_unused_timelines())
                .and_then(|()| rejoin::remove_reserved_slot())
                .and_then(|()| rejoin::override_recovery_targets()),
        );
        settings::register();
        if let Err(error) = start_fence::write() {
            error.log();
        }
        recovery_settings::raise_at_start();
        tls::repair_at_start();
        wal::torn_record::register();
        crate::pg::compat::subscription::complete_with(crate::group::import_login::reveal);
    }
    xact::register();
    clock::register();
    object_access::register();
    utility::register();
    planner::register();
    function_call::register();
    executor::register();
    permissions::register();
    fence::register();
    authentication::register();
    own_messages::register();
    slot::horizon::register();
    login::register();
    session::register();
    crate::shard::register();
    shmem::register();
    if server::is_ordinary() {
        bgworker::register_supervisor();
        bgworker::register_controller();
    } else {
        // No standby connects in this mode, so commits must not wait for one.
        server::override_setting("synchronous_standby_names", "");
        // Nor does a client on the network. The key's directory may not be in its place.
        server::override_setting("ssl", "off");
    }
    server::reserve_setting_prefix();
}
