//! Queries and assertions on one database of a node. A node's own methods use its cluster's database.

use anyhow::{Result, bail, ensure};

use crate::harness::node::Node;
use crate::harness::sql::{self, Row, SECRET, ServerError, Session, SessionCacheGuard};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wrong_rows;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Database<'a> {
    node: &'a Node,
    name: &'a str,
}

impl Database<'_> {
    pub(crate) fn dsn(self) -> String {
        testkit::server::Server::dsn(self.node, self.name)
    }

    pub(crate) fn session(self) -> Result<Session> {
        self.connect("")
    }

    fn connect(self, options: &str) -> Result<Session> {
        let node = self.node;
        Session::connect_with(
            &node.directory,
            node.port,
            self.name,
            &node.name,
            &format!("{options} {}", node.session_options()),
        )
    }

    /// Asks in a session of its own, or in one that is kept while something is waited for. Unlike a client, it can see what a
    /// fenced server has.
    fn with_session<T>(self, action: impl FnOnce(&mut Session) -> Result<T>) -> Result<T> {
        // An open session would wait for a frozen server without end.
        let kept =
            SessionCacheGuard::take(&self.node.directory, self.name).filter(|_| !self.node.is_frozen());
        let mut session = match kept {
            Some(session) => session,
            None => self.connect("-c ha.fence_reads=off")?,
        };
        let answer = action(&mut session)?;
        SessionCacheGuard::put(&self.node.directory, self.name, session);
        Ok(answer)
    }

    /// A database that it creates is declared local, as it must be in a cluster of several groups.
    pub(crate) fn exec(self, sql: &str) -> Result<()> {
        if sql.starts_with("CREATE DATABASE") {
            let mut session = self.session()?;
            // Release 0.1.0 lacks the setting.
            session.exec(
                "SELECT set_config(name, 'off', false) FROM pg_settings WHERE name = 'ha.replicate_ddl'",
            )?;
            return session.exec(sql);
        }
        self.with_session(|session| session.exec(sql))
    }

    pub(crate) fn rows(self, sql: &str) -> Result<Vec<Row>> {
        self.with_session(|session| session.rows(sql))
    }

    pub(crate) fn value(self, sql: &str) -> Result<Option<String>> {
        self.with_session(|session| session.value(sql))
    }

    pub(crate) fn text(self, sql: &str) -> Result<String> {
        self.with_session(|session| session.text(sql))
    }

    pub(crate) fn number(self, sql: &str) -> Result<i64> {
        self.with_session(|session| session.number(sql))
    }

    /// The query must give these rows, written as by [`sql::show`].
    pub(crate) fn expect(self, query: &str, wanted: &str) -> Result<()> {
        let found = sql::show(&self.rows(query)?);
        ensure!(
            found == wanted,
            "{}{}/{}: {query}\n      gives {found}\n      wanted {wanted}",
            wrong_rows::mark_for(query),
            self.node.name,
            self.name
        );
        Ok(())
    }

    /// Waits until it does.
    pub(crate) fn eventually(self, query: &str, wanted: &str) -> Result<()> {
        let mark = wrong_rows::mark_for(query);
        wait::until(
            &format!("{query} gives {wanted} on {}", self.node.name),
            TIMEOUT,
            || {
                let seen = sql::show(&self.rows(query)?);
                Ok(Probe::when(seen == wanted, format!("{mark}{seen}")))
            },
        )
    }

    /// The statement must fail with one of these SQLSTATEs, a DETAIL, a HINT and these words, and without the password.
    pub(crate) fn rejects(self, statement: &str, states: &[&str], words: &[&str]) -> Result<ServerError> {
        let error = match self.rows(statement) {
            Ok(rows) => bail!(
                "{} accepted what it must refuse: {statement}\nand answered: {}",
                self.node.name,
                sql::show(&rows)
            ),
            Err(error) => error,
        };
        let Some(server_error) = sql::server_error(&error) else {
            bail!("{}: not an answer of the server: {error:#}", self.node.name);
        };
        let problem = if !states.contains(&server_error.sqlstate.as_str()) {
            Some(format!("the SQLSTATE should be one of {states:?}"))
        } else if server_error.detail.trim().is_empty() {
            Some("the DETAIL (what was found) is empty".to_owned())
        } else if server_error.hint.trim().is_empty() {
            Some("the HINT (what to do) is empty".to_owned())
        } else if server_error.full_text().contains(SECRET) {
            Some("the answer contains the password".to_owned())
        } else {
            let error_text = server_error.full_text().to_lowercase();
            words
                .iter()
                .find(|word| !error_text.contains(&word.to_lowercase()))
                .map(|word| format!("the answer does not mention {word:?}"))
        };
        match problem {
            Some(problem) => bail!(
                "{problem}; {} answered {server_error}\n      to: {statement}",
                self.node.name
            ),
            None => Ok(server_error),
        }
    }
}

impl Node {
    /// Another database than the cluster's.
    pub(crate) fn on<'a>(&'a self, name: &'a str) -> Database<'a> {
        Database { node: self, name }
    }

    pub(crate) fn dsn(&self) -> String {
        self.on(&self.database).dsn()
    }

    pub(crate) fn session(&self) -> Result<Session> {
        self.on(&self.database).session()
    }

    pub(crate) fn exec(&self, sql: &str) -> Result<()> {
        self.on(&self.database).exec(sql)
    }

    pub(crate) fn rows(&self, sql: &str) -> Result<Vec<Row>> {
        self.on(&self.database).rows(sql)
    }

    pub(crate) fn value(&self, sql: &str) -> Result<Option<String>> {
        self.on(&self.database).value(sql)
    }

    pub(crate) fn text(&self, sql: &str) -> Result<String> {
        self.on(&self.database).text(sql)
    }

    pub(crate) fn number(&self, sql: &str) -> Result<i64> {
        self.on(&self.database).number(sql)
    }

    pub(crate) fn expect(&self, query: &str, wanted: &str) -> Result<()> {
        self.on(&self.database).expect(query, wanted)
    }

    pub(crate) fn eventually(&self, query: &str, wanted: &str) -> Result<()> {
        self.on(&self.database).eventually(query, wanted)
    }

    pub(crate) fn rejects(&self, statement: &str, states: &[&str], words: &[&str]) -> Result<ServerError> {
        self.on(&self.database).rejects(statement, states, words)
    }
}
