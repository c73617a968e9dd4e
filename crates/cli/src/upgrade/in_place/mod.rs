//! `pg_ha upgrade --in-place`: a major upgrade by `pg_upgrade`, run on each member's host.
//!
//! The old group and the new one have the same addresses, and at most one of them is not retired. `plan` has the steps,
//! `journal` how far this host has come, and `layout` its directories. `preparation` ends before anything stops; `forward`
//! and `back` take the steps. `docs/internals/in-place-upgrade.md` gives the reasons.

mod back;
mod clone;
mod configuration;
mod description;
mod files;
mod forward;
mod founding;
mod journal;
mod layout;
mod members;
mod obstacles;
mod pg_upgrade;
mod plan;
mod preparation;
mod readiness;

use std::path::{Path, PathBuf};

use pg_ha_failover::retirement;

use self::journal::{Journal, Workspace};
use self::layout::Side;
use self::members::Members;
use self::plan::{BackStep, Role, Step};
use self::preparation::Prepared;
use super::UpgradeOptions;
use super::problem::Check;
use crate::host::programs::Programs;
use crate::host::raft_log;
use crate::host::systemd::split::UserOption;
use crate::host::{directory, settings};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "In place", mut_arg("system_user", |user| user.requires("data_directory")))]
pub(super) struct InPlaceOptions {
    /// Upgrade this host's member with pg_upgrade; run it on the primary's host first, and then on each other
    #[arg(long, requires = "data_directory")]
    in_place: bool,
    /// The member's data directory
    #[arg(short = 'D', long = "pgdata", value_name = "DIR", requires = "on_host", conflicts_with_all = ["to", "no_compare"])]
    pub(super) data_directory: Option<PathBuf>,
    /// On the primary: link the files instead of copying them; going back then needs a standby
    #[arg(long, requires = "in_place")]
    link: bool,
    /// The location of the new version's backups [default: a subdirectory of the old one]
    #[arg(long, value_name = "LOCATION", requires = "in_place")]
    backup_to: Option<String>,
    /// A parameter of the new group, such as its archive_command; can be repeated
    #[arg(short = 'c', long = "set", value_name = "NAME=VALUE", value_parser = settings::parse_assignment, requires = "in_place")]
    settings: Vec<(String, String)>,
    #[command(flatten)]
    user: UserOption,
}

/// Returns false if something must be put right first.
pub(crate) fn run(data: &Path, options: &UpgradeOptions) -> Result<bool> {
    options.in_place.user.split()?;
    let (workspace, data) = Workspace::open(&directory::absolute(data)?)?;
    let Some(mut journal) = workspace.journal()? else {
        return run_without_journal(&workspace, &data, options);
    };
    if options.finish {
        return finish(&workspace, journal, options);
    }
    if journal.position.step == Step::Finish {
        return Err(
            Error::new("the old server is partly removed").hint("Run this command with --finish again.")
        );
    }
    if options.back {
        return back::run(&workspace, &mut journal, options);
    }
    go_on(&workspace, journal, options)
}

fn run_without_journal(workspace: &Workspace, data: &Path, options: &UpgradeOptions) -> Result<bool> {
    if options.back {
        return back::without_journal(data, options);
    }
    if options.finish {
        say!("No upgrade is under way in {}.", data.display());
        return Ok(true);
    }
    begin(workspace, data, options)
}

fn begin(workspace: &Workspace, data: &Path, options: &UpgradeOptions) -> Result<bool> {
    let mut journal = match preparation::run(workspace, data, options)? {
        Prepared::Ready(journal) => *journal,
        Prepared::WouldPass => return Ok(true),
        Prepared::Refused => return Ok(false),
    };
    forward::run(workspace, &mut journal).map_err(|error| after_error(workspace, &mut journal, error))?;
    Ok(true)
}

/// Continues an earlier run, or begins again if that has changed nothing or was undone.
fn go_on(workspace: &Workspace, mut journal: Journal, options: &UpgradeOptions) -> Result<bool> {
    let position = journal.position;
    let new = &journal.layout.new;
    if position.back.is_some_and(|step| step != BackStep::Done) {
        return Err(Error::new("this host is on its way back").hint("Run this command with --back again."));
    }
    if options.dry_run && position.back.is_some() {
        return Err(Error::new("cannot check a host that has gone back")
            .hint("Run this command with --finish first. That removes the new version's data."));
    }
    if options.dry_run {
        say!(
            "An upgrade to PostgreSQL {} has begun here. Run the command without --dry-run.",
            new.major
        );
        return Ok(true);
    }
    if position.back.is_some() {
        preparation::check_programs(workspace, &journal.layout.old.data, options)?;
        // The question about the lost commits is asked once, on the primary's host.
        remove_new(workspace, &journal, options.yes || position.role != Role::Primary)?;
        return begin(workspace, &journal.layout.old.data, options);
    }
    if position.step == Step::Check || position.step == Step::Retire && !forward::has_retired(&journal)? {
        journal.layout.stop(Side::New)?;
        workspace.end(&journal, Side::New)?;
        return begin(workspace, &journal.layout.old.data, options);
    }
    if let Some(bindir) = options.bindir.as_deref()
        && Programs::find(Some(bindir), None)?.major != new.major
    {
        return Err(
            Error::new(format!("an upgrade to PostgreSQL {} is under way", new.major))
                .hint("Complete it, and run this command with --finish or --back."),
        );
    }
    if position.step == Step::Backups && options.in_place.backup_to.is_some() {
        journal.backup_to.clone_from(&options.in_place.backup_to);
    }
    forward::resume(workspace, &mut journal).map_err(|error| after_error(workspace, &mut journal, error))?;
    Ok(true)
}

