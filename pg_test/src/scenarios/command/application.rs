//! An application on a host of its own. It keeps writing to each of its databases, and knows which rows were acknowledged.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use testkit::account::POSTGRES;
use testkit::command::trimmed_output;
use testkit::host::Host;
use testkit::writer::{self, Writer};

use super::hosts::Hosts;
use super::machines::Machines;
use crate::harness::wait::{self, Probe, TIMEOUT};

/// Each belongs to a role of its name.
pub(super) const DATABASES: [&str; 2] = ["shop", "wiki"];

pub(super) struct Application {
    host: Arc<Host>,
    clients: Vec<Client>,
}

struct Client {
    database: String,
    login: String,
    writer: Writer,
}

impl Application {
    /// Starts on host `number`, as the owners of [`DATABASES`], with the passwords that the command has saved on db1.
    pub(super) fn through_routers(hosts: &Hosts, number: usize, routers: &str) -> Result<Self> {
        let mut logins = Vec::new();
        for database in DATABASES {
            let password = hosts.password(database).context("no password was generated")?;
            let login = format!("host={routers} port=6432 user={database} password={password}");
            logins.push((database, login));
        }
        Self::start(hosts, number, &logins)
    }

    /// Starts on host `number`, with a connection string for each database, and creates the table `acknowledged` there.
    pub(super) fn start(hosts: &Hosts, number: usize, logins: &[(&str, String)]) -> Result<Self> {
        let mut application = Self {
            host: Arc::clone(hosts.host(number)?),
            clients: Vec::new(),
        };
        for (database, login) in logins {
            let login = format!("connect_timeout=3 {login} dbname={database}");
            wait::until(&format!("{database} admits the application"), TIMEOUT, || {
                application.ask(&login, "SELECT").map(Probe::Ready)
            })?;
            application.ask(&login, writer::TABLE)?;
            let host = Arc::clone(&application.host);
            application.clients.push(Client {
                database: (*database).to_owned(),
                writer: Writer::start_patient(move || host.command(POSTGRES, "psql"), login.clone()).slowed(),
                login,
            });
        }
        application.await_progress()?;
        Ok(application)
    }

    fn ask(&self, login: &str, query: &str) -> Result<String> {
        let mut psql = self.host.command(POSTGRES, "psql");
        trimmed_output(psql.args(["-XqAtw", "-d", login, "-c", query]))
    }

    /// The connection string for one of its databases.
    pub(super) fn login(&self, database: &str) -> Result<&str> {
        let client = self.clients.iter().find(|client| client.database == database);
        Ok(&client.context("no such database")?.login)
    }

    /// The result of a query in a new session.
    pub(super) fn sql(&self, database: &str, query: &str) -> Result<String> {
        self.ask(self.login(database)?, query)
    }

    /// Waits until each database has acknowledged further rows.
    pub(super) fn await_progress(&self) -> Result<()> {
        for client in &self.clients {
            let wanted = client.writer.acknowledged() + 5;
            let writes = wait::until(&format!("{} takes writes", client.database), TIMEOUT, || {
                Ok(Probe::when(client.writer.acknowledged() >= wanted, "none"))
            });
            writes.with_context(|| {
                let answer = self.ask(&client.login, "DELETE FROM acknowledged WHERE false");
                format!("a new session gets {answer:?}")
            })?;
        }
        Ok(())
    }

    /// Fails if a statement has failed or a connection was lost since the last call, or since [`Self::forget_errors`].
    pub(super) fn ensure_no_errors(&self) -> Result<()> {
        for client in &self.clients {
            let errors = client.writer.take_errors();
            ensure!(errors == 0, "{} gave {errors} errors", client.database);
        }
        Ok(())
    }

    pub(super) fn forget_errors(&self) {
        for client in &self.clients {
            client.writer.take_errors();
        }
    }

    /// Stops, and checks that the server on host `number` has every acknowledged row.
    pub(super) fn finish(self, hosts: &Hosts, number: usize) -> Result<()> {
        for Client { database, writer, .. } in self.clients {
            let rows = writer.stop();
            let found = hosts.sql(number, &database, &writer::count(&rows))?;
            ensure_rows!(
                found == rows.len().to_string(),
                "{database} on db{number} has {found} of {} acknowledged rows",
                rows.len()
            );
        }
        Ok(())
    }
}
