//! Session requests to the controller, and their responses: the contents of a mailbox.

use std::time::Duration;

use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::pg::error::{Answer, Report};
use crate::shmem::mailbox;

/// First byte of a mailbox's content.
pub(crate) const FROM_PEER: u8 = b'P';
/// First byte of a mailbox's content.
pub(crate) const FROM_SESSION: u8 = b'S';

/// A new member, as the catalog describes it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct NewMember {
    pub(crate) node_id: u32,
    pub(crate) node_name: String,
    pub(crate) node_uid: String,
    pub(crate) dsn: String,
    pub(crate) region: String,
    pub(crate) priority: u32,
    /// It votes only, and has no data.
    pub(crate) witness: bool,
}

/// A request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    AddMember(NewMember),
    RemoveMember {
        node_id: u32,
    },
    SetMember {
        node_id: u32,
        option: String,
        value: String,
    },
    /// A planned change of primary, or, where the primary is gone, an unplanned one.
    Promote {
        node_name: Option<String>,
        force: bool,
    },
    /// `at`: microseconds since 2000; None: now.
    Switchover {
        target: Option<String>,
        at: Option<i64>,
    },
    SetPaused(bool),
    SetSetting {
        name: String,
        value: String,
    },
    Rejoin {
        node_name: Option<String>,
    },
    Settings,
    History,
    Explain,
}

/// An error from the controller, for the session to raise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refused {
    /// Five characters.
    pub(crate) sqlstate: String,
    pub(crate) message: String,
    pub(crate) detail: String,
    pub(crate) hint: String,
}

impl Refused {
    pub(crate) fn new(sqlstate: &str, message: impl Into<String>) -> Refused {
        Refused {
            sqlstate: sqlstate.to_owned(),
            message: message.into(),
            detail: String::new(),
            hint: String::new(),
        }
    }

    pub(crate) fn detail(mut self, detail: impl Into<String>) -> Refused {
        self.detail = detail.into();
        self
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Refused {
        self.hint = hint.into();
        self
    }
}

/// The answer.
pub(crate) type Outcome = Result<Value, Refused>;

/// Sends a request to the controller. Its errors, and a missing response, are returned as reports.
pub(crate) fn ask(request: &Request, timeout: Duration) -> Answer<Value> {
    let mut message = vec![FROM_SESSION];
    // A request of texts and numbers always has a form.
    message.extend(serde_json::to_vec(request).unwrap_or_default());
    let answer = mailbox::ask(&message, timeout).map_err(no_answer)?;
    match serde_json::from_slice::<Outcome>(&answer) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(refused)) => Err(report(refused)),
        Err(_) => Err(Report::new(
            Code::ERRCODE_CANNOT_CONNECT_NOW,
            "the controller was restarted and gave no answer",
        )
        .detail("Whether it carried the request out is not known.")
        .hint("Look at ha.status, and try again.")),
    }
}

fn report(refused: Refused) -> Report {
    let code = crate::pg::error::code_of_sqlstate(&refused.sqlstate);
    let mut report = Report::new(code, refused.message);
    if !refused.detail.is_empty() {
        report = report.detail(refused.detail);
    }
    if !refused.hint.is_empty() {
        report = report.hint(refused.hint);
    }
    report
}

/// The error for a session when the controller does not respond.
pub(crate) fn no_answer(error: mailbox::Error) -> Report {
    let detail = match &error {
        mailbox::Error::NoController => "The process \"pg_ha controller\" is not there.",
        mailbox::Error::Full => "All its mailboxes are taken.",
        mailbox::Error::TooLong => "There is a limit to what it takes at once.",
        mailbox::Error::Timeout(_) => "The group may have no quorum now.",
    };
    Report::new(
        match error {
            mailbox::Error::NoController => Code::ERRCODE_CANNOT_CONNECT_NOW,
            mailbox::Error::Full | mailbox::Error::TooLong => Code::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            mailbox::Error::Timeout(_) => Code::ERRCODE_QUERY_CANCELED,
        },
        error.to_string(),
    )
    .detail(detail)
    .hint("Look at ha.status and the server's log, and try again.")
}
