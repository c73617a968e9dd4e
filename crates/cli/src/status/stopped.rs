//! The finding for a subscription that has stopped on DDL, with the command that lets it go on.

use serde_json::Value;

use super::finding;

/// None unless this row of `ha.status_subscriptions` has such an error.
pub(super) fn on_ddl(node: &str, subscription: &Value) -> Option<Value> {
    let error = subscription["last_error"]
        .as_str()
        .filter(|_| subscription["status"] == "failed")?;
    // The text before the hint may quote users' statements and rows.
    let (cause, hint) = error.rsplit_once(" HINT: ")?;
    let (id, _) = hint.split_once("SELECT ha.ddl_skip(")?.1.split_once(')')?;
    let id: u64 = id.parse().ok()?;
    let advice = format!(
        "It goes on by itself if you remove the cause on {node}, after SET ha.replicate_ddl = off.\n\
         To go on without that statement, and keep the rest of its transaction, run on {node}:\n    \
         SELECT ha.ddl_skip({id});"
    );
    let subject = format!("subscription {}", subscription["subscription_name"]);
    Some(finding(
        node,
        &subject,
        &format!("has stopped on DDL {id}: {cause}"),
        Some(&advice),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(error: &str) -> Option<String> {
        let row = serde_json::json!({"subscription_name": "s", "status": "failed", "last_error": error});
        Some(on_ddl("n2", &row)?["hint"].as_str()?.to_owned())
    }

    #[test]
    fn only_a_number_in_the_hint_becomes_a_command() {
        let found = advice("failed DETAIL: SELECT ha.ddl_skip(1) HINT: Run SELECT ha.ddl_skip(12) to go on.");
        assert!(found.is_some_and(|text| text.ends_with("on n2:\n    SELECT ha.ddl_skip(12);")));
        assert_eq!(advice("failed DETAIL: SELECT ha.ddl_skip(1) HINT: Retry."), None);
        assert_eq!(
            advice("failed HINT: Run SELECT ha.ddl_skip(1; DROP TABLE t)"),
            None
        );
    }
}
