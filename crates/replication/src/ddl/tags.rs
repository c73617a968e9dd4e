//! Command tags: what schema mode `automatic` does with each kind of statement.

/// The treatment of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// It runs on every node.
    Replicated,
    /// It runs on this node only. Rows that it changes are replicated as rows.
    Local,
}

/// The objects whose CREATE, ALTER and DROP are replicated.
pub const REPLICATED_OBJECTS: &[&str] = &[
    "ACCESS METHOD",
    "AGGREGATE",
    "CAST",
    "COLLATION",
    "CONSTRAINT",
    "CONVERSION",
    "DOMAIN",
    "EVENT TRIGGER",
    "EXTENSION",
    "FOREIGN DATA WRAPPER",
    "FOREIGN TABLE",
    "FUNCTION",
    "INDEX",
    "LANGUAGE",
    "MATERIALIZED VIEW",
    "OPERATOR",
    "OPERATOR CLASS",
    "OPERATOR FAMILY",
    "POLICY",
    "PROCEDURE",
    "ROLE",
    "ROUTINE",
    "RULE",
    "SCHEMA",
    "SEQUENCE",
    "SERVER",
    "STATISTICS",
    "TABLE",
    "TEXT SEARCH CONFIGURATION",
    "TEXT SEARCH DICTIONARY",
    "TEXT SEARCH PARSER",
    "TEXT SEARCH TEMPLATE",
    "TRANSFORM",
    "TRIGGER",
    "TYPE",
    "USER MAPPING",
    "VIEW",
];

/// The objects whose CREATE, ALTER and DROP are local.
pub const LOCAL_OBJECTS: &[&str] = &[
    "DATABASE",
    "LARGE OBJECT",
    "PUBLICATION",
    "SUBSCRIPTION",
    "SYSTEM",
    "TABLESPACE",
];

/// The other replicated tags. They take precedence over [`LOCAL_OBJECTS`].
pub const REPLICATED: &[&str] = &[
    "ALTER DATABASE",
    "ALTER DEFAULT PRIVILEGES",
    "COMMENT",
    "CREATE TABLE AS",
    "DROP OWNED",
    "GRANT",
    "GRANT ROLE",
    "IMPORT FOREIGN SCHEMA",
    "REASSIGN OWNED",
    "REFRESH MATERIALIZED VIEW",
    "REVOKE",
    "REVOKE ROLE",
    "SECURITY LABEL",
    "SELECT INTO",
];

/// The first words of the other local tags.
pub const LOCAL_VERBS: &[&str] = &[
    "ANALYZE",
    "BEGIN",
    "CALL",
    "CHECKPOINT",
    "CLOSE",
    "CLUSTER",
    "COMMIT",
    "COPY",
    "DEALLOCATE",
    "DECLARE",
    "DELETE",
    "DISCARD",
    "DO",
    "EXECUTE",
    "EXPLAIN",
    "FETCH",
    "INSERT",
    "LISTEN",
    "LOAD",
    "LOCK",
    "LOGIN",
    "MERGE",
    "MOVE",
    "NOTIFY",
    "PREPARE",
    "REINDEX",
    "RELEASE",
    "REPACK",
    "RESET",
    "ROLLBACK",
    "SAVEPOINT",
    "SELECT",
    "SET",
    "SHOW",
    "START",
    "TRUNCATE",
    "UNLISTEN",
    "UPDATE",
    "VACUUM",
    "WAIT",
];

/// The class of a command tag. None for a tag of a later PostgreSQL version; the caller refuses it.
#[must_use]
pub fn class(tag: &str) -> Option<Class> {
    let (verb, object) = tag.split_once(' ').unwrap_or((tag, ""));
    let defines = matches!(verb, "CREATE" | "ALTER" | "DROP");
    if REPLICATED.contains(&tag) || defines && REPLICATED_OBJECTS.contains(&object) {
        Some(Class::Replicated)
    } else if LOCAL_VERBS.contains(&verb) || defines && LOCAL_OBJECTS.contains(&object) {
        Some(Class::Local)
    } else {
        None
    }
}
