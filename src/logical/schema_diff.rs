//! Comparison of the user's schema with another node's. Both sides run the same query of the server's catalogs, so the
//! peer may have any version of PostgreSQL and of pg_ha.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::sql::{definition, keywords};

use crate::node::catalog;
use crate::node::local::require_local_node;
use crate::node::peer::connection::Peer;
use crate::node::peer::groups;
use crate::pg::error::SqlResult;
use crate::pg::{server, spi, subxact};

const QUERY: &str = include_str!("schema_diff.sql");

/// The invalid indexes that a session is working on, each with what is done to it. Any role may read these columns.
const UNFINISHED: &str = "SELECT format('index %I on %s', c.relname, i.indrelid::regclass), \
                                 CASE WHEN p.pid IS NULL THEN 'dropped' ELSE 'built' END \
      FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid, \
           pg_locks l JOIN pg_database d ON d.oid = l.database LEFT JOIN pg_stat_progress_create_index p USING (pid) \
     WHERE NOT i.indisvalid AND d.datname = current_database() AND l.mode = 'ShareUpdateExclusiveLock' \
       AND (l.relation = c.oid OR l.relation = i.indrelid AND p.pid IS NOT NULL AND coalesce(p.index_relid = c.oid, true))";

/// The indexes of pending jobs, each with what is done to it.
const JOBS: &str = "SELECT format('index %I on %s', relname, relation), CASE action WHEN 'drop' THEN 'dropped' ELSE 'built' END \
      FROM ha.ddl_jobs JOIN pg_class c ON c.oid = index_name WHERE state = 'pending'";

/// Has a row if the role may read the jobs.
const MAY_READ_JOBS: &str = "SELECT 'yes', '' WHERE has_table_privilege('ha.ddl_jobs', 'SELECT')";

/// Longest part of a definition that is shown.
const SHOWN_CHARACTERS: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    /// `column public.orders.total`
    pub(crate) object: String,
    /// `is integer here, but bigint there`
    pub(crate) difference: String,
    /// The object that contains it: `table public.orders`.
    pub(crate) parent: Option<String>,
    pub(crate) aspect: Aspect,
}

/// What a difference can do to replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Aspect {
    /// An object is missing or has another definition, so rows or DDL may not fit.
    Structure,
    /// Roles have other rights, so DDL that one node allows may fail on another.
    Access,
    /// Nothing: comments, settings, storage options and the order of columns.
    Detail,
    /// It ends by itself: an index is being built or dropped.
    Pending,
}

#[derive(Default)]
struct Object {
    parent: Option<String>,
    /// `None` for what exists on every server.
    summary: Option<String>,
    definition: Option<String>,
    /// `owner`, `privileges`, `comment` and so on, each with its entries.
    properties: BTreeMap<String, Vec<String>>,
}

type Rows = Vec<Vec<Option<String>>>;

type Objects = BTreeMap<String, Object>;

/// Compares everything.
pub(crate) fn against(peer: &mut Peer) -> SqlResult<Vec<Difference>> {
    compare(peer, true)
}

/// Leaves out `definitions` on request: to deparse them takes a lock on each table.
pub(crate) fn compare(peer: &mut Peer, definitions: bool) -> SqlResult<Vec<Difference>> {
    let same_major = peer.has_same_major()?;
    let read = || {
        server::with_settings(&[(c"jit", c"off")], || {
            spi::read(QUERY, &[definitions.into(), same_major.into()], |row| {
                (1..=5).map(|column| row.maybe(column)).collect()
            })
        })
    };
    let local = subxact::run_and_unlock(|| server::with_canonical(read))?;
    let (here, there) = (
        objects(local),
        objects(peer.query(QUERY, &[&definitions.to_string(), &same_major.to_string()])?),
    );
    let names: BTreeSet<&String> = here.keys().chain(there.keys()).collect();
    let mut found: Vec<Difference> = names
        .into_iter()
        .flat_map(|name| differences(name, &here, &there))
        .collect();
    if found.iter().any(|it| it.object.starts_with("index ")) {
        mark_pending(&mut found, "there", &mut |sql| Ok(peer.query(sql, &[])?))?;
        mark_pending(&mut found, "here", &mut |sql| {
            Ok(server::with_canonical(|| {
                spi::read(sql, &[], |row| Ok(vec![row.maybe(1)?, row.maybe(2)?]))
            })?)
        })?;
        found.dedup();
    }
    Ok(found)
}

/// Rewrites the differences of the indexes that one node is still working on.
fn mark_pending(
    found: &mut [Difference],
    place: &str,
    query: &mut dyn FnMut(&str) -> SqlResult<Rows>,
) -> SqlResult<()> {
    let mut rows = query(UNFINISHED)?;
    if !query(MAY_READ_JOBS)?.is_empty() {
        rows.extend(query(JOBS)?);
    }
    for row in rows {
        let [Some(index), Some(done)] = row.as_slice() else {
            continue;
        };
        for it in found
            .iter_mut()
            .filter(|it| it.object == keywords::unquote(index))
        {
            (it.aspect, it.difference) = (Aspect::Pending, format!("is being {done} {place}"));
        }
    }
    Ok(())
}

