//! Parallel apply: in a backlog, the applier has writer processes apply runs of ordinary transactions. The policy is
//! [`pg_ha_replication::apply::parallel`].
//!
//! The applier waits for each run. Everything else that it does therefore finds no transaction in flight.

mod leader;
mod pool;
pub(crate) mod turn;
pub(crate) mod writer;

pub(super) use leader::Leader;
