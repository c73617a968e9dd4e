//! `pg_ha upgrade`: a major upgrade by moving the clients to a group of the new version.
//!
//! The command keeps no journal. Each run finds the stage from the two groups, does what can be done from this host, and
//! prints the next step.

mod abandon;
mod checks;
mod databases;
mod first_step;
mod functions;
mod group;
pub(crate) mod in_place;
mod join_trial;
mod omissions;
mod privileges;
mod problem;
mod rehearsal;
mod settings;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;

use self::group::{Group, call};
pub(crate) use self::join_trial::rehearse_join;
use self::problem::{Check, Problem};
use crate::cluster::release;
use crate::cluster::session::Session;
use crate::terminal::error::{Error, Result};
use crate::terminal::report::Mark;
use crate::terminal::{interrupt, output};

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("on_host").multiple(true).args(["in_place", "back", "finish"])))]
#[command(after_help = "An online upgrade names its next step. Run the command again after each one.")]
pub(crate) struct UpgradeOptions {
    /// The new version's programs: for --in-place, or for a rehearsal before the join
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
    /// The new group [default: the one in the same region that has another major version]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Move the clients back to the old group; with -D, return this member to the old version
    #[arg(long, conflicts_with = "finish")]
    back: bool,
    /// Remove the old group from the cluster, or with -D this member's old server; there is no way back afterwards
    #[arg(long)]
    finish: bool,
    /// Take the clients back from a new group that is gone for good, and remove it; this can lose its last changes
    #[arg(long, conflicts_with_all = ["back", "finish", "to"])]
    abandon: bool,
    /// Do not compare the rows and large objects before the move
    #[arg(long)]
    no_compare: bool,
    /// Go on although these checks have failed [without a value: any]
    #[arg(long, value_name = "CHECK", num_args = 0.., value_delimiter = ',')]
    force: Option<Vec<Check>>,
    /// Check everything, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    in_place: in_place::InPlaceOptions,
}

impl UpgradeOptions {
    /// The data directory of an upgrade in place.
    pub(crate) fn data_directory(&self) -> Option<&Path> {
        self.in_place.data_directory.as_deref()
    }

    fn overrides(&self, check: Check) -> bool {
        self.force
            .as_ref()
            .is_some_and(|named| named.is_empty() || named.contains(&check))
    }

    /// The names of the checks that have failed, and that `--force` does not override.
    fn failed(&self, problems: &[Problem]) -> Vec<String> {
        let checks: BTreeSet<Check> = problems.iter().map(|problem| problem.check).collect();
        checks
            .into_iter()
            .filter(|check| !self.overrides(*check))
            .map(Check::name)
            .collect()
    }

    /// Going back may be urgent, and the application has run there before. So these problems are only printed then.
    fn unless_back(&self, problems: Vec<Problem>) -> Vec<Problem> {
        if !self.back {
            return problems;
        }
        for problem in problems {
            problem.print_note();
        }
        Vec::new()
    }

    fn print(&self, problems: &[Problem]) {
        for problem in problems {
            problem.print(if self.overrides(problem.check) {
                Mark::Overridden
            } else {
                Mark::Obstacle
            });
        }
    }
}

/// Takes the next step of the upgrade. Returns false if something must be put right first.
pub(crate) fn run(session: &Session, options: &UpgradeOptions) -> Result<bool> {
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    release::require_catalog(&session.connection)?;
    let named = options.to.as_deref().map(|name| session.node(name)).transpose()?;
    let named = named.map(|node| node.group.as_str());
    let here = Group::open(session, &session.group)?;
    if options.abandon {
        return abandon::run(session, &here, options);
    }
    let has_parted = |group: &&String| !group::is_known(session, group);
    if let Some(new) = here.moved_to.as_ref().filter(has_parted) {
        if !here.is_parting()? {
            return Err(Error::new(format!(
                "the clients were moved to group \"{new}\", which has left the cluster"
            ))
            .hint("To take them back, run \"pg_ha upgrade --abandon\"."));
        }
        return report_finished(&here.name, new, options);
    }
    let Some(other) = group::find_other(session, &here, named)? else {
        return match here.moved_from.as_ref().filter(has_parted) {
            Some(old) if options.back || options.finish => {
                if options.finish && !options.dry_run {
                    restore_dormancy(session, &here)?;
                }
                report_finished(old, &here.name, options)
            }
            _ if options.back || options.finish => Err(Error::new("no upgrade is under way")
                .detail(format!(
                    "No other group in the region of group {} has another version.",
                    here.label()
                ))
                .hint("If the new group is in another region or has the same version, name it with --to.")),
            _ => first_step::run(session, &here, options),
        };
    };
    let (old, new) = group::by_age(here, other);
    if named == Some(old.name.as_str()) {
        return Err(Error::new(format!(
            "group {} is older than group {}",
            old.label(),
            new.label()
        ))
        .hint("--to names the new group. To move the clients to the old one, use --back."));
    }
    interrupt::RESUMABLE.store(true, SeqCst);
    if options.finish {
        return finish(session, &old, &new, options);
    }
    let (from, to) = if options.back { (&new, &old) } else { (&old, &new) };
    move_clients(session, from, to, options)
}

