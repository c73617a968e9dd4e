//! Calendar dates in UTC, for days and microseconds since 1970.

use jiff::SignedDuration;
use jiff::civil::{self, DateTime, Time};

const EPOCH: DateTime = civil::date(1970, 1, 1).at(0, 0, 0, 0);
const MICROS_PER_DAY: i64 = 86_400_000_000;
const DAYS_IN_400_YEARS: i64 = 146_097;

/// Year, month and day of a day since 1970.
pub fn date(days: i64) -> (i64, i64, i64) {
    // `DateTime` ends with the year 9999, long before PostgreSQL's timestamps. The calendar repeats every 400 years.
    let date = EPOCH + SignedDuration::from_hours(days % DAYS_IN_400_YEARS * 24);
    let year = i64::from(date.year()) + days / DAYS_IN_400_YEARS * 400;
    (year, date.month().into(), date.day().into())
}

/// The microseconds from 1970 to a date and time in UTC.
pub fn micros(time: DateTime) -> i64 {
    time.duration_since(EPOCH).as_micros() as i64
}

/// The inverse of [`micros`]. None after the year 9999.
pub fn date_time(micros: i64) -> Option<DateTime> {
    EPOCH.checked_add(SignedDuration::from_micros(micros)).ok()
}

/// A time in ISO 8601, without a zone. `separator` stands between the date and the time of day.
pub fn format(micros: i64, separator: char) -> String {
    let (year, month, day) = date(micros.div_euclid(MICROS_PER_DAY));
    let of_day = Time::MIN + SignedDuration::from_micros(micros.rem_euclid(MICROS_PER_DAY));
    format!("{year:04}-{month:02}-{day:02}{separator}{of_day:.6}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_time_has_a_date() {
        for (micros, text) in [
            (-1, "1969-12-31 23:59:59.999999"),
            (253_402_300_800_000_000, "10000-01-01 00:00:00.000000"),
            (i64::MAX, "294247-01-10 04:00:54.775807"),
            (i64::MIN, "-290308-12-21 19:59:05.224192"),
        ] {
            assert_eq!(format(micros, ' '), text);
        }
    }
}
