//! What stays behind in an upgrade, and the checks before clients move. None of them changes anything.

use std::collections::BTreeSet;

use pg_ha_model::text::shell_word;
use serde_json::Value;

use super::group::{self, Group};
use super::problem::{Check, Problem};
use crate::cluster::roles::has_database;
use crate::cluster::session::Session;
use crate::setup::join;
use crate::terminal::error::{Context, Result};
use crate::terminal::output::{self, printable, text};

/// A further database that only one of the two groups replicates.
pub(super) fn not_joined(session: &Session, new: &Group) -> Problem {
    let name = session.connection.database();
    Check::Tables.problem(
        format!("Group \"{}\" does not replicate database \"{name}\"", new.name),
        &format!(
            "Run \"pg_ha join\" there again, or: pg_ha database add {}",
            shell_word(&name)
        ),
    )
}

/// Prints what does not come along. Returns the part of it that should be put right first.
pub(super) fn report_left_behind(old: &Group) -> Result<Vec<Problem>> {
    let (name, replicated) = (old.primary.database(), old.primary.replicated_databases());
    let of_server = (replicated[0] == name).then(|| Value::from(&replicated[..]).to_string());
    let rows = old
        .primary
        .query(include_str!("left_behind.sql"), &[&of_server])?;
    let (mut problems, mut lines) = (Vec::new(), String::new());
    for row in rows.iter() {
        let line = format!("{}: {}", row.text("what"), row.text("names"));
        lines.push_str(&format!("\n  - {}", printable(&line)));
        if row.text("blocks") == "t" {
            problems.push(Check::Tables.problem(
                line,
                "Before the join, add them with ha.repset_add_table(), or all at once with \
                 ha.set_schema_mode('automatic'). After it, part the new group first.",
            ));
        }
    }
    for other in ["postgres", "template1"]
        .into_iter()
        .filter(|_| of_server.is_some())
    {
        if !replicated.iter().any(|name| name == other) && has_database(&old.primary, other)? {
            lines.extend(objects_in(old, other));
        }
    }
    match lines.is_empty() {
        true => say!("All rows of database \"{name}\" come along.\n"),
        false if replicated.len() > 1 => say!("Of database \"{name}\", this does not come along:{lines}\n"),
        false => say!("This does not come along:{lines}\n"),
    }
    Ok(problems)
}

/// The line for a database that every server has, unless it is as empty as the new group's will be.
fn objects_in(old: &Group, database: &str) -> Option<String> {
    let sql = "SELECT FROM (SELECT oid, relnamespace FROM pg_class UNION ALL SELECT oid, pronamespace FROM pg_proc) o \
                WHERE oid >= 16384 AND relnamespace::regnamespace::text !~ '^(ha$|pg_)' LIMIT 1";
    let line = format!("\n  - Tables, functions and extensions in database {database}");
    match old
        .primary
        .in_database(database)
        .and_then(|other| other.exists(sql, &[]))
    {
        Ok(has_objects) => has_objects.then_some(line),
        Err(_) => Some(line + ", if any: it could not be read"),
    }
}

/// Checks that the group may take part in a join, which in schema mode `manual` needs a grant.
pub(super) fn permission(session: &Session, old: &Group) -> Result<Option<Problem>> {
    let mut members = session.nodes.iter().filter(|node| node.group == old.name);
    let role = members.find_map(|node| node.dsn.get("user"));
    let sql = "SELECT quote_ident(rolname) FROM pg_roles \
                WHERE rolname = $1 AND ha.schema_mode() = 'manual' \
                  AND NOT EXISTS (SELECT FROM ha.join_state WHERE groups <> '{}') \
                  AND NOT has_function_privilege(oid, 'ha.node_join'::regproc, 'EXECUTE')";
    Ok(old.primary.value(sql, &[&role])?.map(|role| {
        Check::Join.problem(
            format!("Role {role} may not add a node, because the schema mode is manual"),
            &format!(
                "If it may have the power of a superuser: GRANT EXECUTE ON FUNCTION ha.node_join TO {role};"
            ),
        )
    }))
}

