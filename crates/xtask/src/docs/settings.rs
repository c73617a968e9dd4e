//! Comparison of the handwritten settings reference with `pg_settings`: the same names, and the same defaults.

use std::collections::BTreeMap;

/// Name, default value, and unit (empty if it has none).
pub(super) type Setting = (String, String, String);

pub(super) const QUERY: &str = "\
    SELECT json_agg(json_build_array(name, coalesce(boot_val, ''), coalesce(unit, '')) ORDER BY name)
    FROM pg_settings WHERE name LIKE 'ha.%'";

/// Returns one line per difference. The page has a table row ``| `ha.name` | default | ...`` for each setting.
pub(super) fn compare(page: &str, actual: &[Setting]) -> Vec<String> {
    let mut problems = Vec::new();
    let mut documented = BTreeMap::new();
    for (name, default) in page.lines().filter_map(setting_row) {
        if documented.insert(name, default).is_some() {
            problems.push(format!("{name} is listed twice"));
        }
    }
    for (name, default, unit) in actual {
        let shown = if default.is_empty() {
            "empty".to_owned()
        } else {
            format!("{default} {unit}")
        };
        let shown = shown.trim_end();
        match documented.remove(name.as_str()) {
            None => problems.push(format!("{name} is missing (default: {shown})")),
            Some(written) if !same_value(written, shown) => {
                problems.push(format!("the default of {name} is {shown}, not {written}"));
            }
            Some(_) => {}
        }
    }
    problems.extend(documented.keys().map(|name| format!("{name} is not a setting")));
    problems
}

fn setting_row(line: &str) -> Option<(&str, &str)> {
    let mut cells = line
        .strip_prefix('|')?
        .split('|')
        .map(|cell| cell.trim().trim_matches('`'));
    Some((
        cells.next().filter(|name| name.starts_with("ha."))?,
        cells.next()?,
    ))
}

fn same_value(written: &str, actual: &str) -> bool {
    match (quantity(written), quantity(actual)) {
        // 0 and -1 mean "off" or "no limit", and are written without a unit.
        (Some((a, _, Dimension::Count)), Some((b, ..))) if a <= 0.0 => a == b,
        (Some((a, a_scale, a_kind)), Some((b, b_scale, b_kind))) => {
            a_kind == b_kind && a * a_scale == b * b_scale
        }
        _ => written == actual,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dimension {
    Count,
    Time,
    Size,
}

/// The number, and the size of its unit in milliseconds, bytes or pieces.
fn quantity(text: &str) -> Option<(f64, f64, Dimension)> {
    let (number, unit) = text.split_once(' ').unwrap_or((text, ""));
    let (scale, dimension): (u32, _) = match unit {
        "" => (1, Dimension::Count),
        "million" => (1_000_000, Dimension::Count),
        "ms" => (1, Dimension::Time),
        "s" => (1000, Dimension::Time),
        "min" => (60_000, Dimension::Time),
        "h" => (3_600_000, Dimension::Time),
        "day" | "days" => (86_400_000, Dimension::Time),
        "B" => (1, Dimension::Size),
        "kB" => (1 << 10, Dimension::Size),
        "8kB" => (8 << 10, Dimension::Size),
        "MB" => (1 << 20, Dimension::Size),
        "GB" => (1 << 30, Dimension::Size),
        _ => return None,
    };
    Some((number.parse().ok()?, f64::from(scale), dimension))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_compared_in_their_units() {
        for (written, actual) in [
            ("1 GB", "1024 MB"),
            ("3 days", "259200 s"),
            ("10 million", "10000000"),
            ("0", "0 MB"),
            ("on", "on"),
        ] {
            assert!(same_value(written, actual), "{written}");
        }
        for (written, actual) in [
            ("1 GB", "1000 MB"),
            ("5", "5 ms"),
            ("1 ms", "1 B"),
            ("0", "1 s"),
            ("on", "off"),
        ] {
            assert!(!same_value(written, actual), "{written}");
        }
    }

    #[test]
    fn missing_unknown_repeated_and_wrong_rows_are_reported() {
        let page = "| `ha.a` | empty | x |\n| `ha.b` | 2 s |\n| `ha.gone` | 1 |\n| `ha.a` | empty |\n| `other` | 1 |";
        let actual = [("ha.a", "", ""), ("ha.b", "1000", "ms"), ("ha.new", "on", "")]
            .map(|(name, default, unit)| (name.to_owned(), default.to_owned(), unit.to_owned()));
        assert_eq!(
            compare(page, &actual),
            [
                "ha.a is listed twice",
                "the default of ha.b is 1000 ms, not 2 s",
                "ha.new is missing (default: on)",
                "ha.gone is not a setting"
            ]
        );
    }
}
