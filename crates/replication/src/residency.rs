//! Residency: the part of a table that leaves its group, and what an error about the other part may say.

use std::collections::BTreeMap;
use std::fmt;

use pg_ha_model::sql::lexer;
use serde::{Deserialize, Serialize};

/// What is sent of a table or partition. The default is everything. Field names are a stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// Nothing is sent, and the other fields are empty.
    pub is_local: bool,
    pub row_filter: Option<String>,
    pub columns: Option<Vec<String>>,
}

impl Share {
    pub const LOCAL: Share = Share {
        is_local: true,
        row_filter: None,
        columns: None,
    };

    pub fn is_whole(&self) -> bool {
        *self == Share::default()
    }

    pub fn is_partial(&self) -> bool {
        !self.is_local && !self.is_whole()
    }

    pub fn has_column(&self, name: &str) -> bool {
        !self.is_local
            && self
                .columns
                .as_ref()
                .is_none_or(|list| list.iter().any(|it| it == name))
    }

    /// The SQL condition of the rows that are sent. None: all.
    pub fn rows(&self) -> Option<&str> {
        self.is_local.then_some("false").or(self.row_filter.as_deref())
    }

    /// What both send.
    #[must_use]
    pub fn and(self, other: Share) -> Share {
        if self.is_local || other.is_local {
            return Share::LOCAL;
        }
        let columns = match self.columns {
            Some(list) => Some(list.into_iter().filter(|name| other.has_column(name)).collect()),
            None => other.columns,
        };
        Share {
            is_local: false,
            row_filter: both(self.row_filter, other.row_filter),
            columns,
        }
    }

    /// What a subscriber of two replication sets gets.
    #[must_use]
    pub fn or(self, other: Share) -> Share {
        if self.is_local || self == other {
            return other;
        }
        if other.is_local {
            return self;
        }
        Share {
            is_local: false,
            row_filter: self
                .row_filter
                .zip(other.row_filter)
                .map(|(a, b)| format!("({a} OR {b})")),
            columns: self.columns.zip(other.columns).map(|(a, b)| [a, b].concat()),
        }
    }
}

impl fmt::Display for Share {
    /// Equal shares have equal texts, whatever the order of their columns.
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(if self.is_local { "local" } else { "shared" })?;
        if let Some(mut columns) = self.columns.clone() {
            columns.sort();
            columns.dedup();
            write!(out, " ({})", columns.join(", "))?;
        }
        self.row_filter
            .iter()
            .try_for_each(|filter| write!(out, " where {filter}"))
    }
}

/// The conjunction of two SQL conditions. None stands for true.
pub fn both(one: Option<String>, other: Option<String>) -> Option<String> {
    match (one, other) {
        (Some(one), Some(other)) if one != other => Some(format!("(({one}) AND ({other}))")),
        (one, other) => one.or(other),
    }
}

/// The SQL condition of the rows that these partitions send, by their OIDs. None: all.
pub fn condition<'s>(parts: impl IntoIterator<Item = (u32, &'s Share)>) -> Option<String> {
    let mut by_filter = BTreeMap::<Option<&str>, Vec<String>>::new();
    for (oid, share) in parts {
        by_filter.entry(share.rows()).or_default().push(oid.to_string());
    }
    if by_filter.len() <= 1 {
        return by_filter.into_keys().next()?.map(|filter| format!("({filter})"));
    }
    let each = by_filter.iter().map(|(filter, oids)| {
        let (oids, filter) = (oids.join(","), filter.unwrap_or("true"));
        format!("tableoid = ANY ('{{{oids}}}'::pg_catalog.oid[]) AND ({filter})")
    });
    Some(format!("({})", Vec::from_iter(each).join(" OR ")))
}

