//! Keys that are equal for the index are one key, however they are spelled.

use anyhow::{Result, ensure};

use super::special_cases::{cut_all, heal_all, prepare};
use crate::harness::cluster::Plan;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::wait_converged;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "equal_keys_share_tombstones",
        "a row is deleted under another spelling of its key, and comes back on one node",
        tombstones,
    )
    .full_only(),
    Scenario::new(
        "equal_keys_in_other_metadata",
        "counters, parked rows or tombstones of version 0.1.0 are missed under another spelling of the key",
        other_metadata,
    )
    .full_only(),
];

const TYPES: &str = "CREATE EXTENSION citext;
    CREATE COLLATION anycase (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
    CREATE DOMAIN email AS citext;
    CREATE TYPE pair AS (name citext, amount numeric);";

/// A type, two spellings of one value, and a different value.
const KEYS: &[(&str, &str, &str, &str)] = &[
    ("citext", "ann@example.com", "Ann@example.com", "anne@example.com"),
    ("email", "ANN", "Ann", "Ann "),
    ("text COLLATE anycase", "ann", "ANN", "änn"),
    ("char(5) COLLATE anycase", "ann", "ANN", "an"),
    ("numeric", "1.0", "1.00", "-1.0"),
    ("numeric", "10", "10.0", "1"),
    ("float8", "0", "-0", "1e-300"),
    ("float4", "-0", "0", "NaN"),
    ("interval", "1 mon", "720 hours", "31 days"),
    ("bpchar", "a", "a  ", " a"),
    (
        "jsonb",
        r#"{"a": [1.0]}"#,
        r#"{"a": [1.00]}"#,
        r#"{"a": ["1.00"]}"#,
    ),
    ("citext[]", "{a,NULL}", "{A,NULL}", "[0:1]={A,NULL}"),
    ("pair", "(a,1.0)", "(A,1)", "(A,)"),
    ("numrange", "[1.0,2)", "[1,2.00)", "[1,2.00]"),
    ("nummultirange", "{[1.0,2)}", "{[1,2.00)}", "{[1,20)}"),
];

fn tombstones(stage: &Stage) -> Result<()> {
    let names: Vec<String> = (0..KEYS.len()).map(|number| format!("t{number}")).collect();
    let for_all = |statement: &str| -> String {
        let each = names
            .iter()
            .zip(KEYS)
            .map(|(table, (kind, first, second, other))| {
                let statement = statement.replace("$table", table).replace("$type", kind);
                let statement = statement.replace("$first", first).replace("$second", second);
                statement.replace("$other", other) + ";"
            });
        each.collect()
    };
    let schema =
        TYPES.to_owned() + &for_all("CREATE TABLE $table (site int, k $type, v text, PRIMARY KEY (site, k))");
    let tables: Vec<&str> = names.iter().map(String::as_str).collect();
    let cluster = prepare(stage, Plan::nodes(2), &schema, &tables)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cut_all(&cluster)?;
    one.exec(&for_all(
        "INSERT INTO $table VALUES (1, '$first', 'deleted'), (1, '$other', 'kept'), (2, '$first', 'older')",
    ))?;
    two.exec(&for_all(
        "INSERT INTO $table VALUES (1, '$second', 'deleted'), (2, '$second', 'newer')",
    ))?;
    two.exec(&for_all("DELETE FROM $table WHERE site = 1"))?;
    heal_all(&cluster)?;
    let values = |table| format!("SELECT string_agg(v, ' ' ORDER BY site) FROM {table}");
    for table in &tables {
        cluster.expect_all(&values(table), "kept newer")?;
    }
    // An update that only changes the spelling keeps the row.
    one.exec(&for_all("UPDATE $table SET k = '$first' WHERE site = 2"))?;
    cluster.sync_all()?;
    for table in &tables {
        cluster.expect_all(&values(table), "kept newer")?;
    }
    wait_converged(&cluster, &tables)
}

fn other_metadata(stage: &Stage) -> Result<()> {
    let schema = "CREATE EXTENSION citext;
        CREATE TABLE counters (k citext PRIMARY KEY, n int, v text);
        CREATE TABLE users (k citext PRIMARY KEY, badge int UNIQUE);
        CREATE TABLE upgraded (k citext PRIMARY KEY)";
    let tables = ["counters", "users", "upgraded"];
    let cluster = prepare(stage, Plan::nodes(3), schema, &tables)?;
    cluster.everywhere("SELECT ha.column_set_merge('counters', 'n', 'delta')")?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cut_all(&cluster)?;
    one.exec(
        "INSERT INTO counters VALUES ('ann', 1, 'n1'), ('bob', 1, 'n1');
         INSERT INTO users VALUES ('ann', 1); INSERT INTO upgraded VALUES ('Ann')",
    )?;
    two.exec(
        "INSERT INTO counters VALUES ('Ann', 10, 'n2'), ('Bob', 10, 'n2');
         INSERT INTO users VALUES ('bob', 1); INSERT INTO upgraded VALUES ('Ann')",
    )?;
    two.exec("DELETE FROM counters WHERE k = 'bob'; DELETE FROM upgraded")?;
    // Version 0.1.0 stored the digest of the key as it was spelled.
    let respelled = two.number(
        "WITH changed AS (UPDATE ha.dead_row_entries SET key = substr(sha256('3:Ann'), 1, 16), keys = NULL
                           WHERE relation = 'upgraded'::regclass RETURNING 1)
         SELECT count(*) FROM changed",
    )?;
    ensure!(respelled == 1, "{respelled} tombstones instead of one");
    three.exec("INSERT INTO counters VALUES ('ANN', 100, 'n3'); INSERT INTO users VALUES ('ANN', 1)")?;
    heal_all(&cluster)?;
    wait_converged(&cluster, &tables)?;
    cluster.expect_all("SELECT k || ' ' || n || ' ' || v FROM counters", "ANN 111 n3")?;
    cluster.expect_all("SELECT k FROM users WHERE badge = 1", "ANN")?;
    cluster.expect_all(
        "SELECT string_agg(\"row\"->>'k', ' ') FROM ha.waiting_rows",
        "bob",
    )?;
    cluster.expect_all("SELECT count(*) FROM upgraded", "0")?;
    // A new row replaces the parked one that has its key.
    one.exec("INSERT INTO users VALUES ('BOB', 3)")?;
    cluster.sync_all()?;
    wait_converged(&cluster, &tables)?;
    cluster.expect_all("SELECT count(*) FROM ha.waiting_rows", "0")
}
