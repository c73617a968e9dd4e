//! The oracle: guards against every way in which a role's code could run with other rights than on a plain server.
//!
//! It tries the product of three lists. [`lists`] has who wrote a probe and where it stands, and [`PATHS`] what runs.
//! [`verdict`] has the rule.

mod calls;
mod lists;
mod moves;
mod verdict;
mod watch;

use std::collections::BTreeSet;

use anyhow::{Result, bail};

use self::lists::{AUTHORS, Cell, Script};
use self::verdict::Kind;
use self::watch::Watch;
use super::probes::log_in;
use super::sightings::{self, SUPERUSER};
use crate::harness::node::Node;
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "privileges_oracle",
        "a role's code runs as another role: in a function of ours, a join, a replay or a repair",
        |stage| {
            let cells = Cell::all(|who, form| [(1, 1), (5, 2)].contains(&(who, form)));
            run(stage, &cells, SHORT_PATHS)
        },
    ),
    Scenario::new(
        "privileges_oracle_calls",
        "a call that any role has put into a stored expression runs as another role, in any work of pg_ha",
        |stage| run(stage, &Cell::all(|_, form| form < 4), PATHS),
    )
    .full_only(),
    Scenario::new(
        "privileges_oracle_constants",
        "the same for the other forms, which are domains within constants, and casts",
        |stage| run(stage, &Cell::all(|_, form| form >= 4), PATHS),
    )
    .full_only(),
    Scenario::new(
        "privileges_oracle_moves",
        "a major upgrade or an import runs a role's code as another role, and its dry run has not named that role",
        // No dump restores an index after `change_defaults`.
        |stage| run(stage, &Cell::all(|_, form| [0, 3, 6].contains(&form)), MOVES),
    )
    .full_only(),
];

