//! A table's shape on one node, and the SQL that hashes and reads its rows there. In all statements the table is `t`.

use pg_ha_model::sql::quote_literal;
use pg_ha_replication::compare::hash_expression;
use pgrx::spi::quote_identifier;
use serde::{Deserialize, Serialize};

use super::pace;
use crate::logical::catalog::residency;
use crate::logical::catalog::schema_mode;
use crate::pg::error::SqlResult;
use crate::pg::origin::ADVANCED;

/// Rows are summed into this many buckets by the hash of their key.
const BUCKETS: u32 = 8192;

const SMALL_BYTES: u64 = 256 * 1024;

/// A column that is not generated.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Column {
    pub(super) name: String,
    /// As SQL.
    pub(super) r#type: String,
    /// No column list leaves it out.
    pub(super) is_sent: bool,
    pub(super) is_identity: bool,
}

/// A column of the replica identity or primary key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KeyColumn {
    pub(super) name: String,
    r#type: String,
    /// The schema of its index's operators, quoted.
    operators: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Shape {
    /// Qualified and quoted.
    pub(super) name: String,
    pub(super) oid: u32,
    /// The table under which its row versions are recorded.
    pub(super) root: u32,
    is_partitioned: bool,
    /// The size of its heap, or of its partitions'.
    pub(super) bytes: u64,
    /// It, or a table of its partition tree, is in a replication set.
    pub(super) is_replicated: bool,
    /// It is partitioned, and in a set without its partitions. That set sends none of its rows.
    pub(super) omits_partitions: bool,
    pub(super) has_row_filter: bool,
    /// The SQL condition of the shared rows on this node, unless all are.
    #[serde(default)]
    shared_rows: Option<String>,
    /// The condition of the shared rows, in words that are equal on nodes with equal rules.
    #[serde(default)]
    pub(super) row_rules: Vec<String>,
    /// It is in no set in schema mode `automatic`, and is compared only if the user names it.
    #[serde(default)]
    pub(super) is_withheld: bool,
    pub(super) has_merge_rules: bool,
    /// Never read. `Release::PREVIOUS` requires the field.
    #[serde(default)]
    has_repair_steps: bool,
    /// Ordered by name, since the nodes may have them in different orders.
    pub(super) columns: Vec<Column>,
    /// In the order of the index; empty if there is none.
    pub(super) key: Vec<KeyColumn>,
    /// The result of [`Shape::sums`] for the columns that are sent, if the node has added it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) known_sums: Option<String>,
}

/// The text of a column by its output function, or NULL.
fn text_of(name: &str) -> String {
    let column = quote_identifier(name);
    format!("CASE WHEN num_nulls(t.{column}) = 0 THEN format('%s', t.{column}) END")
}

/// A JSON object with the texts of these columns.
fn texts_of(names: &[&str]) -> String {
    let keys: Vec<String> = names.iter().map(|name| quote_literal(name)).collect();
    let values: Vec<String> = names.iter().map(|name| text_of(name)).collect();
    format!(
        "jsonb_object(ARRAY[{}]::text[], ARRAY[{}]::text[])",
        keys.join(", "),
        values.join(", ")
    )
}

fn listed(names: &[&str]) -> String {
    let columns: Vec<String> = names
        .iter()
        .map(|name| format!("t.{}", quote_identifier(name)))
        .collect();
    columns.join(", ")
}

/// These columns as users see them.
fn shown(names: &[&str]) -> String {
    format!("(SELECT to_jsonb(r.*) FROM (SELECT {}) r)::text", listed(names))
}