/// Checks that the new group would survive what the old one would.
pub(super) fn members(session: &Session, old: &Group, new: &Group) -> Result<Option<Problem>> {
    let sql =
        "SELECT role FROM ha.status WHERE group_name = $1 AND state IN ('running', 'streaming', 'delayed')";
    let roles = new.list(sql, &[&new.name])?;
    let has = (
        roles.len(),
        roles.iter().filter(|role| *role != "witness").count(),
    );
    let members = || session.nodes.iter().filter(|node| node.group == old.name);
    let had = (
        members().count(),
        members().filter(|node| !node.is_witness).count(),
    );
    Ok((has.0 < had.0 || has.1 < had.1).then(|| {
        Check::Members.problem(
            format!(
                "Group \"{}\" has too few working members: {}, of which {} with data; group \"{}\" has {} and {}",
                new.name, has.0, has.1, old.name, had.0, had.1
            ),
            &format!(
                "On each further host, run: pg_ha standby -D DIR --name NAME --from {}",
                group::dsn_of(new)
            ),
        )
    }))
}

/// The subscription by which `subscriber` gets the changes of `provider`.
pub(super) fn stream(subscriber: &Group, provider: &Group) -> Result<Option<Problem>> {
    let sql = "SELECT p ->> 'status' AS status, p ->> 'last_error' AS error, p ->> 'exceptions' AS exceptions \
                 FROM jsonb_array_elements(ha.join_request('{\"request\": \"describe\"}') -> 'providers') p \
                WHERE p ->> 'group' = $1";
    let rows = subscriber.primary.query(sql, &[&provider.name])?;
    let state = match rows.iter().next() {
        None => "does not exist".to_owned(),
        Some(row) if row.text("status") != "replicating" => {
            format!("is {} {}", row.text("status"), row.text("error"))
        }
        Some(row) if row.text("exceptions") != "0" => "has changes in quarantine".to_owned(),
        Some(_) => return Ok(None),
    };
    Ok(Some(Check::Replication.problem(
        format!(
            "The subscription of group \"{}\" to group \"{}\" {state}",
            subscriber.name, provider.name
        ),
        "See ha.status_subscriptions and ha.exceptions on the subscriber.",
    )))
}

pub(super) fn schema(from: &Group, to: &Group) -> Result<Option<Problem>> {
    // No dump has an invalid index, and no query uses one.
    let invalid = "SELECT format('index %I on %s', relname, indrelid::regclass) \
                     FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE NOT indisvalid";
    let [ours, theirs] =
        [from.list(invalid, &[])?, to.list(invalid, &[])?].map(|names| Value::from(names).to_string());
    let sql = "SELECT object || ' ' || difference FROM ha.schema_diff($1) \
                WHERE NOT (difference = 'is missing there' AND $2::jsonb ? object \
                           OR difference = 'is missing here' AND $3::jsonb ? object)";
    let what = format!("The schema of group \"{}\" differs", to.name);
    let advice = format!(
        "ha.schema_diff('{}') on group \"{}\" lists all differences.",
        to.name, from.name
    );
    Ok(Check::Schema.problem_with(&what, &from.list(sql, &[&to.name, &ours, &theirs])?, &advice))
}

/// What the join of group `to` has only warned of: views that it could not fill, and tables that it could not analyze.
pub(super) fn unfinished(from: &Group, to: &Group) -> Result<Option<Problem>> {
    let filled = from.list(
        "SELECT oid::regclass FROM pg_class WHERE relkind = 'm' AND relispopulated",
        &[],
    )?;
    let sql = "warnings AS (SELECT to_regclass(details ->> 'relation') AS oid, max(message) AS message FROM events \
                                  WHERE kind = 'join' AND details ? 'relation' GROUP BY 1) \
               SELECT coalesce(message, 'materialized view ' || c.oid::regclass || ' is not populated') \
                 FROM pg_class c LEFT JOIN warnings w ON w.oid = c.oid \
                WHERE CASE WHEN relispopulated THEN message IS NOT NULL AND relkind <> 'm' \
                                AND NOT EXISTS (SELECT FROM pg_statistic WHERE starelid = c.oid) \
                                AND pg_stat_get_last_analyze_time(c.oid) IS NULL \
                           ELSE c.oid IN (SELECT to_regclass(jsonb_array_elements_text($2::jsonb))) END";
    let sql = format!("WITH events AS ({}), {sql}", join::EVENTS);
    let (first, filled) = (join::first_database(&to.primary), Value::from(filled).to_string());
    Ok(Check::Join.problem_with(
        &format!("Group \"{}\" is incomplete", to.name),
        &to.list(&sql, &[&first, &filled])?,
        "Remove the cause, and run REFRESH MATERIALIZED VIEW or ANALYZE there, with ha.replicate_ddl off. From \
         PostgreSQL 17 on, their functions need qualified names, or ALTER FUNCTION ... SET search_path.",
    ))
}

