//! The connection options of the command line.

use pg_ha_model::Conninfo;

use super::connection;
use crate::terminal::error::Result;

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

/// The parameters that the options give; an earlier target wins. As in psql, a connection string wins over the rest.
pub(crate) fn parameters(targets: &[&Target]) -> Result<Conninfo> {
    let first =
        |option: fn(&Target) -> &Option<String>| targets.iter().find_map(|target| option(target).as_deref());
    let mut parameters = Conninfo::default();
    for (keyword, value) in [
        ("host", first(|target| &target.host)),
        ("port", first(|target| &target.port)),
        ("user", first(|target| &target.username)),
        ("dbname", first(|target| &target.dbname)),
    ] {
        parameters = match value {
            Some(dsn) if keyword == "dbname" && connection::is_dsn(dsn) => {
                connection::with(&parameters, &connection::parse(dsn)?.iter().collect::<Vec<_>>())?
            }
            Some(value) => connection::with(&parameters, &[(keyword, value)])?,
            None => continue,
        };
    }
    Ok(parameters)
}
