//! Settings of replicated DDL, and of its suspension by a join.

use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::milliseconds;

static REPLICATE_DDL: GucSetting<bool> = GucSetting::<bool>::new(true);
static TRY_DDL: GucSetting<bool> = GucSetting::<bool>::new(true);
static DROP_PRIVATE_DATA: GucSetting<bool> = GucSetting::<bool>::new(false);
static DDL_LOCK_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(30_000);
static JOIN_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(300_000);

pub(super) fn define() {
    GucRegistry::define_bool_guc(
        c"ha.replicate_ddl",
        c"Replicates this session's DDL in schema mode automatic.",
        c"When off, DDL changes this node only, and new tables join no replication set.",
        &REPLICATE_DDL,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.try_ddl",
        c"Has groups that differ from this one try a transaction's DDL before it commits.",
        c"When off, a statement that fails there stops their subscription.",
        &TRY_DDL,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.drop_private_data",
        c"Allows replicated DDL to drop tables and columns whose values other groups keep to themselves.",
        c"No group has a copy of another's private data.",
        &DROP_PRIVATE_DATA,
        GucContext::Userset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.ddl_lock_timeout",
        c"Sets the maximum time that DDL waits for a group that makes no progress.",
        c"It also limits how long other groups keep a table frozen for a transaction whose server has fallen silent. If you set it, it limits waits for locks too.",
        &DDL_LOCK_TIMEOUT,
        100,
        86_400_000,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.join_timeout",
        c"Sets the time after which a group ends the join of a node that has failed or cannot be reached.",
        c"Until then the join suspends DDL and retains WAL. 0 means never.",
        &JOIN_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
}

pub(crate) fn replicate_ddl() -> bool {
    REPLICATE_DDL.get()
}

pub(crate) fn try_ddl() -> bool {
    TRY_DDL.get()
}

pub(crate) fn drop_private_data() -> bool {
    DROP_PRIVATE_DATA.get()
}

pub(crate) fn ddl_lock_timeout() -> Duration {
    milliseconds(&DDL_LOCK_TIMEOUT)
}

/// `ha.join_timeout`, unless that is 0.
pub(crate) fn join_timeout() -> Option<Duration> {
    Some(milliseconds(&JOIN_TIMEOUT)).filter(|timeout| !timeout.is_zero())
}
