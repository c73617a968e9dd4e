//! Failure story: a subscriber's triggers, rules, foreign keys and constraints run twice, not at all, or against the
//! order of the stream: an audit counts rows double, a cascade deletes rows that the stream deletes too, or a unique
//! index holds a duplicate.

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "replica_semantics",
        "triggers, rules, foreign keys or deferrable constraints act otherwise than on a replica",
        replica,
    ),
    Scenario::new(
        "replica_rules",
        "a rule that is enabled for replicas does not act, sees other rows than were written, or has \
         the worker's rights",
        rules,
    )
    .full_only(),
    Scenario::new(
        "replica_deferred_error",
        "a deferred trigger catches one error and raises another, and the transaction that it ended \
         counts as applied",
        deferred_error,
    )
    .full_only(),
    Scenario::new(
        "replica_domain_defaults",
        "a column that the provider does not send stays null although its domain has a default",
        domain_defaults,
    )
    .full_only(),
];

const OURS: &str = "
    CREATE TABLE parent (id int PRIMARY KEY);
    CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE CASCADE ON UPDATE CASCADE);
    CREATE TABLE t (id int PRIMARY KEY, v int UNIQUE DEFERRABLE, w int);
    CREATE TABLE log (trigger text, op text);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN
            INSERT INTO public.log VALUES (TG_NAME, TG_OP);
            RETURN CASE TG_OP WHEN 'DELETE' THEN OLD ELSE NEW END;
        END $$;
    CREATE TRIGGER ordinary AFTER INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION note();
    CREATE TRIGGER on_replica AFTER INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION note();
    CREATE TRIGGER always BEFORE INSERT OR UPDATE OR DELETE ON t FOR EACH ROW EXECUTE FUNCTION note();
    CREATE TRIGGER of_column AFTER UPDATE OF v ON t FOR EACH ROW EXECUTE FUNCTION note();
    CREATE TRIGGER of_statement AFTER INSERT ON t EXECUTE FUNCTION note();
    CREATE TRIGGER changed AFTER UPDATE ON t FOR EACH ROW WHEN (OLD.v IS DISTINCT FROM NEW.v) EXECUTE FUNCTION note();
    ALTER TABLE t ENABLE REPLICA TRIGGER on_replica; ALTER TABLE t ENABLE ALWAYS TRIGGER always;
    ALTER TABLE t ENABLE REPLICA TRIGGER of_column; ALTER TABLE t ENABLE ALWAYS TRIGGER of_statement;
    ALTER TABLE t ENABLE REPLICA TRIGGER changed;
    CREATE RULE twice AS ON INSERT TO t DO ALSO INSERT INTO log VALUES ('rule', 'INSERT');
    ALTER TABLE t ENABLE ALWAYS RULE twice;";

fn shows(cluster: &Cluster, query: &str, wanted: &str) -> Result<()> {
    cluster.sync(1, 2)?;
    let found = sql::show(&cluster.node(2)?.rows(query)?);
    ensure!(
        found == wanted,
        "{query} on n2 should give {wanted:?} and gives {found:?}"
    );
    Ok(())
}

fn replica(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(2)
            .with("ha.retry_max", "1s")
            .with("ha.exception_behaviour", "stop"),
    )?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child (id int PRIMARY KEY, parent int);
         CREATE TABLE t (id int PRIMARY KEY, v int UNIQUE DEFERRABLE, w int);
         SELECT * FROM ha.repset_add_tables('default', 'public.*');",
    )?;
    two.exec(OURS)?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    one.exec(
        "INSERT INTO t VALUES (1, 1, 1), (2, 2, 2); UPDATE t SET w = 5 WHERE id = 1; UPDATE t SET v = 7 WHERE id = 2;
         DELETE FROM t WHERE id = 2;",
    )?;
    // The stream does not say which columns an update set. Column triggers fire on every update, and WHEN can filter.
    shows(
        &cluster,
        "SELECT string_agg(trigger || ' ' || op || ' ' || count, ', ' ORDER BY trigger, op) FROM
             (SELECT trigger, op, count(*) FROM log GROUP BY 1, 2) counted",
        "always DELETE 1, always INSERT 2, always UPDATE 2, changed UPDATE 1, of_column UPDATE 2, \
         on_replica DELETE 1, on_replica INSERT 2, on_replica UPDATE 2, rule INSERT 2",
    )?;
    // The stream has the provider's order, and the provider may lack this key. Nothing cascades locally.
    one.exec(
        "INSERT INTO child VALUES (1, 1), (2, 9); INSERT INTO parent VALUES (1), (2); UPDATE parent SET id = 3 WHERE id = 1;
         DELETE FROM parent WHERE id = 2",
    )?;
    shows(
        &cluster,
        "SELECT (SELECT string_agg(id || ':' || parent, ' ' ORDER BY id) FROM child), (SELECT string_agg(id::text, ' ') FROM parent)",
        "1:1 2:9 | 3",
    )?;
    // A deferrable unique constraint is checked: of two rows with one value, the newer one stays.
    two.exec("INSERT INTO t VALUES (100, 50, 0)")?;
    one.exec("INSERT INTO t VALUES (50, 50, 0)")?;
    shows(&cluster, "SELECT id FROM t WHERE v = 50", "50")?;
    shows(&cluster, "SELECT \"row\" ->> 'id' FROM ha.waiting_rows", "100")
}