/// Ends the pause of the writes if that loses nothing, and says where the error has left the group.
fn after_error(workspace: &Workspace, journal: &mut Journal, error: Error) -> Error {
    let position = journal.position;
    let major = journal.layout.old.major;
    let advice = error
        .hint
        .as_ref()
        .map_or_else(String::new, |hint| format!(" {hint}"));
    if !position.returns_after_error() {
        let next_step = format!("Run this command again, or with --back.{advice}");
        if position.role == Role::Primary && !position.may_have_served() {
            return error.hint(format!("The group accepts no writes. {next_step}"));
        }
        if error.hint.is_some() {
            return error;
        }
        return error.hint(next_step);
    }
    output::warn(&format!(
        "going back to PostgreSQL {major} after: {}",
        error.message
    ));
    let mut members = Members::new(&journal.identity, &journal.description.members);
    error.hint(match back::return_to_old(workspace, journal, &mut members) {
        Ok(_) => format!("The member runs PostgreSQL {major} again, and nothing is lost.{advice}"),
        Err(failure) => format!(
            "The group accepts no writes. Run this command with --back, which has failed with: {}",
            failure.message
        ),
    })
}

/// `--finish`: removes the server that is not in service.
fn finish(workspace: &Workspace, mut journal: Journal, options: &UpgradeOptions) -> Result<bool> {
    let position = journal.position;
    let old = &journal.layout.old;
    if position.back == Some(BackStep::Done) {
        if options.dry_run {
            say!(
                "would remove {}",
                Side::New.kept(&journal.layout.new.data).display()
            );
        } else {
            remove_new(workspace, &journal, options.yes)?;
        }
        return Ok(true);
    }
    if position.back.is_some() || position.step < Step::Done {
        return Err(Error::new("the upgrade is not complete on this host")
            .hint("Run this command without --finish, or with --back."));
    }
    let kept = Side::Old.kept(&old.data);
    if position.step == Step::Done {
        require_complete(&journal, options)?;
        require_archived(&journal, options)?;
        if options.dry_run {
            say!("would remove {}", kept.display());
            return Ok(true);
        }
        let consequence = format!(
            "{} will be removed, and this member cannot go back to PostgreSQL {}.",
            kept.display(),
            old.major
        );
        output::confirm(&consequence, options.yes)?;
        journal.position.step = Step::Finish;
        workspace.save(&journal)?;
    }
    if !options.dry_run {
        output::step(&format!("- remove {}", kept.display()));
        workspace.end(&journal, Side::Old)?;
        say!("The upgrade is finished on this host.");
    }
    Ok(true)
}

/// Fails unless the new group is in service, with every member of the old one.
fn require_complete(journal: &Journal, options: &UpgradeOptions) -> Result<()> {
    let own = members::connect_locally(&journal.layout.new.server(), &journal.identity.database)?;
    if retirement::is_retired(&raft_log::read(&journal.layout.new.state)?) {
        return Err(Error::new("the upgrade has been given up").hint("Run this command with --back."));
    }
    let sql = "SELECT FROM ha.status WHERE node_name = $1 AND state IN ('running', 'streaming', 'delayed')";
    let mut missing = Vec::new();
    for member in &journal.description.members {
        if !own.exists(sql, &[&member.name])? {
            missing.push(member.name.as_str());
        }
    }
    if missing.is_empty() || options.overrides(Check::Members) {
        return Ok(());
    }
    Err(Error::new("the new group is not complete")
        .detail(format!(
            "These members do not work in it: {}.",
            missing.join(", ")
        ))
        .hint("Upgrade or repair them first. If they are gone for good, add --force=members."))
}

/// Fails while only the old server has WAL that its backups need.
fn require_archived(journal: &Journal, options: &UpgradeOptions) -> Result<()> {
    let (Some(first), Some(last)) = (journal.unarchived.first(), journal.unarchived.last()) else {
        return Ok(());
    };
    if options.overrides(Check::Settings) {
        return Ok(());
    }
    Err(Error::new("the old server has WAL that was not archived")
        .detail(format!(
            "These are the files {first} to {last} in \"{}\". Without them, the old version's backups lack its last commits.",
            journal.layout.data(Side::Old).join("pg_wal").display()
        ))
        .hint("Run the old archive_command for each, or do without them. Then add --force=settings."))
}

/// Removes the new server of a host that has gone back.
fn remove_new(workspace: &Workspace, journal: &Journal, yes: bool) -> Result<()> {
    let kept = Side::New.kept(&journal.layout.new.data);
    if journal.position.may_have_served() {
        let consequence = format!(
            "{} will be removed, with the commits that going back has lost.",
            kept.display()
        );
        output::confirm(&consequence, yes)?;
    }
    output::step(&format!("- remove {}", kept.display()));
    workspace.end(journal, Side::New)
}
