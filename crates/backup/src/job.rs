//! Jobs of the backup worker and of `ha.backup_configure`.

use std::path::Path;

use pg_ha_backup_policy::config::STATE_VARIABLE;
use pg_ha_backup_policy::job::{Action, Message, Outcome, Request};
use pg_ha_backup_policy::plan::{Backup, Inventory};
use pg_ha_backup_policy::restore_point::{self, KEEP_FROM_FILE};

use crate::driver::{self, Order};
use crate::error::{Error, Result};
use crate::progress::{self, Progress};
use crate::survey::{self, Archive};
use crate::{config_files, files, owner, process, timeline, verify};

/// Runs a job and prints its outcome. An interrupted job has none.
pub(crate) fn run(request: &str) -> Result<bool> {
    process::catch_signals()?;
    // A scratch server must not outlive a worker that is killed.
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGTERM)?;
    let outcome = perform(&serde_json::from_str(request)?);
    process::check_interrupt()?;
    let succeeded = outcome.is_ok();
    let failed = |Error { message, hint }| Outcome::Failed { message, hint };
    progress::send(&Message::Done(outcome.unwrap_or_else(failed)));
    Ok(succeeded)
}

/// The time of the newest restore point that all groups of a sharded cluster have archived. However old it is, it must
/// stay restorable.
fn keep_from() -> Result<Option<i64>> {
    let Some(state) = std::env::var_os(STATE_VARIABLE) else {
        return Ok(None);
    };
    let path = Path::new(&state).join(KEEP_FROM_FILE);
    let parse = |text: String| {
        let unreadable = || Error::new(format!("could not read a time from file \"{}\"", path.display()));
        Ok(restore_point::parse_keep_from(&text).ok_or_else(unreadable)? * 1000)
    };
    files::if_exists(fs_err::read_to_string(&path))?
        .map(parse)
        .transpose()
}

fn perform(request: &Request) -> Result<Outcome> {
    let (store, member) = (driver::open(&request.repository)?, &request.member);
    let (history, progress) = (&member.history, Progress::new(true));
    let data = Path::new(&member.data_directory);
    let require_own = || owner::require(&*store, &request.repository.location, member);
    let with_damaged = |backups: &[Backup], unusable: &[String]| -> Result<Vec<String>> {
        Ok([unusable, &survey::damaged(&*store, backups)?].concat())
    };
    match &request.action {
        Action::Initialize => {
            let on_standby = store.initialize(member)?;
            require_own().map(|()| Outcome::Initialized { on_standby })
        }
        Action::Survey { archived } => {
            require_own()?;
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
        } => {
            require_own()?;
            let backups = &store.list()?;
            let unusable = &with_damaged(backups, unusable)?;
            let order = Order {
                member,
                parent: Inventory {
                    backups,
                    history,
                    unusable,
                }
                .parent(process::now(), *retention),
                wal_start: *wal_start,
            };
            let _configuration = config_files::save(data, &member.files)?;
            store.backup(&order, &progress)?;
            let mut added = store.list()?;
            added.retain(|backup| backups.iter().all(|known| known.label != backup.label));
            let newest = added.into_iter().max_by_key(|backup| backup.finished_at);
            let missing = || Error::new("the driver reported success, but lists no new backup");
            newest.map(Outcome::Copied).ok_or_else(missing)
        }
        Action::Expire { retention, unusable } => {
            require_own()?;
            let backups = &store.list()?;
            timeline::require_current(&*store, backups, history)?;
            let unusable = &with_damaged(backups, unusable)?;
            let cutoff = process::now().saturating_sub(*retention);
            let cutoff = keep_from()?.map_or(cutoff, |point| point.min(cutoff));
            store.expire(
                &Inventory {
                    backups,
                    history,
                    unusable,
                }
                .expired(cutoff),
            )?;
            let kept = store.list()?;
            Ok(Outcome::Expired {
                oldest: kept.iter().map(|backup| backup.finished_at).min(),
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
