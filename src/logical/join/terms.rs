//! The [terms](pg_ha_join::terms) of a join: the new node decides on them, and has its source meet them while DDL is
//! suspended.

use std::time::Duration;

use pg_ha_join::request::Request;
use pg_ha_join::terms::{self, EVENTUAL, Facts, Term, Wish};
use pgrx::pg_sys::Oid;

use super::member::{GroupConnection, invalid};
use super::switch_large_objects;
use crate::logical::catalog::{choices, repset_tables, schema_mode, write_sets};
use crate::logical::consistency::levels;
use crate::logical::ddl::{divergence, lock, sets};
use crate::logical::dormancy::explain;
use crate::logical::large_object::{capture, chunks};
use crate::logical::sequence;
use crate::pg::error::SqlResult;
use crate::pg::{relation, server, session, spi};

/// A term may rewrite tables, or read all large objects.
const LONGEST_TERM: Duration = Duration::from_secs(24 * 3600);

/// Fails unless the owner has made the choices that this join needs.
fn decide(source: &mut GroupConnection, wish: &Wish) -> SqlResult<Vec<Term>> {
    let facts: Facts = serde_json::from_str(&source.value(Facts::QUERY, &[])?).map_err(invalid)?;
    let is_upgrade = server::version_number() / 10_000 > source.about.server_version / 10_000;
    Ok(terms::decide(&source.about, &facts, wish, is_upgrade)?)
}

/// Returns the terms if the source could meet them. Changes nothing.
pub(super) fn check(source: &mut GroupConnection, wish: &Wish) -> SqlResult<Vec<Term>> {
    let terms = decide(source, wish)?;
    source.send(&Request::CheckTerms { terms: terms.clone() })?;
    Ok(terms)
}

/// Keeps the caller's wish for the join worker.
pub(super) fn store(wish: &Wish) -> SqlResult<()> {
    let arguments = [
        wish.consistency.as_deref().into(),
        wish.unlogged.as_deref().into(),
    ];
    spi::execute(
        "UPDATE ha.join_state SET consistency = $1, unlogged = $2",
        &arguments,
    )?;
    Ok(())
}

pub(super) fn stored() -> SqlResult<Wish> {
    let wish = spi::read_one(
        "SELECT consistency, unlogged FROM ha.join_state",
        &[],
        columns!(Wish: consistency, unlogged),
    )?;
    Ok(wish.unwrap_or_default())
}

/// Has the source meet the terms. They are decided again, since another node may have joined, or a table been created.
/// Returns whether the level is deferred.
pub(super) fn settle(source: &mut GroupConnection, joiner: &str, wish: &Wish) -> SqlResult<bool> {
    let terms = decide(source, wish)?;
    let defers_level = terms.contains(&Term::DeferLevel);
    source.send(&Request::CheckTerms { terms: terms.clone() })?;
    for term in terms {
        let name = joiner.to_owned();
        source.ask_within::<()>(&Request::MeetTerm { name, term }, LONGEST_TERM)?;
    }
    source.refresh()?;
    Ok(defers_level)
}

/// Gives the new node its source's choices.
pub(super) fn adopt(source: &GroupConnection, defers_level: bool) -> SqlResult<()> {
    choices::change(|own| {
        *own = source.about.choices;
        own.has_level |= !defers_level;
        own.defers_level = defers_level;
    })?;
    Ok(choices::set_awaits_clients(defers_level)?)
}

/// The relations of these names that are still unlogged.
fn unlogged_among(names: &[String]) -> SqlResult<Vec<Oid>> {
    let sql = "SELECT c.oid FROM unnest($1::text[]) name JOIN pg_class c ON c.oid = to_regclass(name) \
                WHERE relpersistence = 'u' AND relkind IN ('r', 'S')";
    Ok(spi::read(sql, &[names.to_vec().into()], |row| row.get(1))?)
}

pub(super) fn declare_local(names: &[String]) -> SqlResult<()> {
    Ok(choices::declare_local(unlogged_among(names)?)?)
}

/// The source's side of [`check`].
pub(super) fn require_possible(terms: &[Term]) -> SqlResult<()> {
    explain::require_same_results()?;
    require_known_keys(terms)?;
    terms.iter().try_for_each(|term| match term {
        Term::Level(level) if level != write_sets::database_level() => levels::require_possible(),
        Term::MakeLogged(names) => in_order_of_keys(unlogged_among(names)?).map(drop),
        _ => Ok(()),
    })
}

