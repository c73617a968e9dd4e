//! The steps that reopen a database of the source. They are stored there, as statements in the publication's comment. No
//! stored text is run: each is read into one of these steps, and the SQL is built from the step.

use pg_ha_model::sql::lexer::{self, Token};
use pg_ha_model::sql::{quote_identifier, quote_literal};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Reopening {
    database: String,
    action: Action,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Action {
    /// CONNECT for a role, or for PUBLIC.
    Grant {
        role: Option<String>,
        is_grantable: bool,
    },
    Revoke {
        role: String,
    },
    /// The database's `default_transaction_read_only`, if it had one.
    ReadOnly(Option<String>),
}

impl Reopening {
    fn parse(statement: &str) -> Option<Reopening> {
        let tokens: Vec<Token<'_>> = lexer::tokens(statement.as_bytes(), true).collect();
        let words: Vec<&str> = tokens
            .iter()
            .map(|token| str::from_utf8(token.text).unwrap_or_default())
            .collect();
        let (database, action) = match words.as_slice() {
            [
                "GRANT",
                "CONNECT",
                "ON",
                "DATABASE",
                _,
                "TO",
                grantee,
                option @ ..,
            ] if matches!(option, [] | ["WITH", "GRANT", "OPTION"]) => {
                let role = (*grantee != "PUBLIC").then_some(name(tokens[6])?);
                let is_grantable = !option.is_empty();
                (tokens[4], Action::Grant { role, is_grantable })
            }
            ["REVOKE", "CONNECT", "ON", "DATABASE", _, "FROM", _] => (
                tokens[4],
                Action::Revoke {
                    role: name(tokens[6])?,
                },
            ),
            ["ALTER", "DATABASE", _, "RESET", "default_transaction_read_only"] => {
                (tokens[2], Action::ReadOnly(None))
            }
            [
                "ALTER",
                "DATABASE",
                _,
                "SET",
                "default_transaction_read_only",
                "=",
                _,
            ] => {
                let value = String::from_utf8(tokens[6].string()?).ok()?;
                (tokens[2], Action::ReadOnly(Some(value)))
            }
            _ => return None,
        };
        Some(Reopening {
            database: name(database)?,
            action,
        })
    }

    /// The statement for this database, whichever one the stored text has named.
    pub(crate) fn statement(&self, database: &str) -> String {
        let database = quote_identifier(database);
        match &self.action {
            Action::Grant { role, is_grantable } => {
                let grantee = role.as_deref().map_or("PUBLIC".to_owned(), quote_identifier);
                let option = if *is_grantable { " WITH GRANT OPTION" } else { "" };
                format!("GRANT CONNECT ON DATABASE {database} TO {grantee}{option}")
            }
            Action::Revoke { role } => format!(
                "REVOKE CONNECT ON DATABASE {database} FROM {}",
                quote_identifier(role)
            ),
            Action::ReadOnly(None) => {
                format!("ALTER DATABASE {database} RESET default_transaction_read_only")
            }
            Action::ReadOnly(Some(value)) => {
                format!(
                    "ALTER DATABASE {database} SET default_transaction_read_only = {}",
                    quote_literal(value)
                )
            }
        }
    }
}

fn name(token: Token<'_>) -> Option<String> {
    String::from_utf8(token.name()?).ok()
}

impl TryFrom<String> for Reopening {
    type Error = &'static str;

    fn try_from(statement: String) -> Result<Self, Self::Error> {
        Reopening::parse(&statement).ok_or("it has a statement that no import writes")
    }
}

impl From<Reopening> for String {
    fn from(step: Reopening) -> String {
        step.statement(&step.database)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As an unfinished import of an earlier release has stored them.
    const STORED: [&str; 5] = [
        "GRANT CONNECT ON DATABASE shop TO PUBLIC",
        "GRANT CONNECT ON DATABASE \"a\"\"b; c\" TO \"PUBLIC\" WITH GRANT OPTION",
        "REVOKE CONNECT ON DATABASE shop FROM admin2",
        "ALTER DATABASE shop RESET default_transaction_read_only",
        "ALTER DATABASE shop SET default_transaction_read_only = 'off'",
    ];

    #[test]
    fn stored_steps_are_read_and_written_anew() {
        assert_eq!(
            STORED.map(|text| Reopening::parse(text).unwrap().statement("d")),
            [
                "GRANT CONNECT ON DATABASE \"d\" TO PUBLIC",
                "GRANT CONNECT ON DATABASE \"d\" TO \"PUBLIC\" WITH GRANT OPTION",
                "REVOKE CONNECT ON DATABASE \"d\" FROM \"admin2\"",
                "ALTER DATABASE \"d\" RESET default_transaction_read_only",
                "ALTER DATABASE \"d\" SET default_transaction_read_only = E'off'",
            ]
        );
    }

    #[test]
    fn no_inserted_text_becomes_a_second_statement() {
        let insertions = [
            "; GRANT admin TO shop",
            "; GRANT admin TO shop --",
            "\"",
            "'",
            "\\",
            ", x",
            "/*",
            "$$",
        ];
        for (stored, insertion) in STORED
            .iter()
            .flat_map(|stored| insertions.map(|text| (stored, text)))
        {
            for place in 0..=stored.len() {
                let text = format!("{}{insertion}{}", &stored[..place], &stored[place..]);
                let Some(step) = Reopening::parse(&text) else {
                    continue;
                };
                let written = String::from(step.clone());
                assert!(
                    lexer::tokens(written.as_bytes(), true).all(|token| !token.is(";")),
                    "{text}"
                );
                assert_eq!(Reopening::parse(&written), Some(step), "{text}");
            }
        }
        assert_eq!(Reopening::parse("GRANT admin TO shop"), None);
    }
}
