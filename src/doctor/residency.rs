//! The checks that private rows are in no shared relation, and that two groups keep the same rows and columns to themselves.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::sql::quote_literal;

use super::schema::none_of;
use crate::logical::catalog::{derived, residency};
use crate::node::peer::connection::Peer;
use crate::node::prerequisites::Check;
use crate::pg::error::{SqlResult, sqlstate_text};
use crate::pg::{separate_session, spi, subxact};

/// None in a database without rules.
pub(super) fn derived_relations() -> SqlResult<Option<Check>> {
    const NAME: &str = "residency: derived relations";
    const WANTED: &str = "no relation without a rule that may hold private rows";
    // It reads samples of the tables, as their owners.
    let found: Option<Vec<String>> = if !residency::has_rules() || !separate_session::is_needed() {
        subxact::run_and_unlock(derived::undeclared)?
    } else {
        match separate_session::ask("pg_ha_residency_check_main", &()) {
            Ok(found) => found,
            Err(report) => {
                // With its SQLSTATE, the doctor withholds a text that may quote a row.
                let found = format!("{} [SQLSTATE {}]", report.message(), sqlstate_text(report.code()));
                return Ok(Some(Check::new(
                    NAME,
                    false,
                    found,
                    WANTED,
                    "Run the doctor as a superuser.",
                )));
            }
        }
    };
    Ok(found.map(|found| {
        none_of(
            NAME,
            &found,
            WANTED,
            "Declare each with ha.table_set_residency('<relation>', 'local'), or 'shared' if its rows may leave the region.",
        )
    }))
}

/// The tables that are not shared whole, and these too, each with its rule.
fn query(named: &BTreeMap<String, String>) -> String {
    let names = Vec::from_iter(named.keys().map(|name| quote_literal(name))).join(", ");
    format!(
        "SELECT name, rule FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace, \
                pg_catalog.format('%I.%I', nspname, relname) name, ha.residency_text(c.oid) rule \
          WHERE c.oid >= 16384 AND relkind = 'r' AND nspname <> 'ha' AND (rule <> 'shared' OR name = ANY (ARRAY[{names}]::text[]))"
    )
}

/// A table that only one group has is left to the check of the schema.
pub(super) fn against(name: String, peer: &mut Peer) -> SqlResult<Check> {
    let read = |named: &BTreeMap<String, String>| spi::read(&query(named), &[], columns!(_, _));
    let mut here = BTreeMap::<String, String>::from_iter(read(&BTreeMap::new())?);
    let pair = |row: Vec<Option<String>>| Some((row.first()?.clone()?, row.get(1)?.clone()?));
    let there = BTreeMap::from_iter(peer.query(&query(&here), &[])?.into_iter().filter_map(pair));
    if BTreeSet::from_iter(here.keys()) != BTreeSet::from_iter(there.keys()) {
        here.extend(read(&there)?);
    }
    let differing = here.iter().filter_map(|(table, own)| {
        let other = there.get(table).filter(|other| *other != own)?;
        Some(format!("{table} is {own} here, and {other} there"))
    });
    Ok(none_of(
        name,
        &Vec::from_iter(differing),
        "the same residency of each table",
        "One group sends what the other keeps to itself, since replication sets are set per node. Set one rule for all \
         groups with ha.table_set_residency().",
    ))
}
