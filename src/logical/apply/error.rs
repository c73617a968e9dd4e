//! What can end an applier.

use pg_ha_model::NodeId;
use pg_ha_replication::apply::quarantine::{self, Cause, Full};
use pg_ha_replication::conflict::Refusal;
use pg_ha_replication::conflict::types::ConflictType;
use pg_ha_replication::protocol::codec::{CodecError, EncodeError};
use pg_ha_replication::protocol::validate::StreamError;

use super::exec::ApplyError;
use super::exec::target::Target;
use super::exec::truncate::delete_rows;
use super::relation_map::TruncateError;
use super::toast_fetch::CompleteError;
use crate::logical::catalog::sequences::SetError;
use crate::node::peer::connection::PeerError;
use crate::pg::bgworker::Caught;
use crate::pg::spi;

/// What ends the applier, PostgreSQL's own errors apart.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("the stream cannot be read: {0}")]
    Codec(#[from] CodecError),
    #[error("the stream is out of order: {0}")]
    Order(#[from] StreamError),
    #[error(transparent)]
    Row(#[from] ApplyError),
    #[error("a message of the provider cannot be read: {0}")]
    Message(serde_json::Error),
    #[error(
        "the provider tells a position in {0} bytes, not 8: install the same version of pg_ha on both nodes"
    )]
    Position(usize),
    #[error(transparent)]
    Catalog(#[from] spi::Error),
    #[error(transparent)]
    Complete(#[from] CompleteError),
    #[error(transparent)]
    Sequence(#[from] SetError),
    #[error(transparent)]
    Empty(#[from] delete_rows::EmptyError),
    #[error(transparent)]
    Truncate(#[from] TruncateError),
    #[error(transparent)]
    Spool(#[from] crate::node::state_dir::Error),
    #[error("{0}")]
    Positions(String),
    #[error("what is to be passed over could not be read: {0}")]
    Skip(String),
    /// Only of prepared transactions, which are then kept until they commit.
    #[error("{0}")]
    NotBeforeCommit(String),
    #[error("the provider is node {found}, not {wanted}, which this subscription was made for")]
    WrongProvider { found: NodeId, wanted: NodeId },
    #[error("the stream brought a transaction of node {0}, which cannot come this way")]
    ForeignOrigin(NodeId),
    #[error("the ways of changes could not be read: {0}")]
    Ways(String),
    #[error("what is in quarantine could not be read: {0}")]
    Quarantine(String),
    #[error("a change could not be set aside: {0}")]
    SetAside(#[from] EncodeError),
    #[error(
        "there is no room to set a change aside: {0}; retry or discard what is pending in ha.exceptions, or raise the limit"
    )]
    Full(#[from] Full),
    /// An error of PostgreSQL that must not be set aside.
    #[error("{}", .0.describe())]
    Raised(Caught),
    /// A change that has to be set aside.
    #[error("{0}")]
    Refused(String),
}

/// What went wrong with a transaction, and what may be expected of another attempt.
#[derive(Debug, Clone)]
pub(crate) struct Trouble {
    /// None: it says nothing of the transaction, but of the stream or of this server.
    pub(super) cause: Option<Cause>,
    pub(crate) sqlstate: String,
    pub(crate) message: String,
    /// More of it, and where it was.
    pub(crate) detail: Option<String>,
    /// All of it in one line.
    pub(super) line: String,
}

impl From<Caught> for Trouble {
    fn from(caught: Caught) -> Trouble {
        let sqlstate = caught.sqlstate_text();
        Trouble {
            cause: Some(quarantine::cause(&sqlstate)),
            line: caught.describe(),
            sqlstate,
            message: caught.message,
            detail: caught.detail,
        }
    }
}

impl Trouble {
    /// What this failure says.
    pub(crate) fn of(failure: &Failure) -> Trouble {
        if let Failure::Raised(caught) = failure {
            return Trouble::from(caught.clone());
        }
        let message = failure.to_string();
        let sqlstate = failure.sqlstate();
        Trouble {
            cause: sqlstate.map(quarantine::cause),
            sqlstate: sqlstate.unwrap_or("XX000").to_owned(),
            line: message.clone(),
            message,
            detail: None,
        }
    }
}

impl Failure {
    /// As PostgreSQL would have said it, if it is about the change; none: about the stream, or this server's own files and
    /// tables.
    fn sqlstate(&self) -> Option<&str> {
        match self {
            Failure::Row(error)
            | Failure::Complete(CompleteError::Row(error))
            | Failure::Empty(delete_rows::EmptyError::Table(error))
            | Failure::Truncate(TruncateError::Table(error)) => of_change(error),
            // What the provider refuses now it may refuse for good: as if it had been refused here.
            Failure::Complete(CompleteError::Peer { error, .. }) => Some(match &**error {
                PeerError::Server { error, .. } => &error.sqlstate,
                _ => "08006",
            }),
            Failure::Complete(CompleteError::Unfinished { .. }) => Some("08006"),
            Failure::Sequence(SetError::Missing(_)) => Some("42P01"),
            Failure::Sequence(SetError::Direction { .. }) => Some("55000"),
            Failure::Message(_) => Some("22P02"),
            // No error of PostgreSQL: neither is it one of this change and this server alone.
            Failure::Refused(_) => Some("55000"),
            _ => None,
        }
    }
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

impl Failure {
    pub(super) fn refused(target: &Target, refusal: Refusal) -> Failure {
        Failure::Refused(match refusal {
            Refusal::BeyondHorizon => format!(
                "a change of table {} is as old as deletes that had to be forgotten, so that nobody can tell whether its \
                 row was deleted; make the subscription anew, and copy its tables with ha.sub_resync_table",
                target.name
            ),
            Refusal::Resolver(kind) => format!(
                "conflict {} on table {}, whose resolver for it is error",
                kind.as_str(),
                target.name
            ),
        })
    }

    pub(super) fn awaits_copy(schema: &str, name: &str) -> Failure {
        Failure::Refused(format!(
            "the copy of table {} is due: retry this once it is done or given up",
            pgrx::spi::quote_qualified_identifier(schema, name)
        ))
    }

    /// What a trigger changed on a node on the way here says what the row was there afterwards, and not what was added to it.
    pub(super) fn not_merged(table: &str, forwarder: NodeId) -> Failure {
        Failure::Refused(format!(
            "a forwarded change of table {table}, which has merge columns, does not tell what it added; node {forwarder} has no merge \
             rules for the table, or a trigger there made the change: mend that, then discard it, and copy the table anew with \
             ha.sub_resync_table unless another subscription brings that node's changes too"
        ))
    }

    pub(super) fn may_count_twice(table: &str) -> Failure {
        Failure::Refused(format!(
            "a forwarded change of table {table}, which has merge columns, had been set aside on its way, and might count twice: \
             discard it if another subscription brings this table's changes of that node too, else retry it"
        ))
    }

    pub(super) fn nobody_to_ask(target: &Target, kind: ConflictType) -> Failure {
        Failure::Refused(format!(
            "conflict {} on table {}, whose resolver for it cannot be called",
            kind.as_str(),
            target.name
        ))
    }
}
