//! The entry points of the background workers. The postmaster finds them by name.
#![allow(unsafe_code)]

use pgrx::{pg_guard, pg_sys};

use crate::group::controller;
use crate::logical::apply::early::worker as early_worker;
use crate::logical::apply::parallel::writer;
use crate::logical::apply::quarantine::retry_worker;
use crate::logical::apply::{unpark_worker, worker as apply_worker};
use crate::logical::catalog::derived;
use crate::logical::compare::{background, foreign_keys};
use crate::logical::consistency::worker as token_worker;
use crate::logical::ddl::{jobs, local_views, trial};
use crate::logical::join::worker as join_worker;
use crate::logical::supervisor::{self, cleanup_worker};
use crate::logical::tablesync::{ranges, worker as tablesync_worker};
use crate::logical::{clock, receiver};
use crate::pg::parallel::ParallelWorker;
use crate::pg::{bgworker, compat, latch, separate_session};
use crate::router::{agent, monitor};
use crate::shmem::databases;

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_supervisor_main(_argument: pg_sys::Datum) {
    initialize();
    databases::pin_first();
    supervisor::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_further_supervisor_main(_argument: pg_sys::Datum) {
    initialize_for_database();
    supervisor::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_controller_main(_argument: pg_sys::Datum) {
    // The server makes workers without a database ignore the signal by which others wake them.
    // SAFETY: at the start of a worker, with signals still blocked.
    unsafe { compat::install_signal_handler(libc::SIGUSR1, latch::on_wake) };
    // SAFETY: at its start; it never connects.
    unsafe { compat::activity::show_this_process() };
    initialize();
    controller::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_wal_fetch_main(_argument: pg_sys::Datum) {
    // SAFETY: at its start; it never connects.
    unsafe { compat::activity::show_this_process() };
    initialize();
    crate::group::slot_sync::fetch_worker::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_warming_main(argument: pg_sys::Datum) {
    initialize();
    crate::group::warming::run(argument.value() as u32);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_scrub_main(_argument: pg_sys::Datum) {
    initialize();
    crate::group::scrub::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_analyze_main(argument: pg_sys::Datum) {
    initialize();
    let promoted_at = pgrx::bgworkers::BackgroundWorker::get_extra().parse();
    crate::group::analyze::run(argument.value() as u32, promoted_at.unwrap_or_default());
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_access_main(argument: pg_sys::Datum) {
    initialize();
    crate::router::login::sessions::run(argument.value() as i64);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_superusers_main(_argument: pg_sys::Datum) {
    initialize();
    crate::group::superusers::follow();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_needs_main(_argument: pg_sys::Datum) {
    initialize();
    crate::doctor::as_primary::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_needs_check_main(argument: pg_sys::Datum) {
    initialize();
    separate_session::serve(argument.value() as u32, |()| crate::group::needs::of_database());
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_router_agent_main(_argument: pg_sys::Datum) {
    initialize();
    agent::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_monitor_main(argument: pg_sys::Datum) {
    initialize();
    monitor::run(argument.value());
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_receiver_main(argument: pg_sys::Datum) {
    initialize_for_database();
    receiver::run(argument.value() & 0xFFFF);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_applier_main(argument: pg_sys::Datum) {
    initialize_for_database();
    apply_worker::run(argument.value() & 0xFFFF, (argument.value() as u64 >> 16) as u32);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_early_applier_main(argument: pg_sys::Datum) {
    initialize_for_database();
    early_worker::run(argument.value() & 0xFFFF, (argument.value() as u64 >> 16) as u32);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_apply_writer_main(argument: pg_sys::Datum) {
    initialize_for_database();
    writer::run(argument.value() & 0xFFFF, (argument.value() as u64 >> 16) as u32);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_copier_main(argument: pg_sys::Datum) {
    initialize_for_database();
    tablesync_worker::run(argument.value() & 0xFFFF);
}

/// # Safety
/// The server calls this in a parallel worker, whose signals and transaction it has set up.
#[pg_guard]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn pg_ha_range_worker_main(
    segment: *mut pg_sys::dsm_segment,
    toc: *mut pg_sys::shm_toc,
) {
    // SAFETY: only `parallel::gather` starts this function.
    ranges::run(&unsafe { ParallelWorker::attach(segment, toc) });
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_cleaner_main(_argument: pg_sys::Datum) {
    initialize_for_database();
    cleanup_worker::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_joiner_main(_argument: pg_sys::Datum) {
    initialize_for_database();
    join_worker::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_token_worker_main(_argument: pg_sys::Datum) {
    initialize_for_database();
    token_worker::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_compare_main(_argument: pg_sys::Datum) {
    initialize_for_database();
    background::run_scheduled();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_foreign_key_check_main(argument: pg_sys::Datum) {
    initialize();
    foreign_keys::run_worker(argument.value() as u32);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_residency_check_main(argument: pg_sys::Datum) {
    initialize();
    separate_session::serve(argument.value() as u32, |()| derived::undeclared());
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_returner_main(_argument: pg_sys::Datum) {
    initialize_for_database();
    unpark_worker::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_job_main(_argument: pg_sys::Datum) {
    initialize_for_database();
    jobs::run(local_views::refresh_next);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_trial_main(argument: pg_sys::Datum) {
    initialize_for_database();
    trial::run_worker((argument.value() as u64 >> 16) as u32);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_retrier_main(argument: pg_sys::Datum) {
    initialize();
    retry_worker::run(bgworker::own_database(), argument.value() as i64);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_backup_main(_argument: pg_sys::Datum) {
    initialize();
    crate::backup::worker::run();
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_shard_worker_main(argument: pg_sys::Datum) {
    initialize();
    crate::shard::worker::run(argument.value() as u32);
}

#[pg_guard]
#[unsafe(no_mangle)]
pub extern "C-unwind" fn pg_ha_shard_task_worker_main(argument: pg_sys::Datum) {
    initialize();
    crate::shard::tasks::run(argument.value() as u32);
}

/// For a worker of one database's replication. It exits if that database is no longer replicated.
fn initialize_for_database() {
    initialize();
    if !databases::pin(bgworker::own_database()) {
        bgworker::exit(0);
    }
}

fn initialize() {
    clock::never_wait();
    // SAFETY: at the start of a worker, with signals still blocked; `die` and the reload handler only set flags and
    // the latch.
    unsafe {
        compat::install_worker_signals();
        pg_sys::BackgroundWorkerUnblockSignals();
    }
}
