//! The contents of the local database, as a join describes, fills and empties it.

use std::time::Duration;

use pg_ha_join::checks::Installation;
use pg_ha_join::request::{Inventory, Request, UserMapping};
use pg_ha_join::roles::{self, Access};
use pg_ha_model::sql::keywords;
use pg_ha_replication::dump_script::Part;
use pgrx::{JsonB, pg_sys};
use serde::de::DeserializeOwned;

use super::member::{GroupConnection, invalid};
use crate::logical::catalog::join_state;
use crate::logical::catalog::repsets::{self, Actions};
use crate::logical::catalog::residency;
use crate::logical::catalog::sequences::{self, SequenceValue, SetError};
use crate::logical::large_object::{chunks, storage};
use crate::logical::repset;
use crate::logical::repset::tables::{self, NewSetTable};
use crate::logical::subscription::{self, tablesync};
use crate::logical::tablesync::{schema_restore, unreplicated};
use crate::node::local::require_local_node;
use crate::node::peer::connection::{PeerError, parse_dsn};
use crate::pg::error::{Report, SqlResult, catch_as_report};
use crate::pg::scope::{Author, Scope};
use crate::pg::utility::as_extension_owner;
use crate::pg::{relation, server, session, spi, subxact};

/// Runs a query that returns one JSON value.
pub(crate) fn query<T: DeserializeOwned>(sql: &str) -> SqlResult<T> {
    let found = spi::read_one(sql, &[], |row| row.get::<JsonB>(1))?;
    serde_json::from_value(found.map(|JsonB(value)| value).unwrap_or_default()).map_err(invalid)
}

pub(crate) fn inventory() -> SqlResult<Inventory> {
    let mut inventory = Inventory {
        has_residency_rules: !residency::rules().is_empty(),
        access: access()?,
        large_objects: storage::count_unreplicated()?.0.unsigned_abs(),
        locale: Some(locale()?),
        copied_views: super::views::copied()?,
        ..query(include_str!("inventory.sql"))?
    };
    for tables in [
        &mut inventory.unreplicated,
        &mut inventory.replicated_configuration,
    ] {
        for table in std::mem::take(tables) {
            if residency::declared(oid_of(&table.name)?).is_whole() {
                tables.push(table);
            }
        }
    }
    Ok(inventory)
}

/// Runs pg_dump on this database. It connects to the address that has accepted this session, since that in the node's DSN
/// may lead through a distant gateway.
pub(super) fn dump_schema() -> SqlResult<String> {
    let mut dsn = parse_dsn(&require_local_node()?.dsn)?;
    let address: Option<String> = query("SELECT coalesce(to_jsonb(host(inet_server_addr())), 'null')")?;
    if let Some(address) = address {
        dsn.set("hostaddr", &address)
            .and_then(|()| dsn.set("port", &server::port().to_string()))
            .map_err(PeerError::from)?;
    }
    tablesync::dump_schema(&dsn.to_conninfo(), false)
}

/// Has a distant source run pg_dump, which needs round trips for each object. None if this node must run it: only its own
/// version may be relied on.
pub(super) fn fetch_schema(source: &mut GroupConnection) -> Option<String> {
    const LONGEST_DUMP: Duration = Duration::from_secs(24 * 3600);
    let is_same_version = source.about.server_version / 10_000 == server::version_number() / 10_000;
    if !(source.peer.is_distant() && source.about.dumps_schema && is_same_version) {
        return None;
    }
    let fetched = source.ask_within(&Request::Schema, LONGEST_DUMP);
    fetched
        .map_err(|error| error.log_as("pg_ha runs pg_dump here, since the source could not"))
        .ok()
}

/// Copies the source's roles and schema, and rolls that back. A join that would fail there does not wake the source.
pub(super) fn rehearse(source: &mut GroupConnection) -> SqlResult<()> {
    let inventory: Inventory = source.ask(&Request::Inventory)?;
    if !super::extensions::can_be_tried(&inventory) {
        return Ok(());
    }
    let schema = fetch_schema(source);
    subxact::run_and_unlock(|| {
        copy_access(&inventory.access)?;
        as_extension_owner(|| subscription::copy_schema(&mut source.peer, &source.dsn, schema))
    })
}

