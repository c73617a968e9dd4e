//! Failure story: a restored dump sends private rows, or destroys those of other groups.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use testkit::command;

use super::support::{finish, marks_stay, one_region, refuses, run, two_regions};
use crate::harness::cluster::Cluster;
use crate::harness::node::Stop;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "residency_dumps",
        "a dump without labels, an outdated one or one of 0.4.0 sends private rows",
        dumps,
    )
    .full_only(),
    Scenario::new(
        "residency_dump_group_down",
        "a restore cannot set a rule while a group is down, and goes on to send the private rows",
        group_down,
    )
    .full_only(),
    Scenario::new(
        "residency_dump_refused_clean",
        "a restore that cannot replace a private table has already dropped its keys, defaults and policies in all groups",
        refused_clean,
    )
    .full_only(),
    Scenario::new(
        "residency_dump_older_than_rules",
        "with one group, --clean replaces private tables by shared ones, and the next join sends their rows",
        older_than_rules,
    )
    .full_only(),
    Scenario::new(
        "residency_restore",
        "a restore in one step loses rules, sends private rows, or destroys those of other groups",
        restore,
    ),
];

/// A dump has the rows of schema `crm` before those of schema `ha`.
const SCHEMA: &str = "CREATE SCHEMA crm; SELECT ha.schema_set_residency('crm', 'local');
    CREATE TABLE crm.notes (email text); CREATE TABLE users (email text);
    CREATE TABLE accounts (id int PRIMARY KEY, email text);
    CREATE TABLE parted (id int REFERENCES accounts, email text) PARTITION BY LIST (id); CREATE TABLE part PARTITION OF parted DEFAULT;
    SELECT ha.table_set_residency('users', 'local'), ha.table_set_residency('parted', 'local'),
           ha.table_set_residency('accounts', 'shared', columns => '{id}');
    INSERT INTO users VALUES ('private-' || current_setting('port')); INSERT INTO crm.notes TABLE users;
    INSERT INTO accounts SELECT 1, email FROM users; INSERT INTO parted TABLE accounts";

const RULES: &str = "SELECT objname, label FROM pg_seclabels ORDER BY 1";

const WANTED: &str = "accounts | shared columns [\"id\"]\ncrm | local\ncrm.notes | inherited local\n\
                      part | inherited local\nparted | local\nusers | local";

const DROP_ALL: &str = "SET LOCAL ha.drop_private_data = on;
    DROP SCHEMA crm CASCADE; DROP TABLE users, parted, accounts; DROP FUNCTION mark";

/// An archive in n1's directory.
struct Archive<'a> {
    cluster: &'a Cluster,
    file: PathBuf,
}

impl<'a> Archive<'a> {
    fn of(cluster: &'a Cluster, database: &str, options: &[&str]) -> Result<Self> {
        let node = cluster.node(1)?;
        let file = node
            .directory
            .join(format!("{database}{}.dump", options.concat()));
        command::run(
            node.client("pg_dump")
                .args(options)
                .args(["-Fc", "-f"])
                .arg(&file)
                .arg(database),
        )?;
        Ok(Archive { cluster, file })
    }

    /// Restores it on n1. It must fail with these errors, or succeed if there are none.
    fn restore(&self, options: &str, errors: &[&str]) -> Result<()> {
        let mut restore = self.cluster.node(1)?.client("pg_restore");
        restore
            .args(["-d", &self.cluster.database])
            .args(options.split_whitespace());
        let output = restore.arg(&self.file).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() == errors.is_empty() && errors.iter().all(|error| said.contains(error)),
            "pg_restore {options}: {said}"
        );
        Ok(())
    }
}

/// n1 has all rows and the rules of [`SCHEMA`], and n2 the shared column.
fn is_restored(cluster: &Cluster) -> Result<()> {
    cluster.sync_all()?;
    cluster.node(1)?.expect(
        "SELECT email = 'private-' || current_setting('port')
           FROM users NATURAL JOIN crm.notes NATURAL JOIN accounts NATURAL JOIN parted",
        "t",
    )?;
    let us = cluster.node(2)?;
    us.expect("SELECT id, email IS NULL FROM accounts", "1 | t")?;
    us.expect(
        "TABLE users UNION TABLE crm.notes UNION SELECT email FROM parted",
        "(no rows)",
    )?;
    cluster.node(1)?.expect(RULES, WANTED)?;
    us.expect(RULES, WANTED)
}

