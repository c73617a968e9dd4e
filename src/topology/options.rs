//! The valid values of a node's name, id and options.

use pg_ha_model::NodeId;
use pg_ha_model::node::validate_node_name;

use crate::pg::error::SqlResult;
use crate::shmem::layout::MAX_REGION_BYTES;

/// Validates the name of a node or a group.
pub(crate) fn node_name(name: &str) -> SqlResult<()> {
    validate_node_name(name).map_err(|error| {
        report!(ERRCODE_INVALID_NAME, "invalid node name: {error}")
            .detail(format!("The name given is {name:?}."))
            .hint("Use letters, digits and underscores.")
    })
}

/// A region that `ha.status` can show in full.
pub(crate) fn region(value: Option<String>) -> SqlResult<Option<String>> {
    match value.as_ref().map_or(0, String::len) {
        ..=MAX_REGION_BYTES => Ok(value),
        length => Err(
            report!(ERRCODE_INVALID_PARAMETER_VALUE, "region name is too long")
                .detail(format!(
                    "It has {length} bytes, and the limit is {MAX_REGION_BYTES}."
                ))
                .hint("Use a shorter name."),
        ),
    }
}

/// Validates a node id.
pub(crate) fn node_id(value: i32) -> SqlResult<i32> {
    let id = u32::try_from(value).ok().and_then(|id| NodeId::new(id).ok());
    match id {
        Some(id) => Ok(i32::from(id.get())),
        None => Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "node_id must be between {} and {}",
            NodeId::MIN.get(),
            NodeId::MAX.get()
        )
        .detail(format!("The number given is {value}."))
        .hint("Pass another number, or omit the argument to have an id chosen automatically.")),
    }
}

/// A member's priority: 0 is never promoted, the higher is preferred.
pub(crate) fn priority(value: i32) -> SqlResult<u32> {
    u32::try_from(value)
        .ok()
        .filter(|priority| *priority <= 1000)
        .ok_or_else(|| {
            report!(ERRCODE_INVALID_PARAMETER_VALUE, "priority must be between 0 and 1000")
            .detail(format!("The number given is {value}."))
            .hint("A member with priority 0 is never promoted. Among the others, the highest priority is preferred.")
        })
}

/// Parses the Boolean value of a node option.
pub(super) fn parse_boolean(option: &str, text: &str) -> SqlResult<bool> {
    match text.trim() {
        "on" | "true" | "yes" | "1" | "t" => Ok(true),
        "off" | "false" | "no" | "0" | "f" => Ok(false),
        _ => Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "invalid value for option \"{option}\": \"{text}\""
        )
        .detail("The node was not changed.")
        .hint("Use \"on\" or \"off\".")),
    }
}

pub(crate) fn parse_priority(text: &str) -> SqlResult<i32> {
    let number = text.trim().parse().unwrap_or(-1);
    Ok(priority(number)? as i32)
}

pub(crate) fn parse_weight(text: &str) -> SqlResult<u32> {
    text.trim()
        .parse()
        .ok()
        .filter(|weight| *weight <= 1000)
        .ok_or_else(|| {
            report!(
                ERRCODE_INVALID_PARAMETER_VALUE,
                "weight must be between 0 and 1000"
            )
            .detail(format!("The value given is \"{text}\"."))
            .hint(
                "A standby's share of the router's reads is proportional to its weight. The default is 100.",
            )
        })
}
