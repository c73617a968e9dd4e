//! `ha.role_change_command`: runs after this member has become primary or standby. The controller never waits for it.
//!
//! The file `role` of the state directory has the role for which the command last finished, and is absent while the
//! command runs. So a change of role that involves a restart is noticed, and after an interrupted command one runs again.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use pg_ha_failover::ServerRole;
use serde_json::json;

use super::View;
use super::log_throttle::log_once;
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::state_dir;
use crate::node::state_dir::{read_json, write_json};
use crate::pg::encoding;
use crate::pg::subprocess::ProcessGroup;

/// A command that runs longer is killed.
const TIMEOUT: Duration = Duration::from_secs(60);

fn path() -> PathBuf {
    state_dir::directory().join("role")
}

/// The last role, and its command while that runs.
pub(super) struct RoleWatch {
    role: Option<String>,
    running: Option<(ProcessGroup, Instant)>,
}

impl RoleWatch {
    pub(super) fn load() -> RoleWatch {
        RoleWatch {
            role: read_json(&path()).ok().flatten(),
            running: None,
        }
    }

    /// The role that this member fills now; `None` between roles and on a witness.
    fn settled_role(view: &View) -> Option<&'static str> {
        let local = view.local.as_ref()?;
        match view.status.role {
            ServerRole::Primary => local.core.view().fence_state().is_ok().then_some("primary"),
            ServerRole::Standby | ServerRole::Recovering => Some("standby"),
            _ => None,
        }
    }

    pub(super) fn step(&mut self, view: &View) {
        let new_role = Self::settled_role(view).filter(|role| self.role.as_deref() != Some(*role));
        if let Some((child, since)) = &mut self.running {
            let failure = match child.try_wait() {
                Ok(None) => {
                    // Two commands never run at once, and the one for an outdated role is of no use.
                    if new_role.is_some() || since.elapsed() > TIMEOUT {
                        ProcessGroup::kill();
                    }
                    return;
                }
                Ok(Some(status)) => (!status.success()).then(|| format!("it ended with {status}")),
                Err(error) => Some(error.to_string()),
            };
            self.running = None;
            self.finish(failure);
        }
        let (Some(role), Some(local)) = (new_role, &view.local) else {
            return;
        };
        self.role = Some(role.to_owned());
        let Some(text) = guc::role_change_command() else {
            return self.finish(None);
        };
        // The shell gets the role and the name as positional parameters, and never parses them.
        let mut command = Command::new("/bin/sh");
        command
            .arg("-c")
            .arg(encoding::os_string(&format!("{text} \"$@\"")))
            .args(["pg_ha", role, &local.membership.node_name])
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null());
        if let Err(error) = state_dir::remove(&path()) {
            log_once(error.to_string());
        }
        match ProcessGroup::spawn(&mut command) {
            Ok(child) => self.running = Some((child, Instant::now())),
            Err(error) => self.finish(Some(error.to_string())),
        }
    }

    fn finish(&mut self, failure: Option<String>) {
        let role = self.role.clone().unwrap_or_default();
        if let Some(failure) = failure {
            let message = format!("\"ha.role_change_command\" failed for role {role}: {failure}");
            pgrx::log!("pg_ha controller: {message}");
            events::record(
                "role_change_command_failed",
                Severity::Error,
                &message,
                json!({ "role": role }),
            );
        }
        if let Err(error) = write_json(&path(), &role) {
            log_once(error.to_string());
        }
    }
}
