//! What would give another result on several groups than on one server is made to hold in all groups, or refused.

use std::sync::Arc;

use anyhow::Result;

use super::support::{dormant, wait_ready};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::private_copy::release_files;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::wait_converged;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "same_results_rules",
        "a merge rule or a resolver holds only in the group where it was set",
        rules,
    )
    .full_only(),
    Scenario::new(
        "same_results_triggers",
        "a trigger or a rule fires a second time in another group, or a join reorders columns",
        triggers,
    )
    .full_only(),
    Scenario::new(
        "same_results_keys",
        "a key whose equal values pg_ha cannot recognize lets the groups differ",
        keys,
    )
    .full_only(),
    Scenario::new(
        "same_results_level",
        "a parked row, an orphan or a difference outlasts the switch to a strict level",
        level,
    )
    .full_only(),
    Scenario::new(
        "same_results_views",
        "a joined group has other rows in a materialized view than its source",
        views,
    )
    .full_only(),
    Scenario::new(
        "same_results_previous_release",
        "what the previous release has let in stops working or is no finding, or its groups miss a merge rule",
        previous_release,
    )
    .needs(&[Need::Release("0.8.0")])
    .full_only(),
];

const SYNCHRONOUS: &str = "SELECT ha.set_consistency('synchronous')";

fn join_call(cluster: &Cluster, new: usize, level: &str) -> Result<String> {
    let source = literal(&cluster.node(1)?.dsn());
    let own = literal(&cluster.node(new)?.dsn());
    Ok(format!(
        "SELECT ha.node_join({source}, 'n{new}', {own}, consistency => '{level}')"
    ))
}

fn join(cluster: &Cluster, new: usize, level: &str) -> Result<()> {
    let node = cluster.node(new)?;
    node.exec(&join_call(cluster, new, level)?)?;
    wait_ready(node)
}

/// Two groups at the level eventual.
fn eventual(stage: &Stage, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = dormant(stage, Plan::nodes(2), schema)?;
    join(&cluster, 2, "eventual")?;
    Ok(cluster)
}

/// Each of the first two groups runs its statements without knowing of the other's.
fn concurrently(cluster: &Cluster, first: &str, second: &str) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let switch = |function: &str| {
        let call = format!("SELECT ha.{function}(subscription_name) FROM ha.subscriptions");
        one.exec(&call).and_then(|()| two.exec(&call))
    };
    cluster.sync_all()?;
    switch("sub_disable")?;
    for node in [one, two] {
        node.eventually("SELECT count(*) FROM pg_replication_slots WHERE active", "0")?;
    }
    one.exec(first)?;
    two.exec(second)?;
    switch("sub_enable")?;
    cluster.sync_all()
}

fn findings(node: &Node, wanted: &str) -> Result<()> {
    node.expect(
        "SELECT coalesce(string_agg(check_name, ', ' ORDER BY check_name), 'none') FROM ha.doctor()
          WHERE NOT ok AND check_name ~ 'fire on|equality|parked rows'",
        wanted,
    )
}

const ACCOUNTS: &str = "CREATE TABLE accounts (id int PRIMARY KEY, balance int, points int);
                        INSERT INTO accounts VALUES (1, 100, 100)";

