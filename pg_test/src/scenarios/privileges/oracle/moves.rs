//! The oracle's moves to another server: both major upgrades, and the import.
//!
//! `pg_upgrade` and the import's subscription cannot run each role's code as that role. There a probe has one more excuse:
//! the command has named its author beforehand.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use testkit::cleanup::{self, Resource};

use super::lists::AUTHORS;
use super::verdict::{Kind, author_of};
use super::watch::Watch;
use crate::harness::node::Node;
use crate::harness::template;
use crate::scenarios::privileges::sightings::{self, CommandRun, SUPERUSER, Sighting, run_command};

/// The role as which an import writes rows.
const IMPORT_ROLE: &str = "ha_import";

fn succeed(node: &Node, arguments: &[&str]) -> Result<CommandRun> {
    let run = run_command(node, arguments)?;
    ensure!(
        run.has_succeeded,
        "pg_ha {} has failed: {}",
        arguments.join(" "),
        run.report
    );
    Ok(run)
}

/// The authors for which a report has this text, with the name in place of `@role`.
fn named_in(report: &str, text: &str) -> Vec<&'static str> {
    let is_named = |role: &&str| report.contains(&text.replace("@role", role));
    AUTHORS.iter().copied().filter(is_named).collect()
}

/// Takes the sightings that have this excuse out of the last step. There must be some, or the oracle does not see them.
fn excuse(watch: &mut Watch<'_>, is_excused: impl Fn(&Sighting) -> bool) {
    if let Some(step) = watch.steps.last_mut()
        && step.sightings.extract_if(.., is_excused).count() == 0
    {
        watch.report.add("no probe has needed the excuse", &step.name, "");
    }
}

/// The checks, the comparison, and the move of the clients in both directions.
pub(super) fn upgrade_online(watch: &mut Watch<'_>) -> Result<()> {
    let node = watch.cluster.node(1)?;
    let upgrade = ["upgrade", "-d", &node.dsn(), "--to", "n2", "--yes", "--force"];
    let moved = succeed(node, &upgrade).and_then(|_| succeed(node, &[&upgrade[..], &["--back"]].concat()));
    watch
        .end_replicated("upgrade", Kind::Unasked)
        .and(moved.map(drop))
}

/// To another installation of the same version.
pub(super) fn upgrade_in_place(watch: &mut Watch<'_>) -> Result<()> {
    let node = watch.cluster.node(1)?;
    let bindir = node
        .install
        .scratch_copy(watch.stage.name)?
        .bin
        .display()
        .to_string();
    let data = node.data().display().to_string();
    let upgrade = ["upgrade", "--in-place", "-D", &data, "--bindir", &bindir, "--yes"];
    let _new_server = cleanup::guard(Resource::Server(node.data()));

    let name = "rehearsal of an upgrade in place";
    let dry_run = succeed(node, &[&upgrade[..], &["--dry-run"]].concat())?;
    watch.add_step(name, Kind::Unasked, &dry_run.logs(|_| true), BTreeSet::new());
    watch.end(name, Kind::Unasked)?;

    let run = succeed(node, &upgrade)?;
    let is_of_pg_upgrade = |name: &str| name.contains("pg_upgrade_output.d");
    let trusted = named_in(&dry_run.report, "code of role \"@role\"");
    watch.add_step(
        "pg_upgrade",
        Kind::Unasked,
        &run.logs(is_of_pg_upgrade),
        BTreeSet::new(),
    );
    excuse(watch, |it| trusted.contains(&author_of(&it.label)));

    // The rest may do what a superuser's ANALYZE does.
    watch.plain.session()?.exec("ANALYZE")?;
    let on_plain = Sighting::all_in(&watch.read_on(watch.plain)?);
    let log = run.logs(|name| !is_of_pg_upgrade(name)) + &watch.read_on(node)?;
    watch.add_step("upgrade in place", Kind::Statements, &log, on_plain);
    Ok(())
}

/// From the plain server into a new group. The superuser of both has one name, and must be trusted for that.
pub(super) fn import(watch: &mut Watch<'_>) -> Result<()> {
    let group = watch.stage.cluster(sightings::plan(1))?;
    let node = group.node(1)?;
    template::use_ready_database(node, &node.database)?;
    sightings::create_dormant_node(node)?;
    let dsn = node.dsn();
    let source = watch.plain.dsn();
    let mut import = vec![
        "import",
        "-d",
        &dsn,
        "--from",
        &source,
        "--database",
        &node.database,
    ];
    import.extend(["--trust-role", SUPERUSER]);
    let mut end = |name: &str, run: &CommandRun| {
        let log = run.logs(|_| true) + &watch.read_on(node)? + &watch.read_on(watch.plain)?;
        watch.add_step(name, Kind::Unasked, &log, BTreeSet::new());
        anyhow::Ok(())
    };

    let refusal = run_command(node, &import)?;
    end("refused import", &refusal)?;
    let trusted = named_in(&refusal.report, " @role: ");
    ensure!(
        !refusal.has_succeeded && !trusted.is_empty(),
        "the import has named no role: {}",
        refusal.report
    );

    import.extend(trusted.iter().flat_map(|role| ["--trust-role", role]));
    let copy = succeed(node, &import)?;
    succeed(node, &["import", "-d", &dsn, "--finish", "--keep-source-open"])?;
    end("import", &copy)?;
    excuse(watch, |it| {
        it.user == IMPORT_ROLE && it.session_user == IMPORT_ROLE && trusted.contains(&author_of(&it.label))
    });
    Ok(())
}
