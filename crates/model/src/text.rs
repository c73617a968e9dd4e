//! Small helpers for the text of messages.

use std::fmt::Display;

/// A number with its noun: "1 change", "2 changes".
pub fn count(number: impl Display, one: &str, many: &str) -> String {
    let number = number.to_string();
    let noun = if number == "1" { one } else { many };
    format!("{number} {noun}")
}

/// A size in PostgreSQL's units.
pub fn bytes(count: i64) -> String {
    let mut value = count;
    for unit in ["B", "kB", "MB", "GB"] {
        if value.unsigned_abs() < 10 * 1024 {
            return format!("{value} {unit}");
        }
        value /= 1024;
    }
    format!("{value} TB")
}

/// A duration in one unit.
pub fn duration(seconds: f64) -> String {
    match seconds {
        ..1.0 => format!("{:.0} ms", seconds.max(0.0) * 1000.0),
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        ..172_800.0 => format!("{:.0} h", seconds / 3600.0),
        _ => format!("{:.0} days", seconds / 86_400.0),
    }
}

/// A word as a POSIX shell reads it back.
pub fn shell_word(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-./:@%+,".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_words_are_quoted_where_needed() {
        assert_eq!(shell_word("/a/b.conf"), "/a/b.conf");
        assert_eq!(shell_word("it's $x"), r"'it'\''s $x'");
        assert_eq!(shell_word(""), "''");
    }

    #[test]
    fn only_one_is_singular() {
        let counted = [0, 1, 2, 11].map(|number| count(number, "entry", "entries"));
        assert_eq!(counted, ["0 entries", "1 entry", "2 entries", "11 entries"]);
    }
}
