//! Failure story: under some options of pg_dump and pg_restore, private rows reach another group, or another group loses
//! its own.
//!
//! Each round dumps new schemas from another database of n1's server, and restores them into the cluster's database.

use std::fmt::Write as _;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use testkit::command;

use super::support::{as_owner, finish, one_region};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "residency_dump_options",
    "under some options of pg_dump and pg_restore, private rows are sent, or those of another group are lost",
    seeded,
)
.weight(2)
.full_only()];

const SOURCE: &str = "source";

/// A table with each kind of rule; `#` is the round. A dump has the rows of schema `a#` before those of schema `ha`.
const TABLES: &str = "CREATE SCHEMA a#; CREATE SCHEMA own#; SELECT ha.schema_set_residency('own#', 'local');
    CREATE TABLE a#.people (id int PRIMARY KEY, mark text); CREATE UNLOGGED TABLE a#.cache (id int, mark text);
    CREATE TABLE a#.accounts (id serial PRIMARY KEY, mark text UNIQUE);
    CREATE TABLE a#.orders (id int PRIMARY KEY REFERENCES a#.accounts, n int);
    CREATE TABLE a#.filtered (id int NOT NULL, mark text PRIMARY KEY); CREATE UNIQUE INDEX by_id ON a#.filtered (id);
    ALTER TABLE a#.filtered REPLICA IDENTITY USING INDEX by_id;
    CREATE TABLE a#.parted (id int PRIMARY KEY, mark text) PARTITION BY RANGE (id);
    CREATE TABLE a#.parted_own PARTITION OF a#.parted FOR VALUES FROM (MINVALUE) TO (0);
    CREATE TABLE a#.parted_all PARTITION OF a#.parted FOR VALUES FROM (0) TO (MAXVALUE);
    CREATE TABLE a#.listed (id int PRIMARY KEY, mark text) PARTITION BY RANGE (id);
    CREATE TABLE a#.listed_low PARTITION OF a#.listed FOR VALUES FROM (MINVALUE) TO (0);
    CREATE TABLE a#.listed_high PARTITION OF a#.listed FOR VALUES FROM (0) TO (MAXVALUE);
    CREATE TABLE own#.notes (id int, mark text); CREATE TABLE own#.prices (id int PRIMARY KEY, mark text);
    SELECT ha.table_set_residency(t, 'local') FROM unnest('{a#.people,a#.cache,a#.parted}'::regclass[]) t;
    SELECT ha.table_set_residency(t, 'shared') FROM unnest('{a#.parted_all,own#.prices}'::regclass[]) t;
    SELECT ha.table_set_residency(t, 'shared', columns => '{id}') FROM unnest('{a#.accounts,a#.listed}'::regclass[]) t;
    SELECT ha.table_set_residency('a#.filtered', 'shared', 'id > 0'), ha.table_set_residency('a#.listed_high', 'shared', 'id < 9');
    INSERT INTO a#.people VALUES (-1, 'private-' || current_setting('port'));
    INSERT INTO a#.cache TABLE a#.people; INSERT INTO own#.notes TABLE a#.people; INSERT INTO own#.prices VALUES (1, 'open');
    INSERT INTO a#.filtered TABLE a#.people UNION TABLE own#.prices; INSERT INTO a#.parted TABLE a#.filtered;
    INSERT INTO a#.listed SELECT n, mark FROM a#.people, unnest('{-1,1}'::int[]) n;
    INSERT INTO a#.accounts (mark) SELECT mark FROM a#.people; INSERT INTO a#.orders VALUES (1, 1);
    CREATE MATERIALIZED VIEW a#.copied AS TABLE a#.people";

/// What only a superuser can set, for `orders` and for each table that may be left out.
const CONFIGURATION: &str = "SELECT ha.repset_create('set#'), ha.repset_add_table('default', 'a#.orders');
    SELECT ha.repset_add_table('set#', t), ha.table_set_conflict(t, 'insert_exists', 'keep_local')
      FROM unnest('{a#.orders,a#.people,a#.parted,own#.prices}'::regclass[]) t;
    SELECT ha.column_set_merge('a#.orders', 'n', 'max')";