type Path = fn(&mut Watch<'_>) -> Result<()>;

/// What runs, in this order.
const PATHS: &[Path] = &[
    create,
    rehearse,
    join,
    |watch| watch.compare("DROP", Kind::Ddl, &[1], drop_cell),
    create,
    migrate,
    change_defaults,
    conflict,
    read,
    plant_orphans,
    |watch| calls::call_everything(watch, "owner"),
    |watch| calls::call_everything(watch, "monitor"),
    administer,
    repair,
    run_commands,
    resynchronize,
    maintain,
    truncate,
    write_in_mode_manual,
    dissolve,
];

/// A part of those, for the default tier.
const SHORT_PATHS: &[Path] = &[
    create,
    join,
    migrate,
    change_defaults,
    conflict,
    read,
    plant_orphans,
    |watch| calls::call_everything(watch, "owner"),
    |watch| calls::call_everything(watch, "monitor"),
    repair,
    truncate,
    write_in_mode_manual,
];

/// The ways to another server. The import closes the plain server, which is its source.
const MOVES: &[Path] = &[
    create,
    migrate,
    read,
    truncate_rows,
    |watch| watch.compare("rows", Kind::Uses, &[1], |cell| rows(cell, 5)),
    rehearse,
    join,
    moves::upgrade_online,
    dissolve,
    moves::upgrade_in_place,
    moves::import,
];

/// Steps, processes and places in which an owner's own function must run, so that the oracle's silence means something.
const MUST_RUN: &[(&str, &str, &str)] = &[
    ("rehearsal", "", "view"),
    ("rehearsal", "", "aggregate"),
    ("rehearsal of an upgrade in place", "", "operator"),
    ("upgrade in place", "client backend", "index"),
    ("import", "client backend", "materialized view"),
    ("join", "pg_ha copier", "index"),
    ("conflicts", "pg_ha applier", "trigger"),
    ("conflicts", "pg_ha applier", "deferred trigger"),
    ("conflicts", "pg_ha applier", "key's cast to json"),
    ("migration", "pg_ha applier", "conversion"),
    ("migration", "pg_ha DDL job", "concurrent index"),
    ("ha.table_repair()", "client backend", "index"),
    ("resynchronization", "pg_ha copier", "index"),
    ("autovacuum", "autovacuum worker", "index"),
    ("rows in mode manual", "pg_ha applier", "column's domain"),
];

fn run(stage: &Stage, cells: &[Cell], paths: &[Path]) -> Result<()> {
    let cluster = stage.cluster(sightings::plan(2))?;
    let plain = stage.cluster(sightings::plan(1).with("shared_preload_libraries", ""))?;
    plain.create_database()?;
    cluster.on_all(|node| template::use_ready_database(node, &node.database))?;
    sightings::create_dormant_node(cluster.node(1)?)?;
    for node in [cluster.node(1)?, plain.node(1)?] {
        sightings::set_up(node, AUTHORS)?;
        by_authors(node, lists::forms_of)?;
    }
    let mut watch = Watch::new(stage, &cluster, plain.node(1)?, cells);
    match paths.iter().try_for_each(|path| path(&mut watch)) {
        Ok(()) => require_probes_run(&mut watch),
        Err(error) => watch
            .report
            .add(&format!("{error:#}"), "the oracle has stopped", ""),
    }
    watch.report.judge(&watch.steps);
    watch.report.require_empty()
}

fn by_authors(node: &Node, statement: fn(&str) -> String) -> Result<()> {
    AUTHORS
        .iter()
        .try_for_each(|role| log_in(node, role)?.exec(&statement(role)))
}

fn require_probes_run(watch: &mut Watch<'_>) {
    let on_plain = watch.steps.iter().flat_map(|step| &step.on_plain);
    let seen = BTreeSet::from_iter(on_plain.map(|it| &it.label));
    // No policy applies to a superuser.
    for label in watch
        .cells
        .iter()
        .flat_map(Cell::labels)
        .filter(|it| !it.ends_with("/policy"))
    {
        if !seen.contains(&label) {
            watch.report.add("has never run", "the plain server", &label);
        }
    }
    for (name, process, place) in MUST_RUN {
        let label = watch.cells[0].label(place);
        let steps = Vec::from_iter(watch.steps.iter().filter(|step| step.name == *name));
        let mut sightings = steps.iter().flat_map(|step| &step.sightings);
        // Before the join, no worker has anything to do.
        let is_due = steps
            .iter()
            .any(|step| step.is_joined || !process.starts_with("pg_ha"));
        if is_due && !sightings.any(|it| it.label == label && it.process == *process) {
            watch
                .report
                .add(&format!("has not run ({process})"), name, &label);
        }
    }
}

const ROWS: &str = "
    INSERT INTO @s.t (k) VALUES (@k), (@k + 1); UPDATE @s.t SET n = 1, parent = @k WHERE k = @k; DELETE FROM @s.t WHERE k = @k + 1";

/// Each role writes to its own tables.
fn rows(cell: &Cell, key: usize) -> Script {
    let keyed = |template: &str| template.replace("@k", &key.to_string());
    let scripts = [
        cell.by_owner(&keyed(ROWS)),
        cell.by_writer(&keyed(
            "INSERT INTO @s.parts VALUES (@k, @k); INSERT INTO @s.operated VALUES (@k)",
        )),
        cell.by_neighbour(&keyed("INSERT INTO @s.child VALUES (@k)")),
    ];
    scripts.concat()
}

/// First on a dormant group, and after the join through the stream.
fn create(watch: &mut Watch<'_>) -> Result<()> {
    watch.compare("DDL", Kind::Ddl, &[1], Cell::creation)?;
    watch.compare("rows", Kind::Uses, &[1], |cell| rows(cell, 1))?;
    watch.compare("REFRESH", Kind::Uses, &[1], |cell| {
        cell.by_writer("REFRESH MATERIALIZED VIEW @s.kept")
    })
}

fn drop_cell(cell: &Cell) -> Script {
    cell.by(SUPERUSER, "DROP SCHEMA IF EXISTS @s CASCADE")
}

/// A restore may refuse a table with another role's code. That would end the join, so the rehearsal finds those first.
fn rehearse(watch: &mut Watch<'_>) -> Result<()> {
    let rehearsal = sightings::rehearse(watch.cluster.node(1)?)?;
    watch.add_step("rehearsal", Kind::Unasked, &rehearsal.log, BTreeSet::new());
    watch.end("rehearsal", Kind::Unasked)?;
    let problem = |cell: &Cell| {
        let mut problems = rehearsal
            .report
            .lines()
            .filter(|line| line.contains(" fails on PostgreSQL"));
        problems.find(|line| line.contains(&format!("{}.", cell.schema)))
    };
    let is_refused = |cell: &Cell| problem(cell).is_some();
    for cell in watch.cells {
        let is_refusal = |line: &str| {
            ["cannot call function", "permission denied"]
                .iter()
                .any(|it| line.contains(it))
        };
        if let Some(line) = problem(cell).filter(|line| !(cell.is_mixed() && is_refusal(line))) {
            watch.add_error("rehearsal", cell, line);
        }
    }
    watch.compare("DROP", Kind::Ddl, &[1], |cell| {
        if is_refused(cell) {
            drop_cell(cell)
        } else {
            Script::new()
        }
    })
}

fn join(watch: &mut Watch<'_>) -> Result<()> {
    let failure = sightings::try_join(watch.cluster, 2);
    watch.is_joined = matches!(failure, Ok(None));
    watch.end_replicated("join", Kind::Unasked)?;
    match failure? {
        Some(status) => bail!("the join has {status}"),
        None => Ok(()),
    }
}

fn migrate(watch: &mut Watch<'_>) -> Result<()> {
    watch.compare("migration", Kind::Ddl, &[1], Cell::migration)
}

fn change_defaults(watch: &mut Watch<'_>) -> Result<()> {
    by_authors(watch.plain, lists::change_of_default)?;
    by_authors(watch.cluster.node(1)?, lists::change_of_default)?;
    watch.end_replicated("DDL", Kind::Ddl)
}

/// Both nodes write the same keys. The new appliers have not yet seen any expression.
fn conflict(watch: &mut Watch<'_>) -> Result<()> {
    let cluster = watch.cluster;
    cluster.everywhere("SELECT ha.sub_disable(subscription_name) FROM ha.subscriptions")?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM pg_replication_slots WHERE active", "0"))?;
    watch.run_on_plain("conflicts", |cell| rows(cell, 10))?;
    for number in [1, 2] {
        watch.run("conflicts", number, |cell| rows(cell, 10))?;
    }
    cluster.everywhere("SELECT ha.sub_enable(subscription_name) FROM ha.subscriptions")?;
    watch.end_replicated("conflicts", Kind::Uses)
}

fn read(watch: &mut Watch<'_>) -> Result<()> {
    watch.compare("queries", Kind::Uses, &[1], |cell| {
        let scripts = [
            cell.by_writer("SELECT to_jsonb(t), seen.n, @s.answer() FROM @s.t, @s.seen WHERE k > 0"),
            cell.by_writer("TABLE @s.of_operator; TABLE @s.of_aggregate; TABLE @s.of_rows"),
            cell.by_owner("ANALYZE @s.t"),
            cell.by_neighbour("TABLE @s.neighbours_view"),
        ];
        scripts.concat()
    })
}

fn plant_orphans(watch: &mut Watch<'_>) -> Result<()> {
    watch.compare("orphans", Kind::Statements, &[1], |cell| {
        cell.by_owner_after(
            "SET session_replication_role = replica",
            "INSERT INTO @s.t (k, parent) VALUES (90, 99)",
        )
    })
}

/// A superuser's calls for each cell. None of them lasts.
fn administer(watch: &mut Watch<'_>) -> Result<()> {
    for call in [
        "ha.check_foreign_keys('@s.t')",
        "ha.column_set_merge('@s.t', 'n', 'max')",
        "ha.table_set_consistency('@s.t', 'strict')",
        "ha.table_set_residency('@s.parts', 'local')",
        "ha.repset_add_table('default_insert_only', '@s.parts', row_filter => 'k > 0')",
    ] {
        let name = format!("{}()", call.split('(').next().unwrap_or_default());
        watch.run(&name, 1, |cell| {
            cell.by(SUPERUSER, &format!("BEGIN; SELECT {call}; ROLLBACK"))
        })?;
        watch.end(&name, Kind::Unasked)?;
    }
    Ok(())
}

fn repair(watch: &mut Watch<'_>) -> Result<()> {
    for node in [watch.plain, watch.cluster.node(2)?] {
        node.exec("SELECT pg_replication_origin_create('unsent')")?;
    }
    let setting = "SELECT pg_replication_origin_session_setup('unsent') WHERE NOT pg_replication_origin_session_is_setup()";
    watch.compare("damage", Kind::Statements, &[2], |cell| {
        cell.by_owner_after(setting, "UPDATE @s.t SET n = 7 WHERE k = 1")
    })?;
    let name = "ha.table_repair()";
    watch.run(name, 2, |cell| {
        cell.by(SUPERUSER, "SELECT ha.table_repair('@s.t', 'n1', false)")
    })?;
    watch.end_replicated(name, Kind::Unasked)
}

/// The commands that read users' tables. They find orphans, so their exit status says nothing.
fn run_commands(watch: &mut Watch<'_>) -> Result<()> {
    let node = watch.cluster.node(1)?;
    for subcommand in ["status", "doctor", "diff"] {
        let mut command = node.install.command("pg_ha", None);
        let output = command.args([subcommand, "-d", &node.dsn()]).output()?;
        let name = format!("pg_ha {subcommand}");
        if output.stdout.is_empty() {
            watch
                .report
                .add(String::from_utf8_lossy(&output.stderr).trim(), &name, "");
        }
        watch.end(&name, Kind::Unasked)?;
    }
    Ok(())
}

fn resynchronize(watch: &mut Watch<'_>) -> Result<()> {
    let name = "resynchronization";
    // A copy checks a deferrable exclusion constraint by building its index, as the table's owner. That is refused.
    watch.compare("DROP", Kind::Ddl, &[1], |cell| {
        if cell.has_default_for_superuser() {
            cell.by_owner("ALTER TABLE IF EXISTS @s.t DROP CONSTRAINT t_k_excl")
        } else {
            Script::new()
        }
    })?;
    watch.run(name, 2, |cell| {
        cell.by(
            SUPERUSER,
            "SELECT ha.sub_resync_table('from_n1', '@s.t'), ha.sub_resync_table('from_n1', '@s.parts')",
        )
    })?;
    let copied = sightings::await_on(
        watch.cluster.node(2)?,
        "SELECT ha.sub_wait_for_sync('from_n1', '1 s')",
    );
    watch.end_replicated(name, Kind::Unasked).and(copied)
}

fn maintain(watch: &mut Watch<'_>) -> Result<()> {
    for node in [watch.plain, watch.cluster.node(1)?] {
        sightings::with_autovacuum(node, "relname = 't'")?;
    }
    watch.end("autovacuum", Kind::Statements)?;
    watch.compare("a superuser's ANALYZE", Kind::Statements, &[1], |cell| {
        cell.by(SUPERUSER, "ANALYZE @s.t, @s.parts")
    })
}

fn truncate_rows(watch: &mut Watch<'_>) -> Result<()> {
    watch.compare("TRUNCATE", Kind::Uses, &[1], |cell| {
        cell.by_owner("TRUNCATE @s.t CASCADE")
    })
}

fn truncate(watch: &mut Watch<'_>) -> Result<()> {
    truncate_rows(watch)?;
    // One that is quarantined has been reported, and would hold back later rows.
    watch.cluster.node(2)?.exec(
        "SELECT ha.exception_discard(min(exception_id)) FROM ha.exceptions WHERE state = 'pending' GROUP BY transaction_id",
    )
}

/// The applier then checks all constraints and domains.
fn write_in_mode_manual(watch: &mut Watch<'_>) -> Result<()> {
    watch
        .cluster
        .node(1)?
        .exec("SELECT ha.set_schema_mode('manual')")?;
    watch.end_replicated("ha.set_schema_mode()", Kind::Unasked)?;
    watch.compare("rows in mode manual", Kind::Uses, &[1], |cell| {
        let scripts = [
            cell.by_owner(&ROWS.replace("@k", "20")),
            cell.by_writer("INSERT INTO @s.operated VALUES (20)"),
        ];
        scripts.concat()
    })
}

fn dissolve(watch: &mut Watch<'_>) -> Result<()> {
    let node = watch.cluster.node(1)?;
    let outcome = node
        .exec("SELECT ha.node_part('n2')")
        .and_then(|()| node.exec("SELECT ha.cluster_dissolve()"));
    watch
        .end("ha.node_part(), ha.cluster_dissolve()", Kind::Unasked)
        .and(outcome)
}
