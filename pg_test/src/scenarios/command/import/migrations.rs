//! Failure story: the application deploys a migration during a copy of days. The stream stops unnoticed, or the whole
//! database is copied again, or a change is not carried over.

use anyhow::{Result, ensure};

use super::super::operator::Operator;
use super::servers::{SHOP, Servers, await_writes, expect};
use crate::harness::http;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

const SCHEMA: &str = "CREATE TYPE mood AS ENUM ('new', 'paid');
    CREATE TABLE moods (id int PRIMARY KEY, mood mood, code int CONSTRAINT one_code UNIQUE);
    INSERT INTO moods VALUES (1, 'paid', 1);
    CREATE TABLE lines (id serial PRIMARY KEY, sale bigint REFERENCES orders, note text, spare int);
    INSERT INTO lines (sale) SELECT generate_series(1, 400);
    CREATE INDEX by_sale ON lines (sale);
    CREATE INDEX events_backwards ON events (id DESC);
    CREATE TABLE old_events PARTITION OF events FOR VALUES FROM (900) TO (950);
    CREATE TABLE codes (id int PRIMARY KEY);
    CREATE TABLE uses (id int PRIMARY KEY REFERENCES codes) PARTITION BY HASH (id);
    CREATE TABLE all_uses PARTITION OF uses FOR VALUES WITH (MODULUS 1, REMAINDER 0);
    CREATE TABLE keyless_uses (id int REFERENCES codes);
    INSERT INTO codes VALUES (1); INSERT INTO uses VALUES (1);
    CREATE VIEW cheap AS SELECT id FROM orders;
    COMMENT ON TABLE lines IS 'of orders'";

/// None of these affects a row that stays.
const HARMLESS: &str = "GRANT INSERT ON lines TO report; REVOKE ALL ON orders FROM readers CASCADE; GRANT USAGE ON SCHEMA \"Billing\" TO wiki;
    GRANT EXECUTE ON FUNCTION probe TO report; ALTER DEFAULT PRIVILEGES REVOKE SELECT ON TABLES FROM readers;
    DROP INDEX by_sale; CREATE UNIQUE INDEX ON lines (sale, id); COMMENT ON TABLE lines IS NULL;
    INSERT INTO events VALUES (901); DROP TABLE old_events;
    CREATE TABLE new_events PARTITION OF events FOR VALUES FROM (950) TO (999); INSERT INTO events VALUES (951);
    ALTER TABLE moods DROP CONSTRAINT one_code, ADD FOREIGN KEY (id) REFERENCES orders; INSERT INTO moods VALUES (2, 'new', 1);
    CREATE OR REPLACE VIEW cheap AS SELECT id, price FROM orders; ALTER SEQUENCE lines_id_seq INCREMENT 2;
    CREATE OR REPLACE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE POLICY mine ON lines USING (true); ALTER TYPE mood ADD VALUE 'sent' BEFORE 'paid'";

const COLUMNS: &str = "ALTER TABLE orders ADD note text; UPDATE orders SET note = 'late' WHERE id < 9;
    INSERT INTO codes VALUES (2); UPDATE audit SET state = 1; INSERT INTO audit (state) VALUES (2); ALTER TABLE audit RENAME TO trail;
    INSERT INTO trail (state) VALUES (3); CREATE VIEW audit AS TABLE trail;
    UPDATE lines SET spare = 1; ALTER TABLE lines DROP spare; UPDATE lines SET note = 'x' WHERE id = 1";

/// The dump is the same as if a label had been added.
const RELABELING: &str =
    "ALTER TYPE mood RENAME VALUE 'paid' TO 'settled'; ALTER TYPE mood ADD VALUE 'paid' BEFORE 'settled'";

const TRUNCATE: &str = "TRUNCATE codes CASCADE; INSERT INTO codes VALUES (3); INSERT INTO uses VALUES (3); INSERT INTO keyless_uses VALUES (3)";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::with_shop(stage, &user, false)?;
    servers.in_shop(SCHEMA)?;
    let writer = servers.start_writer(SHOP, "shop")?;
    let only = ["--database", "shop"];
    let report = expect(servers.import(&only)?.arg("--dry-run"), true, &[])?;
    expect(&mut servers.import(&only)?, true, &["build the indexes"])?;
    expect(
        &mut servers.command(&["--status"])?,
        true,
        &["WAL retained", "Nothing is in the way"],
    )?;
    user.wait_for(servers.member, &["status"], "Import into")?;

    servers.in_shop(HARMLESS)?;
    servers.in_shop("INSERT INTO moods VALUES (3, 'sent', 3)")?;
    servers.load(
        "shop",
        "CREATE ROLE heir ROLE shop, admin; ALTER TABLE states OWNER TO heir",
    )?;
    carry_over(&servers, "new_events")?;

    servers.in_shop(COLUMNS)?;
    ensure_stall_shown(&servers)?;
    carry_over(&servers, "lines orders trail")?;
    servers.in_shop(RELABELING)?;
    carry_over(&servers, "moods")?;
    servers.in_shop(TRUNCATE)?;
    carry_over(&servers, "")?;

    await_writes(&writer)?;
    ensure!(
        writer.take_errors() == 0,
        "the application has got an error before the cut-over"
    );
    let schemas = servers.source_schemas(&["shop"])?;
    expect(&mut servers.command(&["--finish", "--no-compare"])?, true, &[])?;
    servers.ensure_imported(&schemas, &["shop"], &report)?;
    servers.ensure_written("shop", writer)
}

/// Runs the import, which must recreate exactly these tables.
fn carry_over(servers: &Servers<'_>, wanted: &str) -> Result<()> {
    let newest = servers.on_group("shop", "SELECT max(oid) FROM pg_class")?;
    let steps = expect(&mut servers.command(&[])?, true, &[])?;
    let query = format!(
        "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_class WHERE relkind = 'r' AND oid > {newest}"
    );
    let new = servers.on_group("shop", &query)?;
    ensure!(
        new == wanted,
        "it has recreated \"{new}\" instead of \"{wanted}\":\n{steps}"
    );
    Ok(())
}

fn ensure_stall_shown(servers: &Servers<'_>) -> Result<()> {
    let Servers { user, member, .. } = *servers;
    let findings = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name ~ '^import' AND found ~ 'retains [0-9.]+ MB'";
    user.wait_for_value(&user.superuser(member, "shop")?, findings, "1")?;
    user.wait_for(member, &["status"], "its subscription does not run")?;
    let port = user.port(member)? + 1002;
    wait::until("the metrics show the import", TIMEOUT, || {
        let metrics = http::send(port, b"GET /metrics HTTP/1.1\r\nHost: node\r\n\r\n")?.body;
        let is_stopped = metrics
            .lines()
            .any(|line| line.starts_with("pg_ha_import_running{") && line.ends_with(" 0"));
        Ok(Probe::when(
            is_stopped && metrics.contains("pg_ha_import_retained_bytes{"),
            metrics,
        ))
    })?;
    let found = [
        "The copy is out of date",
        "TABLE public.orders",
        "does not advance",
    ];
    expect(&mut servers.command(&["--status"])?, false, &found).map(drop)
}
