//! Failure story: the dry run passes, and the cut-over fails in the maintenance window. Or a printed cure does not work.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use testkit::command::trimmed_output;

use super::super::operator::Operator;
use super::servers::{ADMIN, Servers, expect, follow};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

const ROLES: &str = "CREATE ROLE admin LOGIN REPLICATION PASSWORD 'a long secret';
    CREATE ROLE shop LOGIN PASSWORD 'tea' ROLE admin;";

/// `:superuser` has the name of the group's.
const SHOP: &str = "CREATE DATABASE shop OWNER shop;
    CREATE ROLE :superuser SUPERUSER;
    \\connect shop
    CREATE EXTENSION postgres_fdw;
    SET ROLE shop;
    CREATE EXTENSION pg_trgm;
    CREATE TABLE documents (id int PRIMARY KEY, body json);
    ALTER TABLE documents REPLICA IDENTITY FULL;
    INSERT INTO documents VALUES (1, '{}');
    CREATE FUNCTION documents() RETURNS bigint STABLE LANGUAGE sql AS 'SELECT count(*) FROM documents';
    DO $$ BEGIN IF current_setting('server_version_num')::int >= 170000 THEN ALTER FUNCTION documents SET search_path = public; END IF; END $$;
    CREATE TABLE ddl_log (id serial PRIMARY KEY, tag text);
    CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO ddl_log (tag) VALUES (tg_tag); END';
    RESET ROLE;
    GRANT EXECUTE ON FUNCTION similarity TO shop;
    CREATE MATERIALIZED VIEW of_provider AS SELECT documents(), max(id) FROM documents;
    CREATE MATERIALIZED VIEW of_namesake AS SELECT documents(), max(id), now() > '2000-01-01' AS is_late FROM documents;
    ALTER MATERIALIZED VIEW of_namesake OWNER TO :superuser;
    SELECT format('CREATE SERVER itself FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host %L, port %L, dbname ''shop'')',
                  current_setting('unix_socket_directories'), current_setting('port')) \\gexec
    CREATE USER MAPPING FOR provider SERVER itself OPTIONS (user 'provider');
    CREATE FOREIGN TABLE remote (id int) SERVER itself OPTIONS (table_name 'documents');
    CREATE MATERIALIZED VIEW of_remote AS TABLE remote;
    GRANT SELECT ON ALL TABLES IN SCHEMA public TO admin;
    CREATE EVENT TRIGGER log_ddl ON ddl_command_end EXECUTE FUNCTION log_ddl();";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.init(&[])?;
    let superuser = servers.on_group("postgres", "SELECT current_user")?;
    servers.load("postgres", &format!("\\set superuser {superuser}\n{ROLES}{SHOP}"))?;

    let refusal = expect(
        &mut servers.import(&["--dry-run"])?,
        false,
        &["\"of_remote\"", "Found 1 obstacle"],
    )?;
    for wrong in [
        "no key",
        "differs",
        "refresh materialized view \"public\".\"of_provider\"",
        "view \"public\".\"of_namesake\"",
    ] {
        ensure!(!refusal.contains(wrong), "it says \"{wrong}\":\n{refusal}");
    }
    expect(
        &mut servers.import(&["--skip-failed"])?,
        true,
        &["stay empty", "2 of 2"],
    )?;
    servers.in_shop("UPDATE documents SET body = '[]'; INSERT INTO documents VALUES (2, '1')")?;
    // The event trigger also fires when the writers are let back in.
    servers.on_group("shop", "INSERT INTO documents VALUES (9)")?;
    expect(
        &mut servers.command(&["--finish"])?,
        false,
        &[
            "has 3 rows instead of 2",
            "copies these tables again",
            "open to its clients again",
        ],
    )?;
    expect(&mut servers.command(&["--status"])?, false, &["found other rows"])?;
    let steps = expect(
        &mut servers.command(&[])?,
        true,
        &["\"documents\" is to be copied"],
    )?;
    ensure!(
        !steps.contains("discard"),
        "it has copied the whole database:\n{steps}"
    );
    let ending = expect(&mut servers.command(&["--finish"])?, true, &[])?;
    let views = servers.on_group(
        "shop",
        "SELECT a.documents, b.documents FROM of_provider a, of_namesake b",
    )?;
    ensure_rows!(views == "2|2", "the superusers' views have {views}");
    let borrowed =
        "SELECT rolbypassrls OR pg_has_role(oid, 'shop', 'MEMBER') FROM pg_roles WHERE rolname = 'provider'";
    ensure!(
        servers.on_group("shop", borrowed)? == "f",
        "the former superuser has kept a right"
    );

    let statements: Vec<&str> = ending
        .lines()
        .filter(|line| line.starts_with("  ") && line.ends_with(';'))
        .collect();
    user.sql(&servers.on_source(ADMIN, "postgres")?, &statements.join("\n"))?;
    servers.in_shop("INSERT INTO documents VALUES (3, '1')").map(drop)
}

