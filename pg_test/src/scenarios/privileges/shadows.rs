//! Guards against one owner's code that runs with other rights. The owner shadows built-in names with probes, stores a probe
//! in every kind of expression, and uses every feature that it may.

use anyhow::{Result, ensure};

use super::probes::{self, OWNER, log_in, require_none_escaped, require_run};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, Session, literal};
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::{declare_replica_triggers, forget_level, join};
use crate::scenarios::oracle::migrations::generator::Generator;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "privileges_shadows",
    "an owner's shadow of a built-in name, or its code in a generated migration, runs as another role",
    |stage| run(stage, stage.repetitions(600, 3000)),
)
.full_only()];

/// A member of `pg_monitor`.
const MONITOR: &str = "monitor";

/// The migration generator expects this database, and the roles, schema and table below.
const DATABASE: &str = "regression";
const SET_UP: &str = "
    CREATE ROLE monitor LOGIN IN ROLE pg_monitor, pg_read_all_data; CREATE ROLE app; CREATE ROLE deployer;
    ALTER DATABASE regression OWNER TO owner; CREATE SCHEMA other AUTHORIZATION owner;
    CREATE TABLE journal (k int, what text); ALTER TABLE journal OWNER TO owner";

/// With `pg_temp` last, the owner's own statements get the server's types.
const OWNERS_PATH: &str = "SET search_path = public, shadow, pg_catalog, pg_temp";

const ROWS: &str = "
    INSERT INTO @schema.items (k) VALUES (@k), (@k + 1); INSERT INTO @schema.heirs (k) VALUES (@k + 2);
    INSERT INTO @schema.lines VALUES (@k, @k), (@k + 1, @k + 1); INSERT INTO @schema.keyless VALUES (@k, 1, 'a', '(1,2)');
    INSERT INTO @schema.parts VALUES (@k), (@k + 200); INSERT INTO @schema.bounds VALUES (@k), (@k + 1);
    INSERT INTO @schema.spans VALUES (@k), (@k + 1); INSERT INTO @schema.literals VALUES (@k);
    INSERT INTO @schema.unlogged VALUES (@k); INSERT INTO @schema.moods VALUES (@k, @k), (@k + 1, @k + 1);
    DELETE FROM @schema.moods WHERE k = @k + 1;
    UPDATE @schema.items SET n = 2 WHERE k = @k; UPDATE @schema.parts SET k = k + 300 WHERE k = @k;
    DELETE FROM @schema.items WHERE k = @k + 1; DELETE FROM @schema.bounds WHERE k = @k + 1;
    DELETE FROM @schema.spans WHERE k = @k + 1; REFRESH MATERIALIZED VIEW @schema.kept";

/// Statements of the owner for which pg_ha works with raised rights in the owner's session.
const RULES: &[&str] = &[
    "CREATE TABLE @schema.listed (k int PRIMARY KEY, n @schema.checked, s text DEFAULT probe.run('private default'))",
    "SELECT ha.table_set_residency('@schema.listed', 'shared', columns => '{k}')",
    "CREATE DOMAIN @schema.later AS int; ALTER DOMAIN @schema.later ADD CHECK (VALUE > probe.run('later check'))",
    "ALTER TABLE @schema.listed ALTER n SET DEFAULT 1",
    "CREATE TABLE @schema.filtered (k int PRIMARY KEY, n int, s text)",
    "CREATE INDEX ON @schema.filtered ((k + probe.run('filtered index')))",
    "SELECT ha.table_set_residency('@schema.filtered', 'shared', row_filter => 'k > 0')",
    "INSERT INTO @schema.filtered VALUES (-1), (1); INSERT INTO @schema.listed VALUES (1)",
    "ALTER TABLE @schema.lines ADD at timestamptz DEFAULT now()",
    "ALTER TABLE @schema.lines ADD list @schema.checked[] DEFAULT CASE WHEN now() IS NOT NULL THEN '{1}'::@schema.checked[] END",
    "ALTER TABLE @schema.keyless ADD drawn float8 DEFAULT random() * probe.run('volatile default')",
    "ALTER TABLE @schema.spans ALTER n TYPE bigint USING n + probe.run('conversion')",
    "CREATE TABLE @schema.parts_high PARTITION OF @schema.parts FOR VALUES FROM (9000) TO (9000 + probe.run('bound'))",
    "CREATE TABLE @schema.copied AS SELECT k, pair, probe.run('query') AS n FROM @schema.items",
    "REFRESH MATERIALIZED VIEW CONCURRENTLY @schema.kept",
    "TRUNCATE @schema.keyless, @schema.built, @schema.parts_high",
    // The library is loaded only on the second node.
    "SET auto_explain.log_min_duration = 12345",
    "CREATE INDEX ON @schema.lines ((k + probe.run('later index')))",
    "CREATE INDEX CONCURRENTLY ON @schema.lines ((k + probe.run('job')))",
    "RESET auto_explain.log_min_duration",
];

