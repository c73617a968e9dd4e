//! The source: the foreign server, and the login to it.

pub(super) mod lockout;
pub(super) mod login;
pub(super) mod publication;
pub(super) mod reopening;
pub(super) mod seal;
pub(super) mod selection;
pub(super) mod tables;

use pg_ha_model::conninfo::pasted::Bare;
use pg_ha_model::conninfo::{Conninfo, Protection};

use super::record::{Choices, Record};
use super::sql;
use crate::cluster::connection::{self, Connection};
use crate::cluster::{binding, node, session};
use crate::terminal::error::{Error, Result};

/// libpq's variables that the members' own environment lacks.
const VARIABLES: [(&str, &str); 5] = [
    ("sslmode", "PGSSLMODE"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("channel_binding", "PGCHANNELBINDING"),
];

pub(crate) struct Source {
    /// Complete, with the password, so that any member can use them.
    parameters: Conninfo,
    /// See [`login::is_in_database`].
    is_in_database: bool,
}

impl Source {
    /// Logs in as `--from` says.
    pub(crate) fn log_in(from: &str, choices: &Choices) -> Result<Source> {
        let mut parameters = connection::read(from, Bare::Hosts)?;
        if parameters.get("service").is_some()
            || parameters.get("host").or(parameters.get("hostaddr")).is_none()
        {
            return Err(Error::new("--from must name a host, and no service")
                .detail("Each member that becomes the primary connects to the source."));
        }
        if parameters.get("dbname").is_none() {
            let database = choices.databases.first().map_or("postgres", String::as_str);
            parameters = connection::with(&parameters, &[("dbname", database)])?;
        }
        for (keyword, variable) in VARIABLES {
            if let (None, Ok(value)) = (parameters.get(keyword), std::env::var(variable)) {
                parameters = connection::with(&parameters, &[(keyword, &value)])?;
            }
        }
        // The members log in with these parameters too.
        if parameters.protection() == Protection::Missing {
            parameters = connection::with(&parameters, &binding::required(&parameters))?;
        }
        let found = session::connect_or_ask(&mut parameters)
            .or_else(|error| beside_sealed(&parameters).ok_or(error))
            .map_err(unreachable)?;
        parameters.remove("passfile");
        let mut known = vec![("user", found.user())];
        known.extend(parameters.get("port").is_none().then(|| ("port", found.port())));
        known.extend(found.password().map(|password| ("password", password)));
        let known: Vec<(&str, &str)> = known
            .iter()
            .map(|(keyword, value)| (*keyword, value.as_str()))
            .collect();
        Ok(Source {
            parameters: connection::with(&parameters, &known)?,
            is_in_database: false,
        })
    }

    /// The source of an import that is under way. With `from`, the import gets that login, such as a new password.
    pub(crate) fn of(first: &Connection, record: &mut Record, from: Option<&str>) -> Result<Source> {
        let source = Source::read(first, record, from)?;
        if from.is_some() {
            source.store(first, record)?;
        }
        Ok(source)
    }

    /// The same, but it changes nothing.
    pub(crate) fn read(first: &Connection, record: &Record, from: Option<&str>) -> Result<Source> {
        let is_in_database = login::is_in_database(record);
        let Some(from) = from else {
            return Ok(Source {
                parameters: login::load(first, record)?,
                is_in_database,
            });
        };
        let recorded = login::recorded(record)?;
        let source = Source::log_in(from, &record.choices)?;
        let database = source.first_database();
        let is_known = ["postgres", recorded.get("dbname").unwrap_or_default()].contains(&database)
            || record.databases.iter().any(|name| name == database);
        if source.address() != record.address || !is_known {
            return Err(
                Error::new(format!("an import from {} is under way", record.address))
                    .detail(format!("Its databases are: {}.", record.databases.join(", ")))
                    .hint("End it with \"pg_ha import --finish\" or \"pg_ha import --cancel\"."),
            );
        }
        Ok(Source {
            is_in_database,
            ..source
        })
    }

    /// Makes this the import's login. The caller saves the record.
    pub(crate) fn store(&self, first: &Connection, record: &mut Record) -> Result<()> {
        if !self.is_in_database {
            login::store(first, &self.parameters)?;
        }
        record.source_dsn = Some(self.for_catalog(&self.parameters).to_conninfo());
        Ok(())
    }

    /// The parameters of a database's subscription.
    pub(crate) fn for_subscription(&self, database: &str) -> Result<Conninfo> {
        Ok(self.for_catalog(&self.parameters(database)?))
    }

    fn for_catalog(&self, parameters: &Conninfo) -> Conninfo {
        if self.is_in_database {
            parameters.clone()
        } else {
            parameters.concealed()
        }
    }

    pub(crate) fn address(&self) -> String {
        let get = |keyword| self.parameters.get(keyword);
        node::address(
            get("host").or(get("hostaddr")).unwrap_or_default(),
            get("port").unwrap_or_default(),
        )
    }

    /// The parameters for a database, with the password.
    pub(crate) fn parameters(&self, database: &str) -> Result<Conninfo> {
        let options =
            sql::options(self.parameters.get("options")) + " -c role=none -c search_path=pg_catalog,pg_temp";
        let changes = [
            ("dbname", database),
            ("application_name", sql::APPLICATION),
            ("options", &options),
        ];
        connection::with(&self.parameters, &changes)
    }

    pub(crate) fn connect(&self, database: &str) -> Result<Connection> {
        let there = Connection::open(&self.parameters(database)?).map_err(unreachable)?;
        sql::execute_all(
            &there,
            [
                "SET client_min_messages = error",
                "SET lock_timeout = '30s'",
                "SET jit = off",
            ],
        )?;
        Ok(there)
    }

    /// A session in the database that the login has named, or in another if that is sealed.
    pub(crate) fn connect_first(&self) -> Result<Connection> {
        self.connect(self.first_database()).or_else(|error| {
            let other = beside_sealed(&self.parameters).ok_or(error)?;
            self.connect(&other.database())
        })
    }

    pub(crate) fn first_database(&self) -> &str {
        self.parameters.get("dbname").unwrap_or_default()
    }
}

/// A session in a database that every server has, if the one of these parameters is sealed.
fn beside_sealed(parameters: &Conninfo) -> Option<Connection> {
    let named = parameters.get("dbname")?;
    let open = |name| Connection::open(&connection::with(parameters, &[("dbname", name)]).ok()?).ok();
    let other = ["postgres", "template1"]
        .into_iter()
        .filter(|name| *name != named)
        .find_map(open)?;
    is_sealed(&other, named).ok()?.then_some(other)
}

/// The usual hints are about members.
fn unreachable(error: Error) -> Error {
    let error = error.within("could not connect to the source");
    if error.hint.is_some() && binding::is_refusal(&error) {
        return error;
    }
    error.hint(
        "The source must admit this host and every member. Give the password in --from or in ~/.pgpass.",
    )
}

pub(crate) fn is_sealed(there: &Connection, database: &str) -> Result<bool> {
    there.exists(
        "SELECT FROM pg_database WHERE datname = $1 AND NOT datallowconn",
        &[&database],
    )
}
