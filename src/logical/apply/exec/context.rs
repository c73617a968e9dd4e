//! `ApplyContext`: the modes in which a worker has the executor apply changes.

/// The modes of the executor. Each worker owns one, and passes it down with its [`super::ConflictResolver`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ApplyContext {
    /// Search for unique conflicts before each write, rather than leave them to the server's own check.
    pub(crate) precheck: bool,
    /// The changes belong to the catch-up phase of a table copy, which commits with the version of none of them.
    pub(crate) catching_up: bool,
    /// The size limit of a row in the conflict history, in bytes; None if rows are not recorded.
    pub(crate) row_size_limit: Option<usize>,
}
