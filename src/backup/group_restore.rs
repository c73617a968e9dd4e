//! The steps of `pg_ha restore --group` that a session takes for the command.

use std::time::Duration;

use pg_ha_backup_policy::group_restore::{AWAITED_ENTRY, Holdings, OWNER_ENTRY, Position, Standing, Step};
use pg_ha_backup_policy::registry::Mark;
use serde_json::{Value, json};

use super::registry::Registry;
use crate::group::rejoin::places;
use crate::group::slot_sync::physical::is_internal;
use crate::node::entries;
use crate::pg::compat::slot;
use crate::pg::error::SqlResult;
use crate::pg::spi;
use crate::shmem;
use crate::shmem::mailbox::request::{self, LOCAL_TIMEOUT, QUORUM_TIMEOUT, Request, unreadable};

/// The entry by which any member asks the primary for a mark. It is empty until that has written the mark's position.
const MARK_ENTRY: &str = "backup.mark";
const MARK_TIMEOUT: Duration = Duration::from_secs(5);

/// Takes a step, if there is one, and returns the [`Standing`].
pub(crate) fn take(step: Option<Value>) -> SqlResult<Value> {
    let step = step.map(serde_json::from_value).transpose().map_err(|error| {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid step of a restore")
            .detail(error.to_string())
            .hint("Use \"pg_ha restore --group\" of the server's release.")
    })?;
    let mut mark = None;
    let mut holdings = Holdings::default();
    let has_succeeded = match step {
        None => true,
        Some(Step::Mark) => {
            mark = await_mark()?;
            mark.is_some()
        }
        Some(Step::Survey) => {
            holdings = survey()?;
            true
        }
        Some(Step::Inherit(owner)) => entries::set(OWNER_ENTRY, Some(&owner)).map(|()| true)?,
        Some(Step::Await(options)) => {
            entries::set(AWAITED_ENTRY, Some(&json!(options).to_string())).map(|()| true)?
        }
        Some(step) => request::call_controller(&Request::Restore(step), QUORUM_TIMEOUT)? == true,
    };
    let standing = request::call_controller(&Request::RestoreStanding, LOCAL_TIMEOUT)?;
    Ok(json!(Standing {
        has_succeeded,
        mark,
        holdings,
        repository: Registry::load().config.map(|config| config.repository),
        ..serde_json::from_value(standing).map_err(unreadable)?
    }))
}

fn survey() -> SqlResult<Holdings> {
    let sql = "SELECT slot_name::text FROM pg_catalog.pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary";
    let mut slots = spi::read(sql, &[], |row| row.get::<String>(1))?;
    slots.retain(|name| !is_internal(name) && !slot::is_reserved(name.as_bytes()));
    Ok(Holdings {
        places: places::all(),
        slots,
    })
}

/// None if no primary has answered.
fn await_mark() -> SqlResult<Option<Position>> {
    let answer = || serde_json::from_str(&entries::get(MARK_ENTRY)?).ok();
    entries::set(MARK_ENTRY, Some(""))?;
    shmem::wait_until(MARK_TIMEOUT, || answer().is_some());
    Ok(answer())
}

/// For the primary's backup worker.
pub(super) fn mark_if_wanted(mark: impl FnOnce() -> SqlResult<Mark>) -> SqlResult<()> {
    if entries::get(MARK_ENTRY).is_none_or(|answer| !answer.is_empty()) {
        return Ok(());
    }
    let mark = mark()?;
    let position: Position = (mark.timeline, mark.end);
    entries::set(MARK_ENTRY, Some(&json!(position).to_string()))
}