fn rules(stage: &Stage) -> Result<()> {
    let cluster = eventual(stage, ACCOUNTS)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("BEGIN; SELECT ha.column_set_merge('accounts', 'balance', 'max'); ROLLBACK")?;
    one.exec("SELECT ha.column_set_merge('accounts', 'balance', 'delta')")?;
    two.exec("ALTER TABLE accounts ALTER points SET (LOG_OLD_VALUE = true)")?;
    let add =
        |amount| format!("UPDATE accounts SET balance = balance + {amount}, points = points + {amount}");
    concurrently(&cluster, &add(10), &add(20))?;
    cluster.expect_all("SELECT balance, points FROM accounts", "130 | 130")?;

    // A script may still make the call in each group.
    cluster.everywhere("SELECT ha.column_set_merge('accounts', 'points', 'max')")?;
    two.exec(
        "CREATE FUNCTION \"It's\"(text, jsonb, timestamptz, name, jsonb, timestamptz, name) RETURNS text
             IMMUTABLE RETURN 'apply_remote';
         SELECT ha.table_set_conflict('accounts', 'insert_exists', 'public.\"It''s\"'),
                ha.table_set_conflict('accounts', 'update_exists', 'error'),
                ha.table_set_conflict('accounts', 'update_exists', NULL),
                ha.column_set_merge('accounts', 'balance', 'last_update')",
    )?;
    cluster.sync_all()?;
    let all_rules = "SELECT column_name::text, rule FROM ha.column_merge_rules
                     UNION ALL SELECT conflict_type, function::regproc::text FROM ha.conflict_resolvers ORDER BY 1";
    cluster.expect_all(all_rules, "insert_exists | \"It's\"\npoints | max")?;
    one.exec("ALTER FUNCTION \"It's\" RENAME TO decide")?;
    cluster.sync_all()?;
    cluster.expect_all(all_rules, "insert_exists | decide\npoints | max")?;

    one.exec(
        "CREATE TABLE fresh (id int PRIMARY KEY, n int); SELECT ha.column_set_merge('fresh', 'n', 'min');
         INSERT INTO fresh VALUES (1, 1)",
    )?;
    two.eventually(
        "SELECT rule FROM ha.column_merge_rules WHERE column_name = 'n'",
        "min",
    )?;
    one.exec("DROP TABLE fresh")?;

    // The other group lacks a local table, and its stream goes on.
    one.exec("SET LOCAL ha.replicate_ddl = off; CREATE TABLE own (id int PRIMARY KEY, n int)")?;
    one.exec("SELECT ha.column_set_merge('own', 'n', 'delta')")?;
    one.exec("SET LOCAL ha.replicate_ddl = off; SELECT ha.column_set_merge('accounts', 'balance', 'min')")?;
    cluster.sync_all()?;
    two.expect("SELECT count(*) FROM ha.column_merge_rules", "1")?;

    // A group that cannot be stopped would go on writing under the old rule.
    two.kill_server()?;
    for statement in [
        "SELECT ha.column_set_merge('accounts', 'balance', 'delta')",
        "SELECT ha.table_set_conflict('accounts', 'insert_exists', NULL)",
    ] {
        one.rejects(statement, &["55P03"], &["reached"])?;
    }
    Ok(())
}

const AUDITED: &str = "
    CREATE TABLE orders (id int PRIMARY KEY);
    CREATE TABLE audit (id serial PRIMARY KEY);
    CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parts DEFAULT;
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.audit DEFAULT VALUES; RETURN NULL; END';
    CREATE TRIGGER audit AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION audit();
    ALTER TABLE orders ENABLE ALWAYS TRIGGER audit";

fn triggers(stage: &Stage) -> Result<()> {
    let cluster = dormant(stage, Plan::nodes(3), AUDITED)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let blocking = "SELECT object FROM ha.explain_join() WHERE effect = 'blocks'";
    for level in ["synchronous", "eventual"] {
        let words = ["trigger audit on public.orders"];
        two.rejects(&join_call(&cluster, 2, level)?, &["0A000"], &words)?;
    }
    one.expect(blocking, "trigger audit on public.orders")?;
    one.exec(
        "ALTER TABLE orders ENABLE TRIGGER audit;
         CREATE TABLE base (a int); CREATE TABLE derived (g int GENERATED ALWAYS AS (a) STORED) INHERITS (base);
         ALTER TABLE base ADD b int",
    )?;
    let words = ["order", "public.derived"];
    two.rejects(&join_call(&cluster, 2, "synchronous")?, &["0A000"], &words)?;
    one.expect("SELECT ha.cluster_state()", "dormant")?;
    one.exec("DROP TABLE derived")?;
    join(&cluster, 2, "synchronous")?;

    two.exec(
        "CREATE TRIGGER audit AFTER INSERT ON parts FOR EACH ROW EXECUTE FUNCTION audit();
         CREATE TRIGGER emptied AFTER TRUNCATE ON orders EXECUTE FUNCTION audit();
         CREATE TRIGGER once AFTER UPDATE ON orders EXECUTE FUNCTION audit();
         CREATE TRIGGER quiet BEFORE UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
         CREATE RULE noted AS ON DELETE TO orders DO ALSO INSERT INTO audit DEFAULT VALUES;
         CREATE FUNCTION on_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
         CREATE EVENT TRIGGER on_ddl ON ddl_command_end EXECUTE FUNCTION on_ddl()",
    )?;
    for (statement, named) in [
        (
            "ALTER TABLE orders ENABLE ALWAYS TRIGGER audit",
            "audit on public.orders",
        ),
        (
            "ALTER TABLE orders ENABLE REPLICA TRIGGER audit",
            "audit on public.orders",
        ),
        ("ALTER TABLE orders ENABLE ALWAYS TRIGGER emptied", "emptied"),
        (
            "ALTER TABLE parts ENABLE ALWAYS TRIGGER audit",
            "audit on public.parts",
        ),
        (
            "ALTER TABLE part ENABLE ALWAYS TRIGGER audit",
            "audit on public.part.",
        ),
        (
            "DO 'BEGIN ALTER TABLE orders ENABLE ALWAYS RULE noted; END'",
            "rule noted",
        ),
        ("ALTER EVENT TRIGGER on_ddl ENABLE ALWAYS", "event trigger on_ddl"),
    ] {
        one.rejects(statement, &["0A000"], &[named])?;
    }
    // The applier fires no such trigger.
    one.exec("ALTER TABLE orders ENABLE ALWAYS TRIGGER once")?;
    one.exec("INSERT INTO orders VALUES (1)")?;
    two.expect("SELECT count(*) FROM audit", "1")?;

    // A superuser allows one, and a further group takes that over.
    for node in [one, two] {
        node.exec("SET LOCAL ha.replicate_ddl = off; ALTER TABLE orders ENABLE ALWAYS TRIGGER quiet")?;
    }
    join(&cluster, 3, "synchronous")?;
    cluster.on_all(|node| findings(node, "none"))
}

