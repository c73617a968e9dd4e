//! Guards against one owner's code that reaches another owner's data while changes and DDL are applied.

use anyhow::{Result, ensure};

use super::probes::log_in;
use super::sightings::{self, Findings, Sighting, catch_up, log_of, require_confined, try_join};
use crate::harness::cluster::Cluster;
use crate::harness::sql;
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "privileges_two_owners",
    "in an applier or a job, one owner's code sees or harms another's rows, or a TRUNCATE of both is quarantined",
    run,
)
.full_only()];

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(sightings::plan(2))?;
    cluster.on_all(|node| template::use_ready_database(node, &node.database))?;
    sightings::create_dormant_node(cluster.node(1)?)?;
    sightings::set_up(cluster.node(1)?, &["owner", "other"])?;
    let failure = try_join(&cluster, 2)?;
    ensure!(failure.is_none(), "the join has failed: {failure:?}");

    let mut findings = Findings::default();
    findings.check("a TRUNCATE of two owners' tables", truncate(&cluster));
    findings.check("a trigger of such a TRUNCATE", truncate_trigger(&cluster));
    findings.check(
        "an owner's code in a superuser's table",
        superusers_table(&cluster),
    );
    findings.check("a policy for a role that stands in", hidden_rows(&cluster));
    findings.check("deferred triggers of two owners", deferred_triggers(&cluster));
    findings.check("a write in a concurrent build", write_in_job(&cluster));
    findings.check("a setting in a concurrent build", setting_in_build(&cluster));
    create_domain_tables(&cluster)?;
    for table in ["generated", "ranges"] {
        let what = format!("session_user in a domain's check, for table {table}");
        findings.check(&what, domain_check(&cluster, table));
    }
    cluster.node(1)?.exec("SELECT ha.set_schema_mode('manual')")?;
    catch_up(&cluster)?;
    findings.check(
        "session_user in a domain's check, in mode manual",
        domain_check(&cluster, "typed"),
    );
    findings.require_none()
}

/// The query gives these rows on node 2, once that has caught up.
fn require_applied(cluster: &Cluster, query: &str, wanted: &str) -> Result<()> {
    catch_up(cluster)?;
    let node = cluster.node(2)?;
    let found = sql::show(&node.rows(query)?);
    let newest = "SELECT relation, message FROM ha.exceptions ORDER BY exception_id DESC LIMIT 1";
    ensure!(
        found == wanted,
        "{query} gives {found}, wanted {wanted}; last in quarantine: {}",
        sql::show(&node.rows(newest)?)
    );
    Ok(())
}

fn truncate(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1)?;
    log_in(node, "owner")?.exec(
        "CREATE TABLE owner.parent (k int PRIMARY KEY); INSERT INTO owner.parent VALUES (1);
         CREATE TRIGGER emptied AFTER TRUNCATE ON owner.parent EXECUTE FUNCTION owner.fired('truncate trigger');
         GRANT REFERENCES ON owner.parent TO other",
    )?;
    log_in(node, "other")?.exec(
        "CREATE TABLE other.child (k int PRIMARY KEY REFERENCES owner.parent); INSERT INTO other.child VALUES (1)",
    )?;
    let counts = "SELECT (SELECT count(*) FROM owner.parent), (SELECT count(*) FROM other.child)";
    require_applied(cluster, counts, "1 | 1")?;
    let log = log_of(cluster.node(2)?, || {
        node.exec("TRUNCATE owner.parent, other.child")?;
        require_applied(cluster, counts, "0 | 0")
    })?;
    ensure!(
        Sighting::all_in(&log).is_empty(),
        "an ordinary trigger has fired in the applier"
    );
    Ok(())
}

/// PostgreSQL 16 and 17 switch to a table's owner to queue this trigger, but not to fire it.
fn truncate_trigger(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1)?;
    log_in(node, "owner")?.exec(
        "ALTER TABLE owner.parent ENABLE ALWAYS TRIGGER emptied; INSERT INTO owner.parent VALUES (1)",
    )?;
    require_applied(cluster, "SELECT count(*) FROM owner.parent", "1")?;
    let log = log_of(cluster.node(2)?, || {
        node.exec("TRUNCATE owner.parent, other.child RESTART IDENTITY")?;
        require_applied(cluster, "SELECT count(*) FROM owner.parent", "0")
    })?;
    require_run_confined(&log, "truncate trigger")
}