/// See [`Inventory::locale`].
pub(crate) fn locale() -> SqlResult<String> {
    query(
        "SELECT to_jsonb(format('LC_COLLATE %L LC_CTYPE %L', datcollate, datctype) || CASE datlocprovider                     WHEN 'i' THEN format(' LOCALE_PROVIDER icu ICU_LOCALE %L', coalesce(j ->> 'datlocale', j ->> 'daticulocale'))                     WHEN 'b' THEN format(' LOCALE_PROVIDER builtin BUILTIN_LOCALE %L', j ->> 'datlocale') ELSE '' END)            FROM pg_database d, to_jsonb(d) j WHERE datname = current_database()",
    )
}

fn access() -> SqlResult<Access> {
    query(include_str!("access.sql"))
}

/// A sequence in a replication set counts as used up to the value that was sent to subscribers.
pub(crate) fn sequence_values() -> SqlResult<Vec<SequenceValue>> {
    let mut values = called_sequences()?;
    values.extend(restarted_sequences()?);
    Ok(values)
}

/// After RESTART WITH or `setval(…, false)`, `pg_sequence_last_value()` is null until the next call. The values before
/// the new position count as used.
fn restarted_sequences() -> SqlResult<Vec<SequenceValue>> {
    let queries: Vec<String> = query(
        "WITH own AS MATERIALIZED ( \
             SELECT n.nspname, c.relname, s.* FROM pg_sequence s \
               JOIN pg_class c ON c.oid = s.seqrelid AND c.relpersistence <> 't' \
               JOIN pg_namespace n ON n.oid = c.relnamespace AND n.nspname <> 'ha') \
         SELECT coalesce(jsonb_agg(format( \
                    'SELECT coalesce(jsonb_agg(used), ''[]'') FROM ( \
                         SELECT %1$L AS schema, %2$L AS name, %3$s > 0 AS ascending, last_value - (%3$s) AS value \
                           FROM %1$I.%2$I WHERE (last_value::numeric - (%4$s)) / (%3$s) >= 1) used', \
                    nspname, relname, seqincrement, seqstart)), '[]') \
           FROM own WHERE pg_sequence_last_value(seqrelid) IS NULL",
    )?;
    let mut values = Vec::new();
    for sql in queries {
        values.extend(query::<Vec<SequenceValue>>(&sql)?);
    }
    Ok(values)
}

fn called_sequences() -> SqlResult<Vec<SequenceValue>> {
    query(
        "WITH used AS MATERIALIZED ( \
             SELECT n.nspname AS schema, c.relname AS name, s.seqincrement > 0 AS ascending, \
                    CASE WHEN s.seqincrement > 0 THEN greatest(pg_sequence_last_value(c.oid), t.told_value) \
                         ELSE least(pg_sequence_last_value(c.oid), t.told_value) END AS value \
               FROM pg_sequence s \
               JOIN pg_class c ON c.oid = s.seqrelid AND c.relpersistence <> 't' \
               JOIN pg_namespace n ON n.oid = c.relnamespace AND n.nspname <> 'ha' \
               LEFT JOIN ha.sequence_states t ON t.relation = c.oid) \
         SELECT coalesce(jsonb_agg(used), '[]') FROM used WHERE value IS NOT NULL",
    )
}

/// Advances the local sequences to at least these values. Another group may have sequences of its own.
pub(crate) fn advance_sequences(values: &[SequenceValue]) -> SqlResult<()> {
    for value in values {
        if let Err(SetError::Catalog(error)) = sequences::set(value) {
            return Err(error.into());
        }
    }
    Ok(())
}

pub(crate) fn installation() -> SqlResult<Installation> {
    let names = |sql| spi::read(sql, &[], |row| row.get(1));
    Ok(Installation {
        server_version: server::version_number(),
        extensions: names("SELECT name::text FROM pg_available_extensions")?,
        tablespaces: names("SELECT spcname::text FROM pg_tablespace")?,
    })
}

/// The type and name of each object that a new database with the extension lacks. Objects within a schema other than
/// `public` are left to that schema.
pub(crate) fn user_objects() -> SqlResult<Vec<(String, String)>> {
    let each = |row: &spi::Row<'_>| Ok((row.get(1)?, row.get(2)?));
    Ok(spi::read(include_str!("user_objects.sql"), &[], each)?)
}

