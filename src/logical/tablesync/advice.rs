//! The DETAIL and HINT of table sync failures.

use super::worker::Failure;
use crate::pg::error::Report;

/// Adds the failure's detail and hint to its report.
pub(super) fn add(failure: &Failure, report: Report) -> Report {
    match failure {
        Failure::InQuarantine { exception, .. } => report
            .detail(format!(
                "The first is exception {exception}. These changes would be permanently missing from the copy."
            ))
            .hint("Run ha.exception_retry() or ha.exception_discard() on the provider first."),
        Failure::Behind { subscription, .. } => report
            .detail(format!(
                "Subscription \"{subscription}\" delivers only later changes. The copy continues when the provider \
                 has caught up."
            ))
            .hint(format!(
                "Check ha.status_subscriptions on the provider. If that node is permanently lost, drop subscription \
                 \"{subscription}\"."
            )),
        Failure::LacksLocalChanges => report
            .detail("The copy would remove them here. It continues when the provider has caught up.")
            .hint("Check ha.status_subscriptions on the provider, or drop its subscription to this node."),
        Failure::ProviderCopyPending { .. } => report
            .detail("The provider lacks that node's changes to the table until its own copy is done.")
            .hint("Wait for that copy, or cancel it on the provider with ha.sub_cancel_copy()."),
        Failure::NotEmpty => report.hint("Empty the table, or replace its rows with ha.sub_resync_table()."),
        Failure::Duplicate { values, .. } => report.detail(format!("Key {values} is duplicated.")),
        Failure::BlocksApplier | Failure::Rewritten | Failure::PartlyTruncated(_) | Failure::NeedsQuarantine => {
            report.detail("The copy will be restarted.")
        }
        _ => report,
    }
}
