//! Values of `search_path` that are safe for pg_ha's own work.
//!
//! PostgreSQL looks for types and tables in the session's temporary schema first, unless the path names that schema. Any
//! role can create a domain there whose check runs its code, so every path that pg_ha sets ends with `pg_temp`.

/// The path of pg_ha's own statements and functions.
pub const FIXED: &str = "pg_catalog, pg_temp";

/// The same schemas, for work in which users' functions get a path of their own. A `SET` clause is always stored with a
/// space after the comma, so a function's own path is never taken for this one.
pub const PINNED: &str = "pg_catalog,pg_temp";

/// The path that searches these schemas, which are quoted where needed and separated by commas.
#[must_use]
pub fn of_schemas(schemas: &str) -> String {
    match schemas.trim() {
        // With `pg_temp` alone, new objects would be temporary.
        "" => FIXED.to_owned(),
        schemas => format!("{schemas}, pg_temp"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_temporary_schema_comes_last() {
        assert_eq!(of_schemas("app, \"Lib\""), "app, \"Lib\", pg_temp");
        assert_eq!(of_schemas(" "), "pg_catalog, pg_temp");
    }
}
