//! Sizes and durations in PostgreSQL's units.

/// Units with their sizes, the largest first. A bare number counts the last.
pub type Units = &'static [(&'static str, u64)];

/// In bytes.
pub const SIZES: Units = &[
    ("TB", 1 << 40),
    ("GB", 1 << 30),
    ("MB", 1 << 20),
    ("kB", 1 << 10),
    ("B", 1),
];
/// In milliseconds.
const TIMES: Units = &[
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("min", 60_000),
    ("s", 1000),
    ("ms", 1),
];
/// The units of time from hours down, in milliseconds.
pub const UP_TO_HOURS: Units = TIMES.split_at(1).1;
/// The units of time from minutes down, in milliseconds.
pub const UP_TO_MINUTES: Units = TIMES.split_at(2).1;

fn size_of(unit: &str, units: Units) -> Option<u64> {
    units
        .iter()
        .find(|(name, _)| *name == unit)
        .map(|(_, size)| *size)
}

/// A value in the largest unit that divides it, such as `90s`.
pub fn show(value: u64, units: Units) -> String {
    units
        .iter()
        .find(|(_, size)| value != 0 && value.is_multiple_of(*size))
        .or(units.last())
        .map_or_else(
            || value.to_string(),
            |(unit, size)| format!("{}{unit}", value / size),
        )
}

/// Reads a whole number with an optional unit.
pub fn read(text: &str, units: Units) -> Option<u64> {
    let text = text.trim();
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let size = match text.get(digits.len()..)?.trim() {
        "" => 1,
        unit => size_of(unit, units)?,
    };
    digits.parse::<u64>().ok()?.checked_mul(size)
}

/// Reads a size that may have a fraction, and a unit in any case. A negative one is 0.
pub fn read_loose_size(text: &str) -> Option<u64> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let size = match unit {
        "" => 1,
        unit => SIZES.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?.1,
    };
    Some((number.trim().parse::<f64>().ok()? * size as f64) as u64)
}

/// A parameter's value in bytes or microseconds. A bare number counts `default_unit`. None for an octal or hexadecimal one.
pub fn amount(text: &str, default_unit: f64) -> Option<f64> {
    let text = text.trim();
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit = match &text[digits.len()..] {
        "" => default_unit,
        "us" => 1.0,
        given => size_of(given, SIZES).or_else(|| Some(size_of(given, TIMES)? * 1000))? as f64,
    };
    let number = digits.trim().trim_start_matches(['+', '-']);
    let is_octal = number.starts_with('0') && number.len() > 1 && !number.starts_with("0.");
    Some(digits.trim().parse::<f64>().ok().filter(|_| !is_octal)? * unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_values_are_read_and_shown() {
        for (text, units, shown) in [
            (" 120 s ", UP_TO_MINUTES, "2min"),
            ("120min", UP_TO_MINUTES, "120min"),
            ("1440min", UP_TO_HOURS, "24h"),
            ("+1500", UP_TO_HOURS, "1500ms"),
            ("1024kB", SIZES, "1MB"),
            ("0GB", SIZES, "0B"),
        ] {
            assert_eq!(show(read(text, units).unwrap(), units), shown);
        }
        for wrong in ["", "s", "-1", "1.5s", "1S", "1d", "1MB", "9999999999999999h"] {
            assert_eq!(read(wrong, UP_TO_HOURS), None, "{wrong}");
        }
    }

    #[test]
    fn a_loose_size_has_a_fraction_and_any_case() {
        let sizes = ["1.5 kb", "16MB", "7", "-1", "1KiB", "MB"].map(read_loose_size);
        assert_eq!(sizes, [Some(1536), Some(16 << 20), Some(7), Some(0), None, None]);
    }

    #[test]
    fn a_parameter_is_in_bytes_or_microseconds() {
        let amounts = ["2", "1.5kB", "3us", "1d", "010"].map(|text| amount(text, 8.0));
        assert_eq!(
            amounts,
            [Some(16.0), Some(1536.0), Some(3.0), Some(8.64e10), None]
        );
    }
}
