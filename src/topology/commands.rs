//! What a session can ask of the local group's controller: changes of primary, settings and history.

pub(crate) mod losses;
pub(crate) mod parameters;
pub(crate) mod restart;

use std::time::Duration;

use pgrx::datum::TimestampWithTimeZone;
use serde_json::Value;

use crate::group::{membership, retirement};
use crate::node::recover_identity;
use crate::pg::error::{SqlResult, sentence};
use crate::pg::{latch, server};
use crate::router::session;
use crate::shmem::mailbox::request::{self, FROM_PEER, LOCAL_TIMEOUT, QUORUM_TIMEOUT, Request, unreadable};
use crate::shmem::mailbox::{self};
use crate::shmem::{self};
use crate::{guc, status};

/// Timeout for a change of primary, which may first need slot sync and a checkpoint.
const PRIMARY_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);

/// The settings and values under which every member needs a region.
const REGION_SETTINGS: [(&str, &str); 2] = [("failover_scope", "region"), ("sync_region", "other")];

/// Passes a message from another member's controller to the local controller and returns the response.
pub(crate) fn control(message: &[u8]) -> SqlResult<Vec<u8>> {
    let mut content = Vec::with_capacity(message.len() + 1);
    content.push(FROM_PEER);
    content.extend_from_slice(message);
    if server::is_stopping() {
        // `pg_ctl stop -m smart` waits for all sessions, and this one would never end.
        latch::terminate(server::process_id());
    }
    mailbox::call(&content, LOCAL_TIMEOUT).map_err(request::no_response)
}

/// Refuses a planned change of primary on a member of a stale generation, which could never complete it.
fn reject_if_stale() -> SqlResult<()> {
    let Some(why) = membership::load()?.and_then(|own| own.left_behind) else {
        return Ok(());
    };
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot change the primary from this member"
    )
    .detail(sentence(&why))
    .hint("Connect to the new primary. See ha.doctor() here for how to take this member back."))
}

/// Makes a standby the primary.
pub(crate) fn promote(node_name: Option<String>, force: bool) -> SqlResult<String> {
    let node_name = match node_name {
        Some(name) => Some(name),
        // A forced promotion always applies to this server.
        None if force => None,
        None => Some(guc::node_name().ok_or_else(|| {
            report!(
                ERRCODE_NULL_VALUE_NOT_ALLOWED,
                "could not determine which node to promote"
            )
            .detail("No name was given, and ha.node_name is not set on this server.")
            .hint("Name a standby: SELECT ha.promote('<name>').")
        })?),
    };
    session::exempt_from_drain();
    if force {
        retirement::reject()?;
    } else {
        check_switchover(node_name.as_deref())?;
        losses::warn_of_unlogged_tables()?;
    }
    text(request::call_controller(
        &Request::Promote { node_name, force },
        PRIMARY_CHANGE_TIMEOUT,
    )?)
}

/// The rows of `ha.explain_promotion`: kind and message.
pub(crate) fn explain_promotion() -> SqlResult<Vec<(String, String)>> {
    let rows = request::call_controller(&Request::ExplainPromotion, LOCAL_TIMEOUT)?;
    serde_json::from_value(rows).map_err(unreadable)
}

/// The checks of a planned change of primary that the controller does not make.
fn check_switchover(target: Option<&str>) -> SqlResult<()> {
    retirement::reject()?;
    reject_if_stale()?;
    crate::group::scrub::successor::check(target)
}

/// The member that a switchover would promote now, or why it would be refused.
pub(crate) fn explain_switchover(target: Option<String>) -> SqlResult<Result<String, String>> {
    if let Err(refusal) = check_switchover(target.as_deref()) {
        let parts = [refusal.detail_text(), refusal.hint_text()].map(Option::unwrap_or_default);
        return Ok(Err(format!(
            "{} {}",
            sentence(refusal.message()),
            parts.join(" ")
        )));
    }
    let answer = request::call_controller(&Request::ExplainSwitchover(target), LOCAL_TIMEOUT)?;
    serde_json::from_value(answer).map_err(unreadable)
}

/// Performs or schedules a switchover.
pub(crate) fn switchover(target: Option<String>, at: Option<TimestampWithTimeZone>) -> SqlResult<String> {
    session::exempt_from_drain();
    if at.is_none_or(|at| at.is_finite()) {
        check_switchover(target.as_deref())?;
        losses::warn_of_unlogged_tables()?;
    } else {
        // A cancel must not wait for the standbys' answers, or it comes too late.
        retirement::reject()?;
        reject_if_stale()?;
    }
    text(request::call_controller(
        &Request::Switchover {
            target,
            at: at.map(i64::from),
        },
        PRIMARY_CHANGE_TIMEOUT,
    )?)
}

