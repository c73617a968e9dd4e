//! The administrator's recovery commands: keeps a store that hangs from delaying a failover. The policy is in
//! `pg_ha_failover::recovery_commands`.

use pg_ha_failover::recovery_commands::{Recovery, RestoreWatch};
use pg_ha_failover::{ServerRole, Upstream};
use pgrx::prelude::*;
use serde_json::json;

use super::{View, now};
use crate::group::{restart, settings};
use crate::node::events::{self, Severity};
use crate::pg::error::SqlResult;
use crate::pg::{config, server, shell_commands, wal};

#[derive(Default)]
pub(super) struct RecoveryCommands {
    watch: RestoreWatch,
    /// What this controller has last stored.
    uses_archive: Option<bool>,
}

impl RecoveryCommands {
    /// Returns whether the server must restart.
    pub(super) fn step(&mut self, view: &View) -> SqlResult<bool> {
        let local = view.local.as_ref();
        if !local.is_some_and(|local| local.has_others() && !local.is_witness()) || view.is_stopping() {
            return Ok(false);
        }
        let is_empty = |name| server::setting(name).is_none_or(|value| value.is_empty());
        let status = &view.status;
        let is_detaching = is_empty("primary_conninfo");
        // A new primary's sync rule is not in force before the checkpointer has read it.
        if (is_detaching || status.role == ServerRole::Primary) && shell_commands::end_archive_cleanup() {
            log!("pg_ha controller: ended \"archive_cleanup_command\", which would delay a promotion");
        }
        let upstream = match status.upstream {
            Upstream::Node(node) => view.peer_status.get(&node),
            _ => None,
        };
        let seen = Recovery {
            needs_archive: upstream.is_some_and(|peer| peer.member_status.oldest_wal > status.end.lsn.0)
                && wal::end_is_known()
                && !config::configured_value(c"restore_command").is_empty(),
            runs_unwanted_command: is_empty("restore_command") && shell_commands::is_restoring(),
            is_detaching,
        };

        let verdict = self.watch.step(now(), seen);
        if self.uses_archive != Some(verdict.use_archive) {
            if settings::use_archive(verdict.use_archive)? {
                restart::reload();
            }
            self.uses_archive = Some(verdict.use_archive);
        }
        if verdict.restart {
            self.watch = RestoreWatch::default();
            let message = "restarting the server because \"restore_command\" does not return";
            log!("pg_ha controller: {message}");
            events::record("restore_command_hangs", Severity::Warning, message, json!({}));
        }
        Ok(verdict.restart)
    }
}
