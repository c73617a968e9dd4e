//! The logins of the superuser and of the database's owner, and how a new password takes effect.
//!
//! A password is set when its variable has *changed*. So neither a member that still has the old variable, nor one that
//! has always had it, undoes a newer password.

use pg_ha_model::sql::quote_identifier;

use super::log::log;
use super::member::{Address, Login, Member};
use super::record::Record;
use crate::cluster::connection::Connection;
use crate::cluster::{roles, superuser};
use crate::host::password;
use crate::terminal::error::{Error, Result};

/// Sets the passwords, and gives the database to its owner.
pub(super) fn put_all(member: &Member, connection: &Connection) -> Result<()> {
    put(connection, &member.superuser.name, &member.superuser.password()?)?;
    let Some(owner) = &member.owner else {
        return Ok(());
    };
    put(connection, &owner.name, &owner.password()?)?;
    give_database(connection, &member.database, &owner.name)
}

/// Returns the new verifier.
fn put(connection: &Connection, role: &str, password: &str) -> Result<String> {
    superuser::require(connection)?;
    let verifier = connection.verifier(role, password)?;
    roles::put(connection, role, "", Some(&verifier))?;
    Ok(verifier)
}

fn give_database(connection: &Connection, database: &str, role: &str) -> Result<()> {
    let (database, role) = (quote_identifier(database), quote_identifier(role));
    connection.execute(&format!("ALTER DATABASE {database} OWNER TO {role}"), &[])
}

/// Lets the `pg_ha` command in this container log in to the other members.
pub(super) fn save(member: &Member, password: String) -> Result<()> {
    if saved(member).as_ref() == Some(&password) || password::require_writable_file().is_err() {
        return Ok(());
    }
    let Address { host, port } = &member.address;
    let entries = [0, 1000, 1001].map(|distance| password::Entry {
        host: host.clone(),
        port: (port + distance).to_string(),
        role: member.superuser.name.clone(),
        password: password.clone(),
    });
    password::save(&entries)
}

/// The superuser's password that has worked last.
pub(super) fn saved(member: &Member) -> Option<String> {
    let mut entries = password::saved_for(&member.address.host, &member.address.port.to_string()).into_iter();
    Some(
        entries
            .find(|entry| entry.role == member.superuser.name)?
            .password,
    )
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    InEffect,
    /// The variable has changed since it was last in effect.
    Changed,
    /// The role's password has changed, or the variable was never in effect.
    Differs,
}

/// `present` is the role's verifier, and `recorded` the one that it had when the variable was last in effect.
fn state(password: &str, present: Option<&str>, recorded: Option<&str>) -> State {
    match recorded {
        _ if roles::fits(present, password) => State::InEffect,
        Some(_) if !roles::fits(recorded, password) => State::Changed,
        _ => State::Differs,
    }
}

/// Keeps one role in step with its variables.
#[derive(Default)]
pub(super) struct LoginTask {
    /// The last password and verifier that were compared, which is slow on purpose.
    known: Option<(String, Option<String>, State)>,
}

impl LoginTask {
    /// `can_write`: the server is a primary or a witness, which has roles of its own.
    pub(super) fn step(
        &mut self,
        member: &Member,
        login: &Login,
        record: &Record,
        connection: &Connection,
        can_write: bool,
    ) -> Result<()> {
        let (role, password) = (&login.name, login.password()?);
        let (key, is_owner) = (format!("password of {role}"), *role != member.superuser.name);
        let (present, recorded) = (roles::verifier(connection, role)?, record.get(&key));
        let owns =
            "SELECT FROM pg_database WHERE datname = current_database() AND pg_get_userbyid(datdba) = $1";
        let is_new_owner = is_owner && recorded.is_none();
        let lacks_database = is_new_owner && !connection.exists(owns, &[role])?;
        let state = match self.known.take() {
            Some((known, verifier, state)) if known == password && verifier == present => state,
            _ => state(&password, present.as_deref(), recorded.as_deref()),
        };
        self.known = Some((password.clone(), present.clone(), state));
        if state == State::InEffect && !lacks_database {
            record.set(&key, present.as_deref())?;
            return if is_owner { Ok(()) } else { save(member, password) };
        }
        let differs = Error::new(match state {
            State::InEffect => format!("role \"{role}\" does not own the database"),
            _ => format!("role \"{role}\" does not have the declared password"),
        });
        if member.loads_citus() {
            return Err(
                differs.hint("Set it on the coordinator with ALTER ROLE, and call ha.shard_set_password().")
            );
        }
        if state == State::Differs && !is_new_owner {
            return Err(differs
                .detail("It was changed in SQL or by another member, or was never set from this variable.")
                .hint("Give this member the role's password, or set the declared one with ALTER ROLE."));
        }
        if !can_write {
            return Err(differs.hint("Only the primary applies it. Give all members the new value."));
        }
        let mut verifier = present;
        if state != State::InEffect {
            verifier = Some(put(connection, role, &password)?);
            log(&format!("the password of role \"{role}\" was set"));
        }
        if lacks_database {
            give_database(connection, &connection.database(), role)?;
        }
        // At the next step, a change in SQL since now would look like a variable that is still to be applied.
        record.set(&key, verifier.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of the password "pencil", from RFC 7677.
    const PENCIL: &str = "SCRAM-SHA-256$4096:W22ZaJ0SNY7soEsUEjb6gQ==$WG5d8oPm3OtcPnkdi4Uo7BkeZkBFzpcXkuLmtbsT4qY=:\
                          wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU=";

    #[test]
    fn only_a_changed_variable_replaces_a_password() {
        assert_eq!(state("pencil", Some(PENCIL), None), State::InEffect);
        assert_eq!(state("pen", Some(PENCIL), Some(PENCIL)), State::Changed);
        assert_eq!(state("pencil", Some("md5other"), Some(PENCIL)), State::Differs);
        assert_eq!(state("pen", Some(PENCIL), None), State::Differs);
    }
}
