//! Failure story: a function behind an index, default, check or trigger names objects without their schema, and every
//! change of its table is quarantined; or it finds another role's objects, which then run with the owner's rights.

use anyhow::{Result, ensure};

use super::mesh;
use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "search_path",
        "functions that rely on search_path fail in the applier and in table copies, or run another role's code",
        run,
    ),
    Scenario::new(
        "search_path_open_public",
        "if all roles can create objects in schema public, changes are quarantined, or run another role's code",
        open_public,
    )
    .full_only(),
];

const ROLES: &str = "CREATE ROLE app; CREATE ROLE other";

/// `places` belongs to a superuser, `app.orders` to an ordinary role that has its own path.
const SCHEMA: &str = "
    CREATE EXTENSION cube; CREATE EXTENSION earthdistance;
    CREATE TABLE places (id int PRIMARY KEY, lat float8, lon float8);
    CREATE INDEX ON places USING gist (ll_to_earth(lat, lon));
    INSERT INTO places VALUES (1, 48.1, 11.6);

    CREATE SCHEMA app AUTHORIZATION app; CREATE SCHEMA \"Lib\" AUTHORIZATION app;
    SET ROLE app; SET search_path = app, \"Lib\";
    CREATE FUNCTION \"Lib\".twice(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n * 2';
    CREATE FUNCTION doubled(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql SET work_mem = '1MB'
        AS 'BEGIN RETURN twice(n); END';
    CREATE DOMAIN amount AS int CHECK (doubled(VALUE) < 1000);
    CREATE TABLE orders (id int PRIMARY KEY, n amount CHECK (doubled(n) > 0),
                         generated int GENERATED ALWAYS AS (doubled(n)) STORED);
    CREATE INDEX ON orders (doubled(id)) WHERE doubled(id) > 0;
    INSERT INTO orders VALUES (1, 1);
    RESET ROLE; RESET search_path;
    SELECT ha.repset_add_table('default', 'places'), ha.repset_add_table('default', 'app.orders')";

/// On the subscriber alone.
const LOCAL: &str = "
    SET ROLE app; SET search_path = app, \"Lib\";
    ALTER TABLE orders ADD local int DEFAULT doubled(21);
    CREATE TABLE audit (id int, path text, own_path text);
    CREATE FUNCTION own_path() RETURNS text LANGUAGE sql SET search_path = '' AS $$SELECT current_setting('search_path')$$;
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$
        BEGIN INSERT INTO audit VALUES (NEW.id, current_setting('search_path'), own_path()); RETURN NULL; END $$;
    CREATE CONSTRAINT TRIGGER audit AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION audit();
    CREATE FUNCTION checked() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS 'BEGIN PERFORM twice(1); RETURN NEW; END';
    CREATE TRIGGER checked BEFORE INSERT OR UPDATE ON orders FOR EACH ROW EXECUTE FUNCTION checked();
    ALTER TABLE orders ENABLE REPLICA TRIGGER audit, ENABLE REPLICA TRIGGER checked";

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(ROLES)?;
    cluster.everywhere("ALTER ROLE app SET search_path = \"$user\", \"Lib\", public")?;
    one.exec(SCHEMA)?;
    two.exec(&format!(
        "SELECT ha.sub_create('sub_n2_n1', {}, synchronize_structure => true, synchronize_data => true)",
        literal(&one.dsn())
    ))?;
    cluster
        .node(2)?
        .expect("SELECT ha.sub_wait_for_sync('sub_n2_n1', '60 s')", "t")?;
    two.exec(LOCAL)?;
    one.exec(
        "SET search_path = public, app, \"Lib\";
         INSERT INTO places VALUES (2, 52.5, 13.4); UPDATE places SET lat = 48.2 WHERE id = 1;
         INSERT INTO orders VALUES (2, 4); UPDATE orders SET n = 5 WHERE id = 2",
    )?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .expect("SELECT message FROM ha.exceptions", "(no rows)")?;
    compare::identical(&cluster, &["places"])?;
    cluster
        .node(2)?
        .expect("TABLE app.orders ORDER BY id", "1 | 1 | 2 | 42\n2 | 5 | 10 | 42")?;
    cluster
        .node(2)?
        .expect("TABLE app.audit", "2 | app, \"Lib\", public, pg_temp | \"\"")?;

    // A schema in which another role has objects of the same names is not searched, wherever it is on the path.
    two.exec(
        "CREATE SCHEMA open; GRANT ALL ON SCHEMA open TO PUBLIC;
         ALTER DATABASE demo SET search_path = open, public;
         ALTER ROLE app IN DATABASE demo SET search_path = open, app, \"Lib\";
         SET ROLE other;
         CREATE FUNCTION open.twice(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$BEGIN RAISE 'ran as %', current_user; END$$;
         CREATE FUNCTION open.earth() RETURNS float8 IMMUTABLE LANGUAGE plpgsql AS $$BEGIN RAISE 'ran as %', current_user; END$$",
    )?;
    one.exec(
        "SET search_path = public, app, \"Lib\"; INSERT INTO places VALUES (3, 1, 1); INSERT INTO orders VALUES (3, 3)",
    )?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .expect("SELECT message FROM ha.exceptions", "(no rows)")?;
    cluster
        .node(2)?
        .expect("SELECT path FROM app.audit WHERE id = 3", "app, \"Lib\", pg_temp")?;
    ensure!(
        two.log_since(0)?.contains("omits open from the search_path"),
        "the log does not name the schema that was left out"
    );
    compare::identical(&cluster, &["places"])
}

/// As in a database that was upgraded from PostgreSQL 14.
fn open_public(stage: &Stage) -> Result<()> {
    let cluster = mesh::pair(stage, Plan::nodes(3))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let indexed = |table: &str, function: &str| {
        format!(
            "CREATE TABLE {table} (id int PRIMARY KEY, v varchar); CREATE INDEX ON {table} ({function}(v));"
        )
    };
    one.session()?.exec(&format!(
        "{ROLES}; GRANT ALL ON SCHEMA public TO PUBLIC; CREATE EXTENSION unaccent;
         CREATE FUNCTION plain(text) RETURNS text IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN unaccent($1); END';
         CREATE FUNCTION helper(text) RETURNS text IMMUTABLE RETURN $1;
         CREATE FUNCTION waits(v varchar) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
             PERFORM pg_advisory_xact_lock(1); PERFORM FROM pg_am; RETURN helper(v); END $$;
         {}{} SET ROLE app; {} SET ROLE other; CREATE TABLE unrelated (); CREATE FUNCTION own() RETURNS int RETURN 1",
        indexed("of_superuser", "plain"),
        indexed("raced", "waits"),
        indexed("of_app", "plain"),
    ))?;
    one.exec("INSERT INTO of_superuser VALUES (1, 'é'); INSERT INTO of_app VALUES (1, 'è')")?;
    cluster.sync(1, 2)?;
    let found = "SELECT count(*) FROM (TABLE of_superuser UNION ALL TABLE of_app) t WHERE plain(v) = 'e'";
    two.expect(found, "2")?;
    join(&cluster, 3, 2)?;
    cluster.node(3)?.expect(found, "2")?;

    // Another role adds a better match while the applier is in the function.
    let mut blocker = two.session()?;
    blocker.exec("SELECT pg_advisory_lock(1)")?;
    one.exec("INSERT INTO raced VALUES (1, 'a')")?;
    two.eventually(
        "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted",
        "1",
    )?;
    blocker.exec(
        "SET ha.replicate_ddl = off; SET ROLE other;
         CREATE FUNCTION helper(varchar) RETURNS text LANGUAGE plpgsql AS $$BEGIN RAISE 'ran as %', current_user; END$$",
    )?;
    drop(blocker);
    cluster.sync(1, 2)?;
    two.expect(
        "SELECT message FROM ha.exceptions",
        "function helper(character varying) does not exist",
    )?;
    ensure!(
        !two.log_since(0)?.contains("ran as postgres"),
        "the other role's function has run"
    );
    Ok(())
}
