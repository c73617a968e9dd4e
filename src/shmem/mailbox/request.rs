//! Session requests to the controller, and their responses: the contents of a mailbox.

use std::time::Duration;

use pg_ha_backup_policy::group_restore::Step;
use pg_ha_failover::Impairment;
use pg_ha_failover::request::RequestError;
use pg_ha_failover::slots::protocol::SlotShortfall;
use pg_ha_router_api::topology::Guest;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::pg::error::{Report, SqlResult};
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

/// How long a backend waits for what the controller knows without asking the group.
pub(crate) const LOCAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a decision of the group's quorum.
pub(crate) const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// A member, as the local controller reaches it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct MemberInfo {
    pub(crate) node_id: u32,
    pub(crate) name: String,
    pub(crate) dsn: String,
    /// `dsn` was set here without a quorum, and the group does not have it yet.
    pub(crate) repairing: bool,
    /// By how much the group's DSN of the member is too long to stream with.
    pub(crate) excess_bytes: usize,
    pub(crate) is_local: bool,
    pub(crate) is_witness: bool,
    /// It is another member, and a connection to it would probably not have to wait.
    pub(crate) responds: bool,
    /// The checksum of its marked lines in `pg_hba.conf`, as it has last reported it.
    pub(crate) access: Option<u32>,
    /// The logical slots that it would lose as the primary.
    pub(crate) slots: Option<SlotShortfall>,
}

/// An [`Impairment`] as requests and control packets carry it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberFault {
    pub(crate) reason: String,
    cannot_vote: bool,
    #[serde(default)]
    pub(crate) cannot_serve: bool,
    #[serde(default)]
    pub(crate) stalled: bool,
}

impl MemberFault {
    pub(crate) fn state_directory(error: &str) -> MemberFault {
        MemberFault {
            reason: format!("its state directory is not writable: {error}"),
            cannot_vote: true,
            cannot_serve: false,
            stalled: false,
        }
    }

    pub(crate) fn paused_replay() -> MemberFault {
        MemberFault {
            reason: "its WAL replay is paused".to_owned(),
            cannot_vote: false,
            cannot_serve: false,
            stalled: false,
        }
    }

    /// A server that does not advance for this reason, and may have another fault besides.
    pub(crate) fn stall(reason: String, other: Option<&MemberFault>) -> MemberFault {
        MemberFault {
            reason,
            cannot_vote: other.is_some_and(|other| other.cannot_vote),
            cannot_serve: false,
            stalled: true,
        }
    }

    /// A server that cannot serve for this reason, and may have another fault besides.
    pub(crate) fn not_serving(reason: String, other: Option<&MemberFault>) -> MemberFault {
        MemberFault {
            reason,
            cannot_vote: other.is_some_and(|other| other.cannot_vote),
            cannot_serve: true,
            stalled: other.is_some_and(|other| other.stalled),
        }
    }
}

impl From<MemberFault> for Impairment {
    fn from(fault: MemberFault) -> Impairment {
        Impairment {
            reason: fault.reason,
            cannot_vote: fault.cannot_vote,
            cannot_serve: fault.cannot_serve,
            stalled: fault.stalled,
        }
    }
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
    /// The rows of `ha.explain_promotion`.
    ExplainPromotion,
    /// The member that a switchover would promote, or why none.
    ExplainSwitchover(Option<String>),
    /// Whether these options of members would take the group's failover away, in a sentence.
    ExplainOptions(Vec<(String, String, String)>),
    /// The name and the DSN of the member that a rejoin would rewind.
    ExplainRejoin(Option<String>),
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
    /// Changes an entry of the group if it has the expected value.
    SetEntry {
        key: String,
        expected: Option<String>,
        value: Option<String>,
    },
    /// The plan for a restart. `patient`: the session asks again if the members are not ready.
    PlanRestart {
        node_name: Option<String>,
        reinit: bool,
        patient: bool,
    },
    Rejoin {
        node_name: Option<String>,
    },
    /// A step of a restore of the whole group, for its log.
    Restore(Step),
    /// How that restore stands.
    RestoreStanding,
    Settings,
    History,
    /// The rows of `ha.explain_failover`, given the faults that the backend has found, by node id.
    Explain(Vec<(u32, MemberFault)>),
    /// The setting that stops or weakens commits, if there is one.
    ExplainCommits,
    /// The result of `ha.report()`.
    Report,
    /// The group, as the router needs it.
    GroupStatus,
    /// The report of another group's router. The response is the topology.
    Guest(Guest),
    /// A list of [`MemberInfo`].
    Members,
    /// Changes a member's DSN here at once, and in the group when it has a quorum.
    RepairDsn {
        node_id: u32,
        dsn: String,
    },
}

/// The answer.
pub(crate) type RequestResult = Result<Value, RequestError>;

/// Sends a request to the controller. Its errors, and a missing response, are returned as reports.
pub(crate) fn call_controller(request: &Request, timeout: Duration) -> SqlResult<Value> {
    let mut message = vec![FROM_SESSION];
    // A request of texts and numbers always has a form.
    message.extend(serde_json::to_vec(request).unwrap_or_default());
    let response = mailbox::call(&message, timeout).map_err(no_response)?;
    match serde_json::from_slice::<RequestResult>(&response) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(report(error)),
        Err(_) => Err(report!(
            ERRCODE_CANNOT_CONNECT_NOW,
            "controller was restarted before it responded"
        )
        .detail("The request may or may not have been executed.")
        .hint("Check ha.status and try again.")),
    }
}

/// The members of the local group.
pub(crate) fn members() -> SqlResult<Vec<MemberInfo>> {
    serde_json::from_value(call_controller(&Request::Members, LOCAL_TIMEOUT)?).map_err(unreadable)
}

/// The error for an answer of an unexpected form.
pub(crate) fn unreadable(error: serde_json::Error) -> Report {
    report!(ERRCODE_INTERNAL_ERROR, "could not read the controller's answer").detail(error.to_string())
}

fn report(error: RequestError) -> Report {
    let code = crate::pg::error::code_of_sqlstate(&error.sqlstate);
    let mut report = Report::new(code, error.message);
    if !error.detail.is_empty() {
        report = report.detail(error.detail);
    }
    if !error.hint.is_empty() {
        report = report.hint(error.hint);
    }
    report
}

/// The error for a session when the controller does not respond.
pub(crate) fn no_response(error: mailbox::Error) -> Report {
    let detail = match &error {
        mailbox::Error::NoController => "There is no \"pg_ha controller\" process.",
        mailbox::Error::Full => "All of its mailboxes are in use.",
        mailbox::Error::TooLong => "The request does not fit into a mailbox.",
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
    .hint("Check ha.status and the server log, and try again.")
}
