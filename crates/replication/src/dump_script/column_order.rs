//! The order of columns in inheriting tables, which a dump does not keep.
//!
//! A new table takes the order of its first parent. So it gets one more parent, with all its columns in the wanted order,
//! and leaves that at once. Its columns and constraints are then as local or inherited as the dump has declared them.

use std::collections::BTreeMap;

use pg_ha_model::sql::{keywords, quote_identifier};

use super::bare;
use super::statements::statements;

/// Lists the provider's [`ReorderedTable`]s. No schema of a user may be on the search path.
pub const QUERY: &str = include_str!("column_order.sql");

/// The query for the names of the tables whose order cannot be kept.
pub fn lost_query() -> String {
    format!("SELECT format('%I.%I', nspname, relname) FROM ({QUERY}) tables WHERE actions IS NULL ORDER BY 1")
}

/// A row of [`QUERY`].
#[derive(Debug)]
pub struct ReorderedTable {
    pub schema: String,
    pub name: String,
    pub actions: String,
}

/// The script, changed so that these tables get their columns in the provider's order.
#[must_use]
pub fn keep(script: String, tables: &[ReorderedTable]) -> String {
    if tables.is_empty() {
        return script;
    }
    let key = |table: &ReorderedTable| {
        [&table.schema, &table.name].map(|name| bare(&quote_identifier(name)).to_owned())
    };
    let by_name: BTreeMap<_, _> = tables.iter().map(|table| (key(table), table)).collect();
    let (mut edited, mut copied) = (String::new(), 0);
    for statement in statements(&script) {
        let tokens = statement.tokens.as_slice();
        let (["CREATE", "TABLE", schema, ".", name, ..] | ["CREATE", _, "TABLE", schema, ".", name, ..]) =
            tokens
        else {
            continue;
        };
        let table = by_name.get(&[schema, name].map(|name| bare(name).to_owned()));
        let clause = tokens
            .windows(3)
            .position(|next| matches!(next, ["INHERITS", "(", _]));
        let (Some(table), Some(clause)) = (table, clause) else {
            continue;
        };
        let (range, parents) = (&statement.range, statement.starts[clause + 2]);
        let model = format!("{schema}.\"pg_ha_column_order\"");
        // Quotes that this version does not need do no harm.
        let actions = keywords::quote_for(&table.actions, 0, u32::MAX, true);
        edited.extend([
            &script[copied..range.start],
            &format!("CREATE TABLE {model} ();\nALTER TABLE {model} {actions};\n"),
            &script[range.start..parents],
            &model,
            ", ",
            &script[parents..range.end],
            &format!("\nALTER TABLE {schema}.{name} NO INHERIT {model};\nDROP TABLE {model};"),
        ]);
        copied = range.end;
    }
    edited + &script[copied..]
}