/// The data are in a database that the group has too, with a locale that only the command's host has.
pub(super) fn locales(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let mut servers = Servers::start(stage, &user, false)?;
    let locales = user.home.join("locales");
    std::fs::create_dir(&locales)?;
    trimmed_output(
        Command::new("cp")
            .args(["-r", "/usr/lib/locale/C.utf8"])
            .arg(locales.join("xx_XX.utf8")),
    )?;
    let restart = ["restart", "-D", servers.source, "-l", "old.log"];
    trimmed_output(user.program("pg_ctl").args(restart).env("LOCPATH", &locales))?;
    let databases = "DROP DATABASE postgres;
        CREATE DATABASE postgres OWNER shop TEMPLATE template0 ENCODING LATIN1 LOCALE 'C';
        CREATE DATABASE rare OWNER shop TEMPLATE template0 ENCODING UTF8 LOCALE 'xx_XX.utf8';
        \\connect rare
        CREATE EXTENSION citext;
        UPDATE pg_extension SET extname = 'providers_own' WHERE extname = 'citext';
        \\connect postgres
        SET ROLE shop;
        CREATE TABLE words AS SELECT chr(233) AS word;";
    servers.load("template1", &format!("{ROLES}{databases}"))?;
    servers.init(&[])?;

    let mut dry_run = servers.import(&["--dry-run"])?;
    let found = [
        "n1 lacks locale xx_XX.utf8",
        "n1 lacks extension providers_own",
        "another encoding or locale",
        "Found 3 obstacles",
    ];
    let refusal = expect(dry_run.env("LOCPATH", &locales), false, &found)?;
    let cure = refusal
        .split('"')
        .find(|text| text.starts_with("initdb "))
        .context("it names no initdb")?;
    servers.member = "n2";
    let arguments = cure
        .split(' ')
        .skip(1)
        .map(|word| if word == "DIR" { "n2" } else { word });
    trimmed_output(user.program("initdb").arg("--no-sync").args(arguments))?;
    servers.init(&[])?;
    expect(&mut servers.import(&["--database", "postgres"])?, true, &[])?;
    servers.finish()?;
    let word = servers.on_group("postgres", "SELECT ascii(word) FROM words")?;
    ensure_rows!(word == "233", "the word is {word}");
    Ok(())
}

/// What the import has read once changes before the cut-over.
pub(super) fn rotation(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load(
        "postgres",
        &format!(
            "{ROLES} CREATE ROLE leaver LOGIN; CREATE DATABASE shop OWNER shop; ALTER ROLE admin SUPERUSER"
        ),
    )?;
    servers.init(&[])?;
    for (rename, reason) in [
        ("nobody_there=a", "has no role"),
        ("shop=admin", "too"),
        ("shop=ha_replication", "privileged"),
    ] {
        expect(&mut servers.import(&["--rename-role", rename])?, false, &[reason])?;
    }
    expect(&mut servers.import(&[])?, true, &[])?;
    servers.load("postgres", "ALTER ROLE shop PASSWORD 'coffee'; DROP ROLE leaver")?;
    servers.finish()?;
    ensure!(
        servers
            .on_group("shop", "SELECT to_regrole('leaver')")?
            .is_empty(),
        "a dropped role has arrived"
    );
    user.sql(
        &format!(
            "{} user=shop password=coffee dbname=shop",
            user.dsn(servers.member)?
        ),
        "SELECT",
    )
    .map(drop)
}

/// `:superuser` has the name of the group's. The application has four rights only as its member.
const INHERITED: &str = "CREATE DATABASE shop OWNER shop;
    CREATE ROLE :superuser;
    CREATE ROLE app LOGIN PASSWORD 'old' IN ROLE :superuser;
    REVOKE ALL ON DATABASE shop FROM PUBLIC;
    GRANT CONNECT, TEMPORARY ON DATABASE shop TO :superuser;
    \\connect shop
    SET ROLE shop;
    CREATE TABLE notes (id int PRIMARY KEY, body text);
    GRANT SELECT (body) ON notes TO :superuser;
    CREATE POLICY all_rows ON notes TO :superuser USING (true);";