fn move_clients(session: &Session, from: &Group, to: &Group, options: &UpgradeOptions) -> Result<bool> {
    let is_shared = |database: &Session| {
        [from, to]
            .iter()
            .all(|group| group::is_known(database, &group.name))
    };
    let (further, unshared): (Vec<_>, Vec<_>) = databases::further(session, from)?
        .into_iter()
        .partition(is_shared);
    let all = databases::all(session, &further);
    let unmoved = databases::unmoved(&all, from, to)?;
    if options.dry_run && unmoved.is_empty() && databases::unmoved(&all, to, from)?.len() < all.len() {
        say!("A move was interrupted, and both groups refuse writes. Run the command without --dry-run.");
        return Ok(false);
    }
    if options.back {
        databases::require_unparted(&databases::all(session, &databases::further(session, to)?), to)?
    } else {
        databases::report_others(from, to)?
    }
    if !unmoved.is_empty() {
        let mut problems = privileges::compare(from, to)?;
        problems.extend(options.unless_back(settings::compare(from, to)?));
        if !options.back {
            problems.extend(checks::members(session, from, to)?);
            problems.extend(omissions::of_group(from, to)?);
            problems.extend(unshared.iter().map(|database| checks::not_joined(database, to)));
        }
        check_all(session, &further, [from, to], options, &mut problems)?;
        options.print(&problems);
        let failed = options.failed(&problems).join(",");
        if !failed.is_empty() {
            say!("\nNothing was changed. Put this right and run the command again, or add --force={failed}.");
            return Ok(false);
        }
        if options.dry_run {
            say!("The clients can be moved to group {}.", to.label());
            return Ok(true);
        }
        let consequence = format!(
            "Group {} will refuse writes, and its routers will lead to group {}.",
            from.label(),
            to.label()
        );
        output::confirm(&consequence, options.yes)?;
        take_private_rows(&unmoved, [from, to], options)?;
        output::step("- move the clients");
        if !options.back && problems.iter().all(|problem| problem.check != Check::Replication) {
            close_new_group(&unmoved, from, to)?;
        }
    }
    if !options.dry_run {
        databases::move_clients(&all, from, to)?;
    }
    report_moved(from, to, options);
    Ok(true)
}

/// Gives the new group what residency rules keep in the old one. From then on it flows both ways.
fn take_private_rows(
    databases: &[&Session],
    [from, to]: [&Group; 2],
    options: &UpgradeOptions,
) -> Result<()> {
    for database in databases.iter().filter(|_| !options.back) {
        call(database, from, "SELECT ha.share_private_rows($1)", &to.name)?;
    }
    Ok(())
}

/// Both groups take writes after the join. This leaves only the old one, so that an interrupted move does too.
fn close_new_group(on_old: &[&Session], old: &Group, new: &Group) -> Result<()> {
    // Routers of a third group that lead there could not follow.
    if new.moved_from.as_ref().is_some_and(|group| *group != old.name) {
        return Ok(());
    }
    let mut open = Vec::new();
    for database in on_old {
        let is_open =
            |group: &Group| Group::open(database, &group.name).map(|group| group.moved_to.is_none());
        if is_open(old)? && is_open(new)? {
            open.push(*database);
        }
    }
    databases::move_clients(&open, new, old)
}

/// Adds the problems of all databases.
fn check_all(
    first: &Session,
    further: &[Session],
    [from, to]: [&Group; 2],
    options: &UpgradeOptions,
    problems: &mut Vec<Problem>,
) -> Result<()> {
    type Checks = fn(&Session, &Group, &Group, &UpgradeOptions) -> Result<Vec<Problem>>;
    let in_all = |check: Checks| -> Result<Vec<Problem>> {
        let mut found = check(first, from, to, options)?;
        for database in further {
            let (from, to) = (
                Group::open(database, &from.name)?,
                Group::open(database, &to.name)?,
            );
            found.extend(problem::in_database(
                database.connection.database(),
                check(database, &from, &to, options)?,
            ));
        }
        Ok(found)
    };
    problems.extend(in_all(check)?);
    // The comparison can take hours, so it waits until nothing else is in the way.
    if options.no_compare || !options.failed(problems).is_empty() {
        return Ok(());
    }
    // Going back must be quick, and needs no comparison of what is replicated.
    if !options.back {
        output::step("- compare the rows");
        problems.extend(in_all(|_, from, to, _| {
            Ok(Vec::from_iter(checks::rows(from, to)?))
        })?);
    }
    problems.extend(in_all(|_, from, to, _| {
        Ok(Vec::from_iter(checks::large_objects(from, to)?))
    })?);
    Ok(())
}