/// Checks that both groups store the same passwords. A router logs in with what its client has proved, which works only
/// then.
pub(super) fn roles(from: &Group, to: &Group) -> Result<Option<Problem>> {
    let sql = "SELECT concat(encode(sha256(textsend(concat(rolpassword, '/', rolvaliduntil AT TIME ZONE 'UTC'))), 'hex'), \
                             ' ', rolname) \
                 FROM pg_authid WHERE rolcanlogin AND has_database_privilege(oid, current_database(), 'CONNECT')";
    let there = BTreeSet::from_iter(to.list(sql, &[])?);
    // The join's initdb makes a superuser without a password, whose name the old group need not know.
    let known = Value::from(to.list("SELECT rolname FROM pg_roles", &[])?).to_string();
    let shared = format!("{sql} AND (oid <> 10 OR rolpassword IS NOT NULL OR $1::jsonb ? rolname)");
    let here = from.list(&shared, &[&known])?;
    let differing = here.iter().filter(|login| !there.contains(*login));
    let names: Vec<String> = differing
        .filter_map(|login| Some(login.split_once(' ')?.1.to_owned()))
        .collect();
    Ok(Check::Roles.problem_with(
        &format!(
            "Roles cannot log in to group \"{}\" with the same stored password",
            to.name
        ),
        &names,
        "Create or alter them there, with the value of pg_authid.rolpassword as the password.",
    ))
}

/// Has each router log in to the other group on behalf of its present clients.
pub(super) fn routers(session: &Session, from: &Group, to: &Group) -> Result<Option<Problem>> {
    let topology = to.primary.value("SELECT ha.router_topology()", &[])?;
    let mut failures = Vec::new();
    for node in session
        .nodes
        .iter()
        .filter(|node| node.group == from.name && !node.is_witness)
    {
        let connection = match session.login.connect(node) {
            Ok(connection) => connection,
            Err(error) => {
                output::warn(&format!(
                    "could not check the router of node \"{}\": {}",
                    node.name, error.message
                ));
                continue;
            }
        };
        let answer = connection.value("SELECT ha.router_try_logins($1)", &[&topology])?;
        let lines: Vec<Value> = serde_json::from_str(&answer.unwrap_or_default())
            .context(|| "could not read the server's answer".to_owned())?;
        failures.extend(
            lines
                .iter()
                .map(|line| format!("node \"{}\", {}", node.name, text(line))),
        );
    }
    Ok(Check::Routers.problem_with(
        &format!("Routers cannot log their clients in to group \"{}\"", to.name),
        &failures,
        "Its pg_hba.conf must admit the application's roles from the members of both groups.",
    ))
}

pub(super) fn rows(old: &Group, new: &Group) -> Result<Option<Problem>> {
    let sql = "SELECT relation || ' (' || count(*) || ')' FROM ha.table_diff(NULL, $1) \
                WHERE kind <> 'undecided' GROUP BY relation ORDER BY 1";
    let advice = format!(
        "See \"pg_ha diff\", and make them equal with \"pg_ha repair --source {}\".",
        old.name
    );
    Ok(Check::Rows.problem_with("Rows differ in tables", &old.list(sql, &[&new.name])?, &advice))
}

pub(super) fn large_objects(from: &Group, to: &Group) -> Result<Option<Problem>> {
    // Replicated ones were compared with the rows, and may be changing.
    let local = "SELECT WHERE ha.join_request('{\"request\": \"inventory\"}') -> 'large_objects' <> '0'";
    if !from.primary.exists(local, &[])? && !to.primary.exists(local, &[])? {
        return Ok(None);
    }
    // A copy may store zeros where the original has a hole.
    let sql = "SELECT concat((SELECT count(*) || ' ' || sum(oid::bigint) FROM pg_largeobject_metadata), ' ', \
                             sum(('x' || left(md5(oidsend(loid) || int4send(pageno) || page), 15))::bit(60)::bigint)) \
                 FROM pg_largeobject, rtrim(data, decode('00', 'hex')) page WHERE length(page) > 0";
    Ok((from.list(sql, &[])? != to.list(sql, &[])?).then(|| {
        Check::Rows.problem(
            "The large objects differ".to_owned(),
            "Run SELECT ha.replicate_large_objects() on the primary that serves the clients. If it lists objects that differ, \
             remove the outdated copy of each with lo_unlink(), and run it again.",
        )
    }))
}
