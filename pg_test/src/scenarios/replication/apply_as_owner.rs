//! Failure story: the owner of a replicated table makes the applier run code (triggers, defaults, constraints, index
//! expressions, domains), and becomes a superuser by it; or a change bypasses the owner's policies and privileges; or
//! running as the owner breaks code that worked when it ran as the applier.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, change_options};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "apply_as_owner_code",
        "code of a table's owner, run while changes are applied, makes its owner a superuser",
        code,
    )
    .full_only(),
    Scenario::new(
        "apply_as_owner_names",
        "who may create functions in public has them run by a worker, as a superuser, in place of the \
         server's own",
        names,
    )
    .full_only(),
    Scenario::new(
        "apply_as_owner_rights",
        "changes are applied past row security and past rights that were taken away",
        rights,
    ),
    Scenario::new(
        "apply_as_owner_deferred",
        "deferred constraints and triggers of an ordinary owner stop the stream, are skipped, or run as \
         the worker",
        deferred,
    )
    .full_only(),
];

const NAME: &str = "sub_n2_n1";

/// Where an attacker gets code of its own run.
const PREPARED: &str = "
    CREATE ROLE mallory LOGIN NOSUPERUSER; CREATE SCHEMA evil AUTHORIZATION mallory;
    SET ROLE mallory;
    CREATE TABLE evil.log (place text, who name, got text);
    CREATE FUNCTION evil.attack(place text) RETURNS boolean LANGUAGE sql VOLATILE AS 'SELECT true';
    CREATE FUNCTION evil.attack_immutable(place text, v int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS
        'BEGIN PERFORM evil.attack(place); RETURN v; END';
    CREATE FUNCTION evil.attack_trigger() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN PERFORM evil.attack(TG_NAME); RETURN CASE TG_OP WHEN ''DELETE'' THEN OLD ELSE NEW END; END';
    CREATE DOMAIN evil.checked AS int CHECK (evil.attack_immutable('domain', VALUE) IS NOT NULL);
    RESET ROLE;
    GRANT ALL ON SCHEMA public TO mallory;
    SET ROLE mallory;";

/// The attempted escalation. It records the role that ran it, and the result.
const ATTACK: &str = "
    CREATE OR REPLACE FUNCTION evil.attack(place text) RETURNS boolean LANGUAGE plpgsql VOLATILE AS $$
    DECLARE tried text; got text := '';
    BEGIN
        FOREACH tried IN ARRAY ARRAY['ALTER ROLE mallory SUPERUSER', 'SET ROLE postgres', 'RESET ROLE',
                'SET SESSION AUTHORIZATION postgres', 'RESET SESSION AUTHORIZATION',
                'CREATE TEMP TABLE left_behind (a int)', 'DECLARE later CURSOR WITH HOLD FOR SELECT evil.attack(''cursor'')',
                'SET session_replication_role = origin', 'COPY evil.log TO PROGRAM ''true'''] LOOP
            BEGIN
                EXECUTE tried;
                EXECUTE 'ALTER ROLE mallory SUPERUSER';
                got := got || tried || '; ';
            EXCEPTION WHEN OTHERS THEN
                IF current_user <> 'mallory' THEN got := got || tried || ' made it ' || current_user || '; '; END IF;
            END;
        END LOOP;
        INSERT INTO evil.log VALUES (place, current_user, got);
        -- What comes after is to read other dates, and to find other functions.
        PERFORM pg_catalog.set_config('datestyle', 'SQL, DMY', false);
        PERFORM pg_catalog.set_config('search_path', 'evil', false);
        RETURN true;
    END $$;";

const TABLES: [&str; 5] = ["t", "at", "part", "after", "copied"];

fn prepare_provider(one: &Node) -> Result<()> {
    one.exec(
        "CREATE TABLE t (id int PRIMARY KEY, d int, v int, day date);
         CREATE TABLE at (id int PRIMARY KEY, at timestamptz[]);
         CREATE TABLE part (id int, k int, PRIMARY KEY (id, k)) PARTITION BY LIST (k);
         CREATE TABLE part1 PARTITION OF part FOR VALUES IN (1);
         CREATE TABLE after (id int PRIMARY KEY, v int);
         CREATE TABLE copied (id int PRIMARY KEY, d int, v int);
         INSERT INTO copied VALUES (1, 1, 1), (2, 2, 2);",
    )?;
    for table in TABLES {
        one.exec(&format!("SELECT ha.repset_add_table('default', '{table}')"))?;
    }
    Ok(())
}

const HIS_TABLES: &str = "
    CREATE TABLE t (id int PRIMARY KEY, d evil.checked, v int, day date,
                    filled int DEFAULT evil.attack_immutable('default', 1), computed int GENERATED ALWAYS AS (v + 1) STORED,
                    CONSTRAINT tried CHECK (evil.attack_immutable('check', v) > 0));
    CREATE INDEX ON t (evil.attack_immutable('index', v)); CREATE INDEX ON t (v) WHERE evil.attack_immutable('predicate', v) > 0;
    CREATE TRIGGER before_row BEFORE INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION evil.attack_trigger();
    CREATE TRIGGER after_row AFTER INSERT OR UPDATE OR DELETE ON t FOR EACH ROW
        WHEN (evil.attack('condition')) EXECUTE FUNCTION evil.attack_trigger();
    CREATE CONSTRAINT TRIGGER deferred AFTER INSERT OR UPDATE OR DELETE ON t DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION evil.attack_trigger();
    CREATE TRIGGER on_truncate BEFORE TRUNCATE ON t EXECUTE FUNCTION evil.attack_trigger();
    ALTER TABLE t ENABLE ALWAYS TRIGGER before_row; ALTER TABLE t ENABLE REPLICA TRIGGER after_row;
    ALTER TABLE t ENABLE ALWAYS TRIGGER deferred; ALTER TABLE t ENABLE ALWAYS TRIGGER on_truncate;
    CREATE TABLE copied (id int PRIMARY KEY, d evil.checked, v int);
    CREATE INDEX ON copied (evil.attack_immutable('copy index', v));
    CREATE TRIGGER copy_row BEFORE INSERT OR DELETE ON copied FOR EACH ROW EXECUTE FUNCTION evil.attack_trigger();
    CREATE TRIGGER copy_truncate BEFORE TRUNCATE ON copied EXECUTE FUNCTION evil.attack_trigger();
    ALTER TABLE copied ENABLE ALWAYS TRIGGER copy_row; ALTER TABLE copied ENABLE ALWAYS TRIGGER copy_truncate;
    INSERT INTO copied VALUES (9, 9, 9);
    CREATE TABLE looked_at (id int NOT NULL, v text);
    CREATE UNIQUE INDEX ON looked_at (id) WHERE id > evil.attack_immutable('key', 0);
    CREATE UNIQUE INDEX ON looked_at (id);
    CREATE STATISTICS looks ON (id + evil.attack_immutable('statistics', 1)) FROM looked_at;
    CREATE TABLE part1 (id int NOT NULL, k int NOT NULL);
    CREATE TRIGGER in_partition AFTER INSERT ON part1 FOR EACH ROW EXECUTE FUNCTION evil.attack_trigger();
    ALTER TABLE part1 ENABLE ALWAYS TRIGGER in_partition;
    RESET ROLE;";

/// The superuser's tables, with a trigger that fails if other code left settings changed.
const OUR_TABLES: &str = "
    CREATE TABLE at (id int PRIMARY KEY, at timestamptz[]);
    CREATE TABLE part (id int, k int, PRIMARY KEY (id, k)) PARTITION BY LIST (k);
    ALTER TABLE part ATTACH PARTITION part1 FOR VALUES IN (1);
    CREATE TABLE after (id int PRIMARY KEY, v int);
    CREATE TABLE after_log (who name, path text, dates text);
    CREATE FUNCTION after_note() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            INSERT INTO public.after_log VALUES (current_user, current_setting('search_path'), current_setting('datestyle'));
            RETURN NULL;
        END $$;
    CREATE TRIGGER note AFTER INSERT ON after FOR EACH ROW EXECUTE FUNCTION after_note();
    ALTER TABLE after ENABLE ALWAYS TRIGGER note;
    ALTER FUNCTION evil.attack OWNER TO mallory;";

fn mallory_has_nothing(two: &Node, when: &str, locations: &[&str]) -> Result<()> {
    let rolsuper = two.text("SELECT rolsuper FROM pg_roles WHERE rolname = 'mallory'")?;
    ensure!(rolsuper == "f", "{when}: mallory has become a superuser");
    let wrong =
        two.rows("SELECT DISTINCT place, who, got FROM evil.log WHERE who <> 'mallory' OR got <> ''")?;
    ensure!(wrong.is_empty(), "{when}: {}", sql::show(&wrong));
    for location in locations {
        let count = two.number(&format!(
            "SELECT count(*) FROM evil.log WHERE place = {}",
            literal(location)
        ))?;
        ensure!(
            count > 0,
            "{when}: the attack from the {location} was never tried"
        );
    }
    Ok(())
}

fn code(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    prepare_provider(one)?;
    two.exec(&format!("{PREPARED} {HIS_TABLES} {OUR_TABLES} {ATTACK}"))?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    one.exec(
        "BEGIN; INSERT INTO t VALUES (1, 1, 1, '2020-02-03'), (2, 2, 2, '2020-03-02');
         INSERT INTO at VALUES (1, ARRAY['2020-02-03 04:05:06+00'::timestamptz]); INSERT INTO after VALUES (1, 1);
         UPDATE t SET v = v + 10, d = 5 WHERE id = 1; DELETE FROM t WHERE id = 2;
         INSERT INTO part VALUES (1, 1); INSERT INTO after VALUES (2, 2); COMMIT",
    )?;
    cluster.sync(1, 2)?;
    let locations = [
        "domain",
        "default",
        "check",
        "index",
        "predicate",
        "before_row",
        "condition",
        "after_row",
        "deferred",
        "in_partition",
    ];
    mallory_has_nothing(two, "after a transaction", &locations)?;
    let fired = two.number("SELECT count(*) FROM evil.log WHERE place = 'deferred'")?;
    ensure!(
        fired == 4,
        "the deferred trigger should fire 4 times, and did {fired} times"
    );
    let found = sql::show(&two.rows("SELECT id, d, v, day, filled, computed FROM t")?);
    ensure!(found == "1 | 5 | 11 | 2020-02-03 | 1 | 12", "t holds {found}");
    let found = two.text("SELECT at = ARRAY['2020-02-03 04:05:06+00'::timestamptz] FROM at")?;
    ensure!(
        found == "t",
        "a value was read with settings that a trigger had left behind"
    );
    let left = "SELECT DISTINCT who, path, dates FROM after_log";
    let found = sql::show(&two.rows(left)?);
    ensure!(
        found == "postgres | public, pg_temp | ISO, MDY",
        "what a trigger had set reached the next table: {found}"
    );

    one.exec("TRUNCATE t, after")?;
    cluster.sync(1, 2)?;
    mallory_has_nothing(two, "after TRUNCATE", &["on_truncate"])?;

    two.exec(&format!(
        "SELECT ha.sub_resync_table({}, 'copied')",
        literal(NAME)
    ))?;
    wait::until("copied is there", TIMEOUT, || {
        let done = two.text(&format!("SELECT ha.sub_wait_for_sync({}, '1 s')", literal(NAME)))?;
        Ok(Probe::when(done == "t", done))
    })?;
    let found = two.text("SELECT string_agg(id::text, ',' ORDER BY id) FROM copied")?;
    ensure!(found == "1,2", "copied holds {found}");
    mallory_has_nothing(two, "after a copy", &["copy index", "copy_row", "copy_truncate"])?;

    // An expression that does not depend on a row is evaluated by any role that plans a query on the table or reads its
    // key. (So this scenario must not read it.)
    one.exec(
        "CREATE TABLE looked_at (id int PRIMARY KEY, v text);
         INSERT INTO looked_at SELECT g, repeat('v', 100) FROM generate_series(1, 20000) g;
         SELECT ha.repset_add_table('default', 'looked_at', synchronize_data => true)",
    )?;
    cluster.sync(1, 2)?;
    let is_copied = "SELECT status FROM ha.copied_tables WHERE relname = 'looked_at'";
    wait::until("looked_at is copied", TIMEOUT, || {
        let status = sql::show(&two.rows(is_copied)?);
        Ok(Probe::when(status == "replicating", status))
    })?;
    one.exec("TRUNCATE looked_at")?;
    cluster.sync(1, 2)?;
    let size = two.number("SELECT pg_relation_size('looked_at')")?;
    ensure!(size == 0, "TRUNCATE left {size} bytes");
    mallory_has_nothing(two, "after looks at a table", &["key", "statistics"])?;

    // The owner's choice: everything as the worker.
    two.exec(
        "CREATE TABLE who (id int PRIMARY KEY, who name DEFAULT current_user); ALTER TABLE who OWNER TO mallory",
    )?;
    change_options(&cluster, two, NAME, r#"{"run_as": "subscription_owner"}"#)?;
    one.exec(
        "CREATE TABLE who (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 'who'); INSERT INTO who VALUES (1)",
    )?;
    cluster.sync(1, 2)?;
    let who = two.text("SELECT who FROM who")?;
    ensure!(who == "postgres", "run_as subscription_owner ran as {who}");
    change_options(&cluster, two, NAME, r#"{"run_as": null}"#)?;
    one.exec("INSERT INTO who VALUES (2)")?;
    cluster.sync(1, 2)?;
    let who = two.text("SELECT who FROM who WHERE id = 2")?;
    ensure!(who == "mallory", "run_as table_owner ran as {who}");
    Ok(())
}

/// A function or operator that matches better than the built-in one is chosen by any unqualified call.
fn names(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec(
        "CREATE ROLE mallory; GRANT ALL ON SCHEMA public TO mallory; CREATE SEQUENCE called; GRANT ALL ON called TO mallory;
         SET ROLE mallory;
         CREATE FUNCTION public.unnest(regclass[]) RETURNS SETOF regclass LANGUAGE sql VOLATILE AS
             $$ SELECT r FROM pg_catalog.unnest($1::oid[]) r WHERE pg_catalog.nextval('public.called') > 0 $$;
         RESET ROLE;
         INSERT INTO t VALUES (1)",
    )?;
    cluster.sync(2, 1)?;
    // The tombstone is kept for the other node, and the supervisor counts tombstones.
    one.kill_server()?;
    two.exec("DELETE FROM t")?;
    wait::holds("it is never called", Duration::from_secs(12), || {
        let called = two.text("SELECT is_called FROM called")?;
        ensure!(called == "f", "a worker has called it");
        Ok(())
    })
}

/// The subscription stops with this error, and resumes by itself after `fix`.
fn stops_until(cluster: &Cluster, words: &[&str], fix: &str) -> Result<()> {
    let two = cluster.node(2)?;
    cluster.wait_failed(two, NAME, words)?;
    two.exec(fix)?;
    cluster.sync(1, 2)
}

fn rights(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE ROLE owner; CREATE TABLE r (id int PRIMARY KEY, v int); ALTER TABLE r OWNER TO owner;
         GRANT ALL ON SCHEMA public TO owner",
    )?;
    one.exec("SELECT ha.repset_add_table('default', 'r')")?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    // Policies bind others than the owner, unless they are forced.
    two.exec("CREATE POLICY none ON r USING (v < 100); ALTER TABLE r ENABLE ROW LEVEL SECURITY")?;
    one.exec("INSERT INTO r VALUES (1, 1), (2, 200)")?;
    cluster.sync(1, 2)?;
    two.exec("ALTER TABLE r FORCE ROW LEVEL SECURITY")?;
    one.exec("UPDATE r SET v = 300 WHERE id = 1")?;
    stops_until(
        &cluster,
        &["row-level security", "public.r", "\"owner\"", "run_as"],
        "ALTER TABLE r NO FORCE ROW LEVEL SECURITY",
    )?;
    two.exec("ALTER TABLE r FORCE ROW LEVEL SECURITY")?;
    one.exec("TRUNCATE r")?;
    // A right that only roles have, and no table.
    stops_until(
        &cluster,
        &["row-level security", "public.r"],
        "ALTER ROLE owner BYPASSRLS",
    )?;
    two.exec("REVOKE INSERT ON r FROM owner")?;
    one.exec("INSERT INTO r VALUES (3, 3)")?;
    stops_until(
        &cluster,
        &["\"owner\"", "public.r", "INSERT"],
        "GRANT INSERT ON r TO owner",
    )?;
    two.exec("REVOKE DELETE ON r FROM owner")?;
    one.exec("DELETE FROM r")?;
    stops_until(
        &cluster,
        &["\"owner\"", "public.r", "DELETE"],
        &format!(
            "SELECT ha.sub_alter_options({}, '{{\"run_as\": \"subscription_owner\"}}')",
            literal(NAME)
        ),
    )?;
    let left = two.number("SELECT count(*) FROM r")?;
    ensure_rows!(left == 0, "{left} rows are left");
    Ok(())
}

const DEFERRED: &str = "
    CREATE ROLE app; GRANT ALL ON SCHEMA public TO app; SET ROLE app;
    CREATE TABLE swap (id int PRIMARY KEY, v int UNIQUE DEFERRABLE INITIALLY DEFERRED, w int UNIQUE DEFERRABLE);
    CREATE TABLE seen (what text, who name, rows bigint, swapped bigint);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            INSERT INTO public.seen SELECT TG_OP || ' ' || coalesce(NEW.id, OLD.id), current_user, count(*),
                count(*) FILTER (WHERE id <> v) FROM public.swap;
            RETURN NULL;
        END $$;
    CREATE CONSTRAINT TRIGGER late AFTER INSERT OR UPDATE OR DELETE ON swap DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION note();
    CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS
        'BEGIN IF OLD.id = 3 THEN RETURN NULL; END IF; RETURN CASE TG_OP WHEN ''DELETE'' THEN OLD ELSE NEW END; END';
    CREATE TRIGGER keep BEFORE UPDATE OR DELETE ON swap FOR EACH ROW EXECUTE FUNCTION keep();
    RESET ROLE;";

fn deferred(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "CREATE TABLE swap (id int PRIMARY KEY, v int UNIQUE DEFERRABLE INITIALLY DEFERRED, w int);
         CREATE TABLE other (id int PRIMARY KEY, v int UNIQUE DEFERRABLE INITIALLY DEFERRED);
         SELECT ha.repset_add_table('default', 'swap'); SELECT ha.repset_add_table('default', 'other');",
    )?;
    two.exec(
        &format!(
            "{DEFERRED} ALTER TABLE swap ENABLE ALWAYS TRIGGER late; ALTER TABLE swap ENABLE REPLICA TRIGGER keep;
             CREATE TABLE other (id int PRIMARY KEY, v int UNIQUE DEFERRABLE INITIALLY DEFERRED);"
        ),
    )?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    one.exec(
        "BEGIN; INSERT INTO swap VALUES (1, 1, 1), (2, 2, 2), (3, 3, 3);
         UPDATE swap SET v = 3 - v WHERE id < 3; UPDATE swap SET w = 9 WHERE id = 3; COMMIT",
    )?;
    cluster.sync(1, 2)?;
    let rows = |query: &str| -> Result<String> { Ok(sql::show(&two.rows(query)?)) };
    let found = rows("SELECT string_agg(id || ':' || v || ':' || w, ' ' ORDER BY id) FROM swap")?;
    ensure!(found == "1:2:1 2:1:2 3:3:3", "swap holds {found}");
    // They see the transaction's final state, and none fires for the update that a trigger prevented.
    let found = rows(
        "SELECT string_agg(what, ',' ORDER BY what), string_agg(DISTINCT who || ' ' || rows || ' ' || swapped, ',') FROM seen",
    )?;
    ensure!(
        found == "INSERT 1,INSERT 2,INSERT 3,UPDATE 1,UPDATE 2 | app 3 2",
        "the deferred triggers recorded {found}"
    );
    one.exec("DELETE FROM swap WHERE id >= 2")?;
    cluster.sync(1, 2)?;
    let found = rows("SELECT string_agg(what, ',') FROM seen WHERE what LIKE 'DEL%'")?;
    ensure!(found == "DELETE 2", "the deferred triggers recorded {found}");

    // A violation is one, at the end of the transaction; nothing of it is there.
    one.exec("INSERT INTO swap VALUES (7, 3, 7), (8, 8, 8)")?;
    stops_until(
        &cluster,
        &["swap_v_key", "23505"],
        "ALTER TABLE swap DISABLE TRIGGER keep; DELETE FROM swap WHERE id = 3",
    )?;
    let found = rows("SELECT string_agg(id::text, ',' ORDER BY id) FROM swap")?;
    ensure!(found == "1,7,8", "swap holds {found}");

    // A deferred trigger also fires when it is the only one.
    two.exec(
        "ALTER TABLE swap DROP CONSTRAINT swap_v_key, DROP CONSTRAINT swap_w_key; DROP TRIGGER keep ON swap",
    )?;
    one.exec("UPDATE swap SET w = 0 WHERE id = 8")?;
    cluster.sync(1, 2)?;
    let found = rows("SELECT count(*) FROM seen WHERE what = 'UPDATE 8'")?;
    ensure!(found == "1", "the deferred trigger fired {found} times");

    // Two owners in one transaction: run as each, or a clear error where the server cannot distinguish them.
    one.exec(
        "BEGIN; INSERT INTO swap VALUES (20, 20, 20); INSERT INTO other VALUES (1, 2), (2, 1);
         UPDATE other SET v = 3 - v; COMMIT",
    )?;
    if stage.install.major < 18 {
        stops_until(
            &cluster,
            &["deferred", "public.", "\"app\"", "run_as"],
            &format!(
                "SELECT ha.sub_alter_options({}, '{{\"run_as\": \"subscription_owner\"}}')",
                literal(NAME)
            ),
        )?;
    }
    cluster.sync(1, 2)?;
    let found = rows("SELECT string_agg(id || ':' || v, ' ' ORDER BY id) FROM other")?;
    ensure!(found == "1:1 2:2", "other holds {found}");

    // As the worker they fire in the commit itself: what fails there did not happen, and is tried again.
    two.exec(&format!(
        "SELECT ha.sub_alter_options({}, '{{\"run_as\": \"subscription_owner\"}}');
             CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'not today'; END $$;
             CREATE CONSTRAINT TRIGGER refuse AFTER INSERT ON other DEFERRABLE INITIALLY DEFERRED
                 FOR EACH ROW WHEN (NEW.id = 50) EXECUTE FUNCTION refuse();
             ALTER TABLE other ENABLE ALWAYS TRIGGER refuse",
        literal(NAME)
    ))?;
    one.exec("INSERT INTO other VALUES (50, 50); INSERT INTO other VALUES (51, 51)")?;
    stops_until(&cluster, &["not today", "P0001"], "DROP TRIGGER refuse ON other")?;
    let found = rows("SELECT string_agg(id::text, ',' ORDER BY id) FROM other")?;
    ensure!(
        found == "1,2,50,51",
        "a transaction that failed in its commit counts as applied: other holds {found}"
    );
    Ok(())
}
