//! Conversion of the arguments of SQL functions. An argument that is not valid raises an error.

use std::time::Duration;

use pg_ha_model::conninfo::pasted;
use pgrx::datum::Interval;

use crate::node::passwords;
use crate::node::peer::connection::PeerError;
use crate::pg::error::{Report, or_raise};
use crate::pg::text::TextArray;
use crate::topology::options;

/// The value of an argument that cannot be null.
pub(super) fn required<T>(argument: &str, value: Option<T>) -> T {
    value.unwrap_or_else(|| Report::null_argument(argument).raise())
}

/// A text that cannot be null.
pub(super) fn text(argument: &str, value: Option<impl Into<String>>) -> String {
    required(argument, value).into()
}

/// A connection string, in a form that libpq reads. It may be made from a stored one, whose password is masked.
pub(super) fn connection_string(argument: &str, value: Option<impl Into<String>>) -> String {
    let given = text(argument, value);
    let cleaned = or_raise(pasted::clean(&given).map_err(|error| Report::from(PeerError::from(error))));
    or_raise(passwords::complete(cleaned.into_owned()))
}

/// A text that can be null.
pub(super) fn optional(value: Option<impl Into<String>>) -> Option<String> {
    value.map(Into::into)
}

/// A name that is not empty.
pub(super) fn nonempty(argument: &str, value: Option<impl Into<String>>) -> String {
    let name = text(argument, value);
    if name.trim().is_empty() {
        report!(ERRCODE_INVALID_NAME, "argument \"{argument}\" must not be empty")
            .detail("An empty name was given.")
            .hint("Pass a name of 1 to 63 bytes.")
            .raise();
    }
    name
}

/// A valid name for a new node or group.
pub(super) fn new_node_name(argument: &str, value: Option<impl Into<String>>) -> String {
    let name = nonempty(argument, value);
    or_raise(options::node_name(&name));
    name
}

/// A valid region, or none.
pub(super) fn region_name(value: Option<impl Into<String>>) -> Option<String> {
    or_raise(options::region(optional(value)))
}

/// A list of names without nulls, empty names or duplicates.
pub(super) fn names(argument: &str, value: Option<TextArray>) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for element in required(argument, value).0 {
        let Some(name) = element.filter(|name| !name.is_empty()) else {
            report!(
                ERRCODE_NULL_VALUE_NOT_ALLOWED,
                "argument \"{argument}\" must not have null or empty elements"
            )
            .detail("One of the names in the array is null or empty.")
            .hint("Remove that element.")
            .raise()
        };
        if names.contains(&name) {
            report!(
                ERRCODE_INVALID_PARAMETER_VALUE,
                "argument \"{argument}\" contains \"{name}\" more than once"
            )
            .detail("Each name can be given only once.")
            .hint("Remove the duplicate.")
            .raise();
        }
        names.push(name);
    }
    names
}

/// An interval's length. A negative interval counts as zero.
pub(super) fn duration(interval: Interval) -> Duration {
    let micros = i128::from(interval.months()) * 30 * 86_400_000_000
        + i128::from(interval.days()) * 86_400_000_000
        + i128::from(interval.micros());
    Duration::from_micros(u64::try_from(micros.max(0)).unwrap_or(u64::MAX))
}

/// The most that an interval can span in the calendar: a year has 366 days, and a month 31.
pub(super) fn longest_duration(interval: Interval) -> Duration {
    let months = u64::try_from(interval.months()).unwrap_or(0);
    let further_days = months / 12 * 6 + months % 12;
    duration(interval).saturating_add(Duration::from_secs(further_days * 86_400))
}

/// The length in microseconds; `None` if infinite. As in PostgreSQL, a month is 30 days and a year 365.25.
pub(super) fn interval_length(interval: &Interval) -> Option<i64> {
    const DAY: i64 = 86_400_000_000;
    if interval.months() == i32::MAX || interval.months() == i32::MIN {
        return None;
    }
    let months = i64::from(interval.months());
    let days = i64::from(interval.days()).checked_add(months % 12 * 30)?;
    let years = (months / 12).checked_mul(DAY * 1461 / 4)?;
    days.checked_mul(DAY)?
        .checked_add(years)?
        .checked_add(interval.micros())
}
