//! The connected member's `ha.report()`.

use pg_ha_failover::candidate::{AFTER_ANY_CHANGE, AFTER_FAILOVER, WITHOUT_SLOTS};
use pg_ha_failover::member::AWAITS_REJOIN;
use pg_ha_failover::slots::CANNOT_CONTINUE;
use pg_ha_model::marker;
use pg_ha_model::report::{Candidate, Effects, Fault, Ineligibility, Report, Shortfall};
use pg_ha_model::sql::quote_literal;

use super::connection::Connection;
use super::release::stored_catalog_has;
use crate::terminal::error::{Error, Result};

const MARKERS: [(&str, Fault); 6] = [
    (marker::DAMAGED, Fault::Damaged),
    (marker::DISK_FULL, Fault::DiskFull),
    (marker::NOT_FLUSHING, Fault::NotFlushing),
    (marker::LEFT_BEHIND, Fault::LeftBehind),
    (CANNOT_CONTINUE, Fault::LacksSlots),
    (AWAITS_REJOIN, Fault::AwaitsRejoin),
];

/// None if the catalog is of `Release::PREVIOUS`.
pub(crate) fn read(connection: &Connection) -> Result<Option<Report>> {
    if !stored_catalog_has(connection, "report")? {
        return Ok(None);
    }
    let report = connection.value("SELECT ha.report()", &[])?.unwrap_or_default();
    serde_json::from_str(&report)
        .map_err(|error| Error::new("could not read the server's report").detail(error.to_string()))
}

/// A member's faults by its `last_error`, where the catalog is of `Release::PREVIOUS`.
pub(crate) fn faults_in(last_error: &str) -> Vec<Fault> {
    let found = MARKERS
        .into_iter()
        .filter(|(marker, _)| last_error.contains(marker));
    found.map(|(_, fault)| fault).collect()
}

/// A candidate by its reason in `ha.explain_failover()`, where the catalog is of `Release::PREVIOUS`. Of the obstacles, it has
/// only the pause.
pub(crate) fn candidate_in(name: &str, reason: &str) -> Candidate {
    let shortfall = |start: &str| {
        reason.split_once(start).map(|(_, text)| Shortfall {
            stops: text.starts_with(marker::COMMITS_STOP),
            text: text.to_owned(),
        })
    };
    Candidate {
        name: name.to_owned(),
        obstacle: reason.contains(marker::PAUSED).then_some(Ineligibility::Paused),
        effects: Effects {
            loses_slots: reason.contains(WITHOUT_SLOTS),
            after_switchover: shortfall(AFTER_ANY_CHANGE),
            after_failover: shortfall(AFTER_FAILOVER),
        },
    }
}

/// SQL for the rows of `ha.explain_failover()`, each with a column `lacks`: what that standby would lack as the primary, or NULL.
pub(crate) fn standbys(connection: &Connection) -> Result<String> {
    if stored_catalog_has(connection, "explain_standbys")? {
        return Ok("ha.explain_standbys()".to_owned());
    }
    // The catalog of `Release::PREVIOUS` has it only in the reason.
    let marker = quote_literal(marker::WOULD_LACK);
    Ok(format!(
        "(SELECT *, nullif(split_part(reason, {marker}, 2), '') AS lacks FROM ha.explain_failover())"
    ))
}
