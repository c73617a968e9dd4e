//! `pg_ha import`: moves the databases of a foreign server into this group. `pg_dump` copies the schemas, and PostgreSQL's
//! own logical replication the rows. `docs/internals/import.md` has the design.

mod cancel;
mod checks;
mod copy;
mod cutover;
mod entries;
mod group;
mod jobs;
pub(crate) mod options;
mod record;
mod roles;
mod source;
mod sql;
mod start;
mod status;

use self::cutover::finish;
use self::group::Group;
use self::options::ImportOptions;
use crate::cluster::link::rotation;
use crate::cluster::session::Session;
use crate::cluster::{connection, primary, superuser};
use crate::terminal::error::Result;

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
