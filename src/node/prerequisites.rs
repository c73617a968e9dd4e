//! Server prerequisites of a node. `ha.doctor` lists all checks; `ha.node_create` and `ha.sub_create` fail at the first
//! one that does not pass.

use super::{capacity, state_dir};
use crate::pg::error::{Report, SqlResult};
use crate::pg::server;
use crate::pg::slot::logical;
use crate::shmem::databases;

/// The name of the check on the state directory.
pub(crate) const STATE_DIRECTORY: &str = "ha.state_directory";

/// The settings that only multi-master needs, and that cost a server which runs without it.
const MULTI_MASTER: [(&str, &str); 2] = [("wal_level", "logical"), ("track_commit_timestamp", "on")];

/// The result of one check. Members send their failed checks to the primary in this form.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Check {
    pub(crate) name: String,
    pub(crate) ok: bool,
    pub(crate) found: String,
    pub(crate) wanted: String,
    /// Empty if the check passed.
    pub(crate) hint: String,
    /// What it has found, where another check depends on that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cause: Option<Cause>,
}

/// Why a check has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cause {
    /// The state directory cannot be written.
    Unwritable,
    /// A subscription does not reach its provider.
    Down,
    #[serde(other)]
    Other,
}

impl Check {
    pub(crate) fn new(
        name: impl Into<String>,
        ok: bool,
        found: impl Into<String>,
        wanted: impl Into<String>,
        hint: impl Into<String>,
    ) -> Check {
        Check {
            name: name.into(),
            ok,
            found: found.into(),
            wanted: wanted.into(),
            hint: if ok { String::new() } else { hint.into() },
            cause: None,
        }
    }

    #[must_use]
    pub(crate) fn because(self, cause: Cause) -> Check {
        Check {
            cause: Some(cause),
            ..self
        }
    }

    /// A failed check, built from an error.
    pub(crate) fn failed(name: impl Into<String>, wanted: impl Into<String>, report: &Report) -> Check {
        let found = match report.detail_text() {
            Some(detail) => format!("{}: {detail}", report.message()),
            None => report.message().to_owned(),
        };
        Check::new(name, false, found, wanted, report.hint_text().unwrap_or_default())
    }
}

/// The replication load that the server's settings must allow for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplicationLoad {
    /// Streams from other nodes to this one.
    pub(crate) subscriptions: usize,
    /// Streams from this node to others.
    pub(crate) subscribers: usize,
    /// Replication origins: one per replication path, and one per provider for table sync.
    pub(crate) origins: usize,
}

/// All checks on this server's settings and state directory.
pub(crate) fn server_checks(load: ReplicationLoad) -> Vec<Check> {
    let here = SettingLookup(&server::setting);
    // The server's other databases take their share.
    let elsewhere: usize = databases::others().map(|other| other.subscription_count()).sum();
    let origins = load.origins.max(load.subscriptions) + elsewhere;
    let mut other_slots = logical::logical_slots();
    other_slots.retain(|slot| slot.plugin == "pg_ha" && slot.database != server::database_oid());
    let subscribers = load.subscribers + other_slots.len();
    let has_setting = server::version_number() >= 180_000;
    // Before PostgreSQL 18, max_replication_slots limits slots and origins, each separately.
    let slots = subscribers.max(if has_setting { 0 } else { origins });
    let mut checks = provider_checks(&here, slots, subscribers);
    if has_setting {
        let wanted = origins.max(2 * load.subscriptions).max(2);
        checks.push(here.at_least("max_active_replication_origins", wanted));
    }
    // The controller, the supervisor and PostgreSQL's own launcher, then a receiver and an applier for each subscription.
    // The router adds its agent.
    let fixed = 3 + usize::from(crate::guc::router_is_wanted()) + capacity::workers_of_other_databases();
    checks.push(here.at_least("max_worker_processes", fixed + 2 * load.subscriptions.max(1)));
    checks.push(state_directory());
    checks
}

/// Takes the failed checks of [`MULTI_MASTER`] out of a list, if `ha.failover_only` allows the server to fail them.
pub(crate) fn excuse_failover_only(checks: &mut Vec<Check>) {
    if crate::guc::failover_only() {
        checks.retain(|check| check.ok || MULTI_MASTER.iter().all(|(name, _)| check.name != *name));
    }
}

/// The settings of [`MULTI_MASTER`] that this server does not run with, as a phrase.
pub(crate) fn missing_for_multi_master() -> Option<String> {
    let is_missing = |(name, wanted): &(&str, &str)| server::setting(name).as_deref() != Some(*wanted);
    let missing = MULTI_MASTER.into_iter().filter(is_missing);
    let lines: Vec<String> = missing
        .map(|(name, wanted)| format!("{name} = {wanted}"))
        .collect();
    (!lines.is_empty()).then(|| lines.join(" and "))
}

/// Fails if this server cannot run multi-master before a restart.
pub(crate) fn require_multi_master() -> SqlResult<()> {
    let Some(missing) = missing_for_multi_master() else {
        return Ok(());
    };
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot use multi-master with this server's settings"
    )
    .detail(format!("It needs {missing}."))
    .hint(
        "Set each with ha.parameter_set(), and then call ha.restart(). \"pg_ha join\" does both by itself.",
    ))
}

