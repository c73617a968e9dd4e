//! Small helpers for the text of messages.

use std::fmt::Display;

/// A number with its noun: "1 change", "2 changes".
pub fn count(number: impl Display, one: &str, many: &str) -> String {
    let number = number.to_string();
    let noun = if number == "1" { one } else { many };
    format!("{number} {noun}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        let counted = [0, 1, 2, 11].map(|number| count(number, "entry", "entries"));
        assert_eq!(counted, ["0 entries", "1 entry", "2 entries", "11 entries"]);
    }
}
