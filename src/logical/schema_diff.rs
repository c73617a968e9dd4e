//! Comparison of the user's schema with another node's. Both sides run the same query of the server's catalogs, so the
//! peer may have any version of PostgreSQL and of pg_ha.

use std::collections::{BTreeMap, BTreeSet};

use crate::node::peer::connection::Peer;
use crate::pg::error::SqlResult;
use crate::pg::{server, spi};

const QUERY: &str = include_str!("schema_diff.sql");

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
}

struct Object {
    parent: Option<String>,
    summary: String,
    definition: Option<String>,
}

type Objects = BTreeMap<String, Object>;

/// Compares names, types and kinds, and within one major version definitions too.
pub(crate) fn against(peer: &mut Peer) -> SqlResult<Vec<Difference>> {
    let same_major = "SELECT 1 WHERE current_setting('server_version_num')::int / 10000 = $1::int / 10000";
    let definitions = !peer
        .query(same_major, &[&pgrx::pg_sys::PG_VERSION_NUM.to_string()])?
        .is_empty();
    compare(peer, definitions)
}

/// Leaves out `definitions` on request: to deparse them takes a lock on each table.
pub(crate) fn compare(peer: &mut Peer, definitions: bool) -> SqlResult<Vec<Difference>> {
    let local = server::with_canonical(|| {
        server::with_settings(&[(c"jit", c"off")], || {
            spi::read(QUERY, &[definitions.into()], |row| {
                (1..=4).map(|column| row.maybe(column)).collect()
            })
        })
    })?;
    let (here, there) = (
        objects(local),
        objects(peer.query(QUERY, &[&definitions.to_string()])?),
    );
    let names: BTreeSet<&String> = here.keys().chain(there.keys()).collect();
    Ok(names
        .into_iter()
        .filter_map(|name| difference(name, &here, &there))
        .collect())
}

fn objects(rows: Vec<Vec<Option<String>>>) -> Objects {
    let object = |row: Vec<Option<String>>| {
        let [name, parent, summary, definition] = row.try_into().ok()?;
        let summary = summary?;
        Some((
            name?,
            Object {
                parent,
                summary,
                definition,
            },
        ))
    };
    rows.into_iter().filter_map(object).collect()
}

fn difference(name: &str, here: &Objects, there: &Objects) -> Option<Difference> {
    // The columns of a missing table are not listed as well.
    let missing = |object: &Object, has: &Objects, lacks: &Objects, place: &str| {
        let with_parent = |parent: &String| has.contains_key(parent) && !lacks.contains_key(parent);
        let is_table = name.starts_with("table ");
        (is_table || !object.parent.as_ref().is_some_and(with_parent)).then(|| format!("is missing {place}"))
    };
    let (object, difference) = match (here.get(name), there.get(name)) {
        (Some(object), None) => (object, missing(object, here, there, "there")?),
        (None, Some(object)) => (object, missing(object, there, here, "here")?),
        (Some(a), Some(b)) if a.summary != b.summary => {
            (a, format!("is {} here, but {} there", a.summary, b.summary))
        }
        (Some(a), Some(b)) if comparable(a) != comparable(b) => (
            a,
            format!("is defined as {} here, but as {} there", shown(a), shown(b)),
        ),
        _ => return None,
    };
    Some(Difference {
        object: name.to_owned(),
        difference,
        parent: object.parent.clone(),
    })
}

/// A dump and restore moves the cast of `varchar_column IN (…)` from the array to its elements.
fn comparable(object: &Object) -> Option<String> {
    let definition = object.definition.as_deref()?;
    if !definition.contains("ARRAY[") {
        return Some(definition.to_owned());
    }
    let on_elements = definition.replace("::character varying)::text", "::character varying");
    let without_casts = on_elements.replace("])::text[]", "]").replace("('", "'");
    Some(without_casts.replace("((ARRAY[", "(ARRAY["))
}

fn shown(object: &Object) -> String {
    let words: Vec<&str> = object
        .definition
        .as_deref()
        .unwrap_or("nothing")
        .split_whitespace()
        .collect();
    let text = words.join(" ");
    match text.char_indices().nth(SHOWN_CHARACTERS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}
