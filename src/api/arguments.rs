//! Validation of the arguments of SQL functions: nulls, names, ranges and Booleans.

use pg_ha_model::NodeId;
use pg_ha_model::node::validate_node_name;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use crate::pg::error::{Report, SqlResult};
use crate::shmem::layout::MAX_REGION_BYTES;

/// The value of an argument that cannot be null.
pub(crate) fn required<T>(argument: &str, value: Option<T>) -> SqlResult<T> {
    value.ok_or_else(|| {
        Report::new(
            Code::ERRCODE_NULL_VALUE_NOT_ALLOWED,
            format!("argument \"{argument}\" must not be null"),
        )
        .detail("The value given is null.")
        .hint("Pass a value, or omit the argument if it has a default.")
    })
}

/// A name that is not empty.
pub(crate) fn required_name(argument: &str, value: Option<String>) -> SqlResult<String> {
    let name = required(argument, value)?;
    if name.trim().is_empty() {
        return Err(Report::new(
            Code::ERRCODE_INVALID_NAME,
            format!("argument \"{argument}\" must not be empty"),
        )
        .detail("An empty name was given.")
        .hint("Pass a name of 1 to 63 bytes."));
    }
    Ok(name)
}

/// A valid node name.
pub(crate) fn node_name(argument: &str, value: Option<String>) -> SqlResult<String> {
    let name = required_name(argument, value)?;
    validate_node_name(&name).map_err(|error| {
        Report::new(Code::ERRCODE_INVALID_NAME, format!("invalid node name: {error}"))
            .detail(format!("The name given is {name:?}."))
            .hint("Use letters, digits and underscores.")
    })?;
    Ok(name)
}

/// A region that `ha.status` can show in full.
pub(crate) fn region(value: Option<String>) -> SqlResult<Option<String>> {
    match value.as_ref().map_or(0, String::len) {
        ..=MAX_REGION_BYTES => Ok(value),
        length => Err(
            Report::new(Code::ERRCODE_INVALID_PARAMETER_VALUE, "region name is too long")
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
        None => Err(Report::new(
            Code::ERRCODE_INVALID_PARAMETER_VALUE,
            format!(
                "node_id must be between {} and {}",
                NodeId::MIN.get(),
                NodeId::MAX.get()
            ),
        )
        .detail(format!("The number given is {value}."))
        .hint("Pass another number, or omit the argument to have an id chosen automatically.")),
    }
}

/// A list of names without nulls, empty names or duplicates.
pub(crate) fn names(argument: &str, value: Option<Vec<Option<String>>>) -> SqlResult<Vec<String>> {
    let mut names: Vec<String> = Vec::new();
    for element in required(argument, value)? {
        let name = element.filter(|name| !name.is_empty()).ok_or_else(|| {
            Report::new(
                Code::ERRCODE_NULL_VALUE_NOT_ALLOWED,
                format!("argument \"{argument}\" must not have null or empty elements"),
            )
            .detail("One of the names in the array is null or empty.")
            .hint("Remove that element.")
        })?;
        if names.contains(&name) {
            return Err(Report::new(
                Code::ERRCODE_INVALID_PARAMETER_VALUE,
                format!("argument \"{argument}\" contains \"{name}\" more than once"),
            )
            .detail("Each name can be given only once.")
            .hint("Remove the duplicate."));
        }
        names.push(name);
    }
    Ok(names)
}

/// A member's priority: 0 is never promoted, the higher is preferred.
pub(crate) fn priority(value: i32) -> SqlResult<u32> {
    u32::try_from(value)
        .ok()
        .filter(|priority| *priority <= 1000)
        .ok_or_else(|| {
            Report::new(
                Code::ERRCODE_INVALID_PARAMETER_VALUE,
                "priority must be between 0 and 1000",
            )
            .detail(format!("The number given is {value}."))
            .hint("A member with priority 0 is never promoted. Among the others, the highest priority is preferred.")
        })
}

/// Parses the Boolean value of a node option.
pub(crate) fn boolean(option: &str, value: Option<String>) -> SqlResult<bool> {
    let text = required("value", value)?;
    match text.trim() {
        "on" | "true" | "yes" | "1" | "t" => Ok(true),
        "off" | "false" | "no" | "0" | "f" => Ok(false),
        _ => Err(Report::new(
            Code::ERRCODE_INVALID_PARAMETER_VALUE,
            format!("invalid value for option \"{option}\": \"{text}\""),
        )
        .detail("The node was not changed.")
        .hint("Use \"on\" or \"off\".")),
    }
}
