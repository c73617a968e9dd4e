//! The check for large objects that other groups do not receive.

use super::server::Check;
use crate::logical::large_object::storage;
use crate::node::peer::groups;
use crate::pg::error::SqlResult;

/// None if there is no other group, or nothing to say. The standbys of a group have its large objects.
pub(super) fn check() -> SqlResult<Option<Check>> {
    if groups::others()?.is_empty() {
        return Ok(None);
    }
    let (count, first) = storage::count_unreplicated()?;
    Ok((count > 0).then(|| {
        Check::new(
            "large objects",
            false,
            format!("{count} not replicated, such as {}", first.join(", ")),
            "none that is not replicated",
            "Other groups receive the columns that refer to them, but not the objects or their changes. Store such \
             data in bytea columns.",
        )
    }))
}
