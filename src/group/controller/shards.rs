//! The controller's work for a sharded group: it starts the shard worker, and keeps clients away from a new primary
//! until that worker has given Citus the present addresses.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use super::log_throttle::log_once;
use crate::group::sharded;
use crate::node::identity;
use crate::pg::standby_worker::StandbyWorker;
use crate::pg::{server, wal};
use crate::shmem;

/// Between two attempts to start the worker.
const START_INTERVAL: Duration = Duration::from_millis(500);
/// After this long, a new primary gets clients even if its worker is not ready.
const READY_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Shards {
    worker: Option<StandbyWorker>,
    tried_at: Option<Instant>,
    /// When this server first accepted commits.
    writable_since: Option<Instant>,
}

impl Shards {
    /// Keeps the worker running on every server with data that has Citus loaded.
    pub(super) fn keep_worker(&mut self) {
        static HAS_CITUS: OnceLock<bool> = OnceLock::new();
        if !HAS_CITUS.get_or_init(sharded::has_citus)
            || self.tried_at.is_some_and(|at| at.elapsed() < START_INTERVAL)
            || self.worker.as_ref().is_some_and(StandbyWorker::is_alive)
            || server::in_recovery() && !wal::is_consistent()
        {
            return;
        }
        self.tried_at = Some(Instant::now());
        let is_witness =
            || matches!(crate::group::membership::load(), Ok(Some(member)) if member.witness.is_some());
        let identity = identity::on_disk();
        // A standby that has left its group is one more copy.
        if matches!(identity, Ok(None))
            && sharded::is_member()
            && let Err(error) = sharded::store(None)
        {
            log_once(format!(
                "could not isolate this server from its sharded cluster: {error}"
            ));
        }
        if let Ok(Some(identity)) = identity
            && !is_witness()
            && !server::is_stopping()
        {
            let database = identity.database_oid as usize;
            self.worker = StandbyWorker::start("pg_ha shard worker", "pg_ha_shard_worker_main", database);
            if self.worker.is_none() {
                log_once("could not start the shard worker: raise \"max_worker_processes\"".to_owned());
            }
        }
    }

    /// Whether routers may send clients to this server, which accepts commits.
    pub(super) fn is_ready(&mut self) -> bool {
        let Some(state) = shmem::shard::state() else {
            return true;
        };
        let since = self.writable_since.get_or_insert_with(|| {
            state.wake_worker();
            Instant::now()
        });
        !sharded::is_member() || state.is_ready.load(Acquire) || since.elapsed() >= READY_TIMEOUT
    }
}
