//! Values: which spellings mean the same, and the spelling that a document has.

use pg_ha_model::units::amount;

const SECOND: i64 = 1_000_000;
const DURATIONS: [(&str, i64); 6] = [
    ("day", 86_400 * SECOND),
    ("hour", 3600 * SECOND),
    ("minute", 60 * SECOND),
    ("second", SECOND),
    ("millisecond", 1000),
    ("microsecond", 1),
];

/// A length of time in microseconds, as an SQL interval.
pub fn interval(micros: i64) -> String {
    let mut units = DURATIONS.into_iter();
    let (unit, size) = units.find(|(_, size)| micros % size == 0).unwrap_or(DURATIONS[5]);
    pg_ha_model::text::count(micros / size, unit, &format!("{unit}s"))
}

/// The inverse of [`interval`].
pub fn micros(text: &str) -> Option<i64> {
    let (count, unit) = text.split_once(' ')?;
    let (_, size) = DURATIONS.into_iter().find(|(name, _)| unit.starts_with(name))?;
    count.parse::<i64>().ok()?.checked_mul(size)
}

pub fn boolean(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "true" | "t" | "yes" | "y" | "1" => Some(true),
        "off" | "false" | "f" | "no" | "n" | "0" => Some(false),
        _ => None,
    }
}

/// Whether two valid values of a parameter mean the same. `kind` and `unit` are its columns in `pg_settings`.
pub fn are_same(kind: &str, unit: &str, one: &str, other: &str) -> bool {
    let is_same_boolean = boolean(one).is_some() && boolean(one) == boolean(other);
    match kind {
        _ if one == other => true,
        "bool" => is_same_boolean,
        "enum" => is_same_boolean || one.eq_ignore_ascii_case(other),
        "integer" | "real" => {
            // It is a name such as "kB", or a multiple such as "8kB".
            let unit = amount(unit, 1.0).or_else(|| amount(&format!("1{unit}"), 1.0));
            let [one, other] = [one, other].map(|text| amount(text, unit?));
            one.is_some() && one == other
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_value_are_the_same() {
        for (kind, unit, one, other, is_same) in [
            ("integer", "kB", "4096", "4MB", true),
            ("integer", "8kB", "128", " 1 MB", true),
            ("integer", "ms", "60000", "1min", true),
            ("integer", "kB", "4096", "4kB", false),
            ("integer", "", "0600", "600", false),
            ("real", "", "4.0", "4", true),
            ("bool", "", "True", "on", true),
            ("enum", "", "local", "on", false),
            ("string", "", "a", "A", false),
        ] {
            assert_eq!(are_same(kind, unit, one, other), is_same, "{one} and {other}");
        }
    }

    #[test]
    fn an_interval_has_its_largest_whole_unit() {
        for text in ["1 day", "14 days", "36 hours", "90 seconds", "1 millisecond"] {
            assert_eq!(micros(text).map(interval).as_deref(), Some(text));
        }
    }
}
