//! The check that a switchover's successor lacks no pages. As the primary it would put new rows in their place, and the other
//! members would then lose the old rows too.

use std::time::Duration;

use super::comparison;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::exchange::Topic;
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::server;
use crate::shmem::mailbox::request::{self, MemberInfo};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Answers [`Topic::MissingPages`]: an object of which this member lacks pages.
pub(crate) fn missing_here() -> Option<String> {
    comparison::refresh();
    super::incomplete_object()
}

/// None also if the member does not answer, as one of `Release::PREVIOUS`. The controller judges an absent one.
fn missing_on(member: &MemberInfo) -> Option<String> {
    if member.is_local {
        return server::in_recovery().then(missing_here)?;
    }
    let mut peer =
        Peer::connect_within(&member.dsn, Purpose::Sql, InterruptMode::Interruptible, TIMEOUT).ok()?;
    Topic::MissingPages.ask(&mut peer, true).ok()?
}

/// Has the members that could take over compare their files, so that one with a gap comes last. Refuses such a `target`.
pub(crate) fn check(target: Option<&str>) -> SqlResult<()> {
    // The request for the switchover reports a controller that does not answer.
    let mut members = request::members().unwrap_or_default();
    members.retain(|member| !member.is_witness && (member.responds || member.is_local));
    for member in members
        .iter()
        .filter(|member| target.is_none_or(|name| name == member.name))
    {
        if let Some((name, object)) = target.zip(missing_on(member)) {
            return Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "cannot switch over to \"{name}\""
            )
            .detail(format!("It lacks pages of {object}, whose rows would be lost."))
            .hint(format!(
                "Rebuild it first: pg_ha reinit {}",
                pg_ha_model::text::shell_word(name)
            )));
        }
    }
    Ok(())
}
