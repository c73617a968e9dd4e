//! Failure story: what an extension or a language keeps in a backend, such as the connection of `dblink_connect()`, serves
//! the next client of that backend, and is lost to its own. Or sessions that have no such state are pinned.

use anyhow::{Context, Result, ensure};

use super::reads::await_servers;
use super::wire::{Wire, query};
use super::{connect, single, trio};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_state_of_extensions",
        "one client's dblink connection, or other state of a library, serves the next client",
        extensions,
    ),
    Scenario::new(
        "router_state_of_functions",
        "a function runs with the types, time zone or rights of the client that has called it first on a backend",
        functions,
    ),
    Scenario::new(
        "router_state_of_languages",
        "a client reads what another has left in PL/Python's GD, PL/Perl's %_SHARED or a variable of PL/Tcl",
        languages,
    )
    .needs(&[Need::Languages])
    .full_only(),
];

const PINNED: &str = "SELECT count(pinned) FROM ha.status_router_clients";

/// One client runs `make`. Then `probe` must give it `own`, and others what a new session gives, also after it has left.
fn check_private(cluster: &Cluster, node: &Node, make: &str, probe: &str, own: &str) -> Result<()> {
    let mut other = connect(cluster, node)?;
    let mut direct = Wire::connect(node.port, "postgres", &cluster.database, &[])?;
    let fresh = direct.ask(&[&query(probe)])?.lines.join("\n");
    let mut owner = connect(cluster, node)?;
    owner.run(make)?;
    other.check(probe, &fresh).with_context(|| make.to_owned())?;
    owner.check(probe, own).with_context(|| make.to_owned())?;
    drop((owner, other));
    node.eventually(PINNED, "0")?;
    connect(cluster, node)?.check(probe, &fresh)?;
    node.eventually(PINNED, "0")
}

/// None of these statements may tie a client to its backend, which is the pool's only one.
fn check_shared(cluster: &Cluster, node: &Node, statements: &[&str]) -> Result<()> {
    const BACKEND: &str = "SELECT pg_backend_pid()";
    let mut client = connect(cluster, node)?;
    let mut other = connect(cluster, node)?;
    for statement in statements {
        client.run(statement)?;
        other
            .check(BACKEND, &client.run(BACKEND)?)
            .with_context(|| (*statement).to_owned())?;
    }
    Ok(())
}

fn extensions(stage: &Stage) -> Result<()> {
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "1"))?;
    let node = cluster.node(1)?;
    let port = node.port;
    let database = &cluster.database;
    let far = format!("'host=127.0.0.1 port={port} dbname={database} user=postgres'");
    node.exec(&format!(
        "CREATE EXTENSION dblink; CREATE EXTENSION isn; CREATE EXTENSION pgcrypto; CREATE EXTENSION postgres_fdw;
         CREATE EXTENSION pg_trgm; CREATE EXTENSION hstore; CREATE EXTENSION tablefunc; CREATE TABLE t AS SELECT 1 AS a;
         CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{port}', dbname '{database}');
         CREATE USER MAPPING FOR postgres SERVER far OPTIONS (user 'postgres');
         CREATE FOREIGN TABLE far_t (a int) SERVER far OPTIONS (table_name 't');
         CREATE FUNCTION unknown_library(text) RETURNS text LANGUAGE c AS '$libdir/fuzzystrmatch', 'soundex'"
    ))?;

    let unnamed = "SELECT * FROM dblink('SELECT 1') AS t (a int)";
    let connect_unnamed = format!("SELECT dblink_connect({far})");
    let connect_named = format!("SELECT dblink_connect('c', {far})");
    for (make, probe, own) in [
        (connect_unnamed.clone(), unnamed, "1"),
        (format!("SELECT dblink_connect_u({far})"), unnamed, "1"),
        (
            format!("BEGIN; {connect_unnamed}; ROLLBACK; {connect_named}; SELECT dblink_disconnect('c')"),
            unnamed,
            "1",
        ),
        (
            format!("{connect_named}; SELECT dblink_open('c', 'rows', 'SELECT 7')"),
            "SELECT a FROM unnest(dblink_get_connections()) AS name, dblink_fetch(name, 'rows', 1) AS t (a int)",
            "7",
        ),
        ("SELECT isn_weak(true)".to_owned(), "SELECT isn_weak()", "t"),
        (
            "SELECT pg_backup_start('b', true)".to_owned(),
            "SET client_min_messages = error; SELECT lsn IS NOT NULL FROM pg_backup_stop(false)",
            "t",
        ),
    ] {
        check_private(&cluster, node, &make, probe, own)?;
    }
    check_shared(
        &cluster,
        node,
        &[
            &format!("SELECT * FROM dblink({far}, 'SELECT 1') AS t (a int)"),
            &format!(
                "{connect_named}; SELECT dblink_exec('c', 'SET work_mem = 100'), dblink_disconnect('c')"
            ),
            &format!("{connect_unnamed}; {connect_unnamed}; SELECT dblink_disconnect()"),
            "DO $$ BEGIN PERFORM dblink_connect('no_option=1'); EXCEPTION WHEN OTHERS THEN NULL; END $$",
            "DO LANGUAGE plpgsql $$ BEGIN END $$",
            "TABLE far_t",
            "SELECT gen_salt('bf'), pgp_sym_encrypt('a', 'b'), set_limit(0.5), hstore('a', 'b'), normal_rand(1, 0, 1)",
            "SELECT count(*) FROM ha.doctor()",
        ],
    )?;

    let mut client = connect(&cluster, node)?;
    client.run("SELECT unknown_library('a')")?;
    node.eventually(PINNED, "1")
}