/// A column's value from a JSON object of texts.
pub(super) fn value_from(object: &str, name: &str, r#type: &str) -> String {
    format!("({object} ->> {})::{}", quote_literal(name), r#type)
}

impl Shape {
    /// The query that returns a table's shape as JSON, or no row. Its parameter is the table's name.
    pub(super) fn query() -> String {
        const KEY_COLUMNS: &str = "FROM unnest((x.indkey::int2[])[:x.indnkeyatts - 1]) WITH ORDINALITY k (attnum, place) \
                                   JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum = k.attnum";
        // The same choice as that of `row_identity::key_index`, made in SQL because the other node makes it too.
        let is_key = if schema_mode::covers_keyless_tables() {
            format!(
                "NOT c.relispartition AND x.indisunique AND NOT x.indisexclusion AND x.indimmediate AND x.indisvalid \
             AND x.indpred IS NULL AND x.indexprs IS NULL \
             AND (SELECT bool_and(a.attnotnull AND a.attgenerated = '' AND NOT EXISTS ( \
                      SELECT FROM pg_constraint \
                       WHERE conrelid = c.oid AND contype = 'n' AND NOT convalidated AND conkey[1] = a.attnum)) {KEY_COLUMNS})"
            )
        } else {
            "false".to_owned()
        };
        format!(
            "SELECT jsonb_build_object( \
                'name', c.oid::regclass::text, 'oid', c.oid::bigint, 'root', r.oid::bigint, 'is_partitioned', c.relkind = 'p', \
                'bytes', coalesce((SELECT sum(pg_relation_size(relid)) FROM pg_partition_tree(c.oid)), pg_relation_size(c.oid), 0), \
                'is_replicated', EXISTS (SELECT FROM ha.replication_set_tables m WHERE m.relation = ANY (f.family)), \
                'omits_partitions', c.relkind = 'p' AND EXISTS (SELECT FROM ha.replication_set_tables m \
                                                                 WHERE m.relation = c.oid AND NOT m.include_partitions), \
                'has_row_filter', EXISTS (SELECT FROM ha.replication_set_tables m \
                                           WHERE m.relation = ANY (f.family) AND m.row_filter IS NOT NULL), \
                'has_repair_steps', true, \
                'has_merge_rules', EXISTS (SELECT FROM ha.column_merge_rules m WHERE m.relation = ANY (f.family)), \
                'columns', to_jsonb(ARRAY( \
                    SELECT jsonb_build_object('name', a.attname, 'type', format_type(a.atttypid, a.atttypmod), \
                               'is_identity', a.attidentity = 'a', \
                               'is_sent', NOT EXISTS (SELECT FROM ha.replication_set_tables m \
                                                       WHERE m.relation = ANY (f.family) AND a.attname::text <> ALL (m.columns))) \
                      FROM pg_attribute a \
                     WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated = '')), \
                'key', to_jsonb(ARRAY( \
                    SELECT jsonb_build_object('name', a.attname, 'type', format_type(a.atttypid, a.atttypmod), \
                                              'operators', o.opcnamespace::regnamespace::text) \
                      FROM (SELECT * FROM pg_index x WHERE x.indrelid = c.oid AND (x.indisreplident OR x.indisprimary OR {is_key}) \
                             ORDER BY x.indisreplident DESC, x.indisprimary DESC, x.indnkeyatts, \
                                      ARRAY(SELECT a.attname {KEY_COLUMNS} ORDER BY k.place) LIMIT 1) x \
                     CROSS JOIN LATERAL unnest(x.indkey::int2[], x.indclass::oid[]) WITH ORDINALITY u (attnum, opclass, n) \
                      JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum = u.attnum \
                      JOIN pg_opclass o ON o.oid = u.opclass ORDER BY u.n)))::text \
               FROM pg_class c, LATERAL (SELECT coalesce(pg_partition_root(c.oid)::oid, c.oid)) r (oid), \
                    LATERAL (SELECT ARRAY(SELECT c.oid::regclass UNION SELECT relid FROM pg_partition_tree(r.oid))) f (family) \
              WHERE c.oid = to_regclass($1) AND c.relkind IN ('r', 'p')"
        )
    }

    /// Reads the result of [`Shape::query`].
    pub(super) fn parse(json: &str) -> SqlResult<Shape> {
        let mut shape: Shape = serde_json::from_str(json).map_err(|error| {
            report!(ERRCODE_INTERNAL_ERROR, "could not read a table's definition").detail(error.to_string())
        })?;
        shape.columns.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(shape)
    }

    pub(super) fn is_small(&self) -> bool {
        self.bytes <= SMALL_BYTES
    }

    /// Leaves out what this node keeps to itself.
    pub(super) fn restrict(&mut self) {
        self.is_withheld = !self.is_replicated && residency::is_only_unreplicated(self.oid.into());
        if self.is_withheld {
            return;
        }
        let parts = residency::parts(self.oid.into(), residency::declared);
        self.shared_rows = residency::condition(&parts);
        self.has_row_filter |= self.shared_rows.is_some();
        self.row_rules = parts
            .iter()
            .filter_map(|part| {
                Some(format!(
                    "{} {}",
                    residency::quoted(part.oid.into()),
                    part.share.rows()?
                ))
            })
            .collect();
        self.row_rules.sort();
        for column in &mut self.columns {
            column.is_sent &= residency::lists_column(&parts, &column.name);
        }
        if !self
            .key
            .iter()
            .all(|column| residency::lists_column(&parts, &column.name))
        {
            self.key.clear();
        }
    }

    /// The shared rows for a FROM clause.
    fn shared(&self) -> String {
        match &self.shared_rows {
            Some(condition) => format!(
                "(SELECT *, ctid, xmin, tableoid FROM {} WHERE {condition}) t",
                self.only()
            ),
            None => self.only(),
        }
    }

    /// The table and its WHERE clause, for a throttled scan.
    fn paced(&self) -> String {
        format!("{} WHERE {}", self.shared(), pace::CONDITION)
    }

    /// The table for a FROM clause, without tables that inherit from it.
    pub(super) fn only(&self) -> String {
        format!(
            "{}{} t",
            if self.is_partitioned { "" } else { "ONLY " },
            self.name
        )
    }

    fn names(&self) -> Vec<&str> {
        self.columns.iter().map(|column| column.name.as_str()).collect()
    }

    /// The names of the key's columns, in order of name.
    pub(super) fn key_names(&self) -> Vec<&str> {
        let mut names: Vec<&str> = self.key.iter().map(|column| column.name.as_str()).collect();
        names.sort_unstable();
        names
    }

    /// The hash of these columns, each a name and a type.
    fn hash(mut columns: Vec<(&String, &String)>) -> String {
        columns.sort_unstable();
        let quoted = columns
            .iter()
            .map(|(name, r#type)| (quote_identifier(name), r#type.as_str()));
        hash_expression(&quoted.collect::<Vec<_>>())
    }

    fn row_hash(&self) -> String {
        let columns = self.columns.iter();
        Shape::hash(columns.map(|column| (&column.name, &column.r#type)).collect())
    }

    fn key_hash(&self) -> String {
        if self.key.is_empty() {
            self.row_hash()
        } else {
            Shape::hash(
                self.key
                    .iter()
                    .map(|column| (&column.name, &column.r#type))
                    .collect(),
            )
        }
    }

    fn bucket(&self) -> String {
        format!("({} & {})", self.key_hash(), BUCKETS - 1)
    }

    /// The condition that `t` has the key in this JSON object of texts.
    pub(super) fn has_key(&self, object: &str) -> String {
        let equal = |column: &KeyColumn| {
            let value = value_from(object, &column.name, &column.r#type);
            format!(
                "t.{} OPERATOR({}.=) {value}",
                quote_identifier(&column.name),
                column.operators
            )
        };
        self.key.iter().map(equal).collect::<Vec<_>>().join(" AND ")
    }

    /// The digest by which `ha.row_versions` knows a row.
    pub(super) fn digest(&self) -> String {
        let part = |column: &KeyColumn| format!("octet_length({0}) || ':' || {0}", text_of(&column.name));
        let text = self.key.iter().map(part).collect::<Vec<_>>().join(" || ");
        format!("substr(sha256(convert_to({text}, getdatabaseencoding())), 1, 16)")
    }

    /// Returns one text: each bucket with the sum of its rows' hashes, as `bucket:sum`, in order and between spaces.
    pub(super) fn sums(&self) -> String {
        let (hash, table) = (self.row_hash(), self.paced());
        let sums = if self.key.is_empty() {
            // OFFSET keeps the hash from being computed twice.
            format!(
                "hash & {}, sum(hash) FROM (SELECT {hash} FROM {table} OFFSET 0) h (hash)",
                BUCKETS - 1
            )
        } else {
            format!("{}, sum({hash}) FROM {table}", self.bucket())
        };
        format!(
            "SELECT string_agg(bucket::text || ':' || total::text, ' ' ORDER BY bucket) \
               FROM (SELECT {sums} GROUP BY 1) s (bucket, total)"
        )
    }

    /// Returns a line for each row of these buckets, in order: both hashes, the size, and the key for [`Shape::read`].
    pub(super) fn listing(&self, buckets: &[u32]) -> String {
        let key = if self.key.is_empty() {
            self.row_hash()
        } else {
            texts_of(&self.key_names())
        };
        let buckets: Vec<String> = buckets.iter().map(ToString::to_string).collect();
        // CASE makes the scan pace all rows, not only those of the buckets.
        format!(
            "SELECT concat_ws(' ', key_hash, row_hash, bytes, key) \
               FROM (SELECT {}, {}, ({key})::text, octet_length(ROW({})::text) FROM {} \
                      WHERE CASE WHEN {} THEN {} = ANY ('{{{}}}'::bigint[]) END OFFSET 0) l (key_hash, row_hash, key, bytes) \
              ORDER BY key_hash, row_hash",
            self.key_hash(),
            self.row_hash(),
            listed(&self.names()),
            self.shared(),
            pace::CONDITION,
            self.bucket(),
            buckets.join(",")
        )
    }

    /// Returns an array of texts for each row with a key of this JSON array: the key's position from 1, the writer, the
    /// content, and the row and the key as shown. For a repair also the texts of the values, the partition, and the digest.
    pub(super) fn read(&self, keys: &str, for_repair: bool) -> String {
        let from = format!(
            "jsonb_array_elements({}::jsonb) WITH ORDINALITY k (key, n) JOIN {}",
            quote_literal(keys),
            self.shared()
        );
        let (row, hash) = (shown(&self.names()), self.row_hash());
        if self.key.is_empty() {
            return format!(
                "SELECT ARRAY[k.n::text, sum(t.xmin::text::bigint)::text, count(*)::text, min({row})] \
                   FROM {from} ON {hash} = k.key::bigint WHERE {} GROUP BY k.n",
                pace::CONDITION
            );
        }
        let more = if for_repair {
            format!(
                ", {}::text, t.tableoid::text, encode({}, 'hex')",
                texts_of(&self.names()),
                self.digest()
            )
        } else {
            String::new()
        };
        format!(
            "SELECT ARRAY[k.n::text, t.xmin::text, {hash}::text, {row}, {}{more}] FROM {from} ON {}",
            shown(&self.key_names()),
            self.has_key("k.key")
        )
    }

    /// Wraps a `call` of [`Shape::read`] for a repair. It returns the texts up to the values as columns, then the true
    /// version as far as it is known. `origin` is that of the node's own changes.
    pub(super) fn with_versions(&self, call: &str, origin: i32) -> String {
        // An entry without a key stands for all rows that a rewrite left; like one without an origin, it is only a bound.
        format!(
            "SELECT r[1], r[2], r[3], r[4], r[5], r[6], \
                    (extract(epoch FROM coalesce(v.committed_at, c.timestamp)) * 1000000)::bigint - 946684800000000, \
                    CASE WHEN v.committed_at IS NOT NULL THEN v.origin WHEN c.roident IN (0, {ADVANCED}) THEN {origin} \
                         ELSE (SELECT o.node_id FROM ha.origin_ids o WHERE o.roident = c.roident) END \
               FROM {call} \
              CROSS JOIN LATERAL pg_xact_commit_timestamp_origin(r[2]::xid) c \
               LEFT JOIN LATERAL (SELECT v.committed_at, v.origin FROM ha.row_versions v \
                                   WHERE v.relation IN ({}, r[7]::oid) AND v.key IN (decode(r[8], 'hex'), '') \
                                     AND v.holds_for = r[2]::xid \
                                   ORDER BY v.key DESC, v.committed_at DESC LIMIT 1) v ON true",
            self.root
        )
    }
}
