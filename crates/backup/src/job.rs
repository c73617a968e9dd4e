//! Jobs of the backup worker and of `ha.backup_configure`.

use std::path::Path;

use pg_ha_backup_policy::config::{DOCUMENT_FILE, Driver, MAX_REPOS, STATE_VARIABLE};
use pg_ha_backup_policy::job::{Action, Member, Message, Outcome, Request};
use pg_ha_backup_policy::plan::{Backup, Inventory};

use crate::error::{Context, Error, Result};
use crate::keys::Keys;
use crate::progress::{self, Progress};
use crate::store::{Order, Store};
use crate::survey::{self, Archive};
use crate::{claim, config_files, driver, expire, owner, process, timeline, verify};

/// Runs a job and prints its outcome. An interrupted job has none.
pub(crate) fn run(request: &str) -> Result<bool> {
    process::catch_signals()?;
    // A scratch server must not outlive a worker that is killed.
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGTERM)?;
    let outcome = perform(&serde_json::from_str(request)?);
    process::check_interrupt()?;
    let succeeded = outcome.is_ok();
    let failed = |Error { message, hint, .. }| Outcome::Failed { message, hint };
    progress::send(&Message::Done(outcome.unwrap_or_else(failed)));
    Ok(succeeded)
}

/// A retention that was not chosen for a repository would remove its backups.
fn require_no_backups(store: &dyn Store, location: &str, member: &Member) -> Result<()> {
    if !store.has_backups()? {
        return Ok(());
    }
    if let Some(owner) = store.owner()? {
        owner.admit(location, member)?;
    }
    Err(Error::new(format!("location \"{location}\" has backups already, so it needs a stated retention")).hint(
        "Pass the argument retention to ha.backup_configure(), or set PG_HA_BACKUP_RETENTION in a container. Backups \
         that it does not need are removed.",
    ))
}

/// Checks and prepares each repository. One that the group uses already may be full or down, and must not prevent the
/// change of configuration that helps.
fn initialize(request: &Request) -> Result<Outcome> {
    let (location, repos) = (&request.repository.location, driver::repos(&request.repository)?);
    if repos.len() > MAX_REPOS {
        let message = format!("location \"{location}\" has {} repositories", repos.len());
        return Err(Error::new(message).hint(format!("Configure at most {MAX_REPOS} for this stanza.")));
    }
    let (mut on_standby, mut warnings) = (true, Vec::new());
    for &repo in &repos {
        let is_known = request.member.known_repos.contains(&repo);
        let member = Member {
            own_wal: request.member.own_wal.filter(|_| !is_known),
            ..request.member.clone()
        };
        let store = driver::open(&request.repository.only(repo))?;
        let mut result = store.initialize(&member).and_then(|allows_standby| {
            on_standby &= allows_standby;
            if member.spares_backups && !is_known {
                require_no_backups(&*store, location, &member)?;
            }
            claim::require(&*store, location, &member)
        });
        if repos.len() > 1 {
            result = result.context(|| format!("repo{repo}"));
        }
        match result {
            Err(error) if is_known => warnings.push(error.message),
            result => result?,
        }
    }
    Ok(Outcome::Initialized {
        on_standby,
        repos,
        warnings,
    })
}

/// A key that is stored with the data, or with their backups, is lost with them and protects nothing.
fn list_keys(request: &Request) -> Result<Outcome> {
    let path = request.repository.key_file.clone().unwrap_or_default();
    let keys = Keys::new(Some(path.clone())).public_keys()?;
    let real = |path: &str| fs_err::canonicalize(path).unwrap_or_else(|_| path.into());
    let places = [
        ("data directory", &request.member.data_directory),
        ("location", &request.repository.location),
    ];
    match places
        .iter()
        .find(|(_, place)| real(&path).starts_with(real(place)))
    {
        Some((what, _)) => Err(Error::new(format!("key file \"{path}\" is inside the {what}"))),
        None => Ok(Outcome::Keys(keys)),
    }
}

/// Gives the repository the document that the primary's worker has left in its state directory.
fn store_document(store: &dyn Store, member: &Member) -> Result<()> {
    let path = std::env::var_os(STATE_VARIABLE).map(|state| Path::new(&state).join(DOCUMENT_FILE));
    match path.and_then(|path| std::fs::read_to_string(path).ok()) {
        Some(text) if store.document()?.as_ref() != Some(&text) => {
            timeline::require_current(store, &store.list()?, &member.history)?;
            store.store_document(&text, member)
        }
        _ => Ok(()),
    }
}

