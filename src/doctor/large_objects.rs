//! The check for large objects that other groups do not receive.

use crate::logical::catalog::choices;
use crate::logical::large_object::{chunks, storage};
use crate::node::catalog;
use crate::node::peer::groups;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;

/// None if there is no other group, or nothing to say. The standbys of a group have its large objects.
pub(super) fn check() -> SqlResult<Option<Check>> {
    let is_on = chunks::is_replicated();
    let only_receives = !is_on && !chunks::is_empty()? && catalog::provider_slots()?.is_empty();
    let is_declared_local = choices::get().is_some_and(|choices| choices.has_local_large_objects);
    if only_receives || is_declared_local || groups::others()?.is_empty() {
        return Ok(None);
    }
    let (count, first) = storage::count_unreplicated()?;
    Ok((is_on || count > 0).then(|| {
        Check::new(
            "large objects",
            count == 0,
            match count {
                0 => "all replicated".to_owned(),
                _ => format!("{count} not replicated, such as {}", first.join(", ")),
            },
            "all replicated",
            "Other groups receive the columns that refer to these objects, but not the objects or their changes. \
             Replicate them with ha.replicate_large_objects(), or declare them local with ha.replicate_large_objects(false).",
        )
    }))
}
