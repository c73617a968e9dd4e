//! The programs' error: a message with detail and hint, as PostgreSQL's programs print them.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The result of anything that a program does.
pub type Result<T> = std::result::Result<T, Error>;

/// What a caller may want to react to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// The server asked for a password, and libpq had none.
    PasswordNeeded,
    /// The server has refused a login for which it had asked for a password.
    Rejected,
    /// No line of the server's `pg_hba.conf` admits the login.
    NotAdmitted,
    /// The server is not verified, and has not offered SCRAM with channel binding.
    Unbound,
    /// A password that a statement was given is not the role's.
    WrongPassword,
    /// The connection broke, so the statement's outcome is unknown.
    ConnectionLost,
    /// The server, or one that it needs, is stopping, starting or fenced, or has given way to concurrent work.
    Unavailable,
    /// The secret key of a backup is missing, which says nothing against the repository.
    MissingKey,
    /// Anything else.
    #[default]
    Other,
}

/// An error for a person. The backup program passes it to its callers as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Error {
    /// What has failed, as a clause.
    pub message: String,
    /// Why, in sentences.
    pub detail: Option<String>,
    /// What to do, in sentences.
    pub hint: Option<String>,
    /// For callers.
    #[serde(default)]
    pub cause: Cause,
    /// The SQLSTATE and the CONTEXT of a server's error.
    pub of_server: Option<Box<[String; 2]>>,
}

impl Error {
    /// An error with only this message.
    pub fn new(message: impl Into<String>) -> Error {
        Error {
            message: message.into(),
            detail: None,
            hint: None,
            cause: Cause::Other,
            of_server: None,
        }
    }

    /// Empty unless a server has reported it.
    pub fn sqlstate(&self) -> &str {
        self.of_server.as_ref().map_or("", |fields| &fields[0])
    }

    /// Whether the same statement may succeed later, or on another member. Every wait outlasts these errors.
    pub fn is_transient(&self) -> bool {
        matches!(self.cause, Cause::ConnectionLost | Cause::Unavailable)
    }

    /// Whether the statement was cut short: its connection ended, or a standby canceled it in order to replay WAL. What it
    /// has asked of the group may go on.
    pub fn is_interruption(&self) -> bool {
        self.cause == Cause::ConnectionLost || self.sqlstate() == "40001"
    }

    /// Whether the controller or the group has not answered. They may have got the request all the same.
    pub fn is_unanswered(&self) -> bool {
        matches!(self.sqlstate(), "57014" | "57P03")
    }

    /// The CONTEXT of a server's error.
    pub fn context(&self) -> &str {
        self.of_server.as_ref().map_or("", |fields| &fields[1])
    }

    /// Sets the detail, unless it is empty.
    #[must_use]
    pub fn detail(mut self, detail: impl Into<String>) -> Error {
        self.detail = Some(detail.into()).filter(|text| !text.is_empty());
        self
    }

    /// For an error that says that a server is out of reach, and what to do without it. A server that refuses the login
    /// is there, so that error stays.
    #[must_use]
    pub fn unless_locked_out(self, cause: Error) -> Error {
        if matches!(
            cause.cause,
            Cause::PasswordNeeded | Cause::Rejected | Cause::NotAdmitted | Cause::Unbound
        ) {
            return cause;
        }
        self.detail(cause.message)
    }

    /// Says where it happened, such as in which group or database.
    #[must_use]
    pub fn within(mut self, place: &str) -> Error {
        self.message = format!("{place}: {}", self.message);
        self
    }

    /// Sets the hint.
    #[must_use]
    pub fn hint(mut self, hint: impl Into<String>) -> Error {
        self.hint = Some(hint.into());
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pg_ha: error: {}", self.message)?;
        for (label, text) in [("detail", &self.detail), ("hint", &self.hint)] {
            if let Some(text) = text {
                write!(f, "\npg_ha: {label}: {}", text.replace('\n', "\n    "))?;
            }
        }
        Ok(())
    }
}

impl<E: std::error::Error> From<E> for Error {
    fn from(error: E) -> Error {
        let mut message = error.to_string();
        for cause in std::iter::successors(error.source(), |cause| cause.source()) {
            let text = cause.to_string();
            if !message.contains(&text) {
                message = format!("{message}: {text}");
            }
        }
        Error::new(message)
    }
}

/// Puts what was attempted in front of an error's message.
pub trait Context<T> {
    /// The message becomes "what: why".
    fn context(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: Into<Error>> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| error.into().within(&what()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_password_is_no_reason_to_remove_a_member() {
        let unreachable = Error::new("could not reach node").hint("Remove it.");
        let mut cause = Error::new("no login").hint("Give the password.");
        assert_eq!(
            unreachable.clone().unless_locked_out(cause.clone()).to_string(),
            "pg_ha: error: could not reach node\npg_ha: detail: no login\npg_ha: hint: Remove it."
        );
        cause.cause = Cause::PasswordNeeded;
        let error = unreachable.unless_locked_out(cause);
        assert_eq!(error.hint.as_deref(), Some("Give the password."));
    }
}