/// Rights get lost, and an ordinary administrator cannot see that passwords have changed.
pub(super) fn rights(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.init(&[])?;
    let superuser = servers.on_group("postgres", "SELECT current_user")?;
    servers.load(
        "postgres",
        &format!("\\set superuser {superuser}\n{ROLES}{INHERITED}"),
    )?;
    let lost = [
        "app: SELECT (body) on table public.notes",
        "app: use on policy all_rows on public.notes",
        "app: CONNECT on the database",
        "app: TEMPORARY on database shop",
        "Found 1 obstacle",
    ];
    expect(&mut servers.import(&["--dry-run"])?, false, &lost)?;

    servers.load(
        "postgres",
        &format!("REVOKE {superuser} FROM app; GRANT shop TO app"),
    )?;
    let passwords = user.home.join("passwords");
    std::fs::write(&passwords, "app:old\nshop:tea\n")?;
    expect(&mut servers.import(&["--passwords", "passwords"])?, true, &[])?;
    servers.load(
        "postgres",
        &format!(
            "ALTER ROLE app PASSWORD 'new'; GRANT {superuser} TO admin; ALTER DATABASE shop OWNER TO {superuser}; \
             GRANT ALL ON DATABASE shop TO shop; GRANT CREATE ON DATABASE shop TO admin"
        ),
    )?;
    expect(&mut servers.command(&["--finish"])?, false, &["--trust-role"])?;
    std::fs::write(&passwords, "app:new\n")?;
    expect(
        &mut servers.command(&["--finish", "--trust-role", &superuser, "--passwords", "passwords"])?,
        true,
        &["that an earlier run was given:\n     shop\n"],
    )?;
    let login = format!("{} user=app password=new dbname=shop", user.dsn(servers.member)?);
    user.sql(&login, "TABLE notes").map(drop)
}

/// With the default settings.
pub(super) fn many_tables(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    let tables = "CREATE DATABASE shop OWNER shop;
        \\connect shop
        SET ROLE shop;
        SELECT format('CREATE TABLE t%1$s (id int PRIMARY KEY, name text); INSERT INTO t%1$s VALUES (1)', n) FROM generate_series(1, 2000) n \\gexec";
    servers.load("postgres", &format!("{ROLES}{tables}"))?;
    trimmed_output(&mut user.setup("init", servers.member, None)?)?;
    expect(&mut servers.import(&[])?, true, &["2000 of 2000"])?;
    servers.finish()?;
    let rows = servers.on_group("shop", "SELECT count(*) FROM t2000")?;
    ensure_rows!(rows == "1", "the last table has {rows} rows");
    Ok(())
}

/// Twelve small tables and a large one. In `shop` a check delays the command's own copy, and in `wiki` one refuses it.
const SMALL_TABLES: &str = "CREATE DATABASE shop OWNER shop;
    CREATE DATABASE wiki OWNER shop;
    \\connect shop
    SET ROLE shop;
    SELECT format('CREATE TABLE t%1$s (id int PRIMARY KEY, name int); INSERT INTO t%1$s VALUES (1, 2)', n) FROM generate_series(1, 12) n \\gexec
    ALTER TABLE t12 ADD CHECK (pg_sleep(3) IS NOT NULL);
    CREATE TABLE large (id int PRIMARY KEY, padding char(1000));
    INSERT INTO large SELECT generate_series(1, 10000), '';
    \\connect wiki
    SET ROLE shop;
    SELECT format('CREATE TABLE t%1$s (id int PRIMARY KEY, name int); INSERT INTO t%1$s VALUES (1, 2)', n) FROM generate_series(1, 30) n \\gexec
    CREATE TABLE z (id int PRIMARY KEY CHECK (current_setting('application_name') <> 'pg_ha import'));
    INSERT INTO z SELECT generate_series(1, 1000)";

fn await_count(what: &str, wanted: &str, count: impl Fn() -> Result<String>) -> Result<()> {
    wait::until(what, TIMEOUT, || {
        count().map(|found| Probe::when(found == wanted, found))
    })
}

pub(super) fn small_tables(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", &format!("{ROLES}{SMALL_TABLES}"))?;
    servers.init(&[])?;
    let writer = servers.start_writer(ADMIN, "shop")?;
    let trust = ["--trust-role", "shop"];
    // All tables are published by then, and no subscription has committed.
    let killed = follow(&mut servers.import(&trust)?, |step| {
        let is_copying = step.contains("small tables");
        if is_copying {
            let sleepers =
                "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND query ~ '^COPY'";
            await_count("the copy sleeps", "1", || servers.on_group("shop", sleepers))?;
        }
        Ok(is_copying)
    })?;
    await_count("the source has no slot", "0", || {
        servers.in_shop("SELECT count(*) FROM pg_replication_slots")
    })?;
    let steps = ["wiki: leave the small tables", "14 of 14", "31 of 31"];
    let report = killed.text + &expect(&mut servers.import(&trust)?, true, &steps)?;
    let by_workers =
        "SELECT string_agg(srrelid::regclass::text, ' ') FROM pg_subscription_rel WHERE srsublsn IS NOT NULL";
    let copied = servers.on_group("shop", by_workers)?;
    ensure!(
        copied.ends_with("large") && !copied.contains(' '),
        "workers have copied {copied}"
    );
    servers.in_shop("UPDATE t1 SET name = 3; DELETE FROM large WHERE id = 1")?;
    let schemas = servers.source_schemas(&["shop", "wiki"])?;
    servers.finish()?;
    servers.ensure_imported(&schemas, &["shop", "wiki"], &report)?;
    servers.ensure_written("shop", writer)
}
