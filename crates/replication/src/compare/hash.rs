//! The SQL expression that hashes columns of table `t` to 64 bits, alike on all versions of PostgreSQL.
//!
//! Converting a row to text takes most of the time of a scan. So common types go through PostgreSQL's hash functions,
//! which hash partitioning keeps stable. That is right only where equal values are identical: not for `numeric`
//! (1.0 and 1.00), floats (0 and -0) or `citext`.

/// More terms would nest the expression too deeply.
const MAX_TERMS: usize = 100;

/// The hash of one column, or `None` if it is hashed as part of a row's text.
fn term(column: &str, type_name: &str, position: usize) -> Option<String> {
    let seed = (position as u64 + 1)
        .wrapping_mul(0x9E37_79B9_7F4A_7C15)
        .cast_signed();
    let (value, seed) = (format!("t.{column}"), format!("'{seed}'::bigint"));
    let (base, has_modifier) = match type_name.split_once('(').zip(type_name.split_once(')')) {
        Some(((before, _), (_, after))) => (format!("{before}{after}"), true),
        None => (type_name.to_owned(), false),
    };
    let hash = match base.as_str() {
        "smallint" | "integer" | "boolean" => format!("hashint4extended({value}::integer, {seed})"),
        // hashint8extended would fold the value to 32 bits, so that 1 and 2^32 are equal.
        "bigint" => format!("hashint4extended({position}, {value})"),
        "uuid" => format!("uuid_hash_extended({value}, {seed})"),
        // Not every version has a hash function that SQL can call for these.
        "date" | "timestamp without time zone" | "timestamp with time zone" => {
            format!("hash_array_extended(ARRAY[{value}], {seed})")
        }
        "numeric" | "real" | "double precision" | "bytea" | "text" | "character varying" | "json"
        | "jsonb" => format!("hashtextextended({value}::text COLLATE \"C\", {seed})"),
        "character" if has_modifier => {
            format!("hashbpcharextended({value} COLLATE \"C\", {seed})")
        }
        _ => return None,
    };
    Some(format!("coalesce({hash}, {seed})"))
}

/// The hash of these columns, each a quoted name and a type as `format_type` gives it.
pub fn hash_expression(columns: &[(String, &str)]) -> String {
    let (mut terms, mut rest) = (Vec::new(), Vec::new());
    for (position, (column, type_name)) in columns.iter().enumerate() {
        match term(column, type_name, position).filter(|_| terms.len() < MAX_TERMS) {
            Some(term) => terms.push(term),
            None => rest.push(format!("t.{column}")),
        }
    }
    if !rest.is_empty() || terms.is_empty() {
        terms.push(format!(
            "hashtextextended(ROW({})::text COLLATE \"C\", 0)",
            rest.join(", ")
        ));
    }
    // Without the outer hash, two rows could swap a value and leave the sum of their hashes much the same.
    format!("hashint4extended(0, {})", terms.join(" # "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_in_row(type_name: &str) -> bool {
        hash_expression(&[("c".to_owned(), type_name)]).contains("ROW(t.c)")
    }

    #[test]
    fn only_known_types_are_hashed_directly() {
        for direct in [
            "integer",
            "character(3)",
            "numeric(9,2)",
            "timestamp(3) with time zone",
        ] {
            assert!(!is_in_row(direct), "{direct}");
        }
        for other in [
            "integer[]",
            "character(3)[]",
            "bpchar",
            "public.text",
            "\"a)(\"",
            "interval",
        ] {
            assert!(is_in_row(other), "{other}");
        }
    }

    #[test]
    fn every_column_of_a_wide_table_is_hashed_once() {
        let columns: Vec<_> = (0..1600)
            .map(|number| (format!("\"c{number}\""), "integer"))
            .collect();
        let expression = hash_expression(&columns);
        assert_eq!(expression.matches(" # ").count(), MAX_TERMS);
        assert!(
            columns
                .iter()
                .all(|(name, _)| expression.matches(name.as_str()).count() == 1)
        );
    }
}
