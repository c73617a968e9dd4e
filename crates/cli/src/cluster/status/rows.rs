//! The rows that make up a cluster's status.

use pg_ha_model::report::{Facts, Finding, Report};
use serde_json::{Value, json};

use super::shards::Shards;

/// Rows of the views as JSON objects, with intervals in seconds.
#[derive(Default)]
pub(crate) struct ClusterStatus {
    pub(crate) nodes: Vec<Value>,
    /// Of the groups that have sites.
    pub(crate) regions: Vec<Value>,
    pub(crate) subscriptions: Vec<Value>,
    /// The slots that are behind or lost.
    pub(crate) slots: Vec<Value>,
    pub(crate) imports: Vec<Value>,
    pub(crate) lost_writes: Vec<Value>,
    pub(crate) findings: Vec<Value>,
    /// The age of the oldest doctor among them, in seconds.
    pub(crate) findings_age: f64,
    /// Empty unless the cluster is sharded.
    pub(crate) shards: Shards,
    /// The connected member's report.
    pub(crate) of_group: Report,
    /// What that report is made of, if the member's catalog is of `Release::PREVIOUS`.
    pub(super) previous_facts: Option<Facts>,
    pub(super) previous_gate: Option<Finding>,
}

pub(super) fn finding(node: &str, check: &str, found: &str, hint: Option<&str>) -> Value {
    json!({"node_name": node, "check_name": check, "found": found, "wanted": null, "hint": hint})
}