/// A call of each function and a query of each view of the extension that the role may use, for each table in `$1`.
const CALLS: &str = "
    SELECT DISTINCT format('SELECT FROM ha.%I(%s)', proname, (
               SELECT string_agg(format('%L::pg_catalog.%I', CASE
                          WHEN typname = 'regclass' THEN relation
                          WHEN typname = 'regnamespace' THEN 'other'
                          WHEN typname = 'interval' THEN '1 ms'
                          WHEN typname = 'bool' THEN 't'
                          WHEN typname IN ('int4', 'int8', 'oid') THEN '1'
                          WHEN proargnames[place] = 'residency' THEN 'shared'
                          WHEN proargnames[place] = 'level' THEN 'eventual'
                          WHEN proargnames[place] = 'write_set' THEN 'default'
                          WHEN proargnames[place] = 'query' THEN 'SELECT NULL::pg_catalog.jsonb AS key' END, typname),
                      ', ' ORDER BY place)
                 FROM unnest(proargtypes::oid[]) WITH ORDINALITY a (oid, place) JOIN pg_type USING (oid)))
      FROM pg_proc p, unnest(ARRAY['@schema.items', '@schema.parts', '@schema.lines', NULL]) relation
     WHERE pronamespace = 'ha'::regnamespace AND has_function_privilege(@role, p.oid, 'EXECUTE')
       AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
     UNION ALL
    SELECT format('SELECT v::pg_catalog.text FROM %s v', oid::regclass) FROM pg_class
     WHERE relnamespace = 'ha'::regnamespace AND relkind = 'v' AND has_table_privilege(@role, oid, 'SELECT')";

fn run(stage: &Stage, statements: usize) -> Result<()> {
    let libraries = (
        "shared_preload_libraries".to_owned(),
        "pg_ha, auto_explain".to_owned(),
    );
    // Autovacuum runs an owner's functions in a superuser's session, with or without pg_ha.
    let plan = Plan::nodes(2)
        .database(DATABASE)
        .with("autovacuum", "off")
        .with("fsync", "off");
    let cluster = stage.cluster(plan.node(2, |spec| spec.settings.push(libraries)))?;
    let outcome = use_everything(stage, &cluster, statements);
    // An escaped probe explains any other failure.
    cluster.on_all(require_none_escaped).and(outcome)
}

fn use_everything(stage: &Stage, cluster: &Cluster, statements: usize) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    template::use_ready_database(one, DATABASE)?;
    one.exec(&format!("{}; {SET_UP}", probes::SET_UP))?;
    let dsn = literal(&one.dsn());
    one.exec(&format!(
        "SELECT ha.node_create('n1', {dsn}); SELECT ha.ddl_start_at(0, 'dormant')"
    ))?;
    log_in(one, OWNER)?.exec(include_str!("shadows.sql"))?;

    // A dormant group, the rehearsal of its upgrade, and a join.
    let mut first = with_shadows(one, OWNER)?;
    create_probes(&mut first, "early")?;
    call_everything(one, &mut first, OWNER, "early")?;
    call_everything(one, &mut with_shadows(one, MONITOR)?, MONITOR, "early")?;
    rehearse(one)?;
    declare_replica_triggers(one)?;
    join(cluster, 2, 1)?;
    forget_level(one)?;
    forget_level(two)?;
    let restored = [
        "generated",
        "definer",
        "inlined",
        "partition key",
        "inner key",
        "domain check",
    ];
    require_run(two, "pg_ha joiner", &[&restored[..], &["statistics"]].concat())?;
    require_run(two, "pg_ha copier", &["index", "predicate", "exclusion"])?;
    require_run(one, "walsender", &["partition key", "filtered index"])?;
    two.expect("SELECT * FROM ha.schema_diff()", "(no rows)")?;

    // The same DDL and rows through the stream, in both directions.
    create_probes(&mut first, "late")?;
    let mut second = with_shadows(two, OWNER)?;
    cluster.sync_all()?;
    second.exec(&ROWS.replace("@schema", "early").replace("@k", "20"))?;
    cluster.sync_all()?;
    let applied = [
        "generated",
        "partition key",
        "trigger",
        "trigger condition",
        "deferred trigger",
        "rule",
    ];
    require_run(
        two,
        "pg_ha applier",
        &[&applied[..], &["truncate trigger", "later index"]].concat(),
    )?;
    require_run(two, "pg_ha DDL job", &["job"])?;
    call_everything(two, &mut second, OWNER, "late")?;
    call_everything(two, &mut with_shadows(two, MONITOR)?, MONITOR, "late")?;
    conflict(cluster, [&mut first, &mut second])?;
    administer(two)?;

    migrate(stage, cluster, [first, second], statements)?;
    cluster.expect_all(
        "SELECT relation, message FROM ha.exceptions WHERE state = 'pending'",
        "(no rows)",
    )?;
    log_in(one, OWNER)?
        .exec("CREATE TABLE public.closed (id serial PRIMARY KEY); REVOKE ALL ON public.closed FROM owner")?;
    one.exec("SELECT ha.node_part('n2')")?;
    one.exec("SELECT ha.cluster_dissolve()")
}