/// Whether the primary message of an error is known to name only objects. Any other may quote a value, and so may every
/// DETAIL. A user's function can raise any SQLSTATE, so the words count too.
pub fn names_only_objects(sqlstate: &str, message: &str) -> bool {
    let beginnings: &[&str] = match sqlstate {
        "23502" | "42701" | "42703" => &["column \""],
        "23503" => &["insert or update on table \"", "removing partition \""],
        "23505" | "23P01" => &[
            "could not create unique index \"",
            "could not create exclusion constraint \"",
        ],
        "23514" => &[
            "check constraint \"",
            "column \"",
            "partition constraint of ",
            "updated partition constraint ",
        ],
        "0A000" => &["cannot replicate ", "cannot alter "],
        "2BP01" => &["cannot drop "],
        "40P01" => &["deadlock detected"],
        "42P07" => &["relation \""],
        "55P03" => &["canceling statement "],
        _ => &[],
    };
    beginnings.iter().any(|words| message.starts_with(words))
}

/// Whether a function of this name runs a query over a connection of its own, where the caller's hooks do not see it.
#[must_use]
pub fn runs_remote_query(function: &str) -> bool {
    function.starts_with("dblink")
}

/// Whether a compiled function of this name reads the query, the cursor or the tables that its arguments name.
#[must_use]
pub fn runs_given_query(function: &str) -> bool {
    runs_remote_query(function)
        || function.starts_with("crosstab")
        || function.ends_with("_to_xml")
        || function.ends_with("_to_xml_and_xmlschema")
        || ["connectby", "xpath_table", "ts_stat", "ts_rewrite"].contains(&function)
}

/// The distinct keywords and names in the body of a function in SQL or PL/pgSQL.
#[must_use]
pub fn names_in_body(body: &str) -> Vec<String> {
    let body = pg_ha_model::raw_text::encode(body);
    let names = lexer::tokens(&body, true).filter_map(|token| token.name());
    let mut names = Vec::from_iter(names.map(|name| pg_ha_model::raw_text::decode(&name)));
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_has_the_names_outside_of_strings_and_comments() {
        let body = "SELECT 'execute' FROM Own.\"People\" -- notes\n, own.x";
        assert_eq!(names_in_body(body), ["People", "from", "own", "select", "x"]);
    }

    fn share(filter: &str, columns: &[&str]) -> Share {
        Share {
            is_local: false,
            row_filter: Some(filter.to_owned()),
            columns: Some(columns.iter().map(|name| (*name).to_owned()).collect()),
        }
    }

    #[test]
    fn a_rule_narrows_what_sets_add_up_to() {
        let (one, other) = (share("a", &["y", "x"]), share("b", &["x", "z"]));
        assert_eq!(
            one.clone().and(other.clone()).to_string(),
            "shared (x) where ((a) AND (b))"
        );
        assert_eq!(
            one.clone().or(other).to_string(),
            "shared (x, y, z) where (a OR b)"
        );
        assert_eq!(one.clone().and(Share::LOCAL), Share::LOCAL);
        assert_eq!(Share::LOCAL.or(one.clone()), one);
        assert!(one.or(Share::default()).is_whole());
    }

    #[test]
    fn partitions_are_named_only_if_they_differ() {
        let (whole, local) = (Share::default(), Share::LOCAL);
        assert_eq!(condition([(1, &whole), (2, &whole)]), None);
        assert_eq!(condition([(1, &local), (2, &local)]).as_deref(), Some("(false)"));
        let mixed = condition([(1, &whole), (2, &local), (3, &whole)]);
        assert!(mixed.is_some_and(|text| text.contains("'{1,3}'::pg_catalog.oid[]) AND (true)")));
    }

    #[test]
    fn unknown_messages_may_quote_values() {
        assert!(names_only_objects(
            "23502",
            "column \"a\" of relation \"t\" contains null values"
        ));
        assert!(!names_only_objects(
            "22P02",
            "invalid input syntax for type integer: \"anna\""
        ));
        assert!(!names_only_objects("23514", "anna is too young"));
    }
}
