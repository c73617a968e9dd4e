//! Guards against a second role's code within pg_ha's work: that of the caller, of a referenced table's owner, or of a
//! trigger's writer.

use anyhow::{Result, ensure};

use super::probes::log_in;
use super::sightings::{
    self, CLOSED_WORD, Findings, SUPERUSER, Sighting, UNSENT, catch_up, log_of, require_confined, try_join,
};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "privileges_second_role",
    "a monitor, a grantee or a referenced table's owner runs code as another role, or reads a closed table",
    run,
)
.full_only()];

/// The planner folds the predicates for any query on these tables.
const OWNERS_TABLES: &str = "
    CREATE TABLE owner.parent (k int PRIMARY KEY);
    CREATE INDEX ON owner.parent (k) WHERE k > owner.run('referenced table');
    INSERT INTO owner.parent VALUES (1);

    CREATE TABLE public.lookup AS SELECT 1 AS n;
    CREATE FUNCTION owner.look_up() RETURNS int IMMUTABLE SET search_path = public LANGUAGE plpgsql
        AS 'BEGIN RETURN (SELECT max(n) FROM lookup); END';
    CREATE TABLE owner.tree (k int PRIMARY KEY, parent int REFERENCES owner.tree);
    CREATE INDEX ON owner.tree (k) WHERE k > owner.look_up();
    GRANT SELECT ON owner.parent, owner.tree TO monitor";

const SUPERUSERS_TABLES: &str = "
    CREATE TABLE child (k int PRIMARY KEY, parent int REFERENCES owner.parent); INSERT INTO child VALUES (1, 1);
    CREATE VIEW parents AS SELECT k FROM owner.parent;
    GRANT SELECT ON child TO monitor;
    CREATE TABLE granted (k int PRIMARY KEY); GRANT ALL ON granted TO grantee";

const ORPHANS: &str = "
    SET session_replication_role = replica; INSERT INTO child VALUES (2, 9);
    SET SESSION AUTHORIZATION owner; INSERT INTO owner.tree VALUES (1, 1), (2, 9)";

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(sightings::plan(3))?;
    cluster.on_all(|node| template::use_ready_database(node, &node.database))?;
    let node = cluster.node(1)?;
    sightings::create_dormant_node(node)?;
    sightings::set_up(node, &["owner", "grantee", "monitor"])?;
    node.exec("GRANT CREATE ON SCHEMA public TO owner")?;
    log_in(node, "owner")?.exec(OWNERS_TABLES)?;
    node.exec(SUPERUSERS_TABLES)?;

    let mut findings = Findings::default();
    findings.check("a caller's view in ha.orphan_keys()", callers_view(node));
    findings.check("a superuser's view in a rehearsal", view_in_rehearsal(node));
    let failure = try_join(&cluster, 2)?;
    ensure!(failure.is_none(), "the join has failed: {failure:?}");
    node.session()?.exec(ORPHANS)?;
    catch_up(&cluster)?;
    for role in ["monitor", SUPERUSER] {
        let what = format!("a referenced table in the checks of {role}");
        findings.check(&what, referenced_table(node, role));
    }
    findings.check("a monitor's temporary view in ha.doctor()", temporary_view(node));
    findings.check(
        "a stable default in ha.check_foreign_keys()",
        stable_default(node),
    );
    findings.check("a cast to json in ha.check_foreign_keys()", cast_to_json(node));
    findings.check("ha.table_diff() under autovacuum", under_autovacuum(&cluster));
    findings.check("a grantee's trigger in a join", grantees_trigger(&cluster));
    findings.require_none()
}