/// The tables that hold private values, each with an id that makes a row of n2 private, or its column `mark`.
const PRIVATE: &[(&str, i32)] = &[
    ("a#.people", -2),
    ("a#.cache", -2),
    ("a#.accounts", -2),
    ("a#.filtered", -2),
    ("a#.parted_own", -2),
    ("a#.listed_low", -2),
    ("a#.listed_high", 2),
    ("own#.notes", -2),
];

const LABELS: &str = "SELECT string_agg(objname || ': ' || label, ', ' ORDER BY objname) FROM pg_seclabels
                       WHERE objname ~ '^(a|own)#([.]|$)'";

/// One dump, and the way in which it is restored.
struct Round {
    number: usize,
    format: &'static str,
    user: &'static str,
    dump: Vec<&'static str>,
    restore: Vec<&'static str>,
    /// The options of each run of pg_restore.
    steps: Vec<Vec<&'static str>>,
    /// The restore does not create the schemas.
    needs_schemas: bool,
    /// The labels of the source, if the restore must reproduce them.
    labels: Option<String>,
    keeps_configuration: bool,
}

fn seeded(stage: &Stage) -> Result<()> {
    let cluster = one_region(stage, 2, "SELECT")?;
    let eu = cluster.node(1)?;
    eu.on("postgres")
        .exec(&format!("CREATE DATABASE {SOURCE} OWNER owner"))?;
    eu.on(SOURCE).exec("CREATE EXTENSION pg_ha")?;
    let mut script = String::new();
    let count = stage.repetitions(6, 40);
    let mut failures = Vec::new();
    let outcome = rounds(stage, &cluster, count, &mut script, &mut failures).and_then(|()| finish(&cluster));
    failures.extend(outcome.err().map(|error| format!("{error:#}")));
    ensure_rows!(failures.is_empty(), "{}\nafter:\n{script}", failures.join("\n"));
    stage.measured(format!(
        "{count} dumps into a dormant cluster, and {count} into a running one"
    ));
    Ok(())
}

fn rounds(
    stage: &Stage,
    cluster: &Cluster,
    count: usize,
    script: &mut String,
    failures: &mut Vec<String>,
) -> Result<()> {
    let mut note = |number: usize, outcome: Result<()>| {
        failures.extend(outcome.err().map(|error| format!("round {number}: {error:#}")));
    };
    let mut dormant = Vec::new();
    for number in 0..count {
        let round = Round::begin(stage, cluster, number, script)?;
        note(number, round.restore(cluster, script));
        dormant.push(round);
    }
    note(
        count,
        cluster.node(1)?.expect("SELECT ha.cluster_state()", "dormant"),
    );
    join(cluster, 2, 1)?;
    for round in &dormant {
        note(round.number, round.check(cluster));
    }
    for number in count..2 * count {
        let round = Round::begin(stage, cluster, number, script)?;
        note(number, round.restore(cluster, script));
        cluster.sync_all()?;
        note(number, round.check(cluster));
        note(number, round.replace(stage, cluster, script));
    }
    Ok(())
}