const KEY_TYPES: &str = "
    CREATE EXTENSION cube; CREATE EXTENSION seg; CREATE EXTENSION isn; CREATE EXTENSION citext;
    CREATE EXTENSION ltree; CREATE EXTENSION hstore;
    CREATE DOMAIN place AS cube; CREATE TYPE located AS (n int, at cube); CREATE TYPE amount AS (n numeric);
    CREATE TYPE spans AS RANGE (subtype = interval); CREATE TYPE names AS RANGE (subtype = citext);
    CREATE TYPE mood AS ENUM ('good');
    CREATE FUNCTION same(int, int) RETURNS boolean IMMUTABLE RETURN abs($1) = abs($2);
    CREATE FUNCTION compare(int, int) RETURNS int IMMUTABLE RETURN btint4cmp(abs($1), abs($2));
    CREATE OPERATOR |=| (leftarg = int, rightarg = int, function = same);
    CREATE OPERATOR CLASS by_size FOR TYPE int USING btree AS OPERATOR 3 |=|, FUNCTION 1 compare(int, int);
    CREATE TABLE points (k cube PRIMARY KEY)";

const KNOWN_TYPES: &str = "bigint, text, varchar(5), char(5), name, bytea, uuid, boolean, numeric, numeric(5), float8, money, \
    interval, timetz, inet, cidr, macaddr, varbit, oid, regclass, pg_lsn, jsonb, tsvector, citext, ltree, hstore, mood, amount, \
    citext[], int[], numrange, tstzrange, nummultirange, datemultirange";