/// Drops all of these. The database was empty when the join began, and has taken no local write since.
pub(super) fn drop_user_objects() -> SqlResult<()> {
    chunks::stop_sending()?;
    storage::unlink_each(storage::ALL)?;
    for (kind, name) in user_objects()? {
        let kind = match kind.as_str() {
            "statistics object" => "statistics".to_owned(),
            other => other.replace('-', " "),
        };
        spi::execute(&format!("DROP {kind} IF EXISTS {name} CASCADE"), &[])?;
    }
    // With a slot, the sequences of the next copy of the schema would be interleaved a second time.
    spi::execute(
        "DELETE FROM ha.sequence_slots; DELETE FROM ha.sequence_kinds",
        &[],
    )?;
    reset_privileges()
}

/// Gives the database the default privileges and the schema `public` of a new one, which a dump takes for granted.
fn reset_privileges() -> SqlResult<()> {
    let statements = spi::write(include_str!("new_database.sql"), &[], |row| row.get::<String>(1))?;
    spi::execute(&statements.join("; "), &[])?;
    Ok(())
}

/// Creates the source's roles, and records how to remove them.
pub(super) fn copy_access(source: &Access) -> SqlResult<()> {
    reset_privileges()?;
    let changes = roles::changes(source, &access()?);
    for change in &changes {
        let part = Part {
            role: change.grantor.clone(),
            text: change.statement.clone(),
            ..Part::default()
        };
        // The error's context would show the statement, and so a password's verifier.
        catch_as_report(
            |code, words| {
                Report::new(code, "could not copy the roles of the cluster")
                    .detail(words)
                    .hint("Create that role or setting on this server yourself. The join leaves existing ones alone.")
            },
            || schema_restore::run_as_grantor(&part),
        )??;
    }
    Ok(join_state::add_undo(
        changes.into_iter().filter_map(|change| change.undo).collect(),
    )?)
}

/// Undoes [`copy_access`]. A role that has come into use in another database stays.
pub(super) fn undo_access(statements: &[String]) {
    for statement in statements.iter().rev() {
        let outcome = subxact::run(|| spi::execute(statement, &[]).map_err(Report::from));
        if let Err(error) = outcome.map_err(Report::from).flatten() {
            error.log_as("pg_ha could not undo a change of the canceled join");
        }
    }
}

/// Makes changes for which the triggers and event triggers that came with the schema have fired on the source already.
fn without_triggers(work: impl FnOnce() -> SqlResult<()>) -> SqlResult<()> {
    server::with_settings_restored(|| {
        spi::execute("SET LOCAL session_replication_role = replica", &[])?;
        work()
    })
}

/// SQL that the source has written, as this server must read it.
pub(super) fn in_own_version(source: &GroupConnection, sql: &str) -> String {
    keywords::quote_for(
        sql,
        source.about.server_version / 10_000,
        server::version_number() / 10_000,
        true,
    )
}

/// Adds to the restored schema what a schema dump by the source's link role lacks.
pub(super) fn complete_schema(source: &mut GroupConnection, inventory: &Inventory) -> SqlResult<()> {
    // With --quote-all-identifiers, pg_dump does not notice that this schema has lost its comment.
    let public = source.value(
        "SELECT CASE WHEN oid IS NULL THEN 'DROP SCHEMA IF EXISTS public' \
                     WHEN obj_description(oid, 'pg_namespace') IS NULL THEN 'COMMENT ON SCHEMA public IS NULL' END \
           FROM to_regnamespace('public') oid",
        &[],
    )?;
    let identity_types = source.value(include_str!("identity_types.sql"), &[])?;
    without_triggers(|| {
        if !identity_types.is_empty() {
            spi::execute(&in_own_version(source, &identity_types), &[])?;
        }
        if !public.is_empty() {
            spi::execute(&public, &[])?;
        }
        for UserMapping { name, options } in &inventory.user_mappings {
            let statement =
                format!("DROP USER MAPPING IF EXISTS {name}; CREATE USER MAPPING {name} OPTIONS ({options})");
            // The error's context would show the password.
            catch_as_report(
                |code, words| {
                    Report::new(code, format!("could not create user mapping {name}")).detail(words)
                },
                || spi::execute(&in_own_version(source, &statement), &[]),
            )??;
        }
        // The table copies replace the replicated ones later, but an index or a generated column may read them before.
        let tables = inventory
            .unreplicated
            .iter()
            .chain(&inventory.replicated_configuration);
        let configuration = tables.filter(|table| table.filter.is_some());
        unreplicated::copy(&source.dsn, &configuration.collect::<Vec<_>>())?;
        super::extensions::deactivate_jobs(inventory)
    })
}