fn reach(request: &Request, store: &dyn Store) -> Result<Outcome> {
    let location = &request.repository.location;
    if let Some(owner) = store.owner()? {
        owner.admit(location, &request.member)?;
    } else if !store.is_used()? {
        return Err(Error::new(format!(
            "location \"{location}\" is empty on this host"
        )));
    }
    if request.repository.driver == Driver::Directory {
        nix::unistd::access(location.as_str(), nix::unistd::AccessFlags::W_OK)
            .context(|| format!("could not write to \"{location}\""))?;
    }
    Ok(Outcome::Repos(store.repos()))
}

/// Removes a backup that lacks rows, and says why.
fn reject(store: &dyn Store, backup: &Backup, object: &str) -> Error {
    let error = Error::new(format!("the member lacks pages of {object}"));
    match store.reject(backup) {
        Ok(()) => error.hint("Rebuild it with \"pg_ha reinit\"."),
        Err(cause) => {
            let (label, cause) = (&backup.label, cause.message);
            eprintln!("pg_ha: backup {label} lacks pages of {object}, and could not be removed: {cause}");
            error.hint(format!(
                "Remove backup {label}, and rebuild the member with \"pg_ha reinit\"."
            ))
        }
    }
}

fn perform(request: &Request) -> Result<Outcome> {
    let (store, member) = (driver::open(&request.repository)?, &request.member);
    let (history, progress) = (&member.history, Progress::new(true));
    let data = Path::new(&member.data_directory);
    let require_own = || claim::require(&*store, &request.repository.location, member);
    match &request.action {
        Action::Initialize => initialize(request),
        Action::ListRepos => Ok(Outcome::Repos(store.repos())),
        Action::ListKeys => list_keys(request),
        Action::Reach => reach(request, &*store),
        Action::Survey { archived } => {
            require_own()?;
            // That says nothing about the backups, and the next survey tries again.
            if let Err(error) = store_document(&*store, member) {
                eprintln!(
                    "pg_ha: could not store the group's configuration: {}",
                    error.message
                );
            }
            let archive = archived.filter(|_| member.archives_here).map(|end| Archive {
                history,
                segment_size: member.segment_size,
                end,
                data,
            });
            survey::run(&*store, &store.list()?, archive.as_ref()).map(Outcome::Surveyed)
        }
        Action::Backup {
            wal_start,
            retention,
            unusable,
            known_since,
            is_full,
            scratch,
        } => {
            require_own()?;
            let backups = &store.list()?;
            timeline::require_current(&*store, backups, history)?;
            let unusable = &[
                unusable.clone(),
                survey::untrusted(&*store, backups, *known_since)?,
            ]
            .concat();
            let order = Order {
                member,
                parent: Inventory {
                    backups,
                    history,
                    unusable,
                }
                .parent(process::now(), *retention)
                .filter(|_| !is_full),
                scratch: scratch.as_ref(),
                wal_start: *wal_start,
            };
            let configuration = config_files::save(data, &member.files)?;
            config_files::save_parameters(&configuration, &owner::entries().unwrap_or_default())?;
            store.backup(&order, &progress)?;
            let mut added = store.list()?;
            added.retain(|backup| backups.iter().all(|known| known.label != backup.label));
            let newest = added.into_iter().max_by_key(|backup| backup.finished_at);
            let missing = || Error::new("the driver reported success, but lists no new backup");
            newest.map(Outcome::Copied).ok_or_else(missing)
        }
        Action::Reject { backup, object } => Err(reject(&*store, backup, object)),
        Action::Expire {
            retention,
            unusable,
            newest_good,
            known_since,
            is_urgent,
        } => {
            require_own()?;
            let trimmed_to = expire::run(
                &*store,
                member,
                *retention,
                unusable,
                *newest_good,
                *known_since,
                *is_urgent,
            )?;
            let kept = store.list()?;
            Ok(Outcome::Expired {
                oldest: trimmed_to.or(kept.iter().map(|backup| backup.finished_at).min()),
                wal_start: kept.iter().map(|backup| backup.start_lsn).min().unwrap_or(0),
            })
        }
        Action::Verify {
            label,
            target,
            scratch,
        } => verify::run(request, label, *target, scratch.as_ref(), &progress),
    }
}