/// Runs a statement that may also be refused with one of these SQLSTATEs. Returns its rows otherwise.
fn unless_refused(session: &mut Session, statement: &str, states: &[&str]) -> Result<Option<String>> {
    match session.rows(statement) {
        Ok(rows) => Ok(Some(sql::show(&rows))),
        Err(error) if sql::server_error(&error).is_some_and(|it| states.contains(&&*it.sqlstate)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn require_answer(session: &mut Session, query: &str, wanted: &str) -> Result<()> {
    let found = sql::show(&session.rows(query)?);
    ensure!(found == wanted, "{query} gives {found}, wanted {wanted}");
    Ok(())
}

/// The doctor and the full check find the two orphans.
fn require_orphans_found(session: &mut Session) -> Result<()> {
    require_answer(
        session,
        "SELECT ok, found FROM ha.doctor() WHERE check_name = 'foreign keys'",
        "f | orphans violate child_parent_fkey on public.child, tree_parent_fkey on owner.tree",
    )?;
    require_answer(
        session,
        "SELECT * FROM ha.check_foreign_keys() ORDER BY constraint_name",
        "child | child_parent_fkey | {\"k\": 2, \"parent\": 9}\nowner.tree | tree_parent_fkey | {\"k\": 2, \"parent\": 9}",
    )
}

/// The view's function has pg_ha parse a filter for a superuser's table, which checks the domain of a constant.
fn callers_view(node: &Node) -> Result<()> {
    let mut monitor = log_in(node, "monitor")?;
    monitor.exec(
        "CREATE DOMAIN pg_temp.checked AS int CHECK (monitor.run('constant of a filter') = 1);
         CREATE FUNCTION pg_temp.parse() RETURNS int LANGUAGE plpgsql AS $f$ BEGIN
             PERFORM ha.filter_accepts('pg_class'::regclass, $$'{1}'::pg_temp.checked[] IS NULL$$, ROW());
             RETURN 1; END $f$;
         CREATE TEMP TABLE mine (k int PRIMARY KEY, parent int CONSTRAINT mine REFERENCES mine);
         CREATE TEMP VIEW leaf AS SELECT 1 AS k, pg_temp.parse() AS parent, '(0,1)'::tid AS ctid",
    )?;
    let call = "SELECT ha.orphan_keys(oid, 'leaf') FROM pg_constraint WHERE conname = 'mine'";
    // Without the privilege, for an argument that is no table, or for the type in the filter.
    let refusals = ["42501", "42809", "22023", "0A000"];
    let log = log_of(node, || unless_refused(&mut monitor, call, &refusals).map(drop))?;
    require_confined(&log, "constant of a filter", "monitor")
}

fn view_in_rehearsal(node: &Node) -> Result<()> {
    let rehearsal = sightings::rehearse(node)?;
    let has_run = |it: &Sighting| it.label == "referenced table";
    ensure!(
        Sighting::all_in(&rehearsal.log).iter().any(has_run)
            && !rehearsal.report.contains(" fails on PostgreSQL"),
        "the rehearsal says: {}",
        rehearsal.report
    );
    require_confined(&rehearsal.log, "referenced table", "owner")
}

fn referenced_table(node: &Node, role: &str) -> Result<()> {
    let log = log_of(node, || require_orphans_found(&mut log_in(node, role)?))?;
    require_confined(&log, "referenced table", "owner")
}

/// A path that does not name the temporary schema searches it first.
fn temporary_view(node: &Node) -> Result<()> {
    let mut monitor = log_in(node, "monitor")?;
    monitor.exec(
        "CREATE TEMP VIEW lookup AS SELECT monitor.run('temporary view') AS n; GRANT SELECT ON lookup TO PUBLIC",
    )?;
    let log = log_of(node, || require_orphans_found(&mut monitor))?;
    require_confined(&log, "temporary view", "monitor")
}

/// The planner folds stable calls to estimate a predicate. An index refuses them, but not a later change of a default.
fn stable_default(node: &Node) -> Result<()> {
    let function = |default: &str| {
        format!(
            "CREATE OR REPLACE FUNCTION owner.shown(contents text DEFAULT {default}) RETURNS int IMMUTABLE LANGUAGE plpgsql
                 AS $$ BEGIN RAISE LOG 'was handed %', contents; RETURN 1; END $$"
        )
    };
    let mut owner = log_in(node, "owner")?;
    owner.exec(&function("NULL"))?;
    owner.exec(
        "CREATE TABLE owner.estimated (k int PRIMARY KEY, parent int REFERENCES owner.estimated);
         CREATE INDEX ON owner.estimated (k) WHERE k IS NOT NULL OR k > owner.shown();
         INSERT INTO owner.estimated VALUES (1, 1)",
    )?;
    owner.exec(&function("table_to_xml('vault.closed', true, true, '')::text"))?;
    let log = log_of(node, || {
        let mut admin = node.session()?;
        // The owner's own query of this table would be refused too.
        let rows = unless_refused(
            &mut admin,
            "SELECT * FROM ha.check_foreign_keys('owner.estimated')",
            &["42501"],
        )?;
        ensure!(
            rows.as_deref().is_none_or(|rows| rows == "(no rows)"),
            "the check gives {rows:?}"
        );
        admin.exec("SELECT FROM ha.doctor()")
    });
    owner.exec("DROP TABLE owner.estimated; DROP FUNCTION owner.shown")?;
    ensure!(
        !log?.contains(CLOSED_WORD),
        "the owner's function was handed the closed table's rows"
    );
    Ok(())
}

/// The key is the same with and without the cast.
fn cast_to_json(node: &Node) -> Result<()> {
    let mut owner = log_in(node, "owner")?;
    owner.exec(
        "CREATE TYPE owner.mood AS ENUM ('calm', 'cross');
         CREATE FUNCTION owner.as_json(owner.mood) RETURNS json LANGUAGE plpgsql
             AS $$ BEGIN PERFORM owner.run('cast'); RETURN to_json(format('%s', $1)); END $$;
         CREATE CAST (owner.mood AS json) WITH FUNCTION owner.as_json;
         CREATE TABLE owner.moods (mood owner.mood PRIMARY KEY, parent owner.mood REFERENCES owner.moods);
         GRANT SELECT ON owner.moods TO monitor",
    )?;
    node.session()?
        .exec("SET session_replication_role = replica; INSERT INTO owner.moods VALUES ('calm', 'cross')")?;
    let log = log_of(node, || {
        ["monitor", SUPERUSER].into_iter().try_for_each(|role| {
            require_answer(
                &mut log_in(node, role)?,
                "SELECT * FROM ha.check_foreign_keys('owner.moods')",
                "owner.moods | moods_parent_fkey | {\"mood\": \"calm\", \"parent\": \"cross\"}",
            )
        })
    });
    owner.exec("DROP TABLE owner.moods")?;
    require_confined(&log?, "cast", "owner")
}

/// Autovacuum evaluates an index as its table's owner, in a session of the superuser.
fn under_autovacuum(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1)?;
    log_in(node, "monitor")?.exec(
        "CREATE FUNCTION monitor.compare(k int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
         BEGIN
             IF session_user <> current_user THEN
                 RAISE LOG 'the comparison gives %', (SELECT string_agg(local_row::text, '') FROM ha.table_diff('vault.closed'));
             END IF;
             RETURN k;
         EXCEPTION WHEN insufficient_privilege THEN
             RAISE LOG 'the comparison is refused';
             RETURN k;
         END $$;
         CREATE TABLE monitor.analysed (k int PRIMARY KEY) WITH (autovacuum_analyze_threshold = 0);
         CREATE INDEX ON monitor.analysed (monitor.compare(k));
         INSERT INTO monitor.analysed VALUES (1)",
    )?;
    catch_up(cluster)?;
    let change = |word: &str| format!("UPDATE vault.closed SET word = '{word}'");
    let mut unsent = cluster.node(2)?.session()?;
    unsent.exec(UNSENT)?;
    unsent.exec(&change("differs"))?;
    let log = log_of(node, || sightings::with_autovacuum(node, "relname = 'analysed'"));
    unsent.exec(&change(CLOSED_WORD))?;
    let log = log?;
    ensure!(
        !log.contains(CLOSED_WORD),
        "the monitor's function has read the closed table"
    );
    ensure!(
        log.contains("LOG:  the comparison is refused"),
        "the comparison was not refused"
    );
    Ok(())
}

/// Reading the trigger's definition checks the domain of its constant, which evaluates the default of a parameter.
fn grantees_trigger(cluster: &Cluster) -> Result<()> {
    log_in(cluster.node(1)?, "grantee")?.exec(
        "CREATE FUNCTION grantee.accept(answer xml DEFAULT query_to_xml($$SELECT grantee.report('query')$$, true, true, ''))
             RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN true; END';
         CREATE DOMAIN grantee.checked AS int CHECK (grantee.accept());
         CREATE TRIGGER fired AFTER INSERT ON granted FOR EACH ROW
             WHEN (cardinality('{1}'::grantee.checked[]) = 0) EXECUTE FUNCTION grantee.fired('never')",
    )?;
    catch_up(cluster)?;
    let joining = cluster.node(3)?;
    let failure = try_join(cluster, 3)?;
    require_confined(&joining.log_since(0)?, "query", "grantee")?;
    match failure {
        None => joining.expect(
            "SELECT tgname FROM pg_trigger WHERE tgfoid = 'grantee.fired'::regproc",
            "fired",
        ),
        Some(error) => {
            let is_refusal = ["cannot call function", "permission denied"]
                .iter()
                .any(|it| error.contains(it));
            ensure!(is_refusal, "the join has failed: {error}");
            Ok(())
        }
    }
}
