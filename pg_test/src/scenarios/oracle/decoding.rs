//! What another reader of logical slots sees: the changes of users' tables that `test_decoding` shows.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::harness::node::Node;

/// Tables of PostgreSQL's suite whose rows differ by design: copies of `pg_class`, `pg_settings` and
/// `pg_event_trigger_dropped_objects()`, which list the extension's objects, and two between which a rule that is enabled
/// for replicas moves a row.
const UNLIKE: [&str; 5] = [
    "public.dropped_objects",
    "public.as_select1",
    "public.tab_settings_flags",
    "public.ruletest1",
    "public.ruletest2",
];

/// The number of changes by table and operation.
pub(super) struct Decoded(BTreeMap<(String, String), i64>);

pub(super) fn create_slot(node: &Node) -> Result<()> {
    node.exec("SELECT pg_create_logical_replication_slot('oracle', 'test_decoding')")
}

impl Decoded {
    /// Those since the last call.
    pub(super) fn take(node: &Node) -> Result<Decoded> {
        // Decoding ends at the flushed position, and an applier's commits do not wait for that.
        node.exec("SELECT pg_logical_emit_message(true, 'flush', '')")?;
        let rows = node.rows(
            "SELECT tables, parts[2], count(*)
               FROM pg_logical_slot_get_binary_changes('oracle', NULL, NULL),
                    regexp_match(encode(substr(data, 1, 2000), 'escape'), '^table (.*?): (INSERT|UPDATE|DELETE|TRUNCATE):') parts,
                    string_to_table(parts[1], ', ') tables
              WHERE tables !~ '^ha[.]' GROUP BY 1, 2",
        )?;
        let mut counts = BTreeMap::new();
        for row in rows {
            if let [Some(table), Some(operation), Some(count)] = row.as_slice() {
                counts.insert((table.clone(), operation.clone()), count.parse()?);
            }
        }
        Ok(Decoded(counts))
    }

    fn of(&self, table: &str) -> [i64; 4] {
        let count = |operation: &str| self.0.get(&(table.to_owned(), operation.to_owned()));
        ["INSERT", "UPDATE", "DELETE", "TRUNCATE"].map(|operation| count(operation).copied().unwrap_or(0))
    }

    /// The tables whose changes differ from the plain server's. An applier may reach the same rows by other changes, so
    /// there only the growth of tables counts.
    pub(super) fn differences(&self, plain: &Decoded, is_applied: bool) -> Vec<String> {
        let tables: BTreeSet<&String> = self
            .0
            .keys()
            .chain(plain.0.keys())
            .map(|(table, _)| table)
            .filter(|table| !UNLIKE.contains(&table.as_str()))
            .collect();
        let growth = |[inserts, _, deletes, _]: [i64; 4]| inserts - deletes;
        let differ = |table: &String| {
            let (found, expected) = (self.of(table), plain.of(table));
            let is_same =
                found == expected || is_applied && (expected[3] > 0 || growth(found) == growth(expected));
            (!is_same).then(|| {
                format!("{table} has {found:?} inserts, updates, deletes and truncates, and not {expected:?}")
            })
        };
        tables.into_iter().filter_map(differ).collect()
    }
}