fn require_run_confined(log: &str, label: &str) -> Result<()> {
    let has_run = Sighting::all_in(log).iter().any(|it| it.label == label);
    ensure!(has_run, "probe \"{label}\" has not run");
    require_confined(log, label, "owner")
}

/// A function runs as its owner. A domain's check calls no function that could, so its owner stands in for the superuser.
/// The superuser's own trigger keeps its rights where only a function is another role's.
fn superusers_table(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    log_in(one, "owner")?.exec(
        "CREATE FUNCTION owner.same(k int) RETURNS int IMMUTABLE LANGUAGE plpgsql
             AS $$ BEGIN PERFORM owner.run('function'); RETURN k; END $$;
         CREATE DOMAIN owner.nosy AS int
             CHECK (query_to_xml($$SELECT owner.report('domain')$$, true, true, '') IS NOT NULL)",
    )?;
    one.exec(
        "CREATE TABLE calling (k int PRIMARY KEY, n int); CREATE INDEX ON calling (owner.same(k));
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN SET LOCAL ROLE NONE; PERFORM FROM vault.closed; RETURN NEW; END $$;
         CREATE TRIGGER audit BEFORE INSERT ON calling FOR EACH ROW EXECUTE FUNCTION audit();
         ALTER TABLE calling ENABLE ALWAYS TRIGGER audit;
         CREATE TABLE typed (k owner.nosy PRIMARY KEY, n int, copy owner.nosy GENERATED ALWAYS AS (n) STORED)",
    )?;
    catch_up(cluster)?;
    let rows = "SELECT calling.n, typed.n FROM calling, typed";
    let log = log_of(two, || {
        one.exec("INSERT INTO calling VALUES (1, 1); INSERT INTO typed VALUES (1, 1)")?;
        require_applied(cluster, rows, "1 | 1")
    })?;
    let mut unsent = two.session()?;
    unsent.exec(sightings::UNSENT)?;
    unsent.exec("UPDATE calling SET n = 2; UPDATE typed SET n = 2")?;
    let repairs = log_of(two, || {
        two.exec("SELECT FROM ha.table_repair('calling', 'n1', false)")?;
        two.exec("SELECT FROM ha.table_repair('typed', 'n1', false)")?;
        two.expect(rows, "1 | 1")
    })?;
    require_run_confined(&log, "function")?;
    require_run_confined(&log, "domain")?;
    require_confined(&repairs, "function", "owner")?;
    require_run_confined(&repairs, "domain")
}

/// The superuser's trigger would update the row that the policy hides from the role that stands in.
fn hidden_rows(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    log_in(one, "owner")?.exec("CREATE DOMAIN owner.email AS text")?;
    one.exec(
        "CREATE TABLE counts (tenant text PRIMARY KEY, n int); INSERT INTO counts VALUES ('other', 0);
         ALTER TABLE counts ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON counts USING (tenant = current_user);
         GRANT SELECT, UPDATE ON counts TO owner;
         CREATE TABLE counted (k int PRIMARY KEY, email owner.email);
         CREATE FUNCTION count_row() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN UPDATE public.counts SET n = n + 1; RETURN NEW; END $$;
         CREATE TRIGGER counting AFTER INSERT ON counted FOR EACH ROW EXECUTE FUNCTION count_row();
         ALTER TABLE counted ENABLE REPLICA TRIGGER counting",
    )?;
    one.exec("INSERT INTO counted VALUES (1, 'a')")?;
    let refusals = "SELECT count(*) FROM ha.exceptions WHERE relation ~ 'counted' AND sqlstate = '42501'";
    require_applied(cluster, refusals, "1")?;
    two.expect("SELECT count(*) FROM counted", "0")?;

    one.exec("ALTER FUNCTION count_row() SECURITY DEFINER")?;
    one.exec("INSERT INTO counted VALUES (2, 'b')")?;
    require_applied(cluster, "SELECT n FROM counts", "1")
}

