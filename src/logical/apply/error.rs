//! Errors of the applier: their retry class, and their SQLSTATE, DETAIL and HINT.

use pg_ha_model::{NodeId, NodeIdError};
use pg_ha_replication::apply::quarantine::{self, Cause, Full};
use pg_ha_replication::conflict::Refusal;
use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_replication::protocol::codec::{CodecError, EncodeError};
use pg_ha_replication::protocol::validate::StreamError;
use pgrx::PgSqlErrorCode as Code;

use super::exec::ApplyError;
use super::exec::target::Target;
use super::exec::truncate::delete_rows::EmptyError;
use super::relation_map::TruncateError;
use super::toast_fetch::CompleteError;
use crate::logical::catalog::exceptions::Fault;
use crate::logical::catalog::sequences::SetError;
use crate::node::peer::connection::PeerError;
use crate::pg::bgworker::Caught;
use crate::pg::error::{Report, code_of_sqlstate, sentence};
use crate::pg::spi;

/// An error that the applier returns, as opposed to one that PostgreSQL raises. Show it with [`Failure::report`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Order(#[from] StreamError),
    #[error(transparent)]
    Row(#[from] ApplyError),
    #[error("could not parse message from the provider: {0}")]
    Message(serde_json::Error),
    #[error("received LSN of {0} bytes from the provider, expected 8")]
    Position(usize),
    #[error(transparent)]
    Catalog(#[from] spi::Error),
    #[error(transparent)]
    Complete(#[from] CompleteError),
    #[error(transparent)]
    Sequence(#[from] SetError),
    #[error(transparent)]
    Empty(#[from] EmptyError),
    #[error(transparent)]
    Truncate(#[from] TruncateError),
    #[error(transparent)]
    Spool(#[from] crate::node::state_dir::Error),
    /// The reason why a prepared transaction must be deferred until it commits.
    #[error("{0}")]
    NotBeforeCommit(String),
    #[error("provider is node {found}, but the subscription was created for node {wanted}")]
    WrongProvider { found: NodeId, wanted: NodeId },
    #[error("received transaction of node {0}, which this provider cannot forward")]
    ForeignOrigin(NodeId),
    #[error("could not quarantine change: {0}")]
    SetAside(#[from] EncodeError),
    #[error("quarantine is full")]
    Full(#[from] Full),
    /// The applier's own bookkeeping failed. Whatever the SQLSTATE, the transaction is not retried or quarantined.
    #[error("{0}")]
    Bookkeeping(Report),
    /// An error raised by PostgreSQL that was caught and is passed on.
    #[error("{}", .0.describe())]
    Raised(Caught),
    /// The change must be quarantined.
    #[error("{0}")]
    Rejected(Report),
}

/// An error with its retry class.
#[derive(Debug, Clone)]
pub(crate) struct Trouble {
    /// None if the error concerns the stream or this server rather than the transaction.
    pub(super) cause: Option<Cause>,
    /// The SQLSTATE for retry decisions and `ha.exceptions`; XX000 for an error without a class.
    pub(crate) sqlstate: String,
    pub(super) report: Report,
}

impl From<Caught> for Trouble {
    fn from(caught: Caught) -> Trouble {
        let sqlstate = caught.sqlstate_text();
        Trouble {
            cause: Some(quarantine::cause(&sqlstate)),
            sqlstate,
            report: caught.into(),
        }
    }
}

impl Trouble {
    /// Classifies a returned error.
    pub(crate) fn of(failure: &Failure) -> Trouble {
        if let Failure::Raised(caught) = failure {
            return Trouble::from(caught.clone());
        }
        let sqlstate = failure.sqlstate();
        Trouble {
            cause: sqlstate.map(quarantine::cause),
            sqlstate: sqlstate.unwrap_or("XX000").to_owned(),
            report: failure.report(),
        }
    }

    /// The error as `ha.exceptions` stores it. That has no columns for context and hint, so they follow the detail.
    pub(crate) fn fault(&self, context: Option<String>) -> Fault {
        let detail = self.report.detail_text().map(str::to_owned);
        let context = context.map(|context| context_sentence(&context));
        let hint = self.report.hint_text().map(|hint| format!("HINT: {hint}"));
        let parts: Vec<String> = [detail, context, hint].into_iter().flatten().collect();
        Fault {
            sqlstate: self.sqlstate.clone(),
            message: self.report.message().to_owned(),
            detail: (!parts.is_empty()).then(|| parts.join(" ")),
        }
    }
}

/// The executor's error context as a sentence for DETAIL.
pub(crate) fn context_sentence(context: &str) -> String {
    format!("Context: {context}.")
}

impl Failure {
    /// The SQLSTATE that classifies the error. None if it concerns the stream or pg_ha's own files and tables.
    fn sqlstate(&self) -> Option<&str> {
        match self {
            Failure::Row(error)
            | Failure::Empty(EmptyError::Table(error))
            | Failure::Truncate(TruncateError::Table(error)) => of_change(error),
            Failure::Complete(error) => of_fetch(error),
            Failure::Sequence(SetError::Missing(_)) => Some("42P01"),
            Failure::Sequence(SetError::Direction { .. }) | Failure::Rejected(_) => Some("55000"),
            Failure::Message(_) => Some("22P02"),
            _ => None,
        }
    }

    /// The error as users see it.
    fn report(&self) -> Report {
        let with_code = |code| Report::new(code, self.to_string());
        match self {
            Failure::Bookkeeping(report) | Failure::Rejected(report) => report.clone(),
            Failure::Raised(caught) => caught.clone().into(),
            Failure::Row(error)
            | Failure::Empty(EmptyError::Table(error))
            | Failure::Truncate(TruncateError::Table(error)) => error.into(),
            Failure::Complete(error) => error.into(),
            Failure::Codec(error) => undecodable(error),
            Failure::Order(error) => out_of_order(&error.to_string()),
            Failure::Position(_) => with_code(Code::ERRCODE_PROTOCOL_VIOLATION)
                .hint("Install the same version of pg_ha on both nodes."),
            Failure::WrongProvider { .. } | Failure::ForeignOrigin(_) => {
                with_code(Code::ERRCODE_PROTOCOL_VIOLATION)
            }
            Failure::Spool(_) => with_code(Code::ERRCODE_IO_ERROR),
            Failure::Full(full) => with_code(Code::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED)
                .detail(sentence(&full.to_string()))
                .hint("Retry or discard the pending changes in ha.exceptions, or raise the limit."),
            _ => with_code(code(self.sqlstate())),
        }
    }
}

fn code(sqlstate: Option<&str>) -> Code {
    sqlstate.map_or(Code::ERRCODE_INTERNAL_ERROR, code_of_sqlstate)
}

fn of_change(error: &ApplyError) -> Option<&'static str> {
    Some(match error {
        ApplyError::MissingTable(_) => "42P01",
        ApplyError::NotLogged(_) | ApplyError::NotATable(..) => "42809",
        ApplyError::MissingColumn { .. } => "42703",
        ApplyError::TypeMismatch { .. } => "42804",
        ApplyError::BadValue { .. } => "22P03",
        ApplyError::SumOutOfRange { .. } => "22003",
        ApplyError::NoKey(_) => "42704",
        ApplyError::Incomplete { .. } | ApplyError::Resolver { .. } => "55000",
        ApplyError::RunAs(error) => error.sqlstate(),
        ApplyError::UnknownTable(_) | ApplyError::Catalog(_) => return None,
    })
}

fn of_fetch(error: &CompleteError) -> Option<&str> {
    match error {
        CompleteError::Row(error) => of_change(error),
        // An error on the provider may be permanent too, so it is classified like a local one.
        CompleteError::Peer { error, .. } => Some(match &**error {
            PeerError::Server { error, .. } => &error.sqlstate,
            _ => "08006",
        }),
        CompleteError::Unfinished { .. } => Some("08006"),
        _ => None,
    }
}

impl From<&ApplyError> for Report {
    fn from(error: &ApplyError) -> Report {
        let mut report = Report::new(code(of_change(error)), error.to_string());
        if let Some(detail) = error.detail() {
            report = report.detail(detail);
        }
        if let Some(hint) = error.hint() {
            report = report.hint(hint);
        }
        report
    }
}

impl From<ApplyError> for Report {
    fn from(error: ApplyError) -> Report {
        Report::from(&error)
    }
}

impl From<&CompleteError> for Report {
    fn from(error: &CompleteError) -> Report {
        let report = Report::new(code(of_fetch(error)), error.to_string());
        match error {
            CompleteError::Row(error) => error.into(),
            CompleteError::Peer { .. } => report
                .detail("The provider did not send the value because it is an unchanged TOAST value.")
                .hint("With REPLICA IDENTITY FULL on the provider, such values are always sent."),
            CompleteError::Unfinished { xid, waited, .. } => report.detail(format!(
                "Transaction {xid}, which changed the row, is not visible there after {} s. Its commit may be \
                 waiting for a synchronous standby. The transaction will be retried.",
                waited.as_secs()
            )),
            _ => report,
        }
    }
}

impl From<NodeIdError> for Report {
    fn from(error: NodeIdError) -> Report {
        Report::new(Code::ERRCODE_INTERNAL_ERROR, error.to_string())
    }
}

/// A frame of the change stream could not be decoded.
pub(crate) fn undecodable(error: &CodecError) -> Report {
    Report::new(
        Code::ERRCODE_PROTOCOL_VIOLATION,
        format!("could not decode the change stream: {error}"),
    )
}

/// A message arrived where the protocol does not allow it.
pub(crate) fn out_of_order(reason: &str) -> Report {
    Report::new(
        Code::ERRCODE_PROTOCOL_VIOLATION,
        format!("change stream is out of order: {reason}"),
    )
}

/// A worker runs, but the server has no node identity.
pub(crate) fn not_a_node() -> Report {
    Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "this server is not a pg_ha node",
    )
}

/// The subscription was dropped while its worker started.
pub(crate) fn subscription_dropped() -> Report {
    Report::new(Code::ERRCODE_UNDEFINED_OBJECT, "subscription no longer exists")
}

/// A replication origin is missing after the attempt to create it.
pub(crate) fn origin_not_created() -> Report {
    Report::new(
        Code::ERRCODE_INTERNAL_ERROR,
        "could not create replication origin",
    )
}

fn rejection(message: String) -> Report {
    Report::new(Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
}

impl Failure {
    pub(super) fn refused(target: &Target, refusal: Refusal) -> Failure {
        let table = &target.name;
        Failure::Rejected(match refusal {
            Refusal::BeyondHorizon => rejection(format!("cannot resolve conflict on table \"{table}\""))
                .detail(
                    "The remote change is not newer than tombstones that were already removed, so the row may have \
                     been deleted.",
                )
                .hint("Re-create the subscription and resynchronize its tables with ha.sub_resync_table()."),
            Refusal::Resolver(kind) => rejection(format!(
                "conflict {} on table \"{table}\" has resolver \"error\"",
                kind.as_str()
            )),
        })
    }

    pub(super) fn awaits_copy(schema: &str, name: &str) -> Failure {
        let table = pgrx::spi::quote_qualified_identifier(schema, name);
        Failure::Rejected(
            rejection(format!("table \"{table}\" is waiting to be copied"))
                .hint("Retry after the copy has finished or has been canceled."),
        )
    }

    /// A change that a trigger made on a forwarding node carries only the new row, not the amount that was added.
    pub(super) fn not_merged(table: &str, forwarder: NodeId) -> Failure {
        Failure::Rejected(
            rejection(format!("forwarded change for table \"{table}\" lacks the old values of its delta columns"))
                .detail(format!(
                    "Node {forwarder} has no merge rules for this table, or a trigger on that node made the change."
                ))
                .hint(
                    "Fix that node and discard the change. Then run ha.sub_resync_table(), unless another \
                     subscription also delivers that node's changes.",
                ),
        )
    }

    pub(super) fn may_count_twice(table: &str) -> Failure {
        Failure::Rejected(
            rejection(format!("forwarded change for table \"{table}\" might count twice"))
                .detail("The table has merge columns, and the change was quarantined on an upstream node.")
                .hint(
                    "Discard the change if another subscription also delivers its origin's changes of this table. \
                     Otherwise retry it.",
                ),
        )
    }

    pub(super) fn nobody_to_ask(target: &Target, kind: ConflictType) -> Failure {
        Failure::Rejected(rejection(format!(
            "cannot call resolver function for conflict {} on table \"{}\"",
            kind.as_str(),
            target.name
        )))
    }
}
