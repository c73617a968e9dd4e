//! The command's error: a message with detail and hint, as PostgreSQL's programs print them.

use std::fmt;

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// What a caller may want to react to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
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
    Other,
}

#[derive(Debug, Clone)]
pub(crate) struct Error {
    pub(crate) message: String,
    pub(crate) detail: Option<String>,
    pub(crate) hint: Option<String>,
    pub(crate) cause: Cause,
    /// The SQLSTATE and the CONTEXT of a server's error.
    pub(crate) of_server: Option<Box<[String; 2]>>,
}

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Error {
        Error {
            message: message.into(),
            detail: None,
            hint: None,
            cause: Cause::Other,
            of_server: None,
        }
    }

    pub(crate) fn sqlstate(&self) -> &str {
        self.of_server.as_ref().map_or("", |fields| &fields[0])
    }

    /// Whether the same statement may succeed later, or on another member. Every wait outlasts these errors.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self.cause, Cause::ConnectionLost | Cause::Unavailable)
    }

    /// Whether the statement was cut short: its connection ended, or a standby canceled it in order to replay WAL. What it
    /// has asked of the group may go on.
    pub(crate) fn is_interruption(&self) -> bool {
        self.cause == Cause::ConnectionLost || self.sqlstate() == "40001"
    }

    /// Whether the controller or the group has not answered. They may have got the request all the same.
    pub(crate) fn is_unanswered(&self) -> bool {
        matches!(self.sqlstate(), "57014" | "57P03")
    }

    pub(crate) fn context(&self) -> &str {
        self.of_server.as_ref().map_or("", |fields| &fields[1])
    }

    pub(crate) fn detail(mut self, detail: impl Into<String>) -> Error {
        self.detail = Some(detail.into()).filter(|text| !text.is_empty());
        self
    }

    /// For an error that says that a server is out of reach, and what to do without it. A server that refuses the login
    /// is there, so that error stays.
    pub(crate) fn unless_locked_out(self, cause: Error) -> Error {
        if matches!(
            cause.cause,
            Cause::PasswordNeeded | Cause::Rejected | Cause::NotAdmitted | Cause::Unbound
        ) {
            return cause;
        }
        self.detail(cause.message)
    }

    /// Says where it happened, such as in which group or database.
    pub(crate) fn within(mut self, place: &str) -> Error {
        self.message = format!("{place}: {}", self.message);
        self
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Error {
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

/// Turns another library's error into ours: "what failed: why".
pub(crate) trait Context<T> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T>;
}

impl<T, E: fmt::Display> Context<T> for std::result::Result<T, E> {
    fn context(self, what: impl FnOnce() -> String) -> Result<T> {
        self.map_err(|error| Error::new(format!("{}: {error}", what())))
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
