//! SQL text: quoting, its tokens, and how major versions differ in it.

pub mod definition;
pub mod keywords;
pub mod lexer;
pub mod search_path;

/// A sentence about the connected database's unlogged tables that have rows, or no row. A table that is locked counts as
/// having some, so that this waits for none.
pub const UNLOGGED_TABLES: &str = "\
    SELECT format('%s%s in database \"%s\" would be empty afterwards.', array_to_string((array_agg(name ORDER BY name))[:10], ', '), \
                  ' and ' || nullif(greatest(count(*) - 10, 0), 0) || ' more', current_database()) \
      FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, format('%I.%I', nspname, relname) name \
     WHERE CASE WHEN relpersistence <> 'u' OR relkind <> 'r' OR nspname = 'ha' THEN false \
                WHEN c.oid IN (SELECT relation FROM pg_locks WHERE mode = 'AccessExclusiveLock') THEN true \
                ELSE pg_relation_size(c.oid) > 0 END \
    HAVING count(*) > 0";

/// A name in double quotes, whether it needs them or not.
#[must_use]
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A string constant that does not depend on `standard_conforming_strings`.
#[must_use]
pub fn quote_literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}
