//! The cluster's DDL during a join or part. A join suspends it, so that the schema that it copies stays the cluster's.

use std::time::Duration;

use super::member::{GroupConnection, require_running};
use crate::logical::catalog::{ddl_log, dormancy};
use crate::pg::error::SqlResult;
use crate::pg::{latch, spi};

/// A statement may rewrite a large table.
const LONGEST_DDL: Duration = Duration::from_secs(24 * 3600);
/// Waking goes on where it was interrupted, but has to learn again how long the application's transactions last.
const WAKING: Duration = Duration::from_secs(300);

/// What a new node inherits: the number of the last DDL, the schema mode, and whether only joins have asked for
/// multi-master.
pub(super) struct Position {
    number: String,
    mode: String,
    woken_by_join: bool,
}

impl Position {
    pub(super) fn is_adopted(&self) -> bool {
        self.number == ddl_log::position().to_string()
    }

    pub(super) fn adopt(&self) -> SqlResult<()> {
        let arguments = [self.number.as_str().into(), self.mode.as_str().into()];
        spi::execute("SELECT ha.ddl_start_at($1::bigint, $2)", &arguments)?;
        Ok(dormancy::set_woken_by_join(self.woken_by_join)?)
    }
}

/// Suspends DDL on behalf of a joining node, until [`resume`]. A dormant source wakes multi-master first.
pub(super) fn suspend(source: &mut GroupConnection, joiner: &str) -> SqlResult<Position> {
    let suspend = |source: &mut GroupConnection| source.value("SELECT ha.ddl_suspend($1)::text", &[joiner]);
    Ok(Position {
        number: if source.about.is_awake {
            suspend(source)?
        } else {
            source.with_timeout(WAKING, suspend)?
        },
        mode: source.value("SELECT ha.schema_mode()", &[])?,
        woken_by_join: source.value("SELECT woken_by_join::text FROM ha.schema_state", &[])? == "true",
    })
}

/// In schema mode manual only the source knows of the suspension, so it must come first if it is among `members`.
pub(super) fn resume(members: &mut [GroupConnection], joiner: &str) -> SqlResult<()> {
    if let Some(member) = members.first_mut() {
        member.value("SELECT ha.ddl_resume($1)::text", &[joiner])?;
    }
    Ok(())
}

/// Gives each survivor the DDL of a lost group that another has received.
pub(crate) fn even_out(members: &mut [GroupConnection]) -> SqlResult<()> {
    let number = |text: String| text.parse::<i64>().unwrap_or(0);
    let mut furthest = (0, String::new());
    for member in members.iter_mut() {
        if member.value("SELECT ha.schema_mode()", &[])? != "automatic" {
            return Ok(());
        }
        let position = number(member.value("SELECT ha.ddl_position()::text", &[])?);
        furthest = furthest.max((position, member.name().to_owned()));
    }
    let (position, source) = furthest;
    for member in members.iter_mut().filter(|member| member.name() != source) {
        // The DDL of the survivors arrives by itself.
        let catch_up =
            |member: &mut GroupConnection| member.value("SELECT ha.ddl_catch_up($1)::text", &[&source]);
        while number(member.with_timeout(LONGEST_DDL, catch_up)?) < position {
            member.refresh()?;
            if let Some(subscription) = member.about.provider(&source) {
                require_running(member.name(), subscription)?;
            }
            latch::pause(Duration::from_millis(100));
        }
    }
    Ok(())
}

/// Takes back the votes that a group holds for the DDL lock, and ends a suspension for it. Needs no majority.
pub(crate) fn forget(members: &mut [GroupConnection], group: &str) -> SqlResult<()> {
    for member in members {
        member.value("SELECT ha.ddl_forget($1)::text", &[group])?;
    }
    Ok(())
}
