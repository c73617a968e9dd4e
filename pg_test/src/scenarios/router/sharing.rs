//! Failure story: clients share backends, and one gets another's statement, rights, settings or sequence values.

use anyhow::{Context, Result, ensure};

use super::single;
use super::wire::{SYNC, Wire, bind, execute, message, parse, query};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_sharing",
    "a pooled client gets wrong values, or the rights or state of another",
    scenario,
)];

struct Pool<'a> {
    cluster: &'a Cluster,
    node: &'a Node,
}

impl Pool<'_> {
    fn connect(&self, user: &str, more: &[(&str, &str)]) -> Result<Wire> {
        Wire::connect(self.node.router_port(), user, &self.cluster.database, more)
    }

    fn two(&self) -> Result<(Wire, Wire)> {
        Ok((self.connect("postgres", &[])?, self.connect("postgres", &[])?))
    }

    fn refuses(&self, user: &str, more: &[(&str, &str)], code: &str) -> Result<()> {
        let refusal = self.connect(user, more).err().context("the login succeeded")?;
        ensure!(refusal.to_string().contains(code), "{refusal}");
        Ok(())
    }

    /// Makes the next request prepare its statements on a new backend.
    fn replace_backends(&self) -> Result<()> {
        let mut console = Wire::connect(self.node.router_port(), "postgres", "pgbouncer", &[])?;
        console.run("RECONNECT").map(drop)
    }
}

fn scenario(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(1)
        .with("ha.router_pool_size", "1")
        .with("shared_preload_libraries", "pg_ha, pg_stat_statements")
        .with("log_statement", "all");
    let cluster = single(stage, plan)?;
    let pool = Pool {
        cluster: &cluster,
        node: cluster.node(1)?,
    };
    changed_types(&pool).context("changed types")?;
    parse_settings(&pool).context("settings that affect parsing")?;
    prepared_without_sync(&pool).context("statements prepared without Sync")?;
    names_in_sql(&pool).context("names of statements in SQL")?;
    rights(&pool).context("rights")?;
    leftovers(&pool).context("what the previous client has left")?;
    sequences(&pool).context("sequences")?;
    own_notifications(&pool).context("notifications")?;
    many_grants(&pool).context("many grants")
}

fn changed_types(pool: &Pool<'_>) -> Result<()> {
    const TEXTS: [(&str, &str); 4] = [
        ("price", "SELECT price FROM t"),
        ("star", "SELECT * FROM users"),
        ("match", "SELECT count(*) FROM t WHERE price = $1"),
        ("write", "INSERT INTO t VALUES (5) RETURNING price"),
    ];
    let (mut a, mut b) = pool.two()?;
    let mut unnamed = pool.connect("postgres", &[])?;
    a.run("CREATE TABLE t AS SELECT 100 AS price; CREATE TABLE users AS SELECT 1 AS id, 'a@example.com' AS email")?;
    let prepare = TEXTS.map(|(name, text)| parse(name, text)).concat();
    a.check_batch(&[&prepare], "1111Z", "")?;
    unnamed.check_batch(&[&parse("", TEXTS[0].1)], "1Z", "")?;
    b.run(
        "ALTER TABLE t ALTER price TYPE float4; ALTER TABLE users DROP email, ADD hash text DEFAULT 'secret'",
    )?;
    b.check_batch(&[&prepare, &execute("star")], "11112DCZ", "1|secret")?;
    for _ in 0..2 {
        for name in ["price", "star", "write"] {
            a.check_batch(&[&execute(name)], "EZ", "ERROR 0A000")?;
        }
        unnamed.check_batch(&[&execute("")], "EZ", "ERROR 0A000")?;
        // Each client's parameter keeps the type that it had.
        for (client, hundred) in [(&mut a, 100i32.to_be_bytes()), (&mut b, 100f32.to_be_bytes())] {
            let bound = bind("match", Some((true, &hundred)), false);
            client.check_batch(&[&bound, &message(b'E', &[&[0; 5]])], "2DCZ", "1")?;
        }
        b.check_batch(&[&execute("price")], "2DCZ", "100")?;
        pool.replace_backends()?;
    }
    // The first batch fails before its statement is prepared again, and the second must not run the other client's.
    b.check_batch(&[&execute("price")], "2DCZ", "100")?;
    a.send(&[
        &execute("missing"),
        &execute("price"),
        SYNC,
        &execute("price"),
        SYNC,
    ])?;
    a.expect("ERROR 26000")?;
    a.expect("ERROR 0A000")?;
    // A Parse that fails leaves its name to the next batch.
    let close = message(b'C', &[b"Sagain\0"]);
    let [wrong, right] = ["SELEC", "SELECT 5"].map(|text| parse("again", text));
    a.send(&[&wrong, SYNC, &close, &right, SYNC])?;
    a.expect("ERROR 42601")?;
    a.expect("")?;
    a.check_batch(&[&execute("again")], "2DCZ", "5").map(drop)
}

