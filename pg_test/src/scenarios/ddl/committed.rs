//! Guards against rows that their origin accepted and another node rejects, and against a table owner's code that stops
//! the applier or uses its identity.

use anyhow::Result;

use super::support::{all_equal, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "committed_rows",
    "a row that its origin accepted is quarantined, or an owner's code stops the applier",
    committed_rows,
)
.full_only()];

/// Runs a transaction as an ordinary role.
fn as_app(cluster: &Cluster, node: usize, statements: &str) -> Result<()> {
    run(
        cluster,
        node,
        &format!("SET ROLE app; BEGIN; {statements}; COMMIT"),
    )
}

fn committed_rows(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.exception_attempts", "1")
        .with("ha.apply_function_timeout", "2s");
    let roles = "CREATE ROLE app; CREATE ROLE other; GRANT ALL ON SCHEMA public TO app, other";
    let cluster = three(stage, plan, roles)?;
    for paragraph in include_str!("committed.sql").split("\n\n").skip(1) {
        as_app(&cluster, 1, paragraph)?;
    }
    run(
        &cluster,
        1,
        "INSERT INTO ledger VALUES (2); UPDATE ledger SET id = 3 WHERE id = 1",
    )?;
    cluster.sync_all()?;
    // A TRUNCATE that must spare newer rows is applied by a DELETE statement.
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    disable(&cluster, one, two)?;
    run(&cluster, 1, "TRUNCATE ledger, tenants")?;
    run(
        &cluster,
        2,
        "INSERT INTO ledger VALUES (9); INSERT INTO tenants VALUES (9, 'x')",
    )?;
    enable(one, two)?;
    all_equal(&cluster)?;
    let facts =
        "SELECT (SELECT sum(id) FROM ledger), (SELECT sum(id) FROM tenants), (SELECT sum(v) FROM checked),
                        (SELECT concat_ws(' ', one, many, nested, v) FROM legacy)";
    two.expect(facts, r#"9 | 9 | 3 | -1 [0:1]={-2,NULL} {"(-3,\"a b\",)"} 2"#)?;
    let differences = "SELECT count(*) FROM unnest('{tenants,ledger}'::regclass[]) t, ha.table_diff(t)";
    one.expect(differences, "0")?;
    owners_code(&cluster)
}

/// Each case runs a statement in a trigger that fires in the applier, and gives the SQLSTATE with which it is quarantined.
fn owners_code(cluster: &Cluster) -> Result<()> {
    run(
        cluster,
        1,
        "SET ROLE other; CREATE TABLE guarded (v int); GRANT ALL ON guarded TO app;
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;
         CREATE TRIGGER refuse BEFORE INSERT OR TRUNCATE ON guarded EXECUTE FUNCTION refuse()",
    )?;
    as_app(
        cluster,
        1,
        "CREATE TABLE scripts (id int PRIMARY KEY, script text, who name);
         CREATE FUNCTION run_script() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN EXECUTE NEW.script; NEW.who := session_user; RETURN NEW; END $$;
         CREATE TRIGGER run BEFORE INSERT ON scripts FOR EACH ROW WHEN (session_user = 'app') EXECUTE FUNCTION run_script();
         ALTER TABLE scripts ENABLE REPLICA TRIGGER run",
    )?;
    let cases = [
        ("DO $$ BEGIN RAISE serialization_failure; END $$", "40001"),
        ("DO $$ BEGIN RAISE admin_shutdown; END $$", "57P01"),
        ("SELECT pg_sleep(3600)", "57014"),
        ("INSERT INTO public.guarded VALUES (1)", "42501"),
        ("TRUNCATE public.guarded", "42501"),
    ];
    for (id, (script, _)) in cases.iter().enumerate() {
        as_app(
            cluster,
            1,
            &format!("INSERT INTO scripts VALUES ({id}, '{script}')"),
        )?;
    }
    as_app(cluster, 1, "INSERT INTO scripts VALUES (100, 'SELECT')")?;
    cluster.sync_all()?;
    let two = cluster.node(2)?;
    two.expect("SELECT id, who FROM scripts", "100 | app")?;
    let states = "SELECT string_agg(sqlstate, ' ' ORDER BY exception_id) FROM ha.exceptions";
    two.expect(states, &cases.map(|(_, state)| state).join(" "))
}
