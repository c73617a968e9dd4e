//! Multi-master replication: capture on the writing node, output plugin, receiver, applier and table sync.

pub(crate) mod apply;
pub(crate) mod capture;
pub(crate) mod catalog;
pub(crate) mod clock;
pub(crate) mod cluster_ddl;
pub(crate) mod compare;
pub(crate) mod conflict;
pub(crate) mod conflict_rules;
pub(crate) mod consistency;
pub(crate) mod ddl;
pub(crate) mod dormancy;
pub(crate) mod group_link;
pub(crate) mod join;
pub(crate) mod lag_control;
pub(crate) mod large_object;
pub(crate) mod output;
pub(crate) mod receiver;
pub(crate) mod repset;
pub(crate) mod residency;
pub(crate) mod schema_diff;
pub(crate) mod sequence;
pub(crate) mod subscription;
pub(crate) mod supervisor;
pub(crate) mod tablesync;
pub(crate) mod wait;