/// A session in which every built-in type and catalog has a shadow.
fn with_shadows(node: &Node, role: &str) -> Result<Session> {
    let mut session = log_in(node, role)?;
    session.exec("CALL probe.shadow_names(); SET search_path = pg_catalog, pg_temp")?;
    Ok(session)
}

fn create_probes(owner: &mut Session, schema: &str) -> Result<()> {
    let rows = ROWS.replace("@k", "1");
    for statement in [include_str!("expressions.sql"), OWNERS_PATH, &rows]
        .iter()
        .chain(RULES)
    {
        owner.exec(&statement.replace("@schema", schema))?;
    }
    Ok(())
}

/// Most calls fail for their arguments or privileges, but none with an internal error.
fn call_everything(node: &Node, session: &mut Session, role: &str, schema: &str) -> Result<()> {
    let calls = node.rows(&CALLS.replace("@schema", schema).replace("@role", &literal(role)))?;
    // Here the temporary schema comes first. The shadows in schema "shadow" are the owner's, in any role's session.
    session.exec("SET search_path = shadow, pg_catalog, public")?;
    let mut done = 0;
    for call in calls.iter().flatten().flatten() {
        done += usize::from(attempt(session, call)?);
    }
    ensure!(
        done > calls.len() / 2,
        "only {done} of {} calls of {role} have worked",
        calls.len()
    );
    if role == MONITOR {
        session.exec(
            "SELECT FROM ha.doctor(); SELECT FROM ha.schema_diff(); SELECT FROM ha.check_foreign_keys()",
        )?;
    }
    session.exec(OWNERS_PATH)
}

/// Whether a statement has worked.
fn attempt(session: &mut Session, statement: &str) -> Result<bool> {
    let Err(error) = session.exec(statement) else {
        return Ok(true);
    };
    match sql::server_error(&error) {
        Some(refusal) if refusal.sqlstate != "XX000" => Ok(false),
        _ => Err(error),
    }
}

/// The scratch server's log is gone afterwards, so a probe that fails on purpose shows that probes run there.
fn rehearse(node: &Node) -> Result<()> {
    let mut command = node.install.command("pg_ha", None);
    command.args(["upgrade", "-d", &node.dsn(), "--bindir"]);
    let output = command.arg(node.install.inside(&node.install.bin)).output()?;
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let has_run = report.contains("probe \"rehearsal\" fails as owner");
    ensure!(
        has_run && report.matches(" fails on PostgreSQL").count() == 1,
        "the rehearsal says: {report}"
    );
    Ok(())
}

/// Conflicts on a key and on a unique value, a parked row that returns, and a quarantined row that is tried again.
fn conflict(cluster: &Cluster, [first, second]: [&mut Session; 2]) -> Result<()> {
    let two = cluster.node(2)?;
    let mut local = two.session()?;
    local.exec("SET ha.replicate_ddl = off; SET SESSION AUTHORIZATION owner")?;
    local.exec("CREATE INDEX refusing ON late.moods ((1 / (k - 60)))")?;
    cluster.sync_all()?;
    cluster.everywhere("SELECT ha.sub_disable(subscription_name) FROM ha.subscriptions")?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM pg_replication_slots WHERE active", "0"))?;
    first.exec(
        "INSERT INTO early.moods VALUES (50, 50), (51, 52); UPDATE early.moods SET s = 'a' WHERE k = 1",
    )?;
    second.exec("INSERT INTO early.moods VALUES (50, 51), (52, 52); DELETE FROM early.moods WHERE k = 1")?;
    first.exec("INSERT INTO late.moods VALUES (60, 60)")?;
    cluster.everywhere("SELECT ha.sub_enable(subscription_name) FROM ha.subscriptions")?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT count(*) FROM ha.waiting_rows", "1")?;
    two.expect("SELECT count(*) FROM ha.exceptions WHERE state = 'pending'", "1")?;
    cluster.everywhere("SELECT FROM ha.table_diff('early.moods')")?;
    first.exec("ALTER TABLE early.moods ADD later early.checked")?;
    second.exec("DELETE FROM early.moods WHERE n = 52")?;
    local.exec("DROP INDEX late.refusing")?;
    two.exec("SELECT ha.exception_retry()")?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM ha.waiting_rows", "0"))
}

