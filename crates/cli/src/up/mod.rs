//! `pg_ha up`: makes this host the member that a file describes, and applies the file. It calls the steps of `init`,
//! `standby`, `witness`, `service`, `config apply` and `restart`, and decides which of them are due.

mod apply;
mod decision;
mod job;
mod peers;
mod place;
mod question;
mod record;
mod set_up;

use std::path::Path;

use pg_ha_config::plan::Wanted;

use self::decision::Entry;
use self::job::Job;
pub(crate) use self::job::{Steps, UpOptions};
use self::place::Place;
use self::record::Record;
use crate::cluster::session::Session;
use crate::cluster::{applied_files, superuser};
use crate::host::systemd::split;
use crate::host::{machine, password, service};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::{outcome, output};

/// Returns false if a dry run has found something to change.
pub(crate) fn run(wanted: Wanted, options: &UpOptions, steps: &Steps) -> Result<bool> {
    // Root's file, which the server's user need not be able to read.
    let given = options.password_file.as_deref().map(read_password).transpose()?;
    options.user.split()?;
    let roster = place::roster(&wanted.layout, options.name.as_deref())?;
    let place = Place::find(options.data_directory.as_deref(), options.bindir.as_deref())?;
    let job = Job {
        options,
        steps,
        digest: applied_files::digest_of(&wanted),
        wanted: Wanted {
            prunes: options.prune,
            ..wanted
        },
        password: given.or_else(|| saved_password(&roster.own)),
        roster,
        record: Record::of(&place.path),
        place,
        has_founded: false.into(),
    };
    let lock = (!options.dry_run).then(|| job.record.lock(options.timeout()));
    let _lock = lock.transpose()?;
    let has_set_up = set_up::become_member(&job)?;
    if options.dry_run && has_set_up {
        return Ok(false);
    }
    let changes = [
        has_set_up,
        apply::apply(&job, has_set_up)?,
        hand_to_systemd(&job, has_set_up)?,
        apply::restart(&job)?,
    ];
    if !changes.contains(&true) {
        output::unchanged("Nothing to change.");
        return Ok(true);
    }
    if !options.dry_run {
        outcome::set_changed(true);
        say!("Done.");
    }
    Ok(!options.dry_run)
}

fn read_password(file: &Path) -> Result<String> {
    let shown = file.display();
    let text = std::fs::read_to_string(file).context(|| format!("could not read \"{shown}\""))?;
    let password = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    if password.is_empty() || password.contains(['\r', '\n', '\0']) {
        return Err(Error::new(format!("\"{shown}\" is no password file"))
            .hint("Write the superuser's password into it, as its only line."));
    }
    Ok(password.to_owned())
}

fn saved_password(own: &Entry) -> Option<String> {
    let user = machine::account().name;
    let saved = password::saved_for(&own.address.host, &own.address.port.to_string());
    Some(saved.into_iter().find(|entry| entry.role == user)?.password)
}

/// Returns whether the server has run outside its unit, and root can change that.
fn hand_to_systemd(job: &Job<'_>, has_set_up: bool) -> Result<bool> {
    let is_due = split::has_root() && job.place.server()?.is_some_and(|it| !service::is_managed(&it));
    if is_due && job.options.dry_run {
        say!("would hand the server to systemd");
    }
    if is_due || has_set_up {
        (job.steps.service)(&job.server_options())?;
    }
    Ok(is_due)
}

/// Makes a file that `config apply` has applied the group's present one, if `up` could have it too.
pub(crate) fn note_applied(wanted: &Wanted, session: impl Fn() -> Result<Session>) -> Result<()> {
    if !wanted.layout.has_hosts() {
        return Ok(());
    }
    let primary = session()?.into_primary()?.connection;
    // An operator may change the configuration without being a superuser, but not the catalog.
    let is_superuser = primary.exists("SELECT WHERE current_setting('is_superuser')::boolean", &[])?;
    if !is_superuser || !applied_files::is_kept(&primary)? {
        return Ok(());
    }
    superuser::require(&primary)?;
    applied_files::record(&primary, &applied_files::digest_of(wanted))
}
