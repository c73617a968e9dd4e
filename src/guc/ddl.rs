//! Settings of replicated DDL, and of its suspension by a join.

use std::time::Duration;

settings! {
    REPLICATE_DDL: bool = true, c"ha.replicate_ddl", Suset,
        c"Replicates this session's DDL in schema mode automatic.",
        c"When off, DDL changes this node only, and new tables join no replication set."
        => replicate_ddl: bool;

    TRY_DDL: bool = true, c"ha.try_ddl", Suset,
        c"Has groups that differ from this one try a transaction's DDL before it commits.",
        c"When off, a statement that fails there stops their subscription."
        => try_ddl: bool;

    DROP_PRIVATE_DATA: bool = false, c"ha.drop_private_data", Userset,
        c"Allows replicated DDL to drop tables and columns whose values other groups keep to themselves.",
        c"No group has a copy of another's private data."
        => drop_private_data: bool;

    DDL_LOCK_TIMEOUT: int(100, 86_400_000) = 30_000, c"ha.ddl_lock_timeout", Suset | UNIT_MS,
        c"Sets the maximum time that DDL waits for a group that makes no progress.",
        c"It also limits how long other groups keep a table frozen for a transaction whose server has fallen silent. If you set it, it limits waits for locks too."
        => ddl_lock_timeout: Duration;

    JOIN_TIMEOUT: int(0, i32::MAX) = 300_000, c"ha.join_timeout", Sighup | UNIT_MS,
        c"Sets the time after which a group ends the join of a node that has failed or cannot be reached.",
        c"Until then the join suspends DDL and retains WAL. 0 means never."
        => join_timeout: Option<Duration>;
}
