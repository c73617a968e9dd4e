//! Errors of the applier: their retry class, and their SQLSTATE, DETAIL and HINT.

use pg_ha_model::{NodeId, NodeIdError};
use pg_ha_replication::apply::quarantine::{self, ErrorClass, QuarantineFull};
use pg_ha_replication::conflict::RejectReason;
use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_replication::protocol::codec::{CodecError, EncodeError};
use pg_ha_replication::protocol::validate::StreamError;
use pgrx::PgSqlErrorCode as Code;

use super::exec::ApplyError;
use super::exec::target::Target;
use super::exec::truncate::delete_rows::DeleteRowsError;
use super::relation_map::TruncateError;
use super::toast_fetch::ToastFetchError;
use crate::logical::catalog::exceptions::ApplyFailure;
use crate::logical::catalog::sequences::SetError;
use crate::node::peer::connection::PeerError;
use crate::pg::bgworker::Caught;
use crate::pg::error::{Report, code_of_sqlstate, sentence};
use crate::pg::spi;

/// An error that the applier returns, as opposed to one that PostgreSQL raises. Show it with [`Failure::report`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplierError {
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
    ToastFetch(#[from] ToastFetchError),
    #[error(transparent)]
    Sequence(#[from] SetError),
    #[error(transparent)]
    DeleteRows(#[from] DeleteRowsError),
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
    Encode(#[from] EncodeError),
    #[error("quarantine is full")]
    Full(#[from] QuarantineFull),
    /// The applier's own bookkeeping failed. Whatever the SQLSTATE, the transaction is not retried or quarantined.
    #[error("{0}")]
    Bookkeeping(Report),
    /// An error raised by PostgreSQL that was caught and is passed on.
    #[error("{}", .0.describe())]
    Raised(Caught),
    /// The change must be quarantined.
    #[error("{0}")]
    Rejected(Report),
    /// The change must be quarantined until the provider has caught up, and is then retried.
    #[error("{0}")]
    AwaitsProvider(Report),
    /// A change must not overtake this exception, and the rest of its transaction must not be applied without it.
    #[error("transaction must wait for exception {0}")]
    Blocked(i64),
}

/// An error with its retry class.
#[derive(Debug, Clone)]
pub(crate) struct ClassifiedError {
    /// None if the error concerns the stream or this server rather than the transaction.
    pub(super) class: Option<ErrorClass>,
    /// The SQLSTATE for retry decisions and `ha.exceptions`; XX000 for an error without a class.
    pub(crate) sqlstate: String,
    pub(super) report: Report,
}

impl From<Caught> for ClassifiedError {
    fn from(caught: Caught) -> ClassifiedError {
        let sqlstate = caught.sqlstate_text();
        ClassifiedError {
            class: Some(quarantine::classify(&sqlstate)),
            sqlstate,
            report: caught.into(),
        }
    }
}

impl ClassifiedError {
    /// Classifies a returned error.
    pub(crate) fn of(failure: &ApplierError) -> ClassifiedError {
        if let ApplierError::Raised(caught) = failure {
            return ClassifiedError::from(caught.clone());
        }
        let sqlstate = failure.sqlstate();
        ClassifiedError {
            class: sqlstate.map(quarantine::classify),
            sqlstate: sqlstate.unwrap_or("XX000").to_owned(),
            report: failure.report(),
        }
    }

    /// The error as `ha.exceptions` stores it. That has no columns for context and hint, so they follow the detail.
    pub(crate) fn to_failure(&self, context: Option<String>) -> ApplyFailure {
        let detail = self.report.detail_text().map(str::to_owned);
        let context = context.map(|context| context_sentence(&context));
        let hint = self.report.hint_text().map(|hint| format!("HINT: {hint}"));
        let parts: Vec<String> = [detail, context, hint].into_iter().flatten().collect();
        ApplyFailure {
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

impl ApplierError {
    /// The SQLSTATE that classifies the error. None if it concerns the stream or pg_ha's own files and tables.
    fn sqlstate(&self) -> Option<&str> {
        match self {
            ApplierError::Row(error)
            | ApplierError::DeleteRows(DeleteRowsError::Table(error))
            | ApplierError::Truncate(TruncateError::Table(error)) => of_change(error),
            ApplierError::ToastFetch(error) => of_fetch(error),
            ApplierError::Sequence(SetError::Missing(_)) => Some("42P01"),
            ApplierError::Sequence(SetError::Direction { .. })
            | ApplierError::Rejected(_)
            | ApplierError::Blocked(_) => Some("55000"),
            ApplierError::AwaitsProvider(_) => Some(quarantine::AWAITS_PROVIDER),
            ApplierError::Message(_) => Some("22P02"),
            _ => None,
        }
    }

    /// The error as users see it.
    fn report(&self) -> Report {
        let with_code = |code| Report::new(code, self.to_string());
        match self {
            ApplierError::Bookkeeping(report)
            | ApplierError::Rejected(report)
            | ApplierError::AwaitsProvider(report) => report.clone(),
            ApplierError::Blocked(_) => with_code(code(self.sqlstate()))
                .detail("It changes a row that has a quarantined change, and cannot be applied in part.")
                .hint("Retry or discard that change; see ha.exceptions."),
            ApplierError::Raised(caught) => caught.clone().into(),
            ApplierError::Row(error)
            | ApplierError::DeleteRows(DeleteRowsError::Table(error))
            | ApplierError::Truncate(TruncateError::Table(error)) => error.into(),
            ApplierError::ToastFetch(error) => error.into(),
            ApplierError::Codec(error) => undecodable(error),
            ApplierError::Order(error) => out_of_order(&error.to_string()),
            ApplierError::Position(_) => with_code(Code::ERRCODE_PROTOCOL_VIOLATION)
                .hint("Install the same version of pg_ha on both nodes."),
            ApplierError::WrongProvider { .. } | ApplierError::ForeignOrigin(_) => {
                with_code(Code::ERRCODE_PROTOCOL_VIOLATION)
            }
            ApplierError::Spool(_) => with_code(Code::ERRCODE_IO_ERROR),
            ApplierError::Full(full) => with_code(Code::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED)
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

fn of_fetch(error: &ToastFetchError) -> Option<&str> {
    match error {
        ToastFetchError::Row(error) => of_change(error),
        // An error on the provider may be permanent too, so it is classified like a local one.
        ToastFetchError::Peer { error, .. } => Some(match &**error {
            PeerError::Server { error, .. } => &error.sqlstate,
            _ => "08006",
        }),
        ToastFetchError::Unfinished { .. } => Some("08006"),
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

impl From<&ToastFetchError> for Report {
    fn from(error: &ToastFetchError) -> Report {
        let report = Report::new(code(of_fetch(error)), error.to_string());
        match error {
            ToastFetchError::Row(error) => error.into(),
            ToastFetchError::Premature(report) => report.clone(),
            ToastFetchError::Peer { .. } => report
                .detail("The provider did not send the value because it is an unchanged TOAST value.")
                .hint("With REPLICA IDENTITY FULL on the provider, such values are always sent."),
            ToastFetchError::Unfinished { xid, waited, .. } => report.detail(format!(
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
        report!(ERRCODE_INTERNAL_ERROR, error.to_string())
    }
}

/// A frame of the change stream could not be decoded.
pub(crate) fn undecodable(error: &CodecError) -> Report {
    report!(
        ERRCODE_PROTOCOL_VIOLATION,
        "could not decode the change stream: {error}"
    )
}

/// A message arrived where the protocol does not allow it.
pub(crate) fn out_of_order(reason: &str) -> Report {
    report!(
        ERRCODE_PROTOCOL_VIOLATION,
        "change stream is out of order: {reason}"
    )
}

fn rejection(message: String) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
}

fn unknown_age(code: Code, table: &str) -> Report {
    Report::new(
        code,
        format!("cannot tell the age of a frozen row of table \"{table}\""),
    )
    .detail("It is either newer than the change, or from before the last transaction ID wraparound.")
}

impl ApplierError {
    pub(super) fn unresolvable(target: &Target, reason: RejectReason) -> ApplierError {
        let table = &target.name;
        ApplierError::Rejected(match reason {
            RejectReason::BeyondHorizon => rejection(format!("cannot resolve conflict on table \"{table}\""))
                .detail(
                    "The remote change is not newer than tombstones that were already removed, so the row may have \
                     been deleted.",
                )
                .hint("Discard the change, and compare and repair the table with ha.table_repair()."),
            RejectReason::UnknownAge(..) => {
                return ApplierError::AwaitsProvider(
                    unknown_age(Code::ERRCODE_OBJECT_IN_USE, table)
                        .hint("The change is retried automatically, and resolved when the provider has caught up."),
                );
            }
            RejectReason::OtherRowOfUnknownAge => unknown_age(Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, table).hint(
                "Delete the local rows that the change must replace, or update those that must stay. Then retry it.",
            ),
            RejectReason::Resolver(kind) => rejection(format!(
                "conflict {} on table \"{table}\" has resolver \"error\"",
                kind.as_str()
            )),
        })
    }

    pub(super) fn awaits_copy(schema: &str, name: &str) -> ApplierError {
        let table = pgrx::spi::quote_qualified_identifier(schema, name);
        ApplierError::Rejected(
            rejection(format!("table \"{table}\" is waiting to be copied"))
                .hint("Retry after the copy has finished or has been canceled."),
        )
    }

    /// A change that a trigger made on a forwarding node carries only the new row, not the amount that was added.
    pub(super) fn not_merged(table: &str, forwarder: NodeId) -> ApplierError {
        ApplierError::Rejected(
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

    pub(super) fn may_count_twice(table: &str) -> ApplierError {
        ApplierError::Rejected(
            rejection(format!("forwarded change for table \"{table}\" might count twice"))
                .detail("The table has merge columns, and the change was quarantined on an upstream node.")
                .hint(
                    "Discard the change if another subscription also delivers its origin's changes of this table. \
                     Otherwise retry it.",
                ),
        )
    }

    pub(super) fn resolver_unavailable(target: &Target, kind: ConflictType) -> ApplierError {
        ApplierError::Rejected(rejection(format!(
            "cannot call resolver function for conflict {} on table \"{}\"",
            kind.as_str(),
            target.name
        )))
    }
}