fn check(session: &Session, from: &Group, to: &Group, options: &UpgradeOptions) -> Result<Vec<Problem>> {
    let sql = "SELECT concat_ws(', ', state, 'step ' || step, last_error) FROM ha.status_join \
                WHERE step IS NOT NULL AND state <> 'ready'";
    for group in [to, from] {
        if let Some(state) = group.primary.value(sql, &[])? {
            return Err(Error::new(format!(
                "group \"{}\" is not a full member of the cluster",
                group.name
            ))
            .detail(format!("Its state is: {}.", state.trim_end_matches('.')))
            .hint("Wait until \"pg_ha join\" has ended there, and run this command again."));
        }
    }
    let mut problems = Vec::new();
    if !options.back {
        problems.extend(checks::report_left_behind(from)?);
        problems.extend(omissions::of_database(from, to)?);
        if from.primary.exists(
            "SELECT WHERE ha.share_private_rows($1, dry_run => true)",
            &[&to.name],
        )? {
            say!(
                "The private rows of group {} will be copied to group {}.\n",
                from.label(),
                to.label()
            );
        }
        problems.extend(checks::stream(from, to)?);
    }
    output::step("- check replication, schema, roles and logins");
    problems.extend(checks::stream(to, from)?);
    problems.extend(checks::schema(from, to)?);
    problems.extend(checks::unfinished(from, to)?);
    problems.extend(options.unless_back(functions::compare(from, &to.primary, to.major)?));
    problems.extend(checks::roles(from, to)?);
    problems.extend(checks::routers(session, from, to)?);
    Ok(problems)
}

fn finish(session: &Session, old: &Group, new: &Group, options: &UpgradeOptions) -> Result<bool> {
    let mut further = databases::further(session, new)?;
    further.retain(|database| group::is_known(database, &old.name));
    let all = databases::all(session, &further);
    let unmoved = databases::unmoved(&all, old, new)?;
    if !unmoved.is_empty() {
        return Err(Error::new(format!("group {} still serves its clients", old.label()))
            .detail(format!("This concerns these databases: {}.", databases::names(&unmoved)))
            .hint(format!(
                "Move them with \"pg_ha upgrade\" first. To give the upgrade up, run \"pg_ha part --group {}\".",
                new.name
            )));
    }
    databases::report_others(old, new)?;
    if options.dry_run {
        say!("would remove group {} from the cluster", old.label());
        return Ok(true);
    }
    let consequence = format!(
        "Group {} will leave the cluster, and the clients cannot go back to it.",
        old.label()
    );
    output::confirm(&consequence, options.yes)?;
    output::step(&format!("- part group \"{}\"", old.name));
    // The last chance to tell its routers of members that were added since the move, unless an earlier run has begun.
    let mut whole = Vec::new();
    for database in &all {
        if !Group::open(database, &old.name)?.is_parting()? {
            whole.push(*database);
        }
    }
    databases::move_clients(&whole, old, new)?;
    // The first database goes last, so that the command can be repeated.
    for database in all.iter().rev() {
        call(database, new, "SELECT ha.node_part($1)", &old.name)?;
    }
    restore_dormancy(session, new)?;
    report_finished(&old.name, &new.name, options)
}

/// Dissolves the cluster in each database where only the upgrade's join has woken multi-master.
fn restore_dormancy(session: &Session, new: &Group) -> Result<()> {
    let is_due = "SELECT FROM ha.schema_state WHERE woken_by_join AND NOT EXISTS (SELECT FROM ha.write_sets) \
                     AND NOT EXISTS (SELECT FROM ha.nodes WHERE group_name <> $1)";
    let primary = Group::open(session, &new.name)?.primary;
    for name in primary.replicated_databases() {
        let database = primary.in_database(&name)?;
        if database.exists(is_due, &[&new.name])? {
            output::step(&format!(
                "- make multi-master dormant again in database \"{name}\""
            ));
            let dissolved =
                database.cancelable(|database| database.execute("SELECT ha.cluster_dissolve()", &[]));
            dissolved.map_err(|error| {
                error.hint(format!(
                    "The old group has left. Run \"pg_ha upgrade --finish\" again, connected to group \"{}\".",
                    new.name
                ))
            })?;
        }
    }
    Ok(())
}

fn report_moved(from: &Group, to: &Group, options: &UpgradeOptions) {
    say!(
        "Group {} serves the clients. Group {} refuses writes and receives all changes; its routers lead to \"{}\".",
        to.label(),
        from.label(),
        to.name
    );
    if options.back {
        say!(
            "  To move them again: pg_ha upgrade\n  To give up: pg_ha part --group {}",
            from.name
        )
    } else {
        say!("  To go back: pg_ha upgrade --back\n  When you are satisfied: pg_ha upgrade --finish")
    }
}

fn report_finished(old: &str, new: &str, options: &UpgradeOptions) -> Result<bool> {
    if options.back {
        return Err(Error::new(format!("cannot go back to group \"{old}\""))
            .detail("It has left the cluster, and lacks the changes since then."));
    }
    say!(
        "The upgrade is finished: group \"{old}\" has left the cluster. Its routers lead to group \"{new}\" for as long as \
         its servers run.\nPoint the applications at the members of \"{new}\", and then stop the old servers.\n\
         Restart each \"pg_ha router\" with those members in --from."
    );
    Ok(true)
}
