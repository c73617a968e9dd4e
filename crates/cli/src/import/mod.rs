//! `pg_ha import`: moves the databases of a foreign server into this group. `pg_dump` copies the schemas, and PostgreSQL's
//! own logical replication the rows. `docs/internals/import.md` has the design.

mod access;
mod cancel;
mod database;
mod deferred;
mod entries;
mod existing;
mod finish;
mod group;
mod jobs;
mod keys;
mod lockout;
mod login;
mod members;
mod model;
mod opening;
mod passwords;
mod pause;
mod publication;
mod realign;
mod record;
mod rehearsal;
mod remainder;
mod renames;
mod reopening;
mod rights;
mod role_names;
mod schema;
mod seal;
mod selection;
mod server_log;
mod settings;
mod source;
mod sql;
mod staleness;
mod start;
mod status;
mod stream;
mod survey;
mod tables;
mod views;

use std::path::PathBuf;

use self::group::Group;
use self::record::Choices;
use crate::cluster::link::rotation;
use crate::cluster::session::Session;
use crate::cluster::{connection, primary, superuser};
use crate::terminal::error::Result;

/// The detail of a refusal for obstacles.
const STAYS_OPEN: &str = "The source stays open to its clients.";

#[derive(Debug, clap::Args)]
pub(crate) struct ImportOptions {
    /// Host name, connection string or URI of the source, as a role that may replicate and owns the data
    #[arg(long, value_name = "DSN")]
    from: Option<String>,
    #[command(flatten)]
    choices: Choices,
    /// A file with a line ROLE:PASSWORD for each role that logs in [default: ask on a terminal]
    #[arg(long, value_name = "FILE", conflicts_with = "cancel")]
    passwords: Option<PathBuf>,
    /// Rehearse, name what is in the way and what will differ, but change nothing
    #[arg(long, requires = "from", conflicts_with_all = ["finish", "cancel"])]
    dry_run: bool,
    /// Show the progress, the lag and what is in the way, but change nothing
    #[arg(long, conflicts_with_all = ["dry_run", "finish", "cancel", "passwords"])]
    status: bool,
    /// Cut over: keep the writers out of the source, copy the rest, compare, and open the databases here
    #[arg(long, group = "ending")]
    finish: bool,
    /// With --finish: do not compare the contents, which reads every table while nobody can write
    #[arg(long, requires = "finish")]
    no_compare: bool,
    /// With --finish: let superusers and the import's role connect to the source afterwards, where they can write
    #[arg(long, requires = "finish")]
    keep_source_open: bool,
    /// Give up: leave the source as it was found, and remove the copy
    #[arg(long, group = "ending")]
    cancel: bool,
    /// With --cancel, or with --finish after the decision: go on although the source cannot be reached
    #[arg(long, requires = "ending")]
    force: bool,
    /// Directory of PostgreSQL's programs, of the group's major version
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
}

/// Returns false if a dry run or `--status` has found an obstacle.
pub(crate) fn run(mut session: Session, options: &ImportOptions) -> Result<bool> {
    // They would outrank the import's settings, and hide the source's.
    connection::ignore_display_variables();
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    superuser::require(&session.connection)?;
    if options.status {
        primary::follow(&mut session)?;
        return status::run(&Group::watch(&session)?, options);
    }
    if !options.cancel && !options.finish {
        rotation::require_finished(&session, "import")?;
    }
    if options.dry_run {
        return group::on_primary(&mut session, |group| start::dry_run(group, options));
    }
    if options.cancel {
        group::on_primary(&mut session, |group| cancel::run(group, options))?;
    } else if options.finish {
        finish::run(&mut session, options)?;
    } else {
        group::on_primary(&mut session, |group| start::run(group, options))?;
    }
    Ok(true)
}