const TENANTS: &str = "CREATE ROLE app LOGIN; CREATE ROLE a; CREATE ROLE b; GRANT a, b TO app;
    ALTER ROLE app NOINHERIT; GRANT CREATE ON SCHEMA public TO PUBLIC;
    CREATE SCHEMA a; CREATE TABLE a.item (price int); CREATE DOMAIN a.amount AS int;
    CREATE SCHEMA b; CREATE TABLE b.item (price numeric); CREATE DOMAIN b.amount AS numeric;
    GRANT USAGE ON SCHEMA a, b TO PUBLIC; GRANT SELECT ON a.item, b.item TO PUBLIC;
    CREATE SCHEMA private; CREATE TABLE private.t AS SELECT 1 AS n; GRANT SELECT ON private.t TO PUBLIC;
    GRANT USAGE ON SCHEMA private TO a;
    SET LOCAL search_path = public, a;
    CREATE FUNCTION price() RETURNS text LANGUAGE plpgsql AS 'DECLARE p item.price%TYPE := 9.99; BEGIN RETURN p; END';
    CREATE FUNCTION of_row(anyelement) RETURNS text LANGUAGE plpgsql
        AS 'DECLARE r item%ROWTYPE; BEGIN r.price := $1; RETURN r.price; END';
    CREATE FUNCTION as_owner() RETURNS text SECURITY DEFINER LANGUAGE plpgsql
        AS 'DECLARE p amount := 9.99; BEGIN RETURN p; END';
    CREATE PROCEDURE commits(INOUT result text) LANGUAGE plpgsql
        AS 'DECLARE p amount := 9.99; BEGIN COMMIT; result := p || public.price(); ROLLBACK; END';
    CREATE TABLE log (price text); GRANT ALL ON log TO PUBLIC;
    CREATE FUNCTION fill() RETURNS trigger LANGUAGE plpgsql
        AS 'DECLARE p amount := 9.99; BEGIN NEW.price := p; RETURN NEW; END';
    CREATE TRIGGER fill BEFORE INSERT ON log FOR EACH ROW EXECUTE FUNCTION fill();
    CREATE FUNCTION noon() RETURNS bigint LANGUAGE plpgsql
        AS $$ BEGIN RETURN extract(epoch FROM timestamptz '01/02/2030 12:00'); END $$;
    CREATE FUNCTION noon_in_sql() RETURNS bigint STRICT LANGUAGE sql
        AS $$ SELECT 1; SELECT extract(epoch FROM timestamptz '01/02/2030 12:00') $$;
    CREATE FUNCTION tenant() RETURNS text IMMUTABLE LANGUAGE sql AS $$ SELECT current_setting('app.tenant') $$;
    CREATE FUNCTION whose() RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN tenant(); END';
    CREATE FUNCTION secret() RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n FROM private.t; END'";

const PATHS: [&str; 2] = ["SET search_path = a", "SET search_path = b"];

/// What each of two clients sets for its session, and the request that then gives each another answer. `$` is its tenant.
#[rustfmt::skip]
const CALLS: [([&str; 2], &str); 14] = [
    (PATHS, "SELECT public.price()"),
    (PATHS, "SELECT public.of_row(9.99)"),
    (PATHS, "SELECT public.as_owner()"),
    (PATHS, "CALL public.commits(NULL)"),
    (PATHS, "INSERT INTO public.log DEFAULT VALUES RETURNING price"),
    (["SET ROLE a", "SET ROLE b"], "SELECT price()"),
    (["", ""], "SET LOCAL search_path = $; SELECT public.price()"),
    (["", ""], "SELECT set_config('search_path', '$', true) IS NULL, public.price()"),
    (["", ""], "CREATE TEMP TABLE item (LIKE $.item) ON COMMIT DROP; SELECT price()"),
    (["SET TimeZone = 'Asia/Tokyo'", "SET TimeZone = 'UTC'"], "SELECT noon()"),
    (["SET TimeZone = 'Asia/Tokyo'", "SET TimeZone = 'UTC'"], "SELECT noon_in_sql()"),
    (["SET DateStyle = 'DMY'", "SET DateStyle = 'MDY'"], "SELECT noon()"),
    (["SET app.tenant = 'a'", "SET app.tenant = 'b'"], "SELECT whose()"),
    (["SET ROLE a; SET search_path = public", "SET ROLE b; SET search_path = public"], "SELECT secret()"),
];

