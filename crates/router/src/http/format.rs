//! Times, positions and sizes as text.

/// A time in microseconds since 1970, in UTC. `separator` stands between the date and the time of day.
pub(super) fn time(microseconds: i64, separator: char) -> String {
    let (seconds, fraction) = (
        microseconds.div_euclid(1_000_000),
        microseconds.rem_euclid(1_000_000),
    );
    let (year, month, day) = date(seconds.div_euclid(86_400));
    let of_day = seconds.rem_euclid(86_400);
    let (hour, minute, second) = (of_day / 3600, of_day / 60 % 60, of_day % 60);
    format!("{year:04}-{month:02}-{day:02}{separator}{hour:02}:{minute:02}:{second:02}.{fraction:06}+00:00")
}

/// The Gregorian date of a day since 1970. The calculation's years begin in March, so that leap days come last.
fn date(days: i64) -> (i64, i64, i64) {
    const DAYS_IN_400_YEARS: i64 = 146_097;
    let days = days + 719_468;
    let (era, of_era) = (
        days.div_euclid(DAYS_IN_400_YEARS),
        days.rem_euclid(DAYS_IN_400_YEARS),
    );
    let year = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year + year / 4 - year / 100);
    let since_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * since_march + 2) / 5 + 1;
    (
        era * 400 + year + since_march / 10,
        (since_march + 2) % 12 + 1,
        day,
    )
}

pub(super) fn lsn(position: u64) -> String {
    format!("{:X}/{:X}", position >> 32, position & 0xFFFF_FFFF)
}

/// A number with three significant digits at most, and the unit of its magnitude.
fn scaled(mut value: f64, step: f64, units: &[&str]) -> String {
    let mut magnitude = 0;
    while value >= 999.5 && magnitude + 1 < units.len() {
        value /= step;
        magnitude += 1;
    }
    let text = format!("{value:.digits$}", digits = usize::from(value < 99.95));
    format!("{}{}", text.trim_end_matches(".0"), units[magnitude])
}

pub(super) fn bytes(value: f64) -> String {
    scaled(value, 1024.0, &[" B", " kB", " MB", " GB", " TB"])
}

pub(super) fn count(value: f64) -> String {
    scaled(value, 1000.0, &["", " k", " M", " G"])
}

/// A duration in its largest unit.
pub(super) fn duration(seconds: f64) -> String {
    match seconds.max(0.0) {
        seconds if seconds < 1.0 => format!("{:.0} ms", seconds * 1000.0),
        seconds if seconds < 90.0 => format!("{seconds:.0} s"),
        seconds if seconds < 5400.0 => format!("{:.0} min", seconds / 60.0),
        seconds if seconds < 172_800.0 => format!("{:.0} h", seconds / 3600.0),
        seconds => format!("{:.0} days", seconds / 86_400.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_in_iso_8601() {
        assert_eq!(time(0, 'T'), "1970-01-01T00:00:00.000000+00:00");
        assert_eq!(time(951_868_799_000_001, ' '), "2000-02-29 23:59:59.000001+00:00");
        assert_eq!(
            time(1_798_761_600_000_000, 'T'),
            "2027-01-01T00:00:00.000000+00:00"
        );
    }

    #[test]
    fn quantities_have_units() {
        assert_eq!(
            [0.0, 100.0, 1536.0, 16_777_216.0].map(bytes),
            ["0 B", "100 B", "1.5 kB", "16 MB"]
        );
        assert_eq!([0.25, 10.0, 12_345.0].map(count), ["0.2", "10", "12.3 k"]);
        assert_eq!(lsn(0x1_0300_0060), "1/3000060");
    }
}
