//! Findings for subscriptions that have stopped; for one that has stopped on DDL, with the command that lets it go on.

use serde_json::Value;

use super::rows::finding;

/// The words that name the subscription's database. Empty if the server replicates only one.
fn in_database(subscription: &Value) -> String {
    let database = subscription["database"].as_str();
    database
        .map(|name| format!(" in database \"{name}\""))
        .unwrap_or_default()
}

/// The finding for a row of `ha.status_subscriptions` that has stopped on DDL.
pub(super) fn on_ddl(node: &str, subscription: &Value) -> Option<Value> {
    let error = subscription["last_error"]
        .as_str()
        .filter(|_| subscription["status"] == "failed")?;
    // The text before the hint may quote users' statements and rows.
    let (cause, hint) = error.rsplit_once(" HINT: ")?;
    let (id, _) = hint.split_once("SELECT ha.ddl_skip(")?.1.split_once(')')?;
    let id: u64 = id.parse().ok()?;
    let place = format!("{node}{}", in_database(subscription));
    let advice = format!(
        "It goes on by itself if you remove the cause on {place}, after SET ha.replicate_ddl = off.\n\
         To go on without that statement, and keep the rest of its transaction, run on {place}:\n    \
         SELECT ha.ddl_skip({id});"
    );
    let subject = format!(
        "subscription {}{}",
        subscription["subscription_name"],
        in_database(subscription)
    );
    Some(finding(
        node,
        &subject,
        &format!("has stopped on DDL {id}: {cause}"),
        Some(&advice),
    ))
}

/// The finding for a subscription of another group that needs attention, unless [`on_ddl`] has one.
pub(super) fn in_other_group(subscription: &Value) -> Option<Value> {
    let node = subscription["node_name"].as_str()?;
    let found = match (
        subscription["status"].as_str()?,
        subscription["exceptions"].as_i64(),
    ) {
        _ if on_ddl(node, subscription).is_some() => return None,
        (status @ ("down" | "failed" | "disabled" | "waiting"), _) => status.to_owned(),
        (_, Some(pending @ 1..)) => format!("{pending} pending in quarantine"),
        _ => return None,
    };
    Some(finding(
        node,
        &format!(
            "subscription {} on {node}{}",
            subscription["subscription_name"],
            in_database(subscription)
        ),
        &found,
        Some(&format!("pg_ha doctor on {node} says what to do.")),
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
    fn another_group_has_a_finding_if_it_lacks_changes() {
        let found = |status: &str, exceptions: i64, error: &str| {
            let row = serde_json::json!({"subscription_name": "s", "node_name": "n2", "status": status,
                                         "exceptions": exceptions, "last_error": error});
            Some(in_other_group(&row)?["found"].as_str()?.to_owned())
        };
        assert_eq!(found("replicating", 0, ""), None);
        assert_eq!(
            found("replicating", 3, "").as_deref(),
            Some("3 pending in quarantine")
        );
        assert_eq!(found("failed", 0, "no slot").as_deref(), Some("failed"));
        assert_eq!(found("failed", 0, "failed HINT: Run SELECT ha.ddl_skip(1)"), None);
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
