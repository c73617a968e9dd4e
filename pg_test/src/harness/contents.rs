//! The contents of a database, in a form that can be compared between servers: object definitions and row checksums.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use testkit::command;

use crate::harness::node::Node;
use crate::harness::sql;

/// A text for each object, by the object's name.
pub(crate) type Contents = BTreeMap<String, String>;

/// The names that only one side has, or whose texts differ.
pub(crate) fn differing<'a>(left: &'a Contents, right: &'a Contents) -> BTreeSet<&'a String> {
    let names = left.keys().chain(right.keys());
    names.filter(|name| left.get(*name) != right.get(*name)).collect()
}

/// The definitions of the roles, the database and its objects. Publications and subscriptions are each node's own.
pub(crate) fn definitions(node: &Node, database: &str) -> Result<Contents> {
    let options = [
        "--schema-only",
        "--create",
        "--no-publications",
        "--no-subscriptions",
    ];
    let mut all = split_dump(&command::run(node.client("pg_dump").args(options).arg(database))?);
    let roles = "SELECT 'role ' || quote_ident(rolname),
                        concat_ws(' ', to_jsonb(r) - 'oid',
                            ARRAY(SELECT (roleid::regrole, admin_option)::text FROM pg_auth_members
                                   WHERE member = r.oid ORDER BY 1),
                            (SELECT setconfig FROM pg_db_role_setting WHERE setrole = r.oid AND setdatabase = 0))
                   FROM pg_authid r";
    all.extend(pairs(node, roles)?);
    Ok(all)
}

/// All that pg_dump writes of a node's database, with rows and the positions of sequences.
pub(crate) fn whole_dump(node: &Node) -> Result<Contents> {
    let output = node.client("pg_dump").arg(&*node.database).output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let dump = String::from_utf8_lossy(&output.stdout).replace("-- Data for Name: ", "-- Name: ");
    Ok(split_dump(&dump))
}

/// Fails unless the database still has this [`whole_dump`].
pub(crate) fn expect_dump(node: &Node, wanted: &Contents) -> Result<()> {
    let found = whole_dump(node)?;
    let show = |name: &&String| format!("{name}\nwas: {:?}\nis: {:?}", wanted.get(*name), found.get(*name));
    let differences: Vec<String> = differing(wanted, &found).iter().map(show).collect();
    ensure_rows!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

/// Splits the output of pg_dump at the comments that name its entries.
pub(crate) fn split_dump(dump: &str) -> Contents {
    let mut all = Contents::new();
    let mut name = "";
    for line in dump.lines() {
        if let Some(header) = line.strip_prefix("-- Name: ") {
            name = header.split("; Owner: ").next().unwrap_or(header);
        }
        // `\restrict` has a random key. A `SET` belongs to the next entry, whose header has the tablespace too.
        let is_noise = ["\\restrict ", "\\unrestrict ", "SET default_tablespace "]
            .iter()
            .any(|start| line.starts_with(start));
        let is_frame = ["", "--", "-- PostgreSQL database dump complete"].contains(&line);
        if !is_noise && !is_frame {
            let text = all.entry(name.to_owned()).or_default();
            text.push_str(line);
            text.push('\n');
        }
    }
    all
}

fn pairs(node: &Node, query: &str) -> Result<Contents> {
    let rows = node.rows(query)?.into_iter();
    Ok(rows
        .map(|row| {
            let mut cells = row.into_iter().map(Option::unwrap_or_default);
            (cells.next().unwrap_or_default(), cells.next().unwrap_or_default())
        })
        .collect())
}

/// The tables and materialized views whose rows must be equal. The rows of an unlogged table are each node's own.
const COMPARED_TABLES: &str = "pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'm') AND c.relpersistence = 'p' AND c.relispopulated
      AND n.nspname NOT IN ('pg_catalog', 'information_schema', 'ha')";

/// For each table a text that changes when its rows do. It lags behind sessions that are still connected.
pub(crate) fn change_marks(node: &Node) -> Result<Contents> {
    let query = format!(
        "SELECT format('%I.%I', n.nspname, c.relname),
                concat_ws(' ', c.relfilenode, c.xmin, pg_relation_size(c.oid), pg_stat_get_tuples_inserted(c.oid),
                          pg_stat_get_tuples_updated(c.oid), pg_stat_get_tuples_deleted(c.oid))
           FROM {COMPARED_TABLES}"
    );
    pairs(node, &query)
}

/// A subquery that has a table's own rows, without those of its children, and all its columns whatever their names.
pub(crate) fn own_rows(table: &str) -> String {
    format!("(SELECT ROW(own_row.*) FROM ONLY {table} AS own_row)")
}

/// The row count and a checksum of each table. A table that cannot be read has the error instead.
pub(crate) fn checksums<'a>(node: &Node, tables: impl IntoIterator<Item = &'a String>) -> Result<Contents> {
    let mut session = node.session()?;
    session.exec("SET jit = off; SET max_parallel_workers_per_gather = 0")?;
    let mut all = Contents::new();
    for table in tables {
        let query = format!(
            "SELECT count(*) || ' rows, checksum ' || coalesce(sum(hashtextextended(t::text, 0)), 0) FROM {} AS t",
            own_rows(table)
        );
        let checksum = match session.text(&query) {
            Ok(checksum) => checksum,
            Err(error) => sql::server_error(&error).ok_or(error)?.message,
        };
        all.insert(table.clone(), checksum);
    }
    Ok(all)
}

/// The rows of each table, sorted and counted, without the columns whose names begin with `hidden`.
pub(crate) fn rows(node: &Node, hidden: &str) -> Result<Contents> {
    let queries = format!(
        "SELECT format($$SELECT %L, (SELECT string_agg(n || ' x ' || r, E'\\n' ORDER BY r)
                                       FROM (SELECT (to_jsonb(own_row) - %L::text[])::text AS r, count(*) AS n
                                               FROM ONLY %1$s own_row GROUP BY 1) counted)$$,
                       format('%I.%I', n.nspname, c.relname),
                       ARRAY(SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND starts_with(attname, '{hidden}')))
           FROM {COMPARED_TABLES}"
    );
    let queries: Vec<String> = node.rows(&queries)?.into_iter().flatten().flatten().collect();
    if queries.is_empty() {
        return Ok(Contents::new());
    }
    pairs(node, &queries.join(" UNION ALL "))
}

/// The owner, privileges and a checksum of each large object.
pub(crate) fn large_objects(node: &Node) -> Result<Contents> {
    pairs(
        node,
        "SELECT 'large object ' || m.oid, concat_ws(' ', lomowner::regrole, lomacl, obj_description(m.oid, 'pg_largeobject'),
                (SELECT sum(hashtext(pageno || data::text)) FROM pg_largeobject WHERE loid = m.oid))
           FROM pg_largeobject_metadata m",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dumps_differ_only_in_the_entries_that_differ() {
        let entry = |name: &str, owner: &str| {
            format!(
                "--\n-- Name: {name}; Type: TABLE; Schema: s; Owner: {owner}\n--\n\nCREATE TABLE {name} ();\n"
            )
        };
        let left = split_dump(&format!("\\restrict x\n{}{}", entry("a", "u"), entry("b", "u")));
        let right = split_dump(&format!("\\restrict y\n{}{}", entry("b", "v"), entry("a", "u")));
        assert_eq!(
            Vec::from_iter(differing(&left, &right)),
            ["b; Type: TABLE; Schema: s"]
        );
    }
}