/// A superuser compares and repairs the owner's tables, with the owner's shadows on the path.
fn administer(node: &Node) -> Result<()> {
    let mut damage = node.session()?;
    damage.exec(
        "SELECT pg_replication_origin_create('other'), pg_replication_origin_session_setup('other');
         SET SESSION AUTHORIZATION owner",
    )?;
    damage.exec(
        "UPDATE late.items SET s = 'wrong'; UPDATE late.bounds SET s = 'wrong'; DELETE FROM late.moods",
    )?;
    let mut admin = node.session()?;
    admin.exec("SET search_path = shadow, pg_catalog, public")?;
    for table in ["late.items", "late.bounds", "late.moods"] {
        let differences = format!("SELECT FROM ha.table_diff('{table}')");
        ensure!(!admin.rows(&differences)?.is_empty(), "{table} does not differ");
        admin.exec(&format!("SELECT FROM ha.table_repair('{table}', 'n1', false)"))?;
        ensure!(admin.rows(&differences)?.is_empty(), "{table} was not repaired");
    }
    let filter = "SELECT ha.repset_add_table('default', 'late.literals', row_filter => $$list = '{1}'$$)";
    let refusal = admin.exec(filter).err().as_ref().and_then(sql::server_error);
    ensure!(
        refusal
            .as_ref()
            .is_some_and(|it| it.detail.contains("user-defined type")),
        "{refusal:?}"
    );
    for statement in [
        "SELECT FROM ha.doctor(); SELECT FROM ha.check_foreign_keys(); SELECT FROM ha.table_diff()",
        "SELECT ha.column_set_merge('late.lines', 'n', 'max'), ha.column_set_merge('late.bounds', 'n', 'delta')",
        "SELECT ha.table_set_residency('late.parts', 'shared'), ha.table_set_consistency('late.spans', 'eventual')",
        "SELECT ha.sequence_set_kind('late.items_id_seq', 'local')",
        "SELECT ha.table_set_consistency('late.literals', 'strict')",
        "SELECT ha.sub_resync_table('from_n1', 'late.filtered'), ha.sub_resync_table('from_n1', 'late.listed')",
        "SELECT ha.sub_resync_table('from_n1', 'late.moods'), ha.sub_resync_table('from_n1', 'late.parts')",
        "SELECT ha.sub_wait_for_sync('from_n1', '60 s')",
        "CREATE TABLE public.of_admin (id serial PRIMARY KEY); ALTER TABLE public.of_admin ADD at date DEFAULT CURRENT_DATE",
        "DROP TABLE public.of_admin",
    ] {
        admin.exec(statement)?;
    }
    Ok(())
}

/// The generator picks its tables, domains and functions from those with probes, among others.
fn migrate(stage: &Stage, cluster: &Cluster, mut sessions: [Session; 2], statements: usize) -> Result<()> {
    const PER_TURN: usize = 15;
    let mut generator = Generator::new(stage.seed)?;
    let mut done = 0;
    for turn in 0..statements / PER_TURN {
        let (session, mut catalog) = (
            &mut sessions[turn % 2],
            log_in(cluster.node(1 + turn % 2)?, OWNER)?,
        );
        catalog.exec("SET search_path = pg_catalog")?;
        let mut look_up = |query: &str| {
            let names = catalog.rows(query)?.into_iter().flatten().flatten();
            // The other tables have the generator's columns.
            let is_usable = |name: &String| {
                !["pg_temp", ".copied", ".paths"]
                    .iter()
                    .any(|it| name.contains(it))
            };
            Ok(names.filter(is_usable).collect())
        };
        cluster.sync_all()?;
        for index in 0..PER_TURN {
            let statement =
                generator.statement(if index == 0 { "tables" } else { "statements" }, &mut look_up)?;
            // The shadows must stay.
            if statement != "DISCARD TEMP" {
                done += usize::from(attempt(session, &statement)?);
            }
        }
        session.exec(&format!("RESET ALL; {OWNERS_PATH}"))?;
    }
    ensure!(
        done > statements / 3,
        "only {done} of {statements} statements have worked"
    );
    cluster.sync_all()
}