fn keys(stage: &Stage) -> Result<()> {
    let cluster = dormant(stage, Plan::nodes(2), KEY_TYPES)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let refuses = |node: &Node, statement: &str| {
        node.rejects(statement, &["0A000"], &["unknown equality", "column k of"])
            .map(drop)
    };
    refuses(two, &join_call(&cluster, 2, "eventual")?)?;

    // Strict tables have no conflicts, and may have any key.
    join(&cluster, 2, "synchronous")?;
    one.exec("INSERT INTO points VALUES ('(0)'); CREATE TABLE more (k cube PRIMARY KEY); DROP TABLE more")?;
    two.exec("DELETE FROM points WHERE k = '(-0)'")?;
    cluster.expect_all("SELECT count(*) FROM points", "0")?;
    refuses(one, "SELECT ha.set_consistency('eventual')")?;
    refuses(one, "SELECT ha.table_set_consistency('points', 'eventual')")?;
    one.exec("SELECT ha.table_set_consistency('points', 'strict'), ha.set_consistency('eventual')")?;

    for kind in "cube, seg, isbn, tsquery, place, cube[], located, spans, spans_multirange, names".split(", ")
    {
        refuses(one, &format!("CREATE TABLE t (k {kind} PRIMARY KEY)"))?;
    }
    let known = KNOWN_TYPES.split(", ");
    one.exec(&String::from_iter(known.map(|kind| {
        format!("CREATE TABLE t (k {kind} PRIMARY KEY); DROP TABLE t;")
    })))?;
    one.exec(
        "CREATE TABLE keyless (k cube NOT NULL); CREATE TABLE numbers (k int NOT NULL);
         CREATE TABLE padded (k varchar NOT NULL); CREATE TABLE amounts (k amount NOT NULL);
         CREATE TABLE nullable (k cube UNIQUE); CREATE TABLE floats (k float8 PRIMARY KEY);
         CREATE TABLE keyed (id int PRIMARY KEY, k cube NOT NULL UNIQUE);
         CREATE TYPE pair AS (n int); CREATE TABLE pairs (k pair PRIMARY KEY)",
    )?;
    for statement in [
        "ALTER TABLE keyless ADD PRIMARY KEY (k)",
        "CREATE UNIQUE INDEX ON keyless (k)",
        "CREATE UNIQUE INDEX CONCURRENTLY ON keyless (k)",
        "CREATE UNIQUE INDEX ON numbers (k by_size)",
        "CREATE UNIQUE INDEX ON padded (k bpchar_ops)",
        "CREATE UNIQUE INDEX ON amounts (k record_image_ops)",
        "ALTER TABLE nullable ALTER k SET NOT NULL",
        "ALTER TABLE floats ALTER k TYPE cube USING cube(k)",
        "ALTER TABLE keyed DROP id",
        "ALTER TABLE keyed REPLICA IDENTITY USING INDEX keyed_k_key",
        "ALTER TYPE pair ADD ATTRIBUTE at cube",
        "CREATE TABLE parts (k cube PRIMARY KEY) PARTITION BY RANGE (k)",
    ] {
        refuses(two, statement)?;
    }
    one.exec(
        "CREATE TEMP TABLE scratch (k cube PRIMARY KEY); DROP TABLE scratch;
         SELECT ha.table_set_residency('nullable', 'local'); ALTER TABLE nullable ADD PRIMARY KEY (k);
         SET LOCAL ha.replicate_ddl = off; CREATE TABLE own (k cube PRIMARY KEY)",
    )?;
    refuses(one, "SELECT ha.table_set_residency('nullable', 'shared')")?;
    refuses(one, "SELECT ha.repset_add_table('default', 'own')")?;
    cluster.sync_all()?;
    cluster.on_all(|node| findings(node, "none"))
}

const USERS: &str = "CREATE TABLE users (id int PRIMARY KEY, mail text UNIQUE)";

fn park_a_row(cluster: &Cluster) -> Result<()> {
    let insert = |id| format!("INSERT INTO users VALUES ({id}, 'ann@example.com')");
    concurrently(cluster, &insert(1), &insert(2))?;
    cluster.expect_all("SELECT count(*) FROM ha.waiting_rows", "1")
}

