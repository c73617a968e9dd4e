//! The one list of what a standby would lack as the primary. The doctor shows it, and through `ha.explain_failover()` so
//! do the dry runs and `pg_ha standby`.

use std::time::{Duration, Instant};

use crate::backup::program;
use crate::backup::registry::Registry;
use crate::group::needs::{self, Needs};
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{separate_session, server, spi};

pub(super) const NAME: &str = "as the primary";
/// Begins the list.
pub(super) const LACKS: &str = "it would lack ";

/// How long the check may take for a caller that does not wait, and for the doctor. What is left then counts as sound.
const BRIEF: Duration = Duration::from_secs(1);
const THOROUGH: Duration = Duration::from_secs(10);

pub(super) fn check(is_thorough: bool) -> SqlResult<Check> {
    const WANTED: &str = "the extensions and libraries of every database, and the backups' location";
    let limit = if is_thorough { THOROUGH } else { BRIEF };
    let began = Instant::now();
    let mut lacks = missing_files(limit / 2)?;
    let registry = Registry::load();
    // A location that the primary cannot read either is its finding.
    let is_readable = registry.audits.values().all(|audit| audit.error.is_none());
    if let Some(config) = registry.config.filter(|_| is_readable) {
        let failure = program::reach(&config.repository, limit.saturating_sub(began.elapsed()));
        let failure =
            failure.or_else(|| (is_thorough && began.elapsed() >= limit).then(|| "no answer".to_owned()));
        lacks.extend(failure.map(|why| format!("the backups' location: {why}")));
    }
    let found = if lacks.is_empty() {
        "it would lack nothing".to_owned()
    } else {
        format!("{LACKS}{}", lacks.join("; "))
    };
    let hint = "Install the primary's packages on this host, and give it the same mounts and the same backup configuration.";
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
    let mut missing = Vec::new();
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
