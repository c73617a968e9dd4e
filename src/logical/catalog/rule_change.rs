//! A change of a merge rule or a resolver, as the DDL log carries it to the other groups.

use pg_ha_model::sql::quote_literal;
use pg_ha_replication::conflict::MergeRule;
use pgrx::pg_sys::Oid;
use pgrx::spi::quote_qualified_identifier;
use serde::{Deserialize, Serialize};

use super::conflict_rules as rules;
use super::ddl_log::TableName;
use crate::pg::error::SqlResult;
use crate::pg::session;

/// Field and variant names are a stored format.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RuleChange {
    pub(crate) table: TableName,
    pub(crate) rule: ConflictRule,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ConflictRule {
    /// `column_type` is the OID of a built-in type, unless the rule is being removed.
    Merge {
        column: String,
        column_type: u32,
        rule: String,
    },
    /// Without a resolver, the setting applies again. `function` is a schema and a name.
    Resolver {
        conflict_type: String,
        resolver: Option<String>,
        function: Option<(String, String)>,
    },
}

impl RuleChange {
    /// The tag of its entry in the log.
    pub(crate) fn tag(&self) -> &'static str {
        match self.rule {
            ConflictRule::Merge { .. } => "SET MERGE RULE",
            ConflictRule::Resolver { .. } => "SET RESOLVER",
        }
    }

    /// The call that makes it, in SQL.
    pub(crate) fn call(&self) -> String {
        let table = quote_literal(&quote_qualified_identifier(&self.table.0, &self.table.1));
        match &self.rule {
            ConflictRule::Merge { column, rule, .. } => {
                let column = quote_literal(column);
                format!("ha.column_set_merge({table}, {column}, {})", quote_literal(rule))
            }
            ConflictRule::Resolver {
                conflict_type,
                resolver,
                function,
            } => {
                let function = function.as_ref();
                let function = function.map(|(schema, name)| quote_qualified_identifier(schema, name));
                let resolver = function.as_deref().or(resolver.as_deref());
                let resolver = resolver.map_or("NULL".to_owned(), quote_literal);
                let conflict_type = quote_literal(conflict_type);
                format!("ha.table_set_conflict({table}, {conflict_type}, {resolver})")
            }
        }
    }

    /// Makes the change on this node. False if that lacks the table, the column or the function, which only DDL under
    /// `ha.replicate_ddl = off` can cause. Needs a superuser.
    pub(crate) fn store(&self) -> SqlResult<bool> {
        let (schema, name) = &self.table;
        let Some(table) = session::find_relation(schema, name) else {
            return Ok(false);
        };
        match &self.rule {
            ConflictRule::Merge {
                column,
                column_type,
                rule,
            } => {
                let quoted = quote_qualified_identifier(schema, name);
                rules::lock(&quoted)?;
                let (Some(found), Some(rule)) = (rules::column(table, column)?, MergeRule::from_name(rule))
                else {
                    return Ok(false);
                };
                if rule != MergeRule::LastUpdate && found.type_oid.to_u32() != *column_type {
                    return Ok(false);
                }
                store_merge_rule((table, &quoted), (column, found.number), rule)?;
            }
            ConflictRule::Resolver {
                conflict_type,
                resolver,
                function,
            } => {
                if let Some((schema, name)) = function
                    && !rules::functions(schema, name, table)?
                        .iter()
                        .any(|found| found.fits)
                {
                    return Ok(false);
                }
                let resolver = resolver.as_deref().map(|name| (name, function.as_ref()));
                rules::set_resolver(table, conflict_type, resolver)?;
            }
        }
        Ok(true)
    }
}

/// Stores a column's rule, and gives the table the trigger that its rules need.
fn store_merge_rule(
    (table, quoted): (Oid, &str),
    (column, number): (&str, i16),
    rule: MergeRule,
) -> SqlResult<()> {
    let known = rules::merge_rules(table)?;
    let had = known.iter().find(|(name, _)| name == column);
    let changes = had.map(|(_, rule)| *rule).unwrap_or_default() != rule;
    let trigger = rules::trigger(table)?;
    if changes {
        rules::set_merge_rule(table, column, number, rule)?;
    }
    if rule == MergeRule::LastUpdate && known.iter().all(|(name, _)| name == column) {
        if trigger.is_some() {
            rules::set_trigger(quoted, None)?;
        }
    } else if trigger != Some(true) || changes {
        rules::set_trigger(quoted, Some(&rules::delta_columns(table)?))?;
    }
    Ok(())
}