fn restore(stage: &Stage) -> Result<()> {
    let cluster = one_region(stage, 2, SCHEMA)?;
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    eu.exec(
        "CREATE TABLE omitted (id serial PRIMARY KEY, n int); CREATE TABLE counted (LIKE omitted, PRIMARY KEY (id));
         CREATE SEQUENCE numbers; SELECT ha.table_set_residency('omitted', 'local'), ha.repset_create('more');
         SELECT ha.repset_add_seq('more', s) FROM unnest('{omitted_id_seq,numbers}'::regclass[]) s;
         SELECT ha.repset_add_table('more', t), ha.column_set_merge(t, 'n', 'max'),
                ha.table_set_conflict(t, 'insert_exists', 'keep_local') FROM unnest('{omitted,counted}'::regclass[]) t",
    )?;
    let partial = Archive::of(&cluster, &cluster.database, &["--exclude-table=omitted*"])?;
    let drop_all = format!(
        "{DROP_ALL}; DROP TABLE IF EXISTS omitted, counted; DROP SEQUENCE numbers; SELECT ha.repset_drop('more', true)"
    );
    let keeps_configuration = || {
        eu.expect(
            "SELECT t.relation, s.relation, m.relation, r.relation
               FROM ha.replication_set_tables t JOIN ha.replication_set_sequences s USING (set_id),
                    ha.column_merge_rules m, ha.conflict_resolvers r WHERE set_id > 100",
            "counted | numbers | counted | counted",
        )
    };
    eu.exec(&drop_all)?;
    partial.restore("", &[])?;
    keeps_configuration()?;
    join(&cluster, 2, 1)?;
    is_restored(&cluster)?;

    let inserts = Archive::of(&cluster, &cluster.database, &["--inserts", "--exclude-schema=ha"])?;
    for archive in [&inserts, &partial] {
        eu.exec(&drop_all)?;
        archive.restore("", &[])?;
        is_restored(&cluster)?;
    }
    keeps_configuration()?;

    run(&cluster, 2, "INSERT INTO users VALUES (mark())")?;
    for archive in [&partial, &inserts] {
        archive.restore(
            "--clean --enable-row-security -t users",
            &["cannot replace private table"],
        )?;
    }
    cluster.sync_all()?;
    cluster.expect_all("SELECT email = mark() FROM users", "t")?;
    let script = "SET LOCAL check_function_bodies = off; DROP TABLE users";
    refuses(us, script, "55000", "ha.drop_private_data")?;
    finish(&cluster)
}

fn dumps(stage: &Stage) -> Result<()> {
    let cluster = two_regions(stage, 2, SCHEMA)?;
    let eu = cluster.node(1)?;
    run(
        &cluster,
        2,
        "CREATE TABLE kept AS SELECT 1; SELECT ha.table_set_residency('kept', 'shared')",
    )?;
    let archive = Archive::of(&cluster, &cluster.database, &[])?;
    let inserts = Archive::of(&cluster, &cluster.database, &["--inserts"])?;

    // A script with the settings of a dump cannot break the rule of a table that is in use.
    let script = "SET check_function_bodies = off; SET row_security = off; ALTER TABLE accounts ALTER email SET NOT NULL";
    refuses(eu, script, "42P10", "without its private columns")?;

    // The table has become private since the dump.
    run(&cluster, 2, "SELECT ha.table_set_residency('kept', 'local')")?;
    archive.restore("-t kept -t residency_rules", &["already exists"])?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT ha.residency_of('kept')", "local")?;
    run(
        &cluster,
        2,
        "SET LOCAL ha.drop_private_data = on; DROP TABLE kept",
    )?;

    for archive in [&archive, &inserts] {
        run(
            &cluster,
            2,
            "SET LOCAL ha.drop_private_data = on; DROP TABLE users",
        )?;
        archive.restore(
            "--role owner --no-security-labels -t users",
            &["users without a residency rule"],
        )?;
        run(&cluster, 1, "SELECT ha.table_set_residency('users', 'local')")?;
        archive.restore("--role owner --data-only -t users", &[])?;
        eu.expect("SELECT email = mark() FROM users", "t")?;
    }

    // In one transaction, other groups cannot check shared rows that refer to a table with private data.
    let whole = Archive::of(&cluster, &cluster.database, &["--no-owner"])?;
    run(
        &cluster,
        1,
        "CREATE TABLE orders (id int REFERENCES accounts); INSERT INTO orders VALUES (1)",
    )?;
    let referring = Archive::of(&cluster, &cluster.database, &["--no-acl"])?;
    eu.exec(&format!(
        "SET LOCAL ha.drop_private_data = on; DROP TABLE orders; {DROP_ALL}"
    ))?;
    referring.restore("--single-transaction", &["a constraint on private rows"])?;
    whole.restore("--single-transaction", &[])?;
    is_restored(&cluster)?;

    // The steps of the manual, for a dump of 0.4.0, which has the same rows and no labels.
    eu.on("postgres").exec("CREATE DATABASE old")?;
    eu.on("old").exec(&format!("CREATE EXTENSION pg_ha; {SCHEMA}"))?;
    eu.on("old").exec(
        "CREATE TABLE omitted (); SELECT ha.table_set_residency('omitted', 'local'); DELETE FROM pg_seclabel",
    )?;
    let old = Archive::of(&cluster, "old", &["--exclude-table=omitted"])?;
    eu.exec(DROP_ALL)?;
    let manual = include_str!("../../../../docs/guides/residency.md");
    for options in manual.lines().filter_map(|line| {
        line.strip_prefix("pg_restore -d shop ")?
            .strip_suffix(" old.dump")
    }) {
        old.restore(options, &[])?;
    }
    is_restored(&cluster)?;
    cluster
        .node(2)?
        .exec("INSERT INTO users VALUES ('private-' || current_setting('port'))")?;
    finish(&cluster)
}

