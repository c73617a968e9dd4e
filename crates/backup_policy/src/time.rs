//! Times as microseconds since 1970, and their ISO 8601 form.

use jiff::civil::DateTime;
use pg_ha_model::calendar;

/// A second, in microseconds.
pub const SECOND: i64 = 1_000_000;
/// A day, in microseconds.
pub const DAY: i64 = 86_400 * SECOND;

/// A time as PostgreSQL reads it, for example `2026-03-01 14:05:09.250000+00`.
#[must_use]
pub fn format(time: i64) -> String {
    format!("{}+00", calendar::format(time, ' '))
}

/// A time as it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    /// With an offset from UTC.
    Absolute(i64),
    /// Without one: the value is what the text would mean in UTC.
    Local(i64),
}

fn number(digits: &str, length: usize, below: i64) -> Option<i64> {
    let valid = digits.len() == length && digits.bytes().all(|digit| digit.is_ascii_digit());
    digits.parse().ok().filter(|value| valid && *value < below)
}

/// Reads `YYYY-MM-DD HH:MM[:SS[.fraction]]`, optionally followed by `Z`, `UTC` or an offset.
#[must_use]
pub fn parse(text: &str) -> Option<Written> {
    let (date, rest) = text.trim().split_once([' ', 'T'])?;
    let end = rest.find(|c: char| !c.is_ascii_digit() && c != ':' && c != '.');
    let (clock, zone) = rest.split_at(end.unwrap_or(rest.len()));
    let (clock, fraction) = clock.split_once('.').unwrap_or((clock, "0"));
    // jiff reads more: a date alone, digits without separators, and a leap second.
    let civil = format!("{date}T{clock}");
    let shape = civil.replace(|c: char| c.is_ascii_digit(), "0");
    if !["0000-00-00T00:00", "0000-00-00T00:00:00"].contains(&shape.as_str()) || clock.ends_with(":60") {
        return None;
    }
    let time =
        calendar::micros(civil.parse::<DateTime>().ok()?) + number(&format!("{fraction:0<6.6}"), 6, SECOND)?;
    Some(match zone.trim() {
        "" => Written::Local(time),
        "Z" | "UTC" | "GMT" => Written::Absolute(time),
        offset => Written::Absolute(time - parse_offset(offset)?),
    })
}

fn parse_offset(text: &str) -> Option<i64> {
    let (sign, digits) = match text.split_at_checked(1)? {
        ("+", digits) => (1, digits),
        ("-", digits) => (-1, digits),
        _ => return None,
    };
    let (hours, minutes) = digits.split_at_checked(2)?;
    let minutes = match minutes {
        "" => 0,
        minutes => number(minutes.strip_prefix(':').unwrap_or(minutes), 2, 60)?,
    };
    Some(sign * (number(hours, 2, 16)? * 60 + minutes) * 60 * SECOND)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    pub(crate) fn utc(text: &str) -> i64 {
        match parse(text).unwrap() {
            Written::Absolute(time) | Written::Local(time) => time,
        }
    }

    #[test]
    fn reads_the_usual_forms() {
        let noon = 1_709_208_000 * SECOND;
        for text in [
            "2024-02-29 12:00:00+00",
            "2024-02-29T12:00Z",
            "2024-02-29 17:30:00+05:30",
            "2024-02-29 04:00:00.000 -0800",
            "2024-02-29 12:00:00 UTC",
            " 2024-02-29 12:00 GMT\n",
            "2024-02-29 12:00:00.0000009999Z",
            "2024-03-01 03:59+1559",
        ] {
            assert_eq!(parse(text), Some(Written::Absolute(noon)), "{text}");
        }
        assert_eq!(
            parse("2024-02-29 12:00:00.25"),
            Some(Written::Local(noon + 250_000))
        );
        for wrong in [
            "",
            "2023-02-29 12:00",
            "2024-02-29",
            "2024-02-29 24:00",
            "2024-02-29 12:00 CET",
            "2024-02-29 23:59:60",
            "2024-02-29 12",
            "2024-02-29 1200",
            "20240229T12:00",
            "2024-2-29 12:00",
            "2024-02-29 12:00+16",
            "2024-02-29 12:00+01[Europe/Paris]",
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn round_trip(time in 0..2_000_000 * DAY) {
            prop_assert_eq!(parse(&format(time)), Some(Written::Absolute(time)));
        }

        #[test]
        fn any_text_is_safe(text in "(2024-02-29 )?[-+0-9:. TZé]{0,30}") {
            let _ = parse(&text);
        }
    }
}