const RULED: &str = "
    CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, \"V v\" text, twice int GENERATED ALWAYS AS (id * 2) STORED);
    CREATE TABLE bare (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY);
    CREATE TABLE archive (id int PRIMARY KEY, v int);
    CREATE TABLE marked (id int PRIMARY KEY, v int);
    CREATE TABLE parted (id int PRIMARY KEY, v int) PARTITION BY RANGE (id);
    CREATE TABLE low PARTITION OF parted FOR VALUES FROM (0) TO (10);
    CREATE TABLE high (v int, id int NOT NULL); ALTER TABLE parted ATTACH PARTITION high DEFAULT;";

/// Rules: name, event, table, the rest, and where it acts.
const RULES: &[[&str; 5]] = &[
    [
        "i",
        "INSERT",
        "t",
        "DO ALSO INSERT INTO log (v) VALUES (concat('+', NEW.id, NEW.\"V v\", ' of ', (SELECT count(*) FROM t)))",
        "REPLICA",
    ],
    [
        "u",
        "UPDATE",
        "t",
        "DO ALSO INSERT INTO log (v) VALUES (concat(OLD.\"V v\", '>', NEW.\"V v\"))",
        "ALWAYS",
    ],
    [
        "d",
        "DELETE",
        "t",
        "DO ALSO (INSERT INTO log (v) VALUES (concat('-', OLD.twice)); NOTIFY gone)",
        "REPLICA",
    ],
    ["ordinary", "INSERT", "t", "DO INSTEAD NOTHING", ""],
    [
        "u",
        "UPDATE",
        "bare",
        "DO ALSO INSERT INTO log (v) VALUES (concat('bare', OLD.id))",
        "REPLICA",
    ],
    ["keep", "DELETE", "archive", "DO INSTEAD NOTHING", "REPLICA"],
    [
        "large",
        "INSERT",
        "archive",
        "WHERE NEW.v > 9 DO INSTEAD INSERT INTO log (v) VALUES (concat('large', NEW.v))",
        "REPLICA",
    ],
    [
        "grow",
        "UPDATE",
        "archive",
        "WHERE NEW.v < OLD.v DO INSTEAD NOTHING",
        "REPLICA",
    ],
    [
        "u",
        "UPDATE",
        "parted",
        "DO ALSO INSERT INTO log (v) VALUES (concat(OLD.id, ':', OLD.v, '>', NEW.v))",
        "REPLICA",
    ],
    ["unnamed", "INSERT", "high", "DO INSTEAD NOTHING", "ALWAYS"],
    [
        "mark",
        "DELETE",
        "marked",
        "DO ALSO (UPDATE marked SET v = -v WHERE id = OLD.id; INSERT INTO log (v) VALUES (OLD.v))",
        "REPLICA",
    ],
];

