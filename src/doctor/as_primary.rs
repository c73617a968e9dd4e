//! The one list of what a standby would lack as the primary. The doctor shows it, and through `ha.explain_failover()` so
//! do the dry runs and `pg_ha standby`. A standby whose last list was not empty comes last for promotion.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crate::backup::program;
use crate::backup::registry::Registry;
use crate::group::needs::{self, Needs};
use crate::node::identity;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, separate_session, server, spi};
use crate::shmem;

pub(super) const NAME: &str = "as the primary";
/// Begins the list.
pub(super) const LACKS: &str = "it would lack ";

/// How long the check may take for a caller that does not wait, and for the doctor. What is left then counts as sound.
const BRIEF: Duration = Duration::from_secs(1);
const THOROUGH: Duration = Duration::from_secs(10);

/// The main function of the worker that checks a standby although nobody asks.
pub(crate) fn run() {
    if let Ok(Some(own)) = identity::on_disk() {
        bgworker::connect(own.database_oid);
        let _repeated_later = bgworker::read(|| check(true));
    }
}

pub(super) fn check(is_thorough: bool) -> SqlResult<Check> {
    const WANTED: &str = "the extensions and libraries of every database, and the backups' location";
    let limit = if is_thorough { THOROUGH } else { BRIEF };
    let began = Instant::now();
    let mut lacks = missing_files(limit / 2)?;
    let registry = Registry::load();
    // A location that the primary cannot read either is its finding.
    let is_readable = registry.audits.values().all(|audit| audit.error.is_none());
    let is_standby = server::in_recovery();
    if let Some(config) = registry.config.filter(|_| is_standby && is_readable) {
        let failure = program::reach(&config.repository, limit.saturating_sub(began.elapsed()));
        let failure =
            failure.or_else(|| (is_thorough && began.elapsed() >= limit).then(|| "no answer".to_owned()));
        lacks.extend(failure.map(|why| format!("the backups' location: {why}")));
    }
    if let Some(area) = shmem::area().filter(|_| !lacks.is_empty() || began.elapsed() < limit / 2) {
        area.would_lack.store(!lacks.is_empty(), Relaxed);
    }
    let verb = if is_standby { LACKS } else { "it lacks " };
    let list = if lacks.is_empty() {
        "nothing".to_owned()
    } else {
        lacks.join("; ")
    };
    let found = format!("{verb}{list}");
    let hint = "Give this host the other members' packages, mounts and backup configuration.";
    Ok(Check::new(NAME, lacks.is_empty(), found, WANTED, hint))
}

fn missing_files(limit: Duration) -> SqlResult<Vec<String>> {
    let began = Instant::now();
    let available = spi::read(
        "SELECT name::text FROM pg_catalog.pg_available_extensions()",
        &[],
        |row| row.get::<String>(1),
    )?;
    let databases = spi::read(
        "SELECT oid, datname::text FROM pg_catalog.pg_database \
          WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2 ORDER BY oid DESC",
        &[],
        |row| Ok((row.get::<pgrx::pg_sys::Oid>(1)?.to_u32(), row.get::<String>(2)?)),
    )?;
    let plugins = spi::read(
        "SELECT plugin::text, slot_name::text FROM pg_catalog.pg_replication_slots WHERE plugin IS NOT NULL ORDER BY 2",
        &[],
        columns!(String, String),
    )?;
    let plugins = plugins.iter().filter(|(plugin, _)| !needs::has_library(plugin));
    let mut missing =
        Vec::from_iter(plugins.map(|(plugin, slot)| format!("library \"{plugin}\" of slot \"{slot}\"")));
    for (oid, name) in databases.into_iter().take_while(|_| began.elapsed() < limit) {
        let needs: SqlResult<Needs> = if oid == server::database_oid() {
            needs::of_database()
        } else {
            separate_session::ask_in(oid, "pg_ha_needs_check_main", &())
        };
        // It was just dropped, or the workers are used up, which is a finding of its own.
        let Ok(needs) = needs else { continue };
        let extensions = needs.extensions.iter().filter(|it| !available.contains(it));
        missing.extend(extensions.map(|it| format!("extension \"{it}\" of database \"{name}\"")));
        let libraries = needs.libraries.iter().filter(|it| !needs::has_library(it));
        missing.extend(libraries.map(|it| format!("library \"{it}\" of database \"{name}\"")));
    }
    Ok(missing)
}