/// asyncpg's `prepare()` ends with Flush. The pool's only backend must serve others afterwards.
fn prepared_without_sync(pool: &Pool<'_>) -> Result<()> {
    fn flush(client: &mut Wire, messages: &[&[u8]], tags: &str) -> Result<()> {
        client.send(&[&messages.concat(), &message(b'H', &[])])?;
        for wanted in tags.bytes() {
            let seen = client.receive()?;
            ensure!(
                seen.as_ref().is_some_and(|(tag, _)| *tag == wanted),
                "expected the messages {tags}, got {seen:?}"
            );
        }
        Ok(())
    }
    let prepare = |name: &str| {
        let describe = message(b'D', &[b"S", name.as_bytes(), b"\0"]);
        [parse(name, "SELECT count(*) FROM flushed"), describe].concat()
    };
    let (mut a, mut b) = pool.two()?;
    a.run("CREATE TABLE flushed ()")?;
    for name in ["named", ""] {
        flush(&mut a, &[&prepare(name)], "1tT")?;
        b.check_batch(&[&parse("", "SELECT 7"), &execute("")], "12DCZ", "7")?;
        a.check_batch(&[&execute(name)], "2DCZ", "0")?;
    }
    // What has run, or is part of a block, is not committed in the client's place.
    let insert = [parse("", "INSERT INTO flushed DEFAULT VALUES"), execute("")].concat();
    for is_block in [false, true] {
        if is_block {
            a.run("BEGIN")?;
        }
        flush(&mut a, &[&insert], "12C")?;
        if is_block {
            a.check_batch(&[], "Z", "")?;
        }
        flush(&mut a, &[&prepare("")], "1tT")?;
        b.send(&[&query("SELECT count(*) FROM flushed")])?;
        let waiting = "SELECT count(*) FROM pg_stat_activity
            WHERE query LIKE '%FROM flushed' AND xact_start < now() - interval '400 ms'";
        pool.node.eventually(waiting, "1")?;
        a.check_batch(&[&execute("missing")], "EZ", "ERROR 26000")?;
        if is_block {
            a.run("ROLLBACK")?;
        }
        b.expect("0")?;
    }
    Ok(())
}

fn parse_settings(pool: &Pool<'_>) -> Result<()> {
    let prepare = parse("day", "SELECT extract(day FROM date '01/02/2003')");
    let (mut a, mut b) = pool.two()?;
    b.check_batch(&[&prepare], "1Z", "")?;
    a.run("BEGIN; SET LOCAL DateStyle = DMY")?;
    a.check_batch(&[&prepare], "1Z", "")?;
    a.run("COMMIT")?;
    for _ in 0..2 {
        b.check_batch(&[&execute("day")], "2DCZ", "2")?;
        a.check_batch(&[&execute("day")], "2DCZ", "1")?;
        a.check("SHOW DateStyle", "ISO, MDY")?;
        pool.replace_backends()?;
    }
    // The server analyzes the shared copy again under the settings of whichever client uses it next.
    let mut c = pool.connect("postgres", &[])?;
    c.check_batch(&[&prepare], "1Z", "")?;
    c.run("SET DateStyle = DMY; DISCARD PLANS")?;
    c.check_batch(&[&execute("day")], "2DCZ", "1")?;
    b.check_batch(&[&execute("day")], "2DCZ", "2")
}

