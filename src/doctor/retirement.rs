//! The finding of a member whose group is retired.

use crate::group::retirement;
use crate::node::prerequisites::Check;

pub(super) fn check() -> Option<Check> {
    let found = format!(
        "the group is retired, and accepts no writes: {}",
        retirement::reason()?
    );
    Some(Check::new(
        "retired group",
        false,
        found,
        "a group in service",
        retirement::ADVICE,
    ))
}
