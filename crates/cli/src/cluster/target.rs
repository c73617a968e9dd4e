//! The connection options of the command line.

use pg_ha_model::Conninfo;
use pg_ha_model::conninfo::pasted::{self, Bare};

use super::connection;
use crate::terminal::error::{Context, Result};

/// libpq's connection options.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Connection options")]
pub(crate) struct Target {
    /// Database name, connection string or URI of any member [default: the server's ha.database]
    #[arg(short, long, value_name = "DSN")]
    dbname: Option<String>,
    /// Server host or socket directory
    #[arg(short, long)]
    host: Option<String>,
    /// Server port
    #[arg(short, long)]
    port: Option<String>,
    /// Role to connect as
    #[arg(short = 'U', long, value_name = "ROLE")]
    username: Option<String>,
}

impl Target {
    pub(crate) fn is_empty(&self) -> bool {
        [&self.dbname, &self.host, &self.port, &self.username]
            .iter()
            .all(|option| option.is_none())
    }
}

/// Whether the user has chosen the role to log in as, here or through libpq's environment.
pub(crate) fn names_role(parameters: &Conninfo) -> bool {
    ["user", "service"]
        .iter()
        .any(|keyword| parameters.get(keyword).is_some())
        || ["PGUSER", "PGSERVICE"]
            .iter()
            .any(|name| std::env::var_os(name).is_some())
}

/// The parameters that the options give; an earlier target wins. As in psql, a connection string wins over the rest.
pub(crate) fn parameters(targets: &[&Target]) -> Result<Conninfo> {
    let first =
        |option: fn(&Target) -> &Option<String>| targets.iter().find_map(|target| option(target).as_deref());
    let mut parameters = Conninfo::default();
    let mut inherited = Vec::new();
    for (keyword, variable, value) in [
        ("host", "PGHOST", first(|target| &target.host)),
        ("port", "PGPORT", first(|target| &target.port)),
        ("user", "PGUSER", first(|target| &target.username)),
        ("dbname", "PGDATABASE", first(|target| &target.dbname)),
    ] {
        inherited.extend(std::env::var(variable).map(|value| (keyword, variable, value)));
        parameters = match value {
            Some(text) if keyword == "dbname" => {
                let given = connection::read(text, Bare::Database)?;
                connection::with(&parameters, &Vec::from_iter(given.iter()))?
            }
            Some(value) => {
                pasted::check([(keyword, value)]).context(|| format!("invalid {keyword}"))?;
                connection::with(&parameters, &[(keyword, value)])?
            }
            None => continue,
        };
    }
    for (keyword, variable, value) in inherited {
        if parameters.get(keyword).is_none() {
            pasted::check([(keyword, &*value)]).context(|| format!("invalid {variable}"))?;
        }
    }
    Ok(parameters)
}
