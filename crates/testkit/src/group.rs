//! A failover group (a primary with physical standbys): the settings of its members, and queries for their state.

use anyhow::Result;

/// The settings that a member needs in addition to those of a node.
pub const SETTINGS: [(&str, &str); 2] = [("wal_log_hints", "on"), ("hot_standby_feedback", "on")];

/// The table in which test clients record their writes.
pub const ACKNOWLEDGED_TABLE: &str =
    "CREATE TABLE acknowledged (id bigint PRIMARY KEY, at timestamptz NOT NULL DEFAULT now())";

/// The values of `sync_state` for a standby that commits can wait for.
pub const SYNCHRONOUS: &[&str] = &["quorum", "sync"];

/// A member's view of its group.
#[derive(Debug)]
pub struct Status {
    /// One line per member: name, role, state and `sync_state`.
    pub text: String,
    /// A primary runs, and all other members stream from it with one of the wanted values of `sync_state`.
    pub complete: bool,
}

/// A server that answers SQL. Scenarios use a driver, xtask uses psql.
pub trait Member {
    /// Runs a query that returns one value.
    fn query(&self, database: &str, sql: &str) -> Result<String>;

    fn accepts_writes(&self, database: &str) -> Result<bool> {
        Ok(self.query(database, "SHOW transaction_read_only")? == "off")
    }

    /// On a primary: registers a standby before its base backup is taken.
    fn register_standby(&self, database: &str, name: &str, dsn: &str) -> Result<()> {
        self.query(
            database,
            &format!(
                "SELECT ha.standby_create({}, {})::text",
                literal(name),
                literal(dsn)
            ),
        )
        .map(drop)
    }

    fn status(&self, database: &str, members: usize, sync_states: &[&str]) -> Result<Status> {
        let sql = "SELECT coalesce(string_agg(format('%s|%s|%s|%s', node_name, role, state, sync_state), E'\\n' \
                   ORDER BY node_name), '') FROM ha.status";
        let text = self.query(database, sql)?;
        Ok(Status {
            complete: is_complete(&text, members, sync_states),
            text,
        })
    }
}

fn is_complete(status: &str, members: usize, sync_states: &[&str]) -> bool {
    let (mut primaries, mut streaming, mut synchronous) = (0, 0, 0);
    for line in status.lines() {
        if let [_, role, state, sync_state] = line.split('|').collect::<Vec<_>>()[..] {
            primaries += usize::from((role, state) == ("primary", "running"));
            streaming += usize::from((role, state) == ("standby", "streaming"));
            synchronous += usize::from(sync_states.contains(&sync_state));
        }
    }
    primaries == 1 && streaming + 1 == members && synchronous + 1 == members
}

/// A SQL string literal.
pub fn literal(text: &str) -> String {
    if text.contains('\\') {
        format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
    } else {
        format!("'{}'", text.replace('\'', "''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_complete_when_all_standbys_stream_synchronously() {
        let status = "n1|primary|running|\nn2|standby|streaming|quorum";
        assert!(is_complete(status, 2, SYNCHRONOUS));
        assert!(!is_complete(status, 3, SYNCHRONOUS));
        assert!(!is_complete(&status.replace("quorum", "async"), 2, SYNCHRONOUS));
        assert!(!is_complete(&status.replace("running", "fenced"), 2, SYNCHRONOUS));
        assert!(!is_complete(
            &status.replace("streaming", "isolated"),
            2,
            SYNCHRONOUS
        ));
    }
}