fn rules(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.exception_auto_retry", "on"))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(&format!(
        "{RULED} SELECT * FROM ha.repset_add_tables('default', 'public.*')"
    ))?;
    let mut ours = format!(
        "CREATE ROLE keeper; GRANT CREATE ON SCHEMA public TO keeper; SET ROLE keeper; {RULED}
         CREATE TABLE log (n serial, who text DEFAULT current_user, v text CHECK (v <> 'a>refused'));"
    );
    for [name, event, table, rest, enabled] in RULES {
        ours += &format!(
            "CREATE RULE {name} AS ON {event} TO {table} {rest}; ALTER TABLE {table} ENABLE {enabled} RULE {name};"
        );
    }
    two.exec(&ours)?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    let logs = |statements: &str, wanted: &str| {
        one.exec(statements)?;
        let taken = "WITH gone AS (DELETE FROM log WHERE who = 'keeper' RETURNING *) SELECT string_agg(v, ', ' ORDER BY n) FROM gone";
        shows(&cluster, taken, wanted)
    };
    logs(
        "INSERT INTO t (\"V v\") VALUES ('a'), (NULL); UPDATE t SET \"V v\" = 'b' WHERE id = 2; DELETE FROM t WHERE id = 2",
        "+1a of 1, +2 of 2, >b, -4",
    )?;
    logs(
        "INSERT INTO bare DEFAULT VALUES; UPDATE bare SET id = DEFAULT",
        "bare1",
    )?;
    logs(
        "INSERT INTO archive VALUES (1, 5), (2, 10), (3, 5); UPDATE archive SET v = id * 2 WHERE id <> 2; DELETE FROM archive WHERE id = 1",
        "large10",
    )?;
    shows(&cluster, "SELECT * FROM archive ORDER BY id", "1 | 5\n3 | 6")?;
    logs("INSERT INTO marked VALUES (1, 7); DELETE FROM marked", "-7")?;
    shows(&cluster, "SELECT count(*) FROM marked", "0")?;
    // Both rows have the same place in their partitions.
    logs(
        "INSERT INTO parted VALUES (1, 1), (20, 2); UPDATE parted SET v = v + 5",
        "1:1>6, 20:2>7",
    )?;
    one.exec("UPDATE t SET \"V v\" = 'refused'")?;
    shows(&cluster, "SELECT sqlstate FROM ha.exceptions", "23514")?;
    two.exec("ALTER TABLE t DISABLE RULE u")?;
    two.eventually("SELECT * FROM t", "1 | refused | 2")
}

fn domain_defaults(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.exception_behaviour", "stop"))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')")?;
    two.exec(
        "CREATE DOMAIN state AS text DEFAULT 'new'; CREATE DOMAIN rank AS int;
         CREATE TABLE t (id int PRIMARY KEY, s state, own state DEFAULT 'own', r rank)",
    )?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (1)")?;
    shows(&cluster, "SELECT * FROM t", "1 | new | own | NULL")?;
    // Domains change without invalidating their tables.
    two.exec("ALTER DOMAIN state DROP DEFAULT; ALTER DOMAIN rank SET DEFAULT 5")?;
    one.exec("INSERT INTO t VALUES (2)")?;
    shows(&cluster, "SELECT * FROM t WHERE id = 2", "2 | NULL | own | 5")
}

fn deferred_error(stage: &Stage) -> Result<()> {
    let settings = Plan::nodes(2)
        .with("ha.exception_behaviour", "stop")
        .with("ha.retry_max", "1s")
        .with("max_prepared_transactions", "5");
    let cluster = stage.cluster(settings)?;
    cluster.create_nodes()?;
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec(
        "CREATE TABLE closed (id int); CREATE TABLE tried (id int);
         CREATE FUNCTION judge() RETURNS trigger LANGUAGE plpgsql AS $$
             BEGIN
                 BEGIN
                     INSERT INTO public.tried VALUES (NEW.id);
                     RAISE 'caught';
                 EXCEPTION WHEN raise_exception THEN NULL;
                 END;
                 IF EXISTS (SELECT FROM public.closed) THEN RAISE 'closed'; END IF;
                 RETURN NULL;
             END $$;
         CREATE CONSTRAINT TRIGGER late AFTER INSERT ON t DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION judge();
         ALTER TABLE t ENABLE ALWAYS TRIGGER late",
    )?;
    let name = cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    for (id, prepared) in [(1, false), (2, true)] {
        if prepared {
            two.exec(&format!(
                "SELECT ha.sub_alter_options('{name}', '{{\"two_phase\": true}}')"
            ))?;
            wait::until("the slot sends prepared transactions", TIMEOUT, || {
                let seen = one.rows("SELECT two_phase AND active FROM pg_replication_slots")?;
                Ok(Probe::when(sql::show(&seen) == "t", sql::show(&seen)))
            })?;
        }
        two.exec("INSERT INTO closed VALUES (1)")?;
        let mut session = one.session()?;
        if prepared {
            session.exec(&format!(
                "BEGIN; INSERT INTO t VALUES ({id}); PREPARE TRANSACTION 'a'"
            ))?;
        } else {
            session.exec(&format!("INSERT INTO t VALUES ({id})"))?;
        }
        if prepared {
            // Triggers must not run before the commit.
            let kept = "SELECT state, reason LIKE '%triggers%' FROM ha.prepared_transactions";
            wait::until("the prepared transaction is kept", TIMEOUT, || {
                let seen = sql::show(&two.rows(kept)?);
                Ok(Probe::when(seen == "kept | t", seen))
            })?;
            session.exec("COMMIT PREPARED 'a'")?;
        }
        cluster.wait_status(two, &name, "failed")?;
        two.exec("DELETE FROM closed")?;
        shows(&cluster, "SELECT max(id) FROM t", &id.to_string())?;
    }
    Ok(())
}
