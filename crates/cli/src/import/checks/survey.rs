//! The survey: what in the source or in the group is in the way of an import, and what it leaves out. It changes nothing.

use super::{existing, members, role_names};
use crate::cluster::connection::Connection;
use crate::cluster::roles;
use crate::host::programs::Programs;
use crate::import::copy::stream;
use crate::import::group::Group;
use crate::import::record::{Choices, Record};
use crate::import::roles::{access, settings};
use crate::import::source::publication::{self, Publication};
use crate::import::source::tables::{self, Kind, Relation, Route};
use crate::import::source::{Source, lockout, login, seal};
use crate::import::sql;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::report::Report;

const OLDEST_SOURCE: u32 = 13;

/// What is found, the advice, and a query that lists it.
type Check = (&'static str, &'static str, &'static str);

const SERVER_OBSTACLES: [Check; 1] = [(
    "The source is a standby",
    "Name its primary.",
    "SELECT 'it is in recovery' WHERE pg_is_in_recovery()",
)];

const SERVER_NOTES: [Check; 3] = [
    (
        "These tablespaces are left out",
        "Their tables and indexes go into the default one.",
        "SELECT spcname FROM pg_tablespace WHERE spcname !~ '^pg_' ORDER BY 1",
    ),
    (
        "The source limits the WAL that a slot retains",
        "If the copy takes longer than that lasts, it begins again.",
        "SELECT name || ' = ' || current_setting(name) FROM pg_settings WHERE name = 'max_slot_wal_keep_size' AND setting <> '-1'",
    ),
    (
        "The source has timeouts",
        "The import turns them off for itself. If they end a table's copy all the same, install the latest minor release of PostgreSQL here.",
        "SELECT item FROM pg_db_role_setting, unnest(setconfig) item \
          WHERE (setrole = 0 OR pg_get_userbyid(setrole) = session_user) \
            AND item ~ '^(statement|lock|transaction|idle_in_transaction_session)_timeout=[^0]' GROUP BY 1",
    ),
];

const DATABASE_OBSTACLES: [Check; 4] = [
    (
        "The import's role does not own the database",
        "It must be the owner or a member of it, to publish tables and to keep the writers out.",
        "SELECT 'its owner is ' || pg_get_userbyid(datdba) FROM pg_database \
          WHERE datname = current_database() AND NOT (pg_has_role(datdba, 'USAGE') AND has_database_privilege(oid, 'CREATE'))",
    ),
    (
        "These roles have CONNECT from another role than the owner",
        "The cut-over could not give it back after a failure. Revoke it, and grant it as the owner.",
        "SELECT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC') FROM pg_database, aclexplode(datacl) \
          WHERE datname = current_database() AND privilege_type = 'CONNECT' AND grantor <> datdba",
    ),
    (
        "The source has pg_ha, or a schema of its name",
        "Rename a schema of your own. A group of pg_ha moves with \"pg_ha standby\" or \"pg_ha upgrade\".",
        "SELECT nspname FROM pg_namespace WHERE nspname = 'ha'",
    ),
    (
        "The import's role cannot read the large objects of these owners",
        "Grant it their roles.",
        "SELECT DISTINCT lomowner::regrole FROM pg_largeobject_metadata \
          WHERE NOT current_setting('is_superuser')::boolean \
            AND NOT EXISTS (SELECT FROM aclexplode(coalesce(lomacl, acldefault('L', lomowner))) \
                             WHERE privilege_type = 'SELECT' AND (grantee = 0 OR pg_has_role(grantee, 'USAGE')))",
    ),
];

const DATABASE_NOTES: [Check; 6] = [
    (
        "The owners of these tables bypass their row security, and will do so here",
        "If you have used NO FORCE for the import, run ALTER TABLE ... FORCE ROW LEVEL SECURITY here after the cut-over.",
        "SELECT oid::regclass::text FROM pg_class WHERE relrowsecurity AND NOT relforcerowsecurity \
            AND NOT EXISTS (SELECT FROM pg_roles WHERE rolname = current_user AND (rolsuper OR rolbypassrls)) ORDER BY 1",
    ),
    (
        "These roles have privileges on system objects, and get them here too",
        "A provider grants such privileges to its administrator. Revoke those that you do not need after the cut-over.",
        "SELECT format('%s: %s', grantee::regrole, string_agg(DISTINCT name::text, ', ')) \
           FROM (SELECT proname, proacl FROM pg_proc WHERE oid < 16384 \
                 UNION ALL SELECT relname, relacl FROM pg_class WHERE oid < 16384 \
                 UNION ALL SELECT relname, attacl FROM pg_attribute JOIN pg_class c ON c.oid = attrelid WHERE c.oid < 16384) \
                AS objects (name, acl), aclexplode(acl) \
          WHERE grantee >= 16384 GROUP BY grantee ORDER BY 1",
    ),
    (
        "The database is read-only by default, and will be so here",
        "If a cut-over to another group has left it so, open it on the source first.",
        "SELECT item FROM pg_db_role_setting JOIN pg_database d ON (setdatabase, setrole) = (d.oid, 0), unnest(setconfig) item \
          WHERE datname = current_database() AND item = 'default_transaction_read_only=on'",
    ),
    (
        "These are left out",
        "Create those that you need after the cut-over.",
        "SELECT 'EVENT TRIGGER ' || evtname FROM pg_event_trigger e \
          WHERE NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (e.tableoid, e.oid, 'e')) \
         UNION ALL SELECT 'PUBLICATION ' || pubname FROM pg_publication WHERE pubname !~ '^pg_ha_import_' \
         UNION ALL SELECT 'SUBSCRIPTION ' || subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
                    WHERE datname = current_database() \
         UNION ALL SELECT 'invalid index ' || indexrelid::regclass FROM pg_index JOIN pg_class c ON c.oid = indexrelid \
                    WHERE NOT indisvalid AND relkind = 'i' \
         UNION ALL SELECT pg_describe_object(classid, objid, 0) || ', which is in a system schema' \
                     FROM (SELECT tableoid, oid, pronamespace FROM pg_proc UNION ALL SELECT tableoid, oid, oprnamespace FROM pg_operator \
                           UNION ALL SELECT tableoid, oid, relnamespace FROM pg_class WHERE relkind <> 'i') o (classid, objid, schema) \
                    WHERE objid >= 16384 AND schema = 'pg_catalog'::regnamespace \
                      AND NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, d.deptype) = (o.classid, o.objid, 'e')) \
         UNION ALL SELECT 'replication slot ' || slot_name FROM pg_replication_slots \
                    WHERE database = current_database() AND slot_name !~ '^pg_(ha_import|[0-9]+_sync)_'",
    ),
    (
        "These user mappings arrive without options, since the import's role sees none",
        "Set their users and passwords again with ALTER USER MAPPING.",
        "SELECT format('%s on server %s', usename, srvname) FROM pg_user_mappings WHERE umoptions IS NULL",
    ),
    (
        "The cut-over copies the large objects",
        "",
        "SELECT count(*) || ' of them' FROM pg_largeobject_metadata HAVING count(*) > 0",
    ),
];