/// Retires the group for this reason. Without one, ends its retirement.
pub(crate) fn set_retirement(reason: Option<&str>) -> SqlResult<()> {
    reason.map_or_else(retirement::end, retirement::begin)
}

/// Pauses or resumes automatic failover.
pub(crate) fn set_paused(paused: bool) -> SqlResult<bool> {
    request::call_controller(&Request::SetPaused(paused), QUORUM_TIMEOUT)
        .map(|changed| changed.as_bool().unwrap_or(true))
}

/// Rejoins a detached member, or recovers the identity of a node that lost its state directory.
pub(crate) fn rejoin(node_name: Option<String>, may_discard: bool) -> SqlResult<String> {
    if let Some(node) = recover_identity::former_node(node_name.as_deref())? {
        return recover_identity::recover(&node);
    }
    if let Some(message) = super::further_database::recover()? {
        return Ok(message);
    }
    if !may_discard {
        losses::require_no_discard(node_name.clone())?;
    }
    let answer = request::call_controller(&Request::Rejoin { node_name }, PRIMARY_CHANGE_TIMEOUT)?;
    crate::pg::injection::point!("rejoin_answered");
    text(answer)
}

/// Refuses the settings that a sharded cluster cannot have.
pub(crate) fn check_setting(name: &str, value: &str) -> SqlResult<()> {
    if name == "sync_policy" && value.trim().eq_ignore_ascii_case("async") {
        crate::group::sharded::reject("sync policy async")?;
    }
    if name == "failover_scope" && value == "region" && crate::group::sharded::is_member() {
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot use failover_scope = region in a sharded cluster"
        )
        .detail("After a takeover by another region, its groups would have no common point in time.")
        .hint("Use sync_region = other, with a witness in a third region."));
    }
    Ok(())
}

/// Changes a setting of the group.
pub(crate) fn config_set(name: String, value: String) -> SqlResult<()> {
    check_setting(&name, &value)?;
    if REGION_SETTINGS.contains(&(name.as_str(), value.as_str())) {
        super::members::send_own_region()?;
    }
    request::call_controller(&Request::SetSetting { name, value }, QUORUM_TIMEOUT).map(drop)
}

/// The column `pending_restart` of `ha.status`. It is not known of other groups.
pub(crate) fn is_restart_pending(node_name: &str) -> Option<bool> {
    let member = shmem::area()?.group.read(|group| {
        let mut members = group.members.iter().take(group.count as usize);
        members
            .find(|member| member.node_name.as_str() == node_name)
            .copied()
    });
    match member {
        Some(member) if !member.is_local => member.reports_restart.then_some(member.pending_restart),
        None if !status::nodes()
            .iter()
            .any(|row| row.is_local && row.node_name == node_name) =>
        {
            None
        }
        _ => Some(crate::group::recovery_settings::is_restart_pending()),
    }
}

/// A row of `ha.config`: option, value, default, description.
pub(crate) type SettingRow = (String, Option<String>, String, String);

/// The group's settings.
pub(crate) fn config_read() -> SqlResult<Vec<SettingRow>> {
    let rows = request::call_controller(&Request::Settings, LOCAL_TIMEOUT)?;
    serde_json::from_value(rows).map_err(unreadable)
}

/// Whether the group's votes or commits depend on its members' regions.
pub(super) fn has_region_setting() -> SqlResult<bool> {
    let is_on = |(name, value, ..): &SettingRow| {
        REGION_SETTINGS.contains(&(name.as_str(), value.as_deref().unwrap_or_default()))
    };
    Ok(config_read()?.iter().any(is_on))
}

/// A row of `ha.history`.
#[derive(Debug, serde::Deserialize)]
pub(crate) struct HistoryRow {
    pub(crate) epoch: i64,
    pub(crate) node_name: String,
    pub(crate) timeline: i32,
    pub(crate) start_lsn: u64,
    pub(crate) started_at: i64,
    pub(crate) reason: String,
    pub(crate) generation: i32,
}

/// The epochs of the group, oldest first.
pub(crate) fn history_read() -> SqlResult<Vec<HistoryRow>> {
    let rows = request::call_controller(&Request::History, LOCAL_TIMEOUT)?;
    serde_json::from_value(rows).map_err(unreadable)
}

fn text(value: Value) -> SqlResult<String> {
    Ok(value.as_str().unwrap_or_default().to_owned())
}
