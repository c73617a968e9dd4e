//! `ApplyError`: the errors that prevent a change from being applied, with their DETAIL and HINT.

use crate::pg::{run_as, spi};

/// An error that prevents a change from being applied. `Display` gives only the primary message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("table \"{0}\" does not exist on this node")]
    MissingTable(String),
    #[error("cannot apply changes to {1} \"{0}\"")]
    NotATable(String, &'static str),
    #[error("cannot apply changes to unlogged or temporary table \"{0}\"")]
    NotLogged(String),
    #[error("table \"{table}\" has no column \"{column}\" on this node")]
    MissingColumn { table: String, column: String },
    #[error("column \"{column}\" of table \"{table}\" has an incompatible type")]
    TypeMismatch {
        table: String,
        column: String,
        local: String,
        remote: String,
    },
    #[error("incorrect binary data format in column \"{column}\" of table \"{table}\"")]
    BadValue {
        table: String,
        column: String,
        length: usize,
    },
    #[error("table \"{0}\" has no unique index that matches the provider's replica identity")]
    NoKey(String),
    #[error("cannot insert row into table \"{table}\" without a value for column \"{column}\"")]
    Incomplete { table: String, column: String },
    #[error("merged value of column \"{column}\" of table \"{table}\" is out of range")]
    SumOutOfRange { table: String, column: String },
    #[error("resolver function of table \"{table}\" returned invalid result \"{answer}\"")]
    Resolver {
        table: String,
        conflict: &'static str,
        answer: String,
    },
    #[error(transparent)]
    RunAs(#[from] run_as::Error),
    #[error("received change for unknown remote table {0}")]
    UnknownTable(u32),
    #[error("could not read the catalogs: {0}")]
    Catalog(spi::Error),
}

impl ApplyError {
    /// The facts behind the primary message, for DETAIL.
    pub(crate) fn detail(&self) -> Option<String> {
        Some(match self {
            Self::NotATable(..) => {
                "Changes can be applied only to ordinary and partitioned user tables.".into()
            }
            Self::NotLogged(_) => {
                "A crash would empty the table, and its rows would not be sent again.".into()
            }
            Self::TypeMismatch { local, remote, .. } => {
                format!("The column has type {local} on this node and type {remote} on the provider.")
            }
            Self::BadValue { length, .. } => {
                format!("A value of length {length} does not fit the column's type.")
            }
            Self::NoKey(_) => "Rows to update or delete cannot be found without such an index.".into(),
            Self::Incomplete { .. } => {
                "The provider did not send the value because it is an unchanged TOAST value.".into()
            }
            Self::SumOutOfRange { .. } => {
                "The sum of the changes from several nodes does not fit the column's type.".into()
            }
            Self::Resolver { conflict, .. } => format!("The conflict type is \"{conflict}\"."),
            Self::UnknownTable(_) => "The provider did not describe the table before the change.".into(),
            Self::RunAs(error) => return error.detail(),
            Self::MissingTable(_) | Self::MissingColumn { .. } | Self::Catalog(_) => return None,
        })
    }

    /// Advice for the operator, for HINT.
    pub(crate) fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NotLogged(_) => "Use ALTER TABLE ... SET LOGGED.",
            Self::TypeMismatch { .. } => "Use the same column type on both nodes.",
            Self::NoKey(_) => "Create a primary key or unique index on the provider's key columns.",
            Self::SumOutOfRange { .. } => "Change the column to a wider type on all nodes.",
            Self::Resolver { .. } => "The function must return \"apply_remote\" or \"keep_local\".",
            Self::RunAs(error) => return error.hint(),
            Self::MissingTable(_)
            | Self::NotATable(..)
            | Self::MissingColumn { .. }
            | Self::BadValue { .. }
            | Self::Incomplete { .. }
            | Self::UnknownTable(_)
            | Self::Catalog(_) => return None,
        };
        Some(hint.to_owned())
    }
}