fn run(there: &Connection, obstacles: &[Check], notes: &[Check], report: &mut Report) -> Result<()> {
    for (what, advice, query) in obstacles {
        report.obstacle(what, &there.column(query, &[])?, advice);
    }
    for (what, advice, query) in notes {
        report.note(what, &there.column(query, &[])?, advice);
    }
    Ok(())
}

/// All that must hold before an import begins.
pub(crate) fn before_start(
    group: &Group<'_>,
    source: &Source,
    record: &Record,
    programs: &Programs,
    report: &mut Report,
) -> Result<()> {
    let there = source.connect_first()?;
    let (major, own) = (there.major(), group.first.major());
    if !(OLDEST_SOURCE..=own).contains(&major) {
        return Err(
            Error::new(format!("cannot import from PostgreSQL {major}")).detail(format!(
                "This group runs PostgreSQL {own}, and imports from versions {OLDEST_SOURCE} to {own}."
            )),
        );
    }
    run(&there, &SERVER_OBSTACLES, &SERVER_NOTES, report)?;
    if major >= 15 {
        let granted = there.column("SELECT parname FROM pg_parameter_acl", &[])?;
        report.note("The privileges on these settings are left out", &granted, "");
    }
    note_roles(&group.first, &there, &record.choices, report)?;
    settings::note_others(&there, &group.session.connection, report)?;
    seal::check(source, &record.databases, false, report)?;
    login::lend(&group.first, &source.parameters(&there.database())?)?;
    if !record.choices.offline {
        check_replication(group, source, record, report)?;
    }
    for name in &record.databases {
        report.subject = Some(name.clone());
        let there = source.connect(name)?;
        sql::in_database(name, database(group, &there, &record.choices, report))?;
        let writers = lockout::unreachable_writers(&there)?;
        report.note(
            "These roles can write, and the import cannot end their sessions",
            &writers,
            lockout::SIGNAL_ADVICE,
        );
        if roles::has_database(&group.first, name)? {
            sql::in_database(name, existing::check(group, programs, &there, report))?;
        }
        let publication = Publication::new(there, &group.id)?;
        let foreign = publication.foreign_owner()?;
        report.obstacle(
            &format!("Publication {} belongs to another role", publication.name),
            foreign.as_slice(),
            publication::FOREIGN_ADVICE,
        );
        report.obstacle(
            "An event trigger of the source refuses the import's publication",
            publication.objection()?.map(|error| error.message).as_slice(),
            "Give the import's role what the trigger needs, or disable the trigger until the import has ended.",
        );
    }
    report.subject = None;
    Ok(())
}