/// Refuses the unknown keys of tables that both groups will write to at the level `eventual`.
fn require_known_keys(terms: &[Term]) -> SqlResult<()> {
    if terms.contains(&Term::DeferLevel) {
        return Ok(());
    }
    let mut keys = divergence::keys(None)?;
    if terms
        .iter()
        .any(|term| matches!(term, Term::Level(level) if level != EVENTUAL))
    {
        let sql = "SELECT relation::oid FROM ha.table_consistency WHERE write_set_id IS NULL";
        let eventual: Vec<Oid> = spi::read(sql, &[], |row| row.get(1))?;
        keys.retain(|key| eventual.contains(&key.table));
    }
    divergence::refuse_keys(&keys)
}

/// The source's side of [`settle`]. It does not keep the application waiting behind a lock; the new node tries again.
pub(super) fn meet(joiner: &str, term: &Term) -> SqlResult<()> {
    if schema_mode::is_automatic() {
        lock::acquire(Some(joiner))?;
    }
    session::with_any_settings(&[("lock_timeout", "700ms")], || match term {
        Term::MakeLogged(names) => make_logged(names),
        Term::KeepUnlogged(names) => declare_local(names),
        Term::SendLargeObjects => send_large_objects(),
        // The end of the join records it, so that one that fails leaves the choice open.
        Term::Level(level) if level == EVENTUAL && !choices::has_provider() => defer_level(false),
        Term::Level(level) => levels::set_for_database(level),
        Term::DeferLevel => defer_level(true),
    })
}

fn defer_level(defers: bool) -> SqlResult<()> {
    if !choices::has_provider() {
        choices::set_awaits_clients(false)?;
    }
    Ok(choices::change(|choices| choices.defers_level = defers)?)
}

/// Records the level of a group that a join or part has left with another.
pub(super) fn conclude() -> SqlResult<()> {
    if choices::has_provider() {
        choices::change(|choices| choices.has_level |= !choices.defers_level)?;
    }
    Ok(())
}

/// Unlogged relations, each after those to which it has a foreign key: a logged table cannot refer to an unlogged one.
fn in_order_of_keys(mut left: Vec<Oid>) -> SqlResult<Vec<Oid>> {
    let keys: Vec<(Oid, Oid)> = spi::read(
        "SELECT conrelid, confrelid FROM pg_constraint JOIN pg_class c ON c.oid = confrelid \
          WHERE contype = 'f' AND conrelid <> confrelid AND relpersistence = 'u' AND relkind = 'r'",
        &[],
        columns!(_, _),
    )?;
    let mut ordered = Vec::new();
    while let Some(next) = left.iter().position(|table| {
        keys.iter()
            .all(|(child, parent)| child != table || ordered.contains(parent))
    }) {
        ordered.push(left.remove(next));
    }
    match left.first() {
        None => Ok(ordered),
        Some(table) => Err(report!(
            ERRCODE_INVALID_TABLE_DEFINITION,
            "cannot make table \"{}\" logged",
            relation::label(*table)
        )
        .detail("Its foreign keys lead to a table that stays unlogged, or in a circle.")
        .hint("Drop such a key, run ALTER TABLE ... SET LOGGED, and add the key again.")),
    }
}

fn make_logged(names: &[String]) -> SqlResult<()> {
    repset_tables::without_event_triggers(|| {
        for oid in in_order_of_keys(unlogged_among(names)?)? {
            let Some(found) = relation::by_oid(oid)? else {
                continue;
            };
            let kind = if found.kind == 'S' { "SEQUENCE" } else { "TABLE" };
            spi::execute(&format!("ALTER {kind} {} SET LOGGED", found.quoted()), &[])?;
            sets::assign(oid, true)?;
        }
        sequence::interleave_all()
    })
}

fn send_large_objects() -> SqlResult<()> {
    if chunks::is_replicated() || choices::get().is_some_and(|choices| choices.has_local_large_objects) {
        return Ok(());
    }
    switch_large_objects::switch(Some("default"))?;
    sequence::assign_slots()?;
    capture::adopt_all()?;
    Ok(choices::change(|choices| {
        choices.join_sends_large_objects = true
    })?)
}
