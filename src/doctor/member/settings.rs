//! Checks of `ha.doctor` on a member's configuration: what would stop a failover, or undo the group at the next restart.
//! They need no database.

use pg_ha_model::group::{DELAYED, Entries};

use crate::group::{membership, parameters};
use crate::node::entries;
use crate::node::prerequisites::Check;
use crate::pg::config::{self, Files};
use crate::pg::server;

/// All configuration checks.
pub(super) fn checks() -> Vec<Check> {
    let files = config::read_files();
    let setting = |name: &str| server::setting(name).unwrap_or_default();
    let (delay, interval) = (
        setting("recovery_min_apply_delay"),
        setting("wal_receiver_status_interval"),
    );
    let names = config::configured_value(c"synchronous_standby_names");
    let mut checks = vec![
        Check::new(
            "configuration files",
            files.errors.is_empty(),
            files.errors.first().map_or("no errors", String::as_str),
            "no errors",
            "Correct the file. Until then the server ignores every reload, so this member cannot take part in a failover.",
        ),
        Check::new(
            "recovery_min_apply_delay",
            delay == "0" || is_known_as_delayed(),
            format!("{delay} ms"),
            "0, or a standby that the group knows as delayed",
            "Reset it on a primary, which would become a delayed standby after a failover. A standby can be delayed once \
             the group has a quorum.",
        ),
        Check::new(
            "wal_receiver_status_interval",
            interval != "0",
            format!("{interval} s"),
            "more than 0",
            "Reset it and reload the configuration. With 0 a standby does not confirm commits.",
        ),
        Check::new(
            "synchronous_standby_names",
            names.is_empty(),
            if names.is_empty() {
                "set by the group alone".to_owned()
            } else {
                format!("'{names}' is configured and ignored")
            },
            "set by the group alone",
            "Remove it from the configuration. Use ha.config_set() with sync_policy and sync_count to choose what commits \
             wait for.",
        ),
    ];
    if files.errors.is_empty() {
        checks.push(next_start(&files));
    }
    let unapplied: Vec<String> = parameters::unapplied().into_keys().collect();
    if !unapplied.is_empty() {
        checks.push(Check::new(
            "group parameters",
            false,
            format!("not applied: {}", unapplied.join(", ")),
            "all of ha.parameters in postgresql.auto.conf",
            "If this persists, the member would not work with them: see the event parameters_rejected in its ha.events. \
             Remove the cause, or change the parameter with ha.parameter_set().",
        ));
    }
    let overridden = parameters::overridden();
    if !overridden.is_empty() {
        checks.push(Check::new(
            "ha.local_parameters",
            false,
            format!("overrides the group in: {}", overridden.join(", ")),
            "the same values as ha.parameters",
            "Correct the group's value with ha.parameter_set(). Then run on this member: ALTER SYSTEM RESET \
             ha.local_parameters; SELECT pg_reload_conf()",
        ));
    }
    checks
}

fn is_known_as_delayed() -> bool {
    let me = membership::load().ok().flatten().and_then(|member| member.me());
    server::in_recovery()
        && me.is_some_and(|me| entries::get(&Entries::member_key(me.node, DELAYED)).is_some())
}

/// Whether the server would still be this member after a restart.
fn next_start(files: &Files) -> Check {
    let mut changes = Vec::new();
    for name in [
        c"shared_preload_libraries",
        c"ha.state_directory",
        c"ha.node_name",
    ] {
        if config::comes_from_command_line(name) {
            continue;
        }
        let text = name.to_string_lossy();
        let next = files.values.get(&*text).map_or("", String::as_str);
        let harmless = match &*text {
            "shared_preload_libraries" => pg_ha_model::parameter::needs::names_pg_ha(next),
            _ => next == config::configured_value(name),
        };
        if !harmless {
            changes.push(format!("\"{text}\" would change"));
        }
    }
    Check::new(
        "configuration at the next start",
        changes.is_empty(),
        if changes.is_empty() {
            "the same member".to_owned()
        } else {
            changes.join(", ")
        },
        "the same member",
        "Restore the parameter in the configuration files. A primary that restarts without pg_ha accepts commits that \
         its group does not know of.",
    )
}