fn note_roles(here: &Connection, there: &Connection, choices: &Choices, report: &Report) -> Result<()> {
    if here.major() >= 16 {
        return Ok(());
    }
    let query = "SELECT rolname FROM pg_roles r WHERE NOT rolsuper \
                    AND EXISTS (SELECT FROM pg_roles WHERE rolcreaterole AND NOT rolsuper AND pg_has_role(r.oid, oid, 'MEMBER')) \
                  ORDER BY 1";
    let reserved = access::reserved_roles(here)?;
    let mut roles = choices.roles_here(&there.column(query, &[])?);
    roles.retain(|role| !reserved.contains(role));
    report.note(
        "These roles have CREATEROLE, or are members of a role that has it",
        &roles,
        "On PostgreSQL 15 they can grant themselves any role but a superuser, also pg_execute_server_program and pg_ha's \
         own. Trust them like superusers, or use ALTER ROLE ... NOCREATEROLE here after the cut-over.",
    );
    Ok(())
}

fn check_replication(group: &Group<'_>, source: &Source, record: &Record, report: &mut Report) -> Result<()> {
    // One for each database, and one for the copy of a table.
    let needed = (record.databases.len() + 1).to_string();
    let lacking = |counts: &str| {
        format!(
            "SELECT format('%s has room for %s, and %s are needed', name, free, $1::integer) \
                                            FROM (VALUES {counts}) AS setting (name, used), \
                                                 CAST(current_setting(name)::integer - used AS integer) AS free WHERE free < $1"
        )
    };
    let there = source.connect(&record.databases[0])?;
    let level = there.column(
        "SELECT setting FROM pg_settings WHERE name = 'wal_level' AND setting <> 'logical'",
        &[],
    )?;
    report.obstacle(
        "The source's wal_level is not logical",
        &level,
        "Set wal_level = logical there, or your provider's parameter for logical replication, and restart it. Or pass \
         --offline, which copies everything while nobody can write.",
    );
    let query = lacking(
        "('max_replication_slots', (SELECT count(*) FROM pg_replication_slots)), \
                         ('max_wal_senders', (SELECT count(*) FROM pg_stat_replication))",
    );
    let advice = "Raise the setting and restart the source, or import fewer databases with --database.";
    report.obstacle(
        "The source has too few free slots or senders",
        &there.column(&query, &[&needed])?,
        advice,
    );
    let query = lacking("('max_logical_replication_workers', (SELECT count(pid) FROM pg_stat_subscription))");
    let advice = format!(
        "Run SELECT ha.parameter_set('max_logical_replication_workers', '{}'); and \"pg_ha restart\".",
        2 * record.databases.len() + 4
    );
    report.obstacle(
        "The group has too few workers for subscriptions",
        &group.first.column(&query, &[&needed])?,
        &advice,
    );
    if let Err(error) = there.try_logical_replication() {
        report.obstacle(
            "The import's role may not replicate",
            &[error.message],
            "Give it the attribute REPLICATION, or your provider's role for that. Or pass --offline.",
        );
    } else if let Some(error) = stream::objection(&group.first, &source.for_subscription(&there.database())?)?
    {
        let advice = "The source must admit every member, and each must have the files that the connection string names.";
        report.obstacle(
            "The group's primary cannot reach the source",
            &[error.message],
            advice,
        );
    }
    Ok(())
}

