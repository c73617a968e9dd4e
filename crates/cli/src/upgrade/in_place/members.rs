//! The members as this host reaches them. Old and new servers have the same addresses and the same roles.

use std::time::Duration;

use pg_ha_model::Conninfo;

use super::description::Member;
use super::journal::Identity;
use super::plan::Answer;
use crate::cluster::connection::{self, Connection};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::{binding, session, superuser};
use crate::host::password;
use crate::host::server::Server;
use crate::terminal::error::{Cause, Error, Result};
use crate::terminal::poll::Poll;

pub(super) struct Members {
    pub(super) identity: Identity,
    /// The other members with data.
    pub(super) others: Vec<Member>,
    /// For members that libpq has no password for.
    password: Option<String>,
}

/// A member with data, and what it has answered.
pub(super) struct Contact {
    pub(super) name: String,
    pub(super) answer: Answer,
    pub(super) connection: Result<Connection>,
}

impl Members {
    pub(super) fn new(identity: &Identity, members: &[Member]) -> Members {
        // A set-up saves the passwords only for its own address.
        let saved = members.iter().flat_map(|member| {
            let dsn = Conninfo::parse(&member.dsn).unwrap_or_default();
            password::saved_for(
                dsn.get("host").unwrap_or_default(),
                dsn.get("port").unwrap_or("5432"),
            )
        });
        let mut saved = saved.filter(|entry| entry.role == identity.superuser);
        let others = members
            .iter()
            .filter(|member| !member.is_witness && member.name != identity.name);
        Members {
            password: saved.next().map(|entry| entry.password),
            others: others.cloned().collect(),
            identity: identity.clone(),
        }
    }

    /// How the superuser logs in to a member.
    pub(super) fn parameters(&self, member: &Member) -> Result<Conninfo> {
        let settings = [
            ("user", self.identity.superuser.as_str()),
            ("dbname", &self.identity.database),
            ("connect_timeout", "3"),
            ("target_session_attrs", "any"),
        ];
        let parameters = connection::with(&Conninfo::default(), &settings)?;
        let link = connection::parse(&member.dsn)?;
        connection::with(
            &parameters.with_address_of(&link),
            binding::waiver_of(&link).as_slice(),
        )
    }

    fn connect(&mut self, member: &Member) -> Result<Connection> {
        let mut parameters = self.parameters(member)?;
        match (Connection::open(&parameters), &self.password) {
            (Err(error), Some(password)) if error.cause == Cause::PasswordNeeded => {
                Connection::open(&connection::with(&parameters, &[("password", password)])?)
            }
            (Err(error), None) if error.cause == Cause::PasswordNeeded => {
                let connection = session::connect_or_ask(&mut parameters)?;
                self.password = connection.password();
                Ok(connection)
            }
            (result, _) => result,
        }
    }

    fn ask(&self, name: &str, connection: Result<Connection>) -> Contact {
        let sql = "SELECT system_identifier::text = $1 AS is_old, ha.retirement() IS NOT NULL AS is_retired, \
                          NOT pg_is_in_recovery() AND EXISTS (SELECT FROM ha.status WHERE is_local AND role = 'primary') \
                          AS is_primary FROM pg_control_system()";
        let asked = connection.and_then(|connection| {
            let rows = connection.within(connection::ANSWER_TIMEOUT, || {
                superuser::require(&connection)?;
                connection.query(sql, &[&self.identity.system_identifier])
            })?;
            let is = |column| rows.iter().any(|row| row.text(column) == "t");
            let (is_retired, is_primary) = (is("is_retired"), is("is_primary"));
            let answer = if is("is_old") {
                Answer::Old { is_retired }
            } else {
                Answer::New {
                    is_retired,
                    is_primary,
                }
            };
            Ok((answer, connection))
        });
        Contact {
            name: name.to_owned(),
            answer: asked.as_ref().map_or(Answer::Nothing, |(answer, _)| *answer),
            connection: asked.map(|(_, connection)| connection),
        }
    }

    pub(super) fn ask_others(&mut self) -> Vec<Contact> {
        let others = self.others.clone();
        let ask = |member: Member| {
            let connection = self.connect(&member);
            self.ask(&member.name, connection)
        };
        others.into_iter().map(ask).collect()
    }

    /// This host's server, if it has data.
    pub(super) fn ask_own(&self, server: Option<&Server>) -> Contact {
        let running = server.filter(|server| server.is_running());
        let server = running.ok_or_else(|| Error::new("the server is not running"));
        let connection = server.and_then(|server| server.connect(&self.identity.database));
        self.ask(&self.identity.name, connection)
    }

    /// The new group's primary, which is another member. Fails once the upgrade has been given up.
    pub(super) fn new_primary(&mut self) -> Result<(Member, Connection)> {
        let mut failure = String::new();
        let found = Poll::within(Duration::from_secs(15))
            .showing("the primary of the new version")
            .until(|| {
                let contacts = self.ask_others();
                refuse_after_return(&contacts)?;
                failure = describe(&contacts);
                let mut members = self.others.iter().cloned().zip(contacts);
                let primary = members.find(|(_, contact)| contact.answer.is_new_primary());
                primary
                    .map(|(member, contact)| Ok((member, contact.connection?)))
                    .transpose()
            })?;
        found.ok_or_else(|| {
            Error::new("could not find a primary of the new version")
                .detail(failure)
                .hint("Run this command on the primary's host first, until it says that writes resume.")
        })
    }
}

/// Fails if another host has gone back to the old version, or has begun to.
pub(super) fn refuse_after_return(contacts: &[Contact]) -> Result<()> {
    if !contacts.iter().any(|contact| contact.answer.shows_return()) {
        Ok(())
    } else {
        Err(Error::new("the upgrade has been given up on another host")
            .detail(describe(contacts))
            .hint("Run this command with --back here too."))
    }
}

/// A line for each member.
pub(super) fn describe(contacts: &[Contact]) -> String {
    let line = |contact: &Contact| {
        let what = match contact.answer {
            Answer::Old { is_retired: true } => "old version, retired",
            Answer::Old { .. } => "old version, in service",
            Answer::New { is_retired: true, .. } => "new version, retired",
            Answer::New { is_primary: true, .. } => "new version, primary",
            Answer::New { .. } => "new version, no primary",
            Answer::Nothing => contact
                .connection
                .as_ref()
                .err()
                .map_or("", |error| &error.message),
        };
        format!("{}: {what}", contact.name)
    };
    Vec::from_iter(contacts.iter().map(line)).join("\n")
}

/// A superuser's connection to a server of this host that may have just started.
pub(super) fn connect_locally(server: &Server, database: &str) -> Result<Connection> {
    let is_up = || Ok(server.takes_sessions().then_some(()));
    Poll::within(Duration::from_secs(600))
        .showing("the server to accept connections")
        .until(is_up)?;
    let connection = server.connect(database)?;
    superuser::require(&connection).map(|()| connection)
}
