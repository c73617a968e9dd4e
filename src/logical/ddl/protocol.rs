//! The [requests between groups](pg_ha_replication::ddl::protocol), with this library's entries.

pub(crate) use pg_ha_replication::ddl::protocol::{FrozenTable, Request, Requirement, Terms, Traits};

use crate::logical::catalog::ddl_log::Entry;

pub(crate) type Reply = pg_ha_replication::ddl::protocol::Reply<Entry>;