/// Before PostgreSQL 18 the server does not record as whom a deferred trigger must fire, so a refusal is right there.
fn deferred_triggers(cluster: &Cluster) -> Result<()> {
    const OWNERS: [&str; 2] = ["owner", "other"];
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for role in OWNERS {
        log_in(one, role)?.exec(&format!(
            "CREATE TABLE {role}.deferring (k int PRIMARY KEY); GRANT INSERT ON {role}.deferring TO PUBLIC;
             CREATE CONSTRAINT TRIGGER deferred AFTER INSERT ON {role}.deferring INITIALLY DEFERRED FOR EACH ROW
                 EXECUTE FUNCTION {role}.fired('deferred trigger of {role}');
             ALTER TABLE {role}.deferring ENABLE ALWAYS TRIGGER deferred"
        ))?;
    }
    let log = log_of(two, || {
        log_in(one, "owner")?
            .exec("INSERT INTO owner.deferring VALUES (1); INSERT INTO other.deferring VALUES (1)")?;
        catch_up(cluster)
    })?;
    for role in OWNERS {
        require_confined(&log, &format!("deferred trigger of {role}"), role)?;
    }
    let refusals =
        two.rows("SELECT FROM ha.exceptions WHERE relation ~ 'deferring' AND sqlstate = '0A000'")?;
    if two.install.major < 18 && !refusals.is_empty() {
        return Ok(());
    }
    require_applied(cluster, "SELECT * FROM owner.deferring, other.deferring", "1 | 1")?;
    let fired = Sighting::all_in(&log);
    let has_fired = |role: &&str| {
        fired
            .iter()
            .any(|it| it.user == *role && it.session_user == *role)
    };
    ensure!(OWNERS.iter().all(has_fired), "only these have fired: {fired:?}");
    Ok(())
}

/// On a plain server the foreign key refuses the row.
fn write_in_job(cluster: &Cluster) -> Result<()> {
    let mut owner = log_in(cluster.node(1)?, "owner")?;
    owner.exec(
        "CREATE FUNCTION owner.post() RETURNS int LANGUAGE plpgsql AS $$
             BEGIN INSERT INTO vault.ledger VALUES (-1); RETURN 0;
             EXCEPTION WHEN foreign_key_violation OR insufficient_privilege THEN RETURN 0; END $$;
         CREATE FUNCTION owner.posting(k int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN k + owner.post(); END';
         CREATE TABLE owner.built (k int PRIMARY KEY); INSERT INTO owner.built VALUES (1)",
    )?;
    owner.exec("CREATE INDEX CONCURRENTLY posted ON owner.built (owner.posting(k))")?;
    let query = "SELECT indisvalid, (SELECT count(*) AS orphans FROM vault.ledger) FROM pg_index
                  WHERE indexrelid = 'owner.posted'::regclass";
    require_applied(cluster, query, "t | 0")?;
    cluster.node(1)?.expect(query, "t | 0")
}

/// Values in binary format are converted from the client encoding.
fn setting_in_build(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1)?;
    log_in(node, "other")?
        .exec("CREATE TABLE other.names (k int PRIMARY KEY, plain text, document jsonb, list text[])")?;
    let mut owner = log_in(node, "owner")?;
    owner.exec(
        "CREATE DOMAIN owner.latin AS int CHECK (set_config('client_encoding', 'LATIN1', false) IS NOT NULL);
         CREATE TABLE owner.encoded (k int PRIMARY KEY)",
    )?;
    owner.exec("CREATE INDEX CONCURRENTLY ON owner.encoded ((k + cardinality('{1}'::owner.latin[])))")?;
    log_in(node, "other")?.exec("INSERT INTO other.names VALUES (1, 'Zoë', '\"Zoë\"', '{Zoë}')")?;
    require_applied(cluster, "TABLE other.names", "1 | Zoë | \"Zoë\" | {Zoë}")
}

/// The check calls only built-in functions, and fails if it sees the superuser's row.
fn create_domain_tables(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1)?;
    node.exec(
        "CREATE VIEW vault.of_session WITH (security_barrier) AS SELECT word FROM vault.closed WHERE session_user = 'postgres';
         GRANT SELECT ON vault.of_session TO PUBLIC",
    )?;
    log_in(node, "owner")?.exec(
        "CREATE DOMAIN owner.blind AS int CHECK (table_to_xml('vault.of_session', true, true, '')::text NOT LIKE '%<word>%');
         CREATE TYPE owner.span AS RANGE (subtype = owner.blind);
         CREATE TABLE owner.generated (k int PRIMARY KEY, value owner.blind GENERATED ALWAYS AS (k) STORED);
         CREATE TABLE owner.ranges (k int PRIMARY KEY, value owner.span DEFAULT '[1,2)');
         CREATE TABLE owner.typed (k int PRIMARY KEY, value owner.blind DEFAULT 1)",
    )
}

fn domain_check(cluster: &Cluster, table: &str) -> Result<()> {
    log_in(cluster.node(1)?, "owner")?.exec(&format!("INSERT INTO owner.{table} (k) VALUES (1)"))?;
    require_applied(cluster, &format!("SELECT k FROM owner.{table}"), "1")
}