/// A majority is enough to create a table, but a rule needs every group.
fn group_down(stage: &Stage) -> Result<()> {
    let cluster = two_regions(stage, 3, SCHEMA)?;
    join(&cluster, 3, 1)?;
    let (us, third) = (cluster.node(2)?, cluster.node(3)?);
    let archive = Archive::of(&cluster, &cluster.database, &[])?;
    run(
        &cluster,
        1,
        "SET LOCAL ha.drop_private_data = on; DROP TABLE users",
    )?;
    third.stop(Stop::Fast)?;
    archive.restore("-t users", &["Its rule could not be set"])?;
    archive.restore("--data-only -t users", &[])?;
    third.start()?;
    cluster.wait_replicating()?;
    us.eventually(
        "SELECT count(*) > 0 FROM ha.doctor() d WHERE NOT ok AND d::text ~ 'users is shared here, and local there'",
        "t",
    )?;
    run(&cluster, 1, "SELECT ha.table_set_residency('users', 'local')")?;
    for node in [us, third] {
        node.exec("INSERT INTO users VALUES ('private-' || current_setting('port'))")?;
    }
    finish(&cluster)
}

/// The parts of a table that `--clean` drops one by one.
const PARTS: &str = "CREATE TABLE members (id serial PRIMARY KEY, account int REFERENCES accounts, email text DEFAULT 'none');
    SELECT ha.table_set_residency('members', 'local'); CREATE INDEX ON members (email); CREATE INDEX ON parted (email);
    CREATE POLICY own ON members USING (id > 0); CREATE RULE quiet AS ON UPDATE TO members DO ALSO NOTHING;
    CREATE TRIGGER same BEFORE UPDATE ON members FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()";

fn refused_clean(stage: &Stage) -> Result<()> {
    let cluster = two_regions(stage, 2, &format!("{SCHEMA}; {PARTS}"))?;
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    let archive = Archive::of(&cluster, &cluster.database, &["--exclude-schema=ha"])?;
    run(
        &cluster,
        2,
        "INSERT INTO accounts VALUES (2, mark()); INSERT INTO members (account, email) VALUES (2, mark())",
    )?;
    // A part that was dropped and added again would have another OID. The restore does set the defaults again.
    let parts = "SELECT array_agg((classid::regclass, refobjsubid, CASE WHEN classid <> 'pg_attrdef'::regclass THEN objid END)
                                  ORDER BY classid, refobjid, refobjsubid, objid) FROM pg_depend
                  WHERE refobjid = ANY ('{members,accounts,parted,part}'::regclass[])";
    let before = [eu.text(parts)?, us.text(parts)?];
    for options in ["--exit-on-error", "--if-exists", "--jobs=2"] {
        archive.restore(
            &format!("--clean -n public {options}"),
            &["cannot replace private table"],
        )?;
        cluster.sync_all()?;
        eu.expect(parts, &before[0])?;
        us.expect(parts, &before[1])?;
    }
    us.expect("SELECT id FROM accounts WHERE email = mark()", "2")?;
    us.expect("SELECT account FROM members WHERE email = mark()", "2")?;
    // Migrations turn off this setting too.
    run(
        &cluster,
        1,
        "SET check_function_bodies = off; DROP POLICY own ON members",
    )?;
    cluster.expect_all("TABLE pg_policy", "(no rows)")?;
    marks_stay(&cluster)
}

fn older_than_rules(stage: &Stage) -> Result<()> {
    let without_rules = SCHEMA.split(';').filter(|sql| !sql.contains("_set_residency"));
    let cluster = one_region(stage, 2, &Vec::from_iter(without_rules).join(";"))?;
    let eu = cluster.node(1)?;
    let old_tables = Archive::of(
        &cluster,
        &cluster.database,
        &["--table=crm.*", "--table=public.*"],
    )?;
    let old_schema = Archive::of(&cluster, &cluster.database, &["--schema=crm"])?;
    let old_database = Archive::of(&cluster, &cluster.database, &["--no-acl"])?;
    for rule in SCHEMA.split(';').filter(|sql| sql.contains("_set_residency")) {
        eu.exec(rule)?;
    }
    let current = Archive::of(&cluster, &cluster.database, &[])?;
    for (archive, options) in [
        (&old_tables, "--jobs=2"),
        (&old_schema, ""),
        (&current, "-N ha -n public -n crm"),
    ] {
        archive.restore(&format!("--clean {options}"), &[])?;
        eu.expect(RULES, WANTED)?;
    }

    // A whole dump replaces the extension too. This database has no node that would prevent it.
    eu.on("postgres").exec("CREATE DATABASE other")?;
    let other = eu.on("other");
    other.exec(&format!("CREATE EXTENSION pg_ha; {SCHEMA}"))?;
    let mut restore = eu.client("pg_restore");
    restore.args(["--clean", "--if-exists", "-d", "other"]);
    command::run(restore.arg(&old_database.file))?;
    other.expect(RULES, WANTED)?;

    join(&cluster, 2, 1)?;
    is_restored(&cluster)
}