/// The additional prerequisites in a group with several members.
pub(crate) fn member_checks() -> Vec<Check> {
    let here = SettingLookup(&server::setting);
    let rewinds = ["wal_log_hints", "data_checksums"]
        .iter()
        .any(|name| here.found(name) == "on");
    let mut checks = vec![
        here.exactly("hot_standby", "on"),
        Check::new(
            "wal_log_hints",
            rewinds,
            here.found("wal_log_hints"),
            "on, or data checksums",
            "Add this line to postgresql.conf and restart the server: wal_log_hints = on. Without it, a \
             former primary cannot be rewound and must be re-cloned.",
        ),
    ];
    checks.push(Check::new(
        "ha.node_name",
        crate::guc::node_name().is_some(),
        here.found("ha.node_name"),
        "the member's name",
        "Set it in postgresql.conf and restart the server. A standby that is cloned from this server uses the \
         setting to identify itself.",
    ));
    checks
}

/// The prerequisite of the subscription option `two_phase`.
pub(crate) fn can_prepare() -> Check {
    SettingLookup(&server::setting).at_least("max_prepared_transactions", 1)
}

/// The prerequisites of a provider. The settings are this server's or a peer's.
pub(crate) fn provider_checks(settings: &SettingLookup<'_>, slots: usize, senders: usize) -> Vec<Check> {
    let mut checks = Vec::from(MULTI_MASTER.map(|(name, wanted)| settings.exactly(name, wanted)));
    checks.extend(settings.output_plugin());
    checks.push(settings.at_least("max_replication_slots", slots.max(1)));
    checks.push(settings.at_least("max_wal_senders", senders.max(1)));
    checks
}

/// Returns the first failed check as an error. `provider` names the checked server if it is not this one.
pub(crate) fn require(checks: Vec<Check>, provider: Option<&str>) -> SqlResult<()> {
    match checks.into_iter().find(|check| !check.ok) {
        None => Ok(()),
        Some(check) => Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            match provider {
                None => format!("{} must be {}", check.name, check.wanted),
                Some(_) => format!("on the provider, {} must be {}", check.name, check.wanted),
            }
        )
        .detail(match provider {
            None => format!("It is {}.", check.found),
            Some(provider) => format!("It is {} on {provider}.", check.found),
        })
        .hint(check.hint)),
    }
}

fn line_to_set(name: &str, value: &str) -> String {
    // A standby stops replaying if its value is lower than the primary's.
    let order = if matches!(name, "max_worker_processes" | "max_wal_senders") {
        " (in a group: each member, standbys first)"
    } else {
        ""
    };
    format!("Add this line to postgresql.conf and restart the server{order}: {name} = {value}")
}

/// A lookup of a server's settings by name. It returns `None` for an unknown setting.
pub(crate) struct SettingLookup<'s>(pub(crate) &'s dyn Fn(&str) -> Option<String>);

impl SettingLookup<'_> {
    fn found(&self, name: &str) -> String {
        (self.0)(name).unwrap_or_else(|| "missing".to_owned())
    }

    fn exactly(&self, name: &'static str, wanted: &'static str) -> Check {
        let found = self.found(name);
        Check::new(name, found == wanted, found, wanted, line_to_set(name, wanted))
    }

    fn at_least(&self, name: &'static str, wanted: usize) -> Check {
        let found = self.found(name);
        let ok = found.parse::<usize>().is_ok_and(|found| found >= wanted);
        // A restored copy has that value in postgresql.auto.conf, which outranks the other file.
        let line = if (name, found.as_str()) == pg_ha_backup_policy::config::NO_WORKERS {
            format!("On a restored copy, run ALTER SYSTEM RESET {name}, and restart the server.")
        } else {
            line_to_set(name, &wanted.max(10).to_string())
        };
        Check::new(name, ok, found, format!("at least {wanted}"), line)
    }

    /// Some minor versions let only listed output plugins run; the administrator has to list ours.
    fn output_plugin(&self) -> Option<Check> {
        const NAME: &str = "output_plugin_libraries";
        let found = (self.0)(NAME)?;
        let listed = found
            .split(',')
            .map(|library| library.trim().trim_matches('"'))
            .any(|library| matches!(library, "pg_ha" | "$libdir/pg_ha"));
        let complete = match found.trim() {
            "" => "pg_ha".to_owned(),
            others => format!("{others}, pg_ha"),
        };
        Some(Check::new(
            NAME,
            listed,
            format!("'{found}'"),
            "a list that includes pg_ha",
            line_to_set(NAME, &format!("'{complete}'")),
        ))
    }
}

pub(crate) fn state_directory() -> Check {
    const WANTED: &str = "a directory outside the data directory that the server can write to";
    const HINT: &str =
        "Set ha.state_directory in postgresql.conf to such a directory and restart the server.";
    let path = state_dir::directory();
    if path.starts_with(server::data_directory()) {
        let found = format!("\"{}\", inside the data directory", path.display());
        return Check::new(STATE_DIRECTORY, false, found, WANTED, HINT).because(Cause::Other);
    }
    match state_dir::probe() {
        Ok(()) => Check::new(
            STATE_DIRECTORY,
            true,
            format!("\"{}\"", path.display()),
            WANTED,
            "",
        ),
        Err(error) => Check::new(
            STATE_DIRECTORY,
            false,
            error,
            WANTED,
            format!(
                "Check the free space, owner and permissions of \"{}\". A member that cannot write there cannot vote. To move it, set ha.state_directory and restart the server.",
                path.display()
            ),
        ).because(Cause::Unwritable),
    }
}