pub(super) fn copy_unlogged_tables(source: &GroupConnection, inventory: &Inventory) -> SqlResult<()> {
    let unlogged = inventory
        .unreplicated
        .iter()
        .filter(|table| table.filter.is_none());
    without_triggers(|| unreplicated::copy(&source.dsn, &unlogged.collect::<Vec<_>>()))
}

/// Gives this node the source's replication sets, with their tables and sequences.
pub(super) fn copy_sets(source: &Inventory) -> SqlResult<()> {
    for set in &source.sets {
        let [insert, update, delete, truncate] = set.actions;
        let actions = Actions {
            insert,
            update,
            delete,
            truncate,
        };
        as_extension_owner(|| match repsets::by_name(&set.name)? {
            Some(_) => repset::repset_alter(&set.name, set.actions.map(Some)),
            None => repset::repset_create(&set.name, actions),
        })?;
    }
    without_triggers(|| {
        for table in &source.set_tables {
            let new = NewSetTable {
                set_name: table.set.clone(),
                relation: oid_of(&table.relation)?,
                synchronize: false,
                columns: table.columns.clone(),
                row_filter: table.row_filter.clone(),
                include_partitions: table.include_partitions,
            };
            as_extension_owner(|| tables::repset_add_table(new))?;
        }
        for sequence in &source.set_sequences {
            let oid = oid_of(&sequence.relation)?;
            as_extension_owner(|| repset::sequences::repset_add_seq(&sequence.set, oid, false))?;
        }
        Ok(())
    })
}

/// Raises an error if there is no such relation.
pub(super) fn oid_of(relation: &str) -> SqlResult<pg_sys::Oid> {
    let found = spi::read_one("SELECT $1::regclass::oid", &[relation.into()], |row| row.get(1))?;
    Ok(found.unwrap_or_default())
}

/// The relations that [`analyze`] is for, in the order of their creation, and whether each is a materialized view that
/// must be refreshed. pg_dump creates a view after those that it reads.
pub(super) fn relations_to_analyze(source: &Inventory) -> SqlResult<Vec<(String, bool)>> {
    Ok(spi::read(
        "SELECT c.oid::regclass::text, c.relkind = 'm' AND c.oid <> ALL (ARRAY(SELECT to_regclass(name) FROM unnest($2) name)) \
           FROM pg_class c WHERE c.oid >= 16384 AND c.relnamespace <> 'ha'::regnamespace AND c.relpersistence <> 't' \
            AND (c.relkind IN ('r', 'p') AND NOT c.relispartition \
                 OR c.relkind = 'm' AND c.oid IN (SELECT to_regclass(name) FROM unnest($1) name)) \
          ORDER BY 2, c.oid",
        &[
            source.populated_views.clone().into(),
            source.copied_views.clone().into(),
        ],
        columns!(_, _),
    )?)
}

/// Fills the materialized views among these relations, and gathers the statistics of all.
pub(super) fn analyze(relations: &[(String, bool)]) -> SqlResult<()> {
    without_triggers(|| {
        relations
            .iter()
            .try_for_each(|(name, is_view)| analyze_one(name, *is_view))
    })
}

fn analyze_one(name: &str, is_view: bool) -> SqlResult<()> {
    let oid = oid_of(name)?;
    let owner = relation::owner(oid).ok_or(spi::Error::Null { column: 1 })?;
    let run = |scope: Scope, statement: String| {
        scope
            .with_users_path()
            .run(|| spi::execute_for_user(&statement, &[]))
    };
    if is_view {
        // The view's query is its owner's choice, as on a plain server.
        let scope = Scope::of_author(Author::none()).session_of((owner, session::is_superuser(owner)));
        run(scope, format!("REFRESH MATERIALIZED VIEW {name}"))?;
    }
    run(Scope::of_maintenance(oid), format!("ANALYZE {name}"))?;
    Ok(())
}
