//! The multi-master benchmarks (`--parts multi_master`): what writers and appliers on three nodes pay beside their peers.

pub(super) mod deletes;
pub(super) mod large;
pub(super) mod writes;

/// The columns of the tables in all measurements.
const COLUMNS: &str = "(id bigint PRIMARY KEY, part integer NOT NULL, filler text)";

/// Inserts the keys from `first` on in one statement.
fn insert(table: &str, first: usize, rows: usize) -> String {
    let last = first + rows - 1;
    format!("INSERT INTO {table} SELECT i, 0, repeat('x', 40) FROM generate_series({first}, {last}) i")
}

/// Runs `statement` for each `i` from `first` on, in a transaction of its own. The WAL is that of synchronous commits.
pub(super) fn one_by_one(statement: &str, first: usize, rows: usize) -> String {
    format!(
        "DO $$ BEGIN PERFORM set_config('synchronous_commit', 'off', false); \
         FOR i IN {first}..{} LOOP {statement}; COMMIT; END LOOP; END $$",
        first + rows - 1
    )
}
