//! Checks of what this node fails to send: rows whose filter raises an error, and transactions that cannot be decoded.

use super::schema::none_of;
use crate::guc;
use crate::logical::output::failures::{self, Subject};
use crate::logical::output::skip;
use crate::node::prerequisites::Check;
use crate::pg::slot::logical;
use crate::pg::{relation, server};

/// Only those that fail.
pub(super) fn checks() -> Vec<Check> {
    let (mut checks, mut tables) = (Vec::new(), Vec::new());
    for failure in failures::recent() {
        let sqlstate = failure.sqlstate;
        match failure.subject {
            Subject::RowFilter { table, filters } => {
                let table = table.into();
                if server::relation_name(table).is_some() && failures::filters_of(table) == filters {
                    tables.push(format!(
                        "{}: an error with SQLSTATE {sqlstate}",
                        relation::label(table)
                    ));
                }
            }
            Subject::Transaction { slot, xid, lsn } => {
                let slots = logical::logical_slots();
                if slots
                    .iter()
                    .any(|known| known.name == slot && known.position.confirmed.0 < lsn)
                {
                    checks.push(Check::new(
                        format!("decoding for slot \"{slot}\""),
                        false,
                        format!("transaction {xid} fails with SQLSTATE {sqlstate}"),
                        "no error",
                        format!("The server log has the error. {}", skip::advice(xid)),
                    ));
                }
            }
        }
    }
    checks.push(none_of(
        "replication sets: row filters",
        &tables,
        "no row filter that has raised an error in the last day",
        "The rows for which it raises stay on this node. The server log has the error. Set a filter that works for all \
         rows, and send those that it accepts with ha.table_repair() or ha.sub_resync_table().",
    ));
    checks.push(none_of(
        "ha.skip_transactions",
        &Vec::from_iter(guc::skip_transactions().iter().map(u64::to_string)),
        "no skipped transaction",
        "Subscribers lack the rows of these transactions. When they have caught up, repair them with ha.table_repair(), \
         and reset the setting.",
    ));
    checks.retain(|check| !check.ok);
    checks
}