fn level(stage: &Stage) -> Result<()> {
    let schema = format!(
        "{USERS}; CREATE TABLE posts (id int PRIMARY KEY, author int REFERENCES users);
         CREATE TABLE log (n int); INSERT INTO log VALUES (0); CREATE TABLE other (id int PRIMARY KEY)"
    );
    let cluster = eventual(stage, &schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let refused = |words: &[&str]| one.rejects(SYNCHRONOUS, &["55000"], words).map(drop);
    park_a_row(&cluster)?;
    refused(&["users", "parked rows"])?;
    let make_strict = "SELECT ha.table_set_consistency('users', 'strict')";
    two.rejects(make_strict, &["55000"], &["parked rows"])?;
    one.exec("UPDATE users SET mail = 'bob@example.com'")?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM users", "2"))?;

    concurrently(
        &cluster,
        "INSERT INTO posts VALUES (1, 1)",
        "DELETE FROM users WHERE id = 1",
    )?;
    refused(&["posts_author_fkey"])?;
    one.exec("DELETE FROM posts")?;

    // Only the other group knows of this one.
    one.exec("SELECT ha.table_set_conflict('other', 'insert_exists', 'keep_local')")?;
    two.exec(
        "SET LOCAL ha.replicate_ddl = off; SELECT ha.table_set_conflict('other', 'insert_exists', 'error')",
    )?;
    concurrently(
        &cluster,
        "INSERT INTO other VALUES (1)",
        "INSERT INTO other VALUES (1)",
    )?;
    refused(&["other", "quarantine", "n2"])?;
    two.exec("SELECT ha.exception_discard(exception_id) FROM ha.exceptions")?;

    concurrently(&cluster, "UPDATE log SET n = 1", "UPDATE log SET n = 2")?;
    refused(&["log", "no key"])?;
    cluster.everywhere("SELECT count(*) FROM ha.table_diff('log')")?;
    refused(&["log", "differ"])?;
    one.exec("TRUNCATE log")?;
    cluster.sync_all()?;
    cluster.everywhere("SELECT count(*) FROM ha.table_diff('log')")?;

    one.exec(SYNCHRONOUS)?;
    two.exec("DELETE FROM users")?;
    cluster.expect_all("SELECT count(*) FROM users", "0")
}

fn views(stage: &Stage) -> Result<()> {
    let schema = "
        CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET LOCAL ROLE app;
        CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1);
        CREATE TABLE secrets (word text PRIMARY KEY); INSERT INTO secrets VALUES ('hidden');
        CREATE FUNCTION words() RETURNS SETOF text LANGUAGE plpgsql AS 'BEGIN RETURN QUERY TABLE public.secrets; END';
        CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM orders;
        CREATE MATERIALIZED VIEW \"Odd one\" AS SELECT random() AS r, now() AS at, NULL::int, E'a\\\\b\\n\"' AS t, '{1}'::int[] AS a;
        CREATE MATERIALIZED VIEW large AS SELECT n, repeat(md5(random()::text), 30) FROM generate_series(1, 10000) n;
        CREATE UNIQUE INDEX ON large (n);
        CREATE MATERIALIZED VIEW nothing AS SELECT WHERE false;
        CREATE MATERIALIZED VIEW unfilled AS SELECT 1 WITH NO DATA;
        CREATE MATERIALIZED VIEW direct AS TABLE secrets;
        CREATE MATERIALIZED VIEW indirect AS SELECT words();
        INSERT INTO orders VALUES (2);
        SELECT ha.table_set_residency('secrets', 'local')";
    let cluster = dormant(stage, Plan::nodes(2), schema)?;
    let two = cluster.node(2)?;
    join(&cluster, 2, "synchronous")?;
    cluster.expect_all("SELECT n FROM total", "1")?;
    wait_converged(&cluster, &["\"Odd one\"", "large"])?;
    two.expect(
        "SET LOCAL enable_seqscan = off; SELECT count(*) FROM large WHERE n > 9990",
        "10",
    )?;
    two.expect(
        "SELECT string_agg(matviewname, ' ') FROM pg_matviews WHERE NOT ispopulated",
        "unfilled",
    )?;
    two.expect("TABLE direct UNION ALL TABLE indirect", "(no rows)")?;
    two.exec("REFRESH MATERIALIZED VIEW total")?;
    cluster.expect_all("SELECT n FROM total", "2")
}

fn previous_release(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).private_copies(Some(release_files("0.8.0")?));
    let schema = format!(
        "{USERS}; {ACCOUNTS}; {AUDITED}; CREATE EXTENSION cube;
         CREATE TABLE points (k cube PRIMARY KEY) PARTITION BY RANGE (k)"
    );
    let cluster = dormant(stage, plan, &schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    join(&cluster, 2, "eventual")?;
    park_a_row(&cluster)?;
    one.exec("SELECT ha.table_set_consistency('users', 'strict')")?;
    cluster.sync_all()?;

    one.install.replace_extension(&stage.install.extension_files()?)?;
    one.restart()?;
    cluster.sync_all()?;
    for node in [two, one] {
        node.exec("SELECT ha.table_set_conflict('accounts', 'insert_exists', 'error')")?;
    }
    one.exec("SELECT ha.column_set_merge('accounts', 'balance', 'delta')")?;
    let add = |amount| format!("UPDATE accounts SET balance = balance + {amount}");
    concurrently(&cluster, &add(10), &add(20))?;
    cluster.expect_all("SELECT balance FROM accounts", "130")?;
    cluster.expect_all("SELECT resolver FROM ha.conflict_resolvers", "error")?;

    let all = "keys with an unknown equality, tables: parked rows, triggers that fire on replicas";
    findings(one, all)?;
    one.exec("ALTER EXTENSION pg_ha UPDATE")?;
    findings(one, all)?;
    one.exec(
        "ALTER TABLE orders ADD note text; ALTER TABLE points ADD note text; ALTER TABLE users ADD note text;
         CREATE TABLE rest PARTITION OF points DEFAULT; INSERT INTO points VALUES ('(1)'); INSERT INTO orders VALUES (1)",
    )?;
    two.eventually("SELECT count(*) FROM points, orders", "1")?;
    let make_strict = "SELECT ha.table_set_consistency('orders', 'strict')";
    one.rejects(make_strict, &["0A000"], &["trigger audit"]).map(drop)
}
