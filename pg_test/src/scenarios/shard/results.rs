//! Failure story: the shards know nothing of a session's settings, and give other results than one server. Or a commit
//! has no second phase, so that a crash of the coordinator keeps only the shard's half.

use std::io::Read;

use anyhow::{Result, ensure};

use super::REAL_CITUS;
use super::site::{Site, patiently};
use crate::harness::sql::{self, Session};
use crate::harness::wait::Probe;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "shard_results",
    "a session's SET does not reach the shards, or a write to an unmanaged table commits in one phase",
    run,
)
.needs(REAL_CITUS)
.full_only()];

const SCHEMA: &str = "CREATE TABLE events (id int PRIMARY KEY, at timestamptz, day date);
    CREATE TABLE notes (id int PRIMARY KEY, tenant text);
    SELECT create_distributed_table('events', 'id', shard_count => 4);
    SELECT create_distributed_table('notes', 'id', shard_count => 4);
    INSERT INTO events SELECT generate_series(1, 100), '2024-01-01 20:00+00';
    INSERT INTO notes SELECT g, (ARRAY['a', 'b''s'])[g % 2 + 1] FROM generate_series(1, 100) g;
    ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
    ALTER TABLE notes FORCE ROW LEVEL SECURITY;
    CREATE POLICY own ON notes USING (tenant = current_setting('app.tenant', true));
    CREATE PROCEDURE set_day(n int) LANGUAGE plpgsql AS
        'DECLARE d date := at::date FROM events WHERE id = n; BEGIN UPDATE events SET day = d WHERE id = n; END';
    SELECT create_distributed_function('set_day(int)', 'n', 'events');
    CREATE TABLE unmanaged (id int);
    CREATE FUNCTION add_event() RETURNS trigger LANGUAGE plpgsql AS
        $$ BEGIN INSERT INTO events VALUES (new.id); RETURN NULL; END $$;
    CREATE TRIGGER add_event AFTER INSERT ON unmanaged FOR EACH ROW WHEN (new.id > 1000) EXECUTE FUNCTION add_event()";

fn run(stage: &Stage) -> Result<()> {
    Site::run(stage, "c1 a1", |site| {
        site.set_up("ca")?;
        let mut session = site.owner(site.host("c1")?)?.session()?;
        SCHEMA
            .split(";\n")
            .try_for_each(|statement| session.exec(statement))?;
        let outcomes = [settings(site), two_phases(site, &mut session)];
        let failures = Vec::from_iter(outcomes.iter().filter_map(|outcome| outcome.as_ref().err()));
        ensure!(failures.is_empty(), "{failures:#?}");
        Ok(())
    })
}

fn settings(site: &Site<'_>) -> Result<()> {
    const DAY: &str = "SELECT count(*) FROM events WHERE at::date = '2024-01-02'";
    const NOTES: &str = "SELECT count(*), min(tenant) FROM notes";
    let login = site.owner(site.host("c1")?)?;
    let mut session = login.session()?;
    // Each statement is a request of its own.
    for (statement, wanted) in [
        ("SET timezone = 'Asia/Tokyo'", ""),
        (DAY, "100"),
        ("SELECT at::date FROM events WHERE id = 1", "2024-01-02"),
        ("CALL set_day(2)", ""),
        ("SELECT day FROM events WHERE id = 2", "2024-01-02"),
        ("RESET timezone", ""),
        (DAY, "0"),
        ("SET app.tenant = 'a'", ""),
        ("SET search_path = \"$user\", public, \"Odd, name\"", ""),
        (NOTES, "50 | a"),
        (
            "UPDATE notes SET tenant = tenant WHERE id = 2 RETURNING tenant",
            "a",
        ),
        ("BEGIN", ""),
        (NOTES, "50 | a"),
        ("SAVEPOINT s", ""),
        ("SELECT set_config('app.tenant', 'b''s', true)", "b's"),
        (NOTES, "50 | b's"),
        ("ROLLBACK TO s", ""),
        (NOTES, "50 | a"),
        ("SET app.tenant = 'b''s'", ""),
        (NOTES, "50 | b's"),
        ("RESET app.tenant", ""),
        (NOTES, "0 | NULL"),
        ("SET app.tenant = 'b''s'", ""),
        ("COMMIT", ""),
        (NOTES, "50 | b's"),
        ("SET timezone = 'Asia/Tokyo'", ""),
        (
            "ALTER TABLE events ADD since timestamptz DEFAULT '2024-01-01'",
            "",
        ),
        ("SELECT DISTINCT since FROM events", "2024-01-01 00:00:00+09"),
        ("SHOW citus.propagate_set_commands", "none"),
    ] {
        let found = sql::show(&session.rows(statement)?);
        ensure!(
            wanted.is_empty() || found == wanted,
            "{statement} gives {found}, not {wanted}"
        );
    }
    let (mut client, mut copied) = (login.connect()?, String::new());
    client.batch_execute("SET app.tenant = 'a'")?;
    client
        .copy_out("COPY notes TO STDOUT")?
        .read_to_string(&mut copied)?;
    ensure!(copied.lines().count() == 50, "COPY gives {copied}");
    let prepared = client.query_one("SELECT count(*) FROM notes WHERE id > $1", &[&0])?;
    ensure_rows!(
        prepared.try_get::<_, i64>(0)? == 50,
        "a prepared query misses rows"
    );
    Ok(())
}

fn two_phases(site: &Site<'_>, session: &mut Session) -> Result<()> {
    let shard = site.host("a1")?;
    shard.sql("ALTER SYSTEM SET log_statement = 'all'")?;
    shard.sql("SELECT pg_reload_conf()")?;
    patiently("the shard logs statements", || {
        session.exec("SELECT 'is_logged' FROM events")?;
        Ok(Probe::when(shard.log()?.contains("is_logged"), "it does not"))
    })?;
    for (transaction, wanted) in [
        ("BEGIN; INSERT INTO events VALUES (201); COMMIT", 0),
        (
            "BEGIN; INSERT INTO unmanaged SELECT count(*) FROM events; COMMIT",
            0,
        ),
        (
            "BEGIN; INSERT INTO events VALUES (202); INSERT INTO unmanaged VALUES (1); COMMIT",
            1,
        ),
        (
            "BEGIN; INSERT INTO unmanaged VALUES (2); DELETE FROM events WHERE id = 201; COMMIT",
            1,
        ),
        (
            "BEGIN; INSERT INTO events VALUES (203); SELECT lo_create(0); COMMIT",
            1,
        ),
        ("INSERT INTO unmanaged VALUES (1001)", 1),
    ] {
        let before = shard.log()?.matches("PREPARE TRANSACTION").count();
        session.exec(transaction)?;
        let prepared = shard.log()?.matches("PREPARE TRANSACTION").count() - before;
        ensure!(prepared == wanted, "{transaction} is prepared {prepared} times");
    }
    let ids = session.text("SELECT array_agg(id ORDER BY id) FROM events WHERE id > 200")?;
    ensure!(ids == "{202,203,1001}", "the shards have {ids}");
    Ok(())
}