/// What must hold for a database of the source, from the start to the cut-over.
pub(crate) fn database(
    group: &Group<'_>,
    there: &Connection,
    choices: &Choices,
    report: &mut Report,
) -> Result<()> {
    run(there, &DATABASE_OBSTACLES, &DATABASE_NOTES, report)?;
    settings::check(there, &group.first, choices, report)?;
    let mut reserved = access::reserved_roles(&group.first)?;
    reserved.retain(|role| !choices.trusted_roles.contains(role) && choices.role_here(role) == role);
    // No import copies the objects of these catalogs.
    let owners = "SELECT rolname FROM pg_roles r, pg_database d \
                   WHERE datname = current_database() AND NOT rolsuper AND rolname IN (SELECT json_array_elements_text($1)) \
                     AND (r.oid = datdba OR EXISTS (SELECT FROM pg_shdepend WHERE (dbid, refobjid, deptype) = (d.oid, r.oid, 'o') \
                                                       AND classid <> ALL ('{pg_publication, pg_subscription, pg_event_trigger}'::regclass[])))";
    let owners = there.column(owners, &[&sql::json(&reserved)])?;
    let advice = format!(
        "Their functions would gain those privileges. Give each another name here, such as --rename-role {}=owner. Or \
         pass --trust-role. Or move the objects with REASSIGN OWNED on the source, which also changes the owner of all of \
         the role's databases.",
        owners.first().map_or("", String::as_str)
    );
    report.obstacle(
        "These ordinary roles own objects, and have the names of privileged roles here",
        &owners,
        &advice,
    );
    let excluded = "SELECT nspname FROM pg_namespace WHERE nspname IN (SELECT json_array_elements_text($1))";
    report.note(
        "These schemas are left out",
        &there.column(excluded, &[&sql::json(&choices.excluded_schemas)])?,
        "",
    );
    let relations = tables::read(there, choices)?;
    check_relations(&relations, choices, report);
    role_names::check(there, &group.first, &relations, choices, report)?;
    members::check(group, there, choices, report)
}

fn check_relations(all: &[Relation], choices: &Choices, report: &mut Report) {
    let names = |is_wanted: &dyn Fn(&Relation) -> bool| -> Vec<String> {
        all.iter()
            .filter(|relation| is_wanted(relation))
            .map(|relation| relation.name.clone())
            .collect()
    };
    report.obstacle(
        "The import's role cannot read these",
        &names(&|relation| !relation.is_readable && relation.kind != Kind::MaterializedView),
        "Grant it their owners' roles, or leave a provider's schema out with --exclude-schema.",
    );
    report.obstacle(
        "Row security hides rows of these tables from the import's role",
        &names(&|relation| relation.has_hidden_rows),
        "Have a superuser of the source give the role BYPASSRLS. Or make it a member of the owner, and use NO FORCE ROW LEVEL \
         SECURITY. The copy gets that too, so turn FORCE on again here after the cut-over.",
    );
    report.obstacle(
        "Reading these extensions' tables would run an index's function as the import's role",
        &names(&|relation| relation.has_planned_code && relation.is_read_by_query()),
        "Drop their indexes and statistics on expressions until after the cut-over.",
    );
    report.note(
        "These tables get REPLICA IDENTITY FULL on the source until the import ends",
        &names(&|relation| relation.kind == Kind::Table && relation.route(choices) == Route::StreamWholeRows),
        "Each needs an exclusive lock for a moment.",
    );
    let size = |relation: &Relation| output::bytes(relation.size.unwrap_or_default());
    let late = tables::of_kind(all, Kind::Table).filter_map(|table| match table.route(choices) {
        Route::CutOver(reason) => Some(format!("{} ({}; {reason})", table.name, size(table))),
        _ => None,
    });
    let mut late: Vec<String> = late.collect();
    if choices.offline {
        let total = tables::of_kind(all, Kind::Table)
            .filter_map(|table| table.size)
            .sum();
        late = vec![format!(
            "all {} ({}), and it builds their indexes",
            late.len(),
            output::bytes(total)
        )];
    }
    let routes = Vec::from_iter(tables::of_kind(all, Kind::Table).map(|table| table.route(choices)));
    let advice = if routes.contains(&Route::CutOver(tables::NO_KEY)) {
        "To shorten the pause, give a large one a primary key, or begin the import with --replica-identity-full."
    } else if routes.contains(&Route::CutOver(tables::DEFERRABLE_KEY)) {
        "A deferrable key cannot identify a replicated row. To shorten the pause, begin the import with --replica-identity-full."
    } else {
        ""
    };
    report.note(
        "The cut-over copies these tables while nobody can write",
        &late,
        advice,
    );
    let views = tables::of_kind(all, Kind::MaterializedView).filter(|view| view.is_populated);
    let views: Vec<String> = views
        .map(|view| format!("{} ({})", view.name, size(view)))
        .collect();
    report.note(
        "The cut-over refreshes these materialized views, so they may get newer rows than the source's",
        &views,
        "",
    );
}
