//! Failure story: the import works for an administrator called `admin` and a schema that stands still, and fails with the
//! roles of a real service, beside an application that deploys migrations. No real service takes part.

use std::fs;

use anyhow::{Result, ensure};

use super::super::operator::Operator;
use super::servers::{Servers, await_writes, expect};
use crate::runner::scenario::Stage;

/// A source in the shape of a managed service.
pub(super) struct Service {
    /// It ends in the application's database, as the role that creates the tables.
    script: &'static str,
    database: &'static str,
    administrator: &'static str,
    /// The application's role. If that is `None`, it uses the administrator's.
    application: Option<&'static str>,
    /// The role that runs its migrations.
    owner: &'static str,
    /// The one option that the dry run must advise, with its value.
    options: &'static [&'static str],
    /// What the dry run must say about the service's defaults, and the statements that follow its advice.
    lacks: &'static [&'static str],
    cure: &'static str,
}

const RENAME: [&str; 2] = ["--rename-role", "postgres=owner"];

pub(super) const RDS: Service = Service {
    script: include_str!("services/rds.sql"),
    database: "shop",
    administrator: "postgres",
    application: Some("app"),
    owner: "postgres",
    options: &RENAME,
    lacks: &[],
    cure: "",
};

pub(super) const CLOUD_SQL: Service = Service {
    script: include_str!("services/cloud_sql.sql"),
    owner: "app",
    options: &[],
    lacks: &[
        "may not replicate",
        "Grant it their owners' roles",
        "cloudsqlsuperuser: pg_replication_origin_advance",
    ],
    cure: "ALTER ROLE postgres REPLICATION; GRANT app TO postgres",
    ..RDS
};

pub(super) const AZURE: Service = Service {
    script: include_str!("services/azure.sql"),
    administrator: "pgadmin",
    owner: "pgadmin",
    options: &[],
    lacks: &[
        "may not replicate",
        "azure_pg_admin: pg_config, pg_hba_file_rules",
    ],
    cure: "ALTER ROLE pgadmin REPLICATION; GRANT app TO pgadmin",
    ..RDS
};

pub(super) const SUPABASE: Service = Service {
    script: include_str!("services/supabase.sql"),
    database: "postgres",
    application: None,
    ..RDS
};

pub(super) const HEROKU: Service = Service {
    script: include_str!("services/heroku.sql"),
    database: "d3f8n5c1j6t0pa",
    administrator: "u7k2m9qd4hs1vb",
    application: None,
    owner: "u7k2m9qd4hs1vb",
    options: &["--offline"],
    ..RDS
};

const SCHEMA: &str = "CREATE EXTENSION citext;
    CREATE TABLE customers (id serial PRIMARY KEY, email citext UNIQUE);
    CREATE TABLE orders (id bigserial PRIMARY KEY, customer int REFERENCES customers, total numeric CHECK (total >= 0));
    CREATE INDEX by_total ON orders (total);
    INSERT INTO customers (email) SELECT n || '@example.com' FROM generate_series(1, 100) n;
    INSERT INTO orders (customer, total) SELECT n % 100 + 1, n FROM generate_series(1, 1000) n;
    SELECT lo_from_bytea(70000, 'logo');
    GRANT SELECT ON LARGE OBJECT 70000 TO PUBLIC;";

const MIGRATION: &str =
    "ALTER TABLE customers ADD name text; UPDATE customers SET name = id; DROP INDEX by_total;
    CREATE TABLE invoices (id bigint PRIMARY KEY REFERENCES orders); INSERT INTO invoices VALUES (1);
    CREATE INDEX ON orders (customer); GRANT SELECT ON orders TO PUBLIC";

const WORK: &str = "INSERT INTO customers (email, name) VALUES ('new@example.com', 'new'); \
                    INSERT INTO orders (customer, total) VALUES (101, 1); INSERT INTO invoices VALUES (1001); \
                    SELECT count(*) FROM invoices JOIN orders USING (id) WHERE lo_get(70000) = 'logo'";

pub(super) fn run(stage: &Stage, service: &Service) -> Result<()> {
    let Service {
        database, options, ..
    } = *service;
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", &format!("{}{SCHEMA}", service.script))?;
    if options.contains(&"--offline") {
        servers.restart_source(&["wal_level = replica"])?;
    }
    servers.init(&[])?;
    let administrator = format!("user={} password='a long secret'", service.administrator);
    let role = service.application.unwrap_or(service.administrator);
    let password = service.application.map_or("a long secret", |_| "tea");
    let writer = servers.start_writer(&format!("user={role} password='{password}'"), database)?;
    let is_renamed = options == RENAME;
    let is_member = is_renamed && service.application.is_some();
    if is_member {
        servers.load(database, "REASSIGN OWNED BY app TO postgres")?;
    }
    let from = ["--from", &servers.on_source(&administrator, database)?];

    let advised = options.join(" ");
    let advised = [service.lacks, &[advised.as_str()]].concat();
    expect(servers.command(&from)?.arg("--dry-run"), false, &advised)?;
    servers.load("postgres", service.cure)?;
    if is_member {
        let trusting = ["--dry-run", "--trust-role", "postgres"];
        expect(
            servers.command(&from)?.args(trusting),
            false,
            &["would lose rights", "app: SELECT, INSERT"],
        )?;
    }
    let report = expect(servers.command(&from)?.args(options).arg("--dry-run"), true, &[])?;
    ensure!(
        !report.contains("schema differs"),
        "a difference is named that is none:\n{report}"
    );
    fs::write(user.home.join("passwords"), format!("{role}:{password}\n"))?;
    expect(
        servers
            .command(&from)?
            .args(options)
            .args(["--passwords", "passwords"]),
        true,
        &[],
    )?;

    let orders = "SELECT 'orders'::regclass::oid";
    let before = servers.on_group(database, orders)?;
    user.sql(
        &servers.provider(database)?,
        &format!("SET ROLE {}; {MIGRATION}", service.owner),
    )?;
    expect(&mut servers.command(&["--status"])?, false, &["out of date"])?;
    let steps = expect(&mut servers.command(&[])?, true, &[])?;
    ensure!(
        options.contains(&"--offline") || servers.on_group(database, orders)? == before,
        "a table was copied again, though its rows are not affected:\n{steps}"
    );
    await_writes(&writer)?;
    ensure!(
        writer.take_errors() == 0,
        "the application has got an error before the cut-over"
    );

    // The source's server does the oracle's renaming.
    let rename = |names: &str| servers.load("template1", if is_renamed { names } else { "" });
    rename("ALTER ROLE postgres RENAME TO owner")?;
    let schemas = servers.source_schemas(&[database])?;
    rename("ALTER ROLE owner RENAME TO postgres")?;
    if options.contains(&"--offline") {
        // Its role reaches no other database.
        expect(
            &mut servers.command(&["--finish"])?,
            false,
            &["--keep-source-open"],
        )?;
        expect(
            &mut servers.command(&["--finish", "--keep-source-open"])?,
            true,
            &[],
        )?;
    } else {
        servers.finish()?;
    }
    rename("SET default_transaction_read_only = off; ALTER ROLE postgres RENAME TO owner")?;
    servers.ensure_imported(&schemas, &[database], &report)?;
    servers.ensure_written(database, writer)?;

    let role = if is_renamed && role == "postgres" {
        "owner"
    } else {
        role
    };
    let login = format!(
        "{} user={role} password='{password}' dbname={database}",
        user.dsn(servers.member)?
    );
    let invoices = user.sql(&login, WORK)?;
    ensure_rows!(invoices == "2", "the application finds {invoices} invoices");
    Ok(())
}