fn objects(rows: Rows) -> Objects {
    let object = |row: Vec<Option<String>>| {
        let [name, parent, summary, definition, properties] = row.try_into().ok()?;
        let [name, parent, summary, definition] = [name, parent, summary, definition]
            .map(|text: Option<String>| text.as_deref().map(keywords::unquote));
        let mut properties: BTreeMap<String, Vec<String>> =
            serde_json::from_str(properties.as_deref()?).ok()?;
        for entry in properties.values_mut().flatten() {
            *entry = keywords::unquote(entry);
        }
        Some((
            name?,
            Object {
                parent,
                summary,
                definition,
                properties,
            },
        ))
    };
    rows.into_iter().filter_map(object).collect()
}

fn differences(name: &str, here: &Objects, there: &Objects) -> Vec<Difference> {
    // The columns of a missing table are not listed as well. A server may have roles for its other databases.
    let missing = |object: &Object, has: &Objects, lacks: &Objects, place: &str| {
        let with_parent = |parent: &String| has.contains_key(parent) && !lacks.contains_key(parent);
        let is_listed = name.starts_with("table ")
            || !name.starts_with("role ") && !object.parent.as_ref().is_some_and(with_parent);
        Vec::from_iter(is_listed.then(|| (Aspect::Structure, format!("is missing {place}"))))
    };
    let (ours, theirs, plain) = (here.get(name), there.get(name), Object::default());
    let found = match (ours, theirs) {
        (Some(object), None) if object.summary.is_some() => missing(object, here, there, "there"),
        (None, Some(object)) if object.summary.is_some() => missing(object, there, here, "here"),
        _ => between(ours.unwrap_or(&plain), theirs.unwrap_or(&plain)),
    };
    let difference = |(aspect, difference)| Difference {
        object: name.to_owned(),
        difference,
        parent: ours.or(theirs).and_then(|object| object.parent.clone()),
        aspect,
    };
    found.into_iter().map(difference).collect()
}

fn between(a: &Object, b: &Object) -> Vec<(Aspect, String)> {
    let structure = match (&a.summary, &b.summary) {
        (Some(a), Some(b)) if a != b => Some(format!("is {a} here, but {b} there")),
        _ if !have_same_definition(a, b) => {
            let [a, b] = [a, b].map(|object| shown(object.definition.as_deref().unwrap_or("nothing")));
            Some(format!("is defined as {a} here, but as {b} there"))
        }
        _ => None,
    };
    let names: BTreeSet<&String> = a.properties.keys().chain(b.properties.keys()).collect();
    let properties = names.into_iter().filter_map(|name| {
        let [a, b] = [a, b].map(|object| object.properties.get(name).map_or(&[][..], Vec::as_slice));
        let aspect = match name.as_str() {
            "owner" | "privileges" | "roles" | "memberships" => Aspect::Access,
            _ => Aspect::Detail,
        };
        Some((aspect, property(name, a, b)?))
    });
    structure
        .map(|text| (Aspect::Structure, text))
        .into_iter()
        .chain(properties)
        .collect()
}

/// Names the entries that only one side has.
fn property(name: &str, a: &[String], b: &[String]) -> Option<String> {
    let only = |own: &[String], other: &[String]| -> Vec<String> {
        let (own, other) = (BTreeSet::from_iter(own), BTreeSet::from_iter(other));
        own.difference(&other).map(|entry| (*entry).clone()).collect()
    };
    let (only_a, only_b) = (only(a, b), only(b, a));
    let list = |entries: &[String]| shown(&entries.join(", "));
    match (name, only_a.is_empty(), only_b.is_empty()) {
        ("column order", true, true) if a != b => Some(format!(
            "has column order {} here, but {} there",
            list(a),
            list(b)
        )),
        // A missing column is a difference of its own.
        ("column order", ..) | (_, true, true) => None,
        (_, false, true) => Some(format!("has {name} {} only here", list(&only_a))),
        (_, true, false) => Some(format!("has {name} {} only there", list(&only_b))),
        (_, false, false) => Some(format!(
            "has {name} {} here, but {} there",
            list(&only_a),
            list(&only_b)
        )),
    }
}

fn have_same_definition(a: &Object, b: &Object) -> bool {
    let [a, b] = [a, b].map(|object| object.definition.as_deref().unwrap_or_default());
    definition::are_equivalent(a, b) || definition::are_equivalent(&comparable(a), &comparable(b))
}

/// A dump and restore moves the cast of `varchar_column IN (…)` from the array to its elements.
fn comparable(definition: &str) -> String {
    if !definition.contains("ARRAY[") {
        return definition.to_owned();
    }
    let on_elements = definition.replace("::character varying)::text", "::character varying");
    let without_casts = on_elements.replace("])::text[]", "]").replace("('", "'");
    without_casts.replace("((ARRAY[", "(ARRAY[")
}

fn shown(text: &str) -> String {
    let words: Vec<&str> = text.split_whitespace().collect();
    let text = words.join(" ");
    match text.char_indices().nth(SHOWN_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// The differences from one node's group, or from all other groups, each with the name of the node or group.
pub(crate) fn against_nodes(node_name: Option<String>) -> SqlResult<Vec<(String, Difference)>> {
    require_local_node()?;
    let nodes = match node_name {
        None => groups::others()?,
        Some(name) => vec![catalog::by_name(&name)?.ok_or_else(|| {
            report!(ERRCODE_UNDEFINED_OBJECT, "node \"{name}\" does not exist")
                .detail("This node knows no node of that name.")
                .hint("See ha.nodes for the known nodes.")
        })?],
    };
    let mut rows = Vec::new();
    for node in nodes {
        let differences = against(&mut groups::connect(&node)?.peer)?;
        rows.extend(
            differences
                .into_iter()
                .map(|difference| (node.node_name.clone(), difference)),
        );
    }
    Ok(rows)
}
