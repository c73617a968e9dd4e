//! The names of not-null constraints, which later DDL may use, and a dump of PostgreSQL 18 does not always keep.
//!
//! pg_dump leaves out a name of the form `table_column_not_null`. A partition, or a table made with `LIKE`, has the same
//! name. If that table is restored first, the server chooses another name for the original.

use std::collections::BTreeSet;

use super::statements::{Statement, statements};

/// The script with those names written out that another table has too.
pub(super) fn keep(script: &str) -> String {
    let (mut taken, mut omitted) = (BTreeSet::new(), Vec::new());
    for statement in statements(script) {
        for tokens in statement.tokens.windows(4) {
            if let ["CONSTRAINT", name, "NOT", "NULL"] = tokens {
                taken.insert(inside_quotes(name));
            }
        }
        omitted.extend(omitted_names(&statement));
    }
    let (mut edited, mut copied) = (String::new(), 0);
    for (place, name) in omitted.iter().filter(|(_, name)| taken.contains(name.as_str())) {
        edited.extend([&script[copied..*place], "CONSTRAINT \"", name, "\" "]);
        copied = *place;
    }
    edited + &script[copied..]
}

/// Where a CREATE TABLE says NOT NULL without a name, and the name that it means.
fn omitted_names(statement: &Statement<'_>) -> Vec<(usize, String)> {
    let tokens = statement.tokens.as_slice();
    let (["CREATE", "TABLE", _, ".", table, ..] | ["CREATE", _, "TABLE", _, ".", table, ..]) = tokens else {
        return Vec::new();
    };
    let (mut names, mut depth, mut column) = (Vec::new(), 0, "");
    for (index, next) in (0..tokens.len()).map(|index| (index, &tokens[index..])) {
        match next {
            ["(" | "[", ..] => depth += 1,
            [")" | "]", ..] => depth -= 1,
            _ => {}
        }
        match next {
            _ if depth != 1 => {}
            // The first form is for an inherited column.
            ["(" | ",", "NOT", "NULL", name, ..] | ["(" | ",", name, ..] => column = name,
            ["NOT", "NULL", ..] if !matches!(tokens[..index], [.., "CONSTRAINT", _] | [.., "IS"]) => {
                let name = format!("{}_{}_not_null", inside_quotes(table), inside_quotes(column));
                names.push((statement.starts[index], name));
            }
            _ => {}
        }
    }
    names
}

/// Quotes within the name stay doubled.
fn inside_quotes(token: &str) -> &str {
    let inside = token.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    inside.unwrap_or(token)
}

#[cfg(test)]
mod tests {
    use super::keep;

    #[test]
    fn only_names_that_another_table_has_are_written_out() {
        let copy = r#"CREATE TABLE s.a (n int CONSTRAINT t_n_not_null NOT NULL, CONSTRAINT "t_A""b_not_null" NOT NULL m);"#;
        // Each @ is the place of the name.
        for (table, name) in [
            (
                "TABLE s.t (m int NOT NULL, n numeric(3,1)[] DEFAULT ARRAY[1, 2] @NOT NULL)",
                "t_n",
            ),
            (
                r#"UNLOGGED TABLE "s"."t" ("n" bool DEFAULT (1 IS NOT NULL) @NOT NULL)"#,
                "t_n",
            ),
            (
                r#"TABLE s.t (n int, @NOT NULL "A""b") INHERITS (s.p)"#,
                r#"t_A""b"#,
            ),
            (
                "TABLE s.t (n text DEFAULT 'NOT NULL' CONSTRAINT own NOT NULL)",
                "",
            ),
            ("TABLE s.u (n int NOT NULL)", ""),
        ] {
            let script = format!("{copy}\nCREATE {table};\n");
            let wanted = script.replace('@', &format!("CONSTRAINT \"{name}_not_null\" "));
            assert_eq!(keep(&script.replace('@', "")), wanted);
        }
    }
}