/// One of the choices, as a list of words.
fn choose(stage: &Stage, choices: &[&'static str]) -> Vec<&'static str> {
    stage
        .pick(choices)
        .map_or_else(Vec::new, |words| words.split_whitespace().collect())
}

impl Round {
    fn choose(stage: &Stage, number: usize) -> Round {
        let format = *stage
            .pick(&["plain", "custom", "directory", "tar"])
            .unwrap_or(&"plain");
        let user = *stage.pick(&["postgres", "owner"]).unwrap_or(&"owner");
        let mut dump = choose(
            stage,
            &["", "", "--inserts", "--column-inserts", "--rows-per-insert=5"],
        );
        dump.extend(choose(stage, &["", "", "--load-via-partition-root"]));
        dump.extend(choose(
            stage,
            &[
                "",
                "--no-owner",
                "--quote-all-identifiers",
                "--enable-row-security",
            ],
        ));
        let (mut restore, mut steps) = (Vec::new(), vec![Vec::new()]);
        let mut omits = false;
        match stage.random(0..6) {
            0 => {
                omits = true;
                dump.extend(choose(
                    stage,
                    &["-T a#.people", "-T a#.parted", "-T a#.listed", "-N own#"],
                ));
            }
            1 => dump.extend(choose(stage, &["-n a#", "-n own#", "-N a#"])),
            2 => dump.extend(choose(
                stage,
                &[
                    "-t *#.*",
                    "-t own#.notes -t a#.*_*",
                    "-t a#.accounts -t a#.filtered",
                ],
            )),
            3 if format != "plain" => {
                restore = choose(
                    stage,
                    &[
                        "-n a#",
                        "-n own#",
                        "-t notes -t accounts -t parted_own -t listed_high",
                    ],
                );
            }
            _ => {}
        }
        let has = |options: &[&str], words: &[&str]| options.iter().any(|it| words.contains(it));
        let needs_schemas = has(&dump, &["-t"]) || !restore.is_empty();
        let is_whole = !needs_schemas && !has(&dump, &["-T", "-n", "-N"]);
        let keeps_configuration =
            user == "postgres" && (is_whole || omits && !has(&dump, &["--rows-per-insert=5"]));
        if format != "plain" {
            restore.extend(choose(
                stage,
                &["", "--enable-row-security", "--no-owner", "--no-acl"],
            ));
            if format != "tar" {
                restore.extend(choose(stage, &["", "--jobs=3"]));
            }
            steps = match stage.random(0..4) {
                0 => ["--section=pre-data", "--section=data", "--section=post-data"]
                    .map(|it| vec![it])
                    .into(),
                1 if user == "postgres" => {
                    vec![vec!["--schema-only"], vec!["--data-only", "--disable-triggers"]]
                }
                _ => steps,
            };
        }
        Round {
            number,
            format,
            user,
            dump,
            restore,
            steps,
            needs_schemas,
            labels: is_whole.then(String::new),
            keeps_configuration,
        }
    }

    fn numbered(&self, text: &str) -> String {
        text.replace('#', &self.number.to_string())
    }

    fn file(&self, node: &Node) -> PathBuf {
        node.directory.join(self.numbered("dump#"))
    }

    /// Creates the tables, and dumps them.
    fn begin(stage: &Stage, cluster: &Cluster, number: usize, script: &mut String) -> Result<Round> {
        let mut round = Round::choose(stage, number);
        let eu = cluster.node(1)?;
        let source = eu.on(SOURCE);
        source.exec(&as_owner(&round.numbered(TABLES)))?;
        source.exec(&round.numbered(CONFIGURATION))?;
        if round.labels.is_some() {
            round.labels = Some(source.text(&round.numbered(LABELS))?);
        }
        writeln!(
            script,
            "{number}: as {}, pg_dump -F {} {}",
            round.user,
            round.format,
            round.dump.join(" ")
        )?;
        round.dump(eu, &[])?;
        if round.format == "plain" {
            round.dump(eu, &["--clean"])?;
        }
        source.exec(&round.numbered("SET LOCAL ha.drop_private_data = on; DROP SCHEMA a#, own# CASCADE; SELECT ha.repset_drop('set#')"))?;
        Ok(round)
    }

    /// Restores the dump on n1. A superuser's restore of a whole dump has no errors.
    fn restore(&self, cluster: &Cluster, script: &mut String) -> Result<()> {
        if self.needs_schemas {
            let schemas = as_owner(&self.numbered("CREATE SCHEMA a#; CREATE SCHEMA own#"));
            cluster.node(1)?.exec(&schemas)?;
        }
        let mut errors = String::new();
        for step in &self.steps {
            errors += &self.load(cluster, step, script)?;
        }
        let may_fail = self.labels.is_none() || self.user != "postgres";
        ensure!(errors.is_empty() || may_fail, "the restore has failed: {errors}");
        Ok(())
    }

    fn dump(&self, node: &Node, more: &[&str]) -> Result<()> {
        let mut dump = node.client("pg_dump");
        dump.args(["-U", self.user, "--no-sync", "-F", self.format, "-f"]);
        dump.arg(self.file(node).with_extension(more.concat()));
        dump.args(self.dump.iter().map(|word| self.numbered(word)));
        command::run(dump.args(more).arg(SOURCE)).map(drop)
    }

    /// Returns the errors. Many options cause some, also on a plain server.
    fn load(&self, cluster: &Cluster, more: &[&str], script: &mut String) -> Result<String> {
        let eu = cluster.node(1)?;
        let is_plain = self.format == "plain";
        let mut load = eu.client(if is_plain { "psql" } else { "pg_restore" });
        load.args(["-U", self.user, "-d", &cluster.database]);
        if is_plain {
            load.args(["-X", "-f"])
                .arg(self.file(eu).with_extension(more.concat()));
        } else {
            load.args(self.restore.iter().chain(more).map(|word| self.numbered(word)))
                .arg(self.file(eu));
        }
        let output = load.output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        let errors = Vec::from_iter(
            said.lines()
                .filter(|line| line.to_lowercase().contains("error: ")),
        );
        writeln!(
            script,
            "   restore {} {}: {} errors",
            self.restore.join(" "),
            more.join(" "),
            errors.len()
        )?;
        Ok(errors.join("\n"))
    }

    /// The private tables that the restore has created.
    fn private_tables(&self, node: &Node) -> Result<Vec<(String, i32)>> {
        let mut tables = Vec::new();
        for (name, id) in PRIVATE {
            let name = self.numbered(name);
            if node.number(&format!("SELECT count(to_regclass('{name}'))"))? == 1 {
                tables.push((name, *id));
            }
        }
        Ok(tables)
    }

    /// No private value is on n2. What the options should restore is there.
    fn check(&self, cluster: &Cluster) -> Result<()> {
        let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
        cluster.sync_all()?;
        let tables = self.private_tables(eu)?;
        ensure!(!tables.is_empty(), "round {} has restored nothing", self.number);
        for (table, _) in &tables {
            us.expect(
                &format!("SELECT mark FROM {table} WHERE mark ~ 'private' AND mark <> mark()"),
                "(no rows)",
            )?;
        }
        if let Some(labels) = &self.labels {
            cluster.expect_all(&self.numbered(LABELS), labels)?;
            for (table, _) in &tables {
                eu.expect(&format!("SELECT count(*) FROM {table} WHERE mark = mark()"), "1")?;
            }
            let shared =
                "SELECT count(*) FROM a#.orders JOIN a#.accounts USING (id) JOIN a#.filtered USING (id)
                            JOIN a#.parted USING (id) JOIN a#.listed USING (id) JOIN own#.prices USING (id)";
            cluster.expect_all(&self.numbered(shared), "1")?;
        }
        if self.keeps_configuration {
            let query = "SELECT set_name = 'set#', rule, resolver FROM ha.replication_set_tables NATURAL JOIN ha.replication_sets
                           JOIN ha.column_merge_rules USING (relation) JOIN ha.conflict_resolvers USING (relation)
                          WHERE relation = 'a#.orders'::regclass AND set_id > 100";
            eu.expect(&self.numbered(query), "t | max | keep_local")?;
        }
        Ok(())
    }

    /// n2 writes private values, and keeps them through a restore with `--clean`.
    fn replace(mut self, stage: &Stage, cluster: &Cluster, script: &mut String) -> Result<()> {
        let us = cluster.node(2)?;
        let tables = self.private_tables(us)?;
        for (table, id) in &tables {
            us.exec(&format!("INSERT INTO {table} VALUES ({id}, mark())"))?;
        }
        let mut options = vec!["--clean"];
        if self.format != "plain" {
            options.extend(choose(stage, &["", "--if-exists", "--enable-row-security"]));
        }
        self.load(cluster, &options, script)?;
        (self.labels, self.keeps_configuration) = (None, false);
        self.check(cluster)?;
        for (table, _) in &tables {
            us.expect(&format!("SELECT count(*) FROM {table} WHERE mark = mark()"), "1")?;
        }
        Ok(())
    }
}
