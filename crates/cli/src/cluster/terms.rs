//! The [terms](pg_ha_join::terms) of a join, which the command checks before it creates anything.

use pg_ha_join::request::{Description, Request};
use pg_ha_join::terms::{self, Facts, LEVELS, UNLOGGED_CHOICES, Wish};
use serde_json::json;

use super::connection::Connection;
use crate::terminal::error::{Error, Result};

/// The options of the commands that give a database a second writable group.
#[derive(Debug, Default, Clone, clap::Args)]
pub(crate) struct TermOptions {
    /// synchronous: as one server. strict: no write is lost, reads can lag. eventual: each group writes alone, and
    /// the later write wins [default: the cluster's level; a first join needs one]
    #[arg(long, value_name = "LEVEL", value_parser = LEVELS)]
    pub(crate) consistency: Option<String>,
    /// What a first join does with unlogged tables: make them logged and replicate them, or leave them local
    #[arg(long, value_name = "CHOICE", value_parser = UNLOGGED_CHOICES)]
    pub(crate) unlogged: Option<String>,
}

impl TermOptions {
    pub(crate) fn wish(&self) -> Wish {
        Wish {
            consistency: self.consistency.clone(),
            unlogged: self.unlogged.clone(),
        }
    }
}

/// A replicated database on a primary, as the source of a join.
pub(crate) struct Standing {
    pub(crate) about: Description,
    pub(crate) facts: Facts,
}

fn parse<T: serde::de::DeserializeOwned>(json: Option<String>) -> Result<T> {
    serde_json::from_str(&json.unwrap_or_default())
        .map_err(|error| Error::new("could not read the state of the cluster").detail(error.to_string()))
}

fn ask(connection: &Connection, request: &Request) -> Result<Option<String>> {
    connection.value(
        "SELECT ha.join_request($1::jsonb)",
        &[&json!(request).to_string()],
    )
}

impl Standing {
    pub(crate) fn read(source: &Connection) -> Result<Standing> {
        Ok(Standing {
            about: parse(ask(source, &Request::Describe)?)?,
            facts: parse(source.value(Facts::QUERY, &[])?)?,
        })
    }

    /// The level that a further group or database inherits.
    pub(crate) fn level(&self) -> Option<String> {
        terms::has_level(&self.about, &self.facts).then(|| self.facts.level.clone())
    }

    /// Fails as `ha.node_join()` would on a server of this major version.
    pub(crate) fn check(&self, source: &Connection, wish: &Wish, major: u32) -> Result<()> {
        let terms =
            terms::decide(&self.about, &self.facts, wish, major > source.major()).map_err(|refusal| {
                Error::new(refusal.message)
                    .detail(refusal.detail)
                    .hint(refusal.hint)
            })?;
        ask(source, &Request::CheckTerms { terms })?;
        Ok(())
    }
}
