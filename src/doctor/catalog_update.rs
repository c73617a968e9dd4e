//! The findings about an outdated catalog, and the warnings of its automatic update.

use pg_ha_model::{CatalogState, Release};

use crate::migration::outcome::Outcome;
use crate::node::prerequisites::Check;
use crate::node::release::catalog_state;
use crate::node::{catalog, identity};
use crate::pg::error::SqlResult;
use crate::pg::server;

pub(super) fn outdated() -> SqlResult<Check> {
    let version = catalog::extension_version()?.unwrap_or_default();
    let (cause, hint) = match Outcome::load()? {
        _ if server::in_recovery() => (String::new(), "The primary updates it by itself.".to_owned()),
        _ if identity::here()?.is_none() => (
            String::new(),
            "Run ALTER EXTENSION pg_ha UPDATE in this database.".to_owned(),
        ),
        Some(Outcome::Failed(problem)) => (
            format!(", and its update fails: {}", problem.text),
            format!("{} The update is tried again every few seconds.", problem.hint),
        ),
        _ => (
            String::new(),
            "The primary updates it by itself as soon as it can commit, which needs a majority of the members."
                .to_owned(),
        ),
    };
    Ok(Check::new(
        "catalog",
        false,
        format!("that of {version}{cause}"),
        format!("that of {} or later", Release::PREVIOUS),
        hint.trim_start(),
    ))
}

/// The owner would have seen these if they had run the update. Their own last step of it ends the findings.
pub(super) fn warnings() -> SqlResult<Vec<Check>> {
    if catalog_state() != CatalogState::Previous {
        return Ok(Vec::new());
    }
    let Some(Outcome::Updated(warnings)) = Outcome::load()? else {
        return Ok(Vec::new());
    };
    let findings = (1..).zip(warnings).map(|(number, warning)| {
        let hint = format!("{} ALTER EXTENSION pg_ha UPDATE ends this finding.", warning.hint);
        let name = format!("catalog: warning {number}");
        Check::new(
            name,
            false,
            warning.text,
            "an update without warnings",
            hint.trim_start(),
        )
    });
    Ok(findings.collect())
}