fn functions(stage: &Stage) -> Result<()> {
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "1"))?;
    let node = cluster.node(1)?;
    node.exec(TENANTS)?;
    let open = |port, setup| {
        let mut client = Wire::connect(port, "app", &cluster.database, &[])?;
        client.run(setup).map(|_| client)
    };
    for (setups, request) in CALLS {
        let mut tenants = Vec::new();
        for (setup, name) in setups.into_iter().zip(["a", "b"]) {
            let request = request.replace('$', name);
            let direct = open(node.port, setup)?.ask(&[&query(&request)])?.lines.join("\n");
            tenants.push((open(node.router_port(), setup)?, request, direct));
        }
        ensure!(
            tenants[0].2 != tenants[1].2,
            "{request} gives both {}",
            tenants[0].2
        );
        for _ in 0..2 {
            for (client, request, direct) in &mut tenants {
                client
                    .check(request, direct)
                    .with_context(|| format!("{setups:?}"))?;
            }
        }
    }

    // The server compiles a function as it is created, also into the place of an earlier definition.
    let create = "CREATE OR REPLACE FUNCTION public.created() RETURNS text LANGUAGE plpgsql
                  AS 'DECLARE p amount := 9.99; BEGIN RETURN p; END'";
    let mut creator = open(node.router_port(), PATHS[0])?;
    let mut caller = open(node.router_port(), PATHS[1])?;
    for _ in 0..2 {
        creator.run(create)?;
        caller.check("SELECT public.created()", "9.99")?;
    }

    // Clients with equal settings share what is compiled: a literal such as 'now' shows when that was.
    creator.run("CREATE FUNCTION public.since() RETURNS timestamptz LANGUAGE plpgsql AS 'BEGIN RETURN ''now''::timestamptz; END'")?;
    let mut equal = open(node.router_port(), PATHS[1])?;
    equal.run("SET application_name = 'other'")?;
    let since = caller.run("SELECT public.since()")?;
    equal.check("SELECT public.since()", &since).map(drop)
}

fn languages(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan.with("ha.router_pool_size", "1"))?;
    let node = cluster.node(1)?;
    node.exec(
        "CREATE EXTENSION plpython3u; CREATE EXTENSION plperl; CREATE EXTENSION pltcl; CREATE TABLE t (a text);
         CREATE FUNCTION python_set() RETURNS void STABLE LANGUAGE plpython3u AS $$ GD['k'] = 'v' $$;
         CREATE FUNCTION python_get() RETURNS text STABLE LANGUAGE plpython3u AS $$ return GD.get('k', 'none') $$;
         CREATE FUNCTION perl_get() RETURNS text IMMUTABLE LANGUAGE plperl AS $$ $_SHARED{k} // 'none' $$;
         CREATE FUNCTION perl_set() RETURNS void SECURITY DEFINER LANGUAGE plperl AS $$ $_SHARED{k} = 'v'; return $$;
         CREATE PROCEDURE perl_commit() LANGUAGE plperl AS $$ $_SHARED{k} = 'v'; spi_commit() $$;
         CREATE FUNCTION perl_row() RETURNS trigger LANGUAGE plperl AS $$ $_SHARED{k} = $_TD->{new}{a}; return $$;
         CREATE TRIGGER remember AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION perl_row();
         CREATE FUNCTION tcl_count() RETURNS int LANGUAGE pltcl AS $$ incr ::calls $$;
         CREATE ROLE app LOGIN; ALTER ROLE app SET ha.router_split_reads = on",
    )?;
    for (make, probe, own) in [
        ("SELECT python_set()", "SELECT python_get()", "v"),
        (
            "DO LANGUAGE plpython3u $$ GD['k'] = 'v' $$",
            "SELECT python_get()",
            "v",
        ),
        ("SELECT perl_set()", "SELECT perl_get()", "v"),
        ("CALL perl_commit()", "SELECT perl_get()", "v"),
        ("INSERT INTO t VALUES ('v')", "SELECT perl_get()", "v"),
        ("SELECT tcl_count()", "SELECT tcl_count()", "2"),
    ] {
        check_private(&cluster, node, make, probe, own)?;
    }
    check_shared(&cluster, node, &["SELECT perl_get()"])?;

    // A standby's backend could not stay with the client.
    let standbys = [cluster.node(2)?, cluster.node(3)?];
    for standby in standbys {
        standby.eventually("SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1")?;
    }
    let mut splitter = Wire::connect(node.router_port(), "app", &cluster.database, &[])?;
    await_servers(&mut splitter, &standbys)?;
    splitter.run("SELECT python_set()")?;
    splitter.check("SELECT python_get()", "v").map(drop)
}
