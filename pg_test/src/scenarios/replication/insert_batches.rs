//! Failure story: consecutive inserts are applied as a batch, which misses a row or a tombstone that one of them meets,
//! hides earlier rows from the owner's code, or blames the wrong row for an error.

use anyhow::{Result, ensure};

use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, counter, disable, enable, wait_converged, worker_lines};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "insert_batches_tables",
        "a run of inserts is applied row by row, or its batch skips an index, a trigger, a check or a generated column",
        tables,
    ),
    Scenario::new(
        "insert_batches_conflicts",
        "a batch of inserts overwrites a newer row, restores a deleted one, ends the stream, or blames another row",
        conflicts,
    ),
];

const TABLES: &str = "
    CREATE TABLE serial (id int PRIMARY KEY, v text, twice int GENERATED ALWAYS AS (id * 2) STORED CHECK (twice > 0));
    CREATE INDEX ON serial (lower(v)) WHERE id % 2 = 0;
    CREATE TABLE pairs (a text, id int, v text, PRIMARY KEY (a, id));
    CREATE TABLE scattered (id uuid PRIMARY KEY, v text);
    CREATE TABLE parts (id int PRIMARY KEY, v text) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (2500);
    CREATE TABLE high (v text, id int NOT NULL); ALTER TABLE parts ATTACH PARTITION high DEFAULT";

const NAMES: [&str; 4] = ["serial", "pairs", "scattered", "parts"];

/// Inserts the rows for the numbers `g` of a FROM item into all of [`NAMES`].
fn insert(numbers: &str, value: &str) -> String {
    format!(
        "INSERT INTO serial SELECT g, {value} FROM {numbers};
         INSERT INTO pairs SELECT 'a' || g / 2000, g, {value} FROM {numbers};
         INSERT INTO scattered SELECT md5(g::text)::uuid, {value} FROM {numbers};
         INSERT INTO parts SELECT g, {value} FROM {numbers}"
    )
}

/// So many rows fill several frames, of which only the first is applied without lookups.
const MANY: &str = "generate_series(1, 5000) g";

fn tables(stage: &Stage) -> Result<()> {
    let others = "CREATE TABLE log (id int, v text);
                  CREATE TABLE watched (id int PRIMARY KEY, earlier bigint);
                  CREATE TABLE chain (id int PRIMARY KEY)";
    let cluster = stage.mesh(Plan::nodes(2), &format!("{TABLES}; {others}"))?;
    add_everywhere(&cluster, "default", &NAMES)?;
    add_everywhere(&cluster, "default", &["watched", "chain"])?;
    add_everywhere(&cluster, "default_insert_only", &["log"])?;
    let one = cluster.node(1)?;
    let two = cluster.node(2)?;
    two.exec(
        "CREATE FUNCTION count_earlier() RETURNS trigger LANGUAGE plpgsql
             AS 'BEGIN NEW.earlier := count(*) FROM public.watched; RETURN NEW; END';
         CREATE TRIGGER counts BEFORE INSERT ON watched FOR EACH ROW EXECUTE FUNCTION count_earlier();
         ALTER TABLE watched ENABLE REPLICA TRIGGER counts;
         CREATE FUNCTION follows(n int) RETURNS bool LANGUAGE sql
             AS 'SELECT n = 1 OR EXISTS (SELECT FROM public.chain WHERE id = n - 1)';
         ALTER TABLE chain ADD CHECK (follows(id))",
    )?;
    // One value is stored out of line, and the last changes need the batches before them.
    let value = "CASE g WHEN 7 THEN (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 300) n) ELSE 'V' || g END";
    one.exec(&format!(
        "BEGIN; {}; INSERT INTO log SELECT g % 10, 'same' FROM {MANY};
         INSERT INTO watched SELECT generate_series(1, 20); INSERT INTO chain SELECT generate_series(1, 20);
         UPDATE parts SET v = 'last' WHERE id = 5000; DELETE FROM serial WHERE id = 4999; COMMIT",
        insert(MANY, value)
    ))?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &[&NAMES[..], &["log", "chain"]].concat())?;
    two.expect("SELECT count(*) FROM watched WHERE earlier = id - 1", "20")?;
    two.expect(
        "SET LOCAL enable_seqscan = off; SELECT twice FROM serial WHERE lower(v) = 'v4000' AND id % 2 = 0",
        "8000",
    )?;
    for table in NAMES.into_iter().chain(["log"]) {
        // The rows of a batch have one command id.
        let commands = two.number(&format!("SELECT count(DISTINCT cmin::text) FROM {table}"))?;
        ensure!(commands < 50, "{table} was filled by {commands} commands");
    }
    let inserted = counter(&cluster, two, "sub_n2_n1", "rows_inserted")?;
    ensure!(inserted == 25_040, "{inserted} inserts are counted");
    Ok(())
}

fn conflicts(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), TABLES)?;
    add_everywhere(&cluster, "default", &NAMES)?;
    let one = cluster.node(1)?;
    let two = cluster.node(2)?;
    disable(&cluster, one, two)?;
    disable(&cluster, two, one)?;
    two.exec(&insert("unnest('{4000}'::int[]) g", "'older'"))?;
    one.exec(&insert(MANY, "'run'"))?;
    two.exec(&insert("unnest('{3000, 5000}'::int[]) g", "'newer'"))?;
    two.exec(&insert("unnest('{1500}'::int[]) g", "'deleted'"))?;
    for table in NAMES {
        // An index entry would make the batch give up before it looks for the tombstone.
        two.exec(&format!("DELETE FROM {table} WHERE v = 'deleted'"))?;
        two.exec(&format!("VACUUM (INDEX_CLEANUP ON) {table}"))?;
    }
    let since = two.log_position();
    enable(one, two)?;
    enable(two, one)?;
    cluster.sync_all()?;
    wait_converged(&cluster, &NAMES)?;
    for table in NAMES {
        cluster.expect_all(
            &format!("SELECT count(*), count(*) FILTER (WHERE v = 'newer'), count(*) FILTER (WHERE v = 'run') FROM {table}"),
            "4999 | 2 | 4997",
        )?;
    }
    let lines = worker_lines(two, since)?;
    ensure!(
        !lines.iter().any(|line| line.contains("failed")),
        "a conflict has ended the stream:\n{}",
        lines.join("\n")
    );

    two.exec("ALTER TABLE serial ADD CHECK (id <> 6007)")?;
    one.exec("INSERT INTO serial SELECT generate_series(6001, 6020)")?;
    two.eventually(
        "SELECT count(*), string_agg(\"row\" ->> 'id', ' ') FILTER (WHERE sqlstate IS NOT NULL) FROM ha.exceptions",
        "20 | 6007",
    )
}
