//! Checks of what other extensions and native subscriptions do on only one of several groups, or on more than one. Each
//! appears only where it has a subject.

use pg_ha_model::{NodeId, slot_name};

use super::schema::none_of;
use crate::logical::catalog::schema_mode;
use crate::logical::subscription::native;
use crate::node::catalog::{self, Node};
use crate::node::peer::groups;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{spi, subxact};

pub(super) fn checks(with_connections: bool) -> SqlResult<Vec<Check>> {
    let others = groups::others()?;
    if others.is_empty() {
        return Ok(Vec::new());
    }
    let mut checks = Vec::new();
    if with_connections {
        checks.extend(native_subscriptions(&others)?);
    }
    checks.extend(extension_tables()?);
    if with_connections {
        checks.extend(scheduled_jobs(&others)?);
    }
    Ok(checks)
}

/// The first column of a query on another group. Other checks report one that cannot be asked.
fn ask(group: &Node, query: &str) -> Vec<String> {
    let rows = groups::connect(group).and_then(|mut group| Ok(group.peer.query(query, &[])?));
    rows.into_iter().flatten().flatten().flatten().collect()
}

fn native_subscriptions(others: &[Node]) -> SqlResult<Option<Check>> {
    let tables = native::replicated_tables()?;
    if tables.is_empty() {
        return Ok(None);
    }
    let slots = catalog::provider_slots()?;
    let misses_rows = |group: &Node| {
        let prefix = NodeId::try_from(group.node_id)
            .map(slot_name::prefix)
            .unwrap_or_default();
        let mut own = slots.iter().filter(|(slot, _)| slot.starts_with(&prefix));
        own.any(|(slot, _)| !ask(group, native::FORWARDING).contains(slot))
    };
    let found: Vec<String> = if others.iter().any(misses_rows) {
        tables
            .iter()
            .map(|(name, table)| format!("\"{name}\" writes to {table}"))
            .collect()
    } else {
        Vec::new()
    };
    Ok(Some(none_of(
        "native subscriptions",
        &found,
        "no native subscription that writes to a replicated table",
        format!(
            "Its rows stay on this group, and take no token. {}",
            native::ADVICE
        ),
    )))
}

/// Releases before 0.4.0 have left these tables out, and the stored sets stay as they were.
fn extension_tables() -> SqlResult<Option<Check>> {
    const UNSENT: &str = "\
        SELECT c.oid::regclass::text FROM pg_extension e \
          JOIN pg_depend d ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e') \
          JOIN pg_class c ON (c.tableoid, c.oid) = (classid, objid) \
         WHERE NOT ha.extension_is_local(extname) AND relkind IN ('r', 'p') AND relpersistence = 'p' \
           AND NOT relispartition AND relnamespace <> 'pg_catalog'::regnamespace \
           AND NOT EXISTS (SELECT FROM ha.set_members WHERE relation = c.oid) ORDER BY 1";
    let found: Vec<String> = if schema_mode::is_automatic() {
        subxact::run_and_unlock(|| spi::read(UNSENT, &[], |row| row.get(1)))?
    } else {
        Vec::new()
    };
    Ok((!found.is_empty()).then(|| {
        none_of(
            "tables: of extensions",
            &found,
            "no table of an extension that is in no replication set",
            "Their changes stay on this group. Run ha.repset_add_table('default', '<table>') on each group, and then \
             ha.table_diff(). If a table is meant to be local, add it to a set that no node subscribes to.",
        )
    }))
}

fn scheduled_jobs(others: &[Node]) -> SqlResult<Option<Check>> {
    let jobs: Vec<(String, String)> = subxact::run_and_unlock(|| {
        spi::read("SELECT job, digest FROM ha.scheduled_jobs()", &[], columns!(_, _))
    })?;
    if jobs.is_empty() {
        return Ok(None);
    }
    let mut found = Vec::new();
    for group in others {
        let theirs = ask(group, "SELECT digest FROM ha.scheduled_jobs()");
        let twice = jobs.iter().filter(|(_, digest)| theirs.contains(digest));
        found.extend(twice.map(|(job, _)| format!("job {job} also runs on group \"{}\"", group.group_name)));
    }
    Ok(Some(none_of(
        "scheduled jobs",
        &found,
        "no job of pg_cron that is active on several groups",
        "Deactivate it on all groups but one, with cron.alter_job(). If each group is meant to run it, give it another name \
         on each.",
    )))
}