fn names_in_sql(pool: &Pool<'_>) -> Result<()> {
    const LIST: &str =
        "SELECT name, statement, parameter_types FROM pg_prepared_statements ORDER BY prepare_time";
    let (mut a, mut b) = pool.two()?;
    a.check_batch(
        &[&parse("_PLAN1", "SELECT $1 + 1"), &parse("s", "SELECT 'a'")],
        "11Z",
        "",
    )?;
    a.check(LIST, "_PLAN1|SELECT $1 + 1|{integer}\ns|SELECT 'a'|{}")?;
    b.check(LIST, "")?;
    b.check_batch(
        &[&parse("list", "SELECT name FROM pg_prepared_statements")],
        "1Z",
        "",
    )?;
    b.check("EXECUTE list", "list")?;
    a.check("EXECUTE \"_PLAN1\"(1); EXECUTE s", "2\na")?;
    b.check("EXECUTE s", "ERROR 26000")?;
    a.check_batch(&[&parse("", "EXECUTE s"), &execute("")], "12DCZ", "a")?;
    // The router provides only the first name in a Parse, and the server needs no other.
    let many = ["execute x;", "execute s;"].map(|text| text.repeat(20_000));
    a.check_batch(&[&parse("", &many.concat())], "EZ", "ERROR 42601")?;
    a.check_batch(&[&parse("", ";; EXECUTE s;"), &execute("")], "12DCZ", "a")?;
    a.check("PREPARE s AS SELECT 2", "ERROR 42P05")?;
    a.check_batch(&[&parse("s", "SELECT 2")], "EZ", "ERROR 42P05")?;
    a.run("BEGIN; SAVEPOINT x;DEALLOCATE \"_PLAN1\";RELEASE x; COMMIT")?;
    a.check("SELECT 1 / 0; DEALLOCATE s", "ERROR 22012")?;
    a.check(LIST, "s|SELECT 'a'|{}")?;
    a.check_batch(&[&parse("gone", "SELECT 3")], "1Z", "")?;
    a.check(&format!("DEALLOCATE gone; {LIST}"), "s|SELECT 'a'|{}")?;
    a.check("DEALLOCATE s; SELECT 1 / 0", "ERROR 22012")?;
    a.check_batch(&[&execute("s")], "EZ", "ERROR 26000")?;
    a.check_batch(&[&parse("accent", "SELECT 'é'")], "1Z", "")?;
    a.run("SET client_encoding = LATIN1")?;
    a.check("SELECT length(statement) FROM pg_prepared_statements", "10")?;
    Ok(())
}

fn rights(pool: &Pool<'_>) -> Result<()> {
    const AS_ADMIN: &[(&str, &str)] = &[("options", "-c role=admin")];
    const ESCALATE: &str = "SET SESSION AUTHORIZATION postgres";
    let administer = |sql| pool.cluster.everywhere(sql);
    administer("CREATE ROLE app LOGIN; CREATE ROLE admin ROLE app; CREATE ROLE x LOGIN SUPERUSER")?;
    let mut warm = pool.connect("app", AS_ADMIN)?;
    warm.check("SELECT current_user", "admin")?;
    administer("REVOKE admin FROM app")?;
    pool.refuses("app", AS_ADMIN, "42501")?;

    administer("GRANT admin TO app; ALTER ROLE app SET role = admin; ALTER ROLE app SET work_mem = '7MB'")?;
    const DEFAULTS: &str = "SELECT current_user, current_setting('work_mem')";
    pool.connect("app", &[])?.check(DEFAULTS, "admin|7MB")?;
    administer("REVOKE admin FROM app")?;
    pool.connect("app", &[])?.check(DEFAULTS, "app|7MB")?;

    let mut warm = pool.connect("x", &[])?;
    let mut returning = pool.connect("x", AS_ADMIN)?;
    returning.run(&format!("{ESCALATE}; RESET ROLE"))?;
    warm.check("SELECT current_user", "x")?;
    returning.check("SELECT session_user, current_user", "postgres|admin")?;
    administer("ALTER ROLE x NOSUPERUSER")?;
    pool.connect("x", &[])?.check(ESCALATE, "ERROR 42501")?;
    // With no backend free, the login is checked before the first query.
    administer("ALTER ROLE x SUPERUSER")?;
    pool.connect("x", &[("session_authorization", "app")])?;
    pool.connect("x", &[])?.run(ESCALATE)?;
    warm.take_backend()?;
    administer("ALTER ROLE x NOSUPERUSER")?;
    let mut late = pool.connect("x", &[])?;
    late.send(&[&query(ESCALATE)])?;
    warm.run("COMMIT")?;
    late.expect("ERROR 42501").map(drop)
}

fn leftovers(pool: &Pool<'_>) -> Result<()> {
    let (mut a, mut b) = pool.two()?;
    let since = pool.node.log_position();
    a.run("CREATE EXTENSION pg_stat_statements")?;
    for number in 0..20 {
        a.run(&format!(
            "SELECT set_config('app.key', 'hid' || 'den{number}', false)"
        ))?;
        b.run("SELECT")?;
        a.check("SHOW app.key", &format!("hidden{number}"))?;
    }
    b.check(
        "SELECT count(*) FROM pg_stat_statements WHERE query ~ 'hidden|pg_ha [a-z]'",
        "0",
    )?;
    ensure!(
        !pool.node.log_since(since)?.contains("hidden1"),
        "a setting's value is in the log"
    );

    // A deferrable transaction would wait for this one.
    let mut direct = Wire::connect(pool.node.port, "postgres", &pool.cluster.database, &[])?;
    direct.run("BEGIN ISOLATION LEVEL SERIALIZABLE; INSERT INTO t VALUES (1)")?;
    a.run("SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY, DEFERRABLE")?;
    b.check(
        "SELECT current_setting('transaction_isolation')",
        "read committed",
    )?;
    for _ in 0..50 {
        // The timeout may hit its own client.
        a.ask(&[&query("SET statement_timeout = 1")])?;
        b.check("SELECT 1", "1")?;
    }
    Ok(())
}

