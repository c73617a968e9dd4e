//! `ha.note_rewrite()`, which the event trigger of the 0.1.0 catalog calls before a table is rewritten.

/// Whether the rewrite keeps row versions. It always does, or is rejected: see [`crate::logical::capture::rewrite`].
pub(crate) fn note(_relation: pgrx::pg_sys::Oid) -> bool {
    true
}