fn sequences(pool: &Pool<'_>) -> Result<()> {
    let (mut a, mut b) = pool.two()?;
    a.run(
        "CREATE TABLE cached (id int GENERATED ALWAYS AS IDENTITY (CACHE 1000)); CREATE TABLE serial (id serial);
         CREATE TABLE audited (id int GENERATED ALWAYS AS IDENTITY (START 500));
         CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN INSERT INTO serial DEFAULT VALUES; RETURN NULL; END $$;
         CREATE TRIGGER audit AFTER INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit()",
    )?;
    for round in 0..100 {
        a.run("INSERT INTO cached DEFAULT VALUES")?;
        b.run("INSERT INTO cached DEFAULT VALUES")?;
        a.check("SELECT lastval()", &(2 * round + 1).to_string())?;
        b.check("SELECT currval('cached_id_seq')", &(2 * round + 2).to_string())?;
    }
    a.run("INSERT INTO audited DEFAULT VALUES")?;
    b.check("SELECT currval('serial_id_seq')", "ERROR 55000")?;
    pool.replace_backends()?;
    a.check(
        "SELECT lastval(), currval('audited_id_seq'), currval('cached_id_seq')",
        "1|500|199",
    )?;
    // The same number again, for another client.
    for client in [&mut a, &mut b] {
        client.run("TRUNCATE cached RESTART IDENTITY; INSERT INTO cached DEFAULT VALUES")?;
        client.check("SELECT lastval()", "1")?;
    }
    a.run("ALTER TABLE cached ADD a int")?;
    a.ask(&[
        &query("COPY cached (a) FROM STDIN"),
        &message(b'd', &[b"1\n1\n"]),
        &message(b'c', &[]),
    ])?;
    b.check("SELECT lastval()", "1")?;
    a.check("SELECT lastval()", "3")?;
    a.run("SET jit_above_cost = 0; INSERT INTO serial DEFAULT VALUES")?;
    b.run("INSERT INTO serial DEFAULT VALUES")?;
    a.check("SELECT lastval()", "2")?;
    a.run("DISCARD SEQUENCES")?;
    b.check("SELECT lastval()", "3")?;
    a.check("SELECT lastval()", "ERROR 55000").map(drop)
}

/// They carry the process id that the client knows as its own.
fn own_notifications(pool: &Pool<'_>) -> Result<()> {
    let sender = |client: &mut Wire| {
        client.send(&[&query("NOTIFY n")])?;
        loop {
            if let (b'A', body) = client.receive()?.context("the connection ended")? {
                return client.answer().map(|_| body[..4].to_vec());
            }
        }
    };
    let mut client = pool.connect("postgres", &[])?;
    client.run("LISTEN n")?;
    ensure!(sender(&mut client)? == client.key[..4]);
    let pid: u32 = client.run("SELECT pg_backend_pid()")?.parse()?;
    ensure!(sender(&mut client)? == pid.to_be_bytes());
    Ok(())
}

/// The privileges of the database become a TOAST value.
fn many_grants(pool: &Pool<'_>) -> Result<()> {
    let database = &pool.cluster.database;
    pool.cluster.everywhere(&format!(
        "REVOKE CONNECT ON DATABASE {database} FROM PUBLIC;
         DO $$ BEGIN FOR n IN 1..900 LOOP
             EXECUTE format('CREATE ROLE tenant%s LOGIN; GRANT CONNECT ON DATABASE {database} TO tenant%1$s', n);
         END LOOP; END $$"
    ))?;
    let is_toasted =
        "SELECT (pg_relation_size(reltoastrelid) > 0)::int FROM pg_class WHERE relname = 'pg_database'";
    pool.node.eventually(is_toasted, "1")?;
    pool.connect("postgres", &[])?.run("SELECT")?;
    pool.refuses("app", &[], "42501")?;
    let mut warm = pool.connect("tenant1", &[])?;
    warm.run("SELECT")?;
    pool.cluster
        .everywhere(&format!("REVOKE CONNECT ON DATABASE {database} FROM tenant1"))?;
    pool.refuses("tenant1", &[], "42501")
}
