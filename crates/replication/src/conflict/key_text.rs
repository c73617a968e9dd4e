//! The normal form of numbers in the text of a key, so that equal keys have one digest.

/// Rewrites each number outside double quotes: `1.50` becomes `1.5`, `2.0` becomes `2` and `-0` becomes `0`.
///
/// `text` is the output of a `numeric`, a float, a `jsonb`, or a range of numbers, in an ASCII-safe encoding. Digests of
/// the result are stored, so it must never change.
pub fn normalize_numbers(text: &[u8]) -> Vec<u8> {
    let in_number = |byte: &u8| matches!(byte, b'0'..=b'9' | b'-' | b'+' | b'.' | b'e');
    let mut normal = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.first() {
        let length = match first {
            b'"' => quoted_length(rest),
            first if in_number(first) => rest.iter().take_while(|byte| in_number(byte)).count(),
            _ => 1,
        };
        let (token, after) = rest.split_at(length);
        normal.extend_from_slice(if in_number(first) { number(token) } else { token });
        rest = after;
    }
    normal
}

/// The length of the quoted string that `text` starts with.
fn quoted_length(text: &[u8]) -> usize {
    let mut length = 1;
    while let Some(byte) = text.get(length) {
        length += if *byte == b'\\' { 2 } else { 1 };
        if *byte == b'"' {
            break;
        }
    }
    length.min(text.len())
}

fn number(mut token: &[u8]) -> &[u8] {
    // Only floats have an exponent, and they are printed in their shortest form.
    if token.contains(&b'.') && !token.contains(&b'e') {
        while let Some(shorter) = token.strip_suffix(b"0") {
            token = shorter;
        }
        token = token.strip_suffix(b".").unwrap_or(token);
    }
    if token == b"-0" { b"0" } else { token }
}

/// The number, if the text of a whole key is that of one `bigint`: its length, a colon and its usual digits.
pub fn as_integer(key: &[u8]) -> Option<i64> {
    let digits = &key[key.iter().position(|byte| *byte == b':')? + 1..];
    // A further column has another colon.
    match digits {
        [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..] => str::from_utf8(digits).ok()?.parse().ok(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normal(text: &str) -> String {
        String::from_utf8(normalize_numbers(text.as_bytes())).unwrap()
    }

    #[test]
    fn only_the_usual_text_of_one_bigint_is_an_integer() {
        for number in [i64::MIN, -1, 0, 10, i64::MAX] {
            let key = format!("{}:{number}", number.to_string().len());
            assert_eq!(as_integer(key.as_bytes()), Some(number));
        }
        for key in [
            "0:",
            "2:-0",
            "2:07",
            "2:+7",
            "3:1.0",
            "1:11:2",
            "1:10:",
            "19:9223372036854775808",
        ] {
            assert_eq!(as_integer(key.as_bytes()), None, "{key}");
        }
    }

    #[test]
    fn equal_numbers_get_one_form() {
        for (text, expected) in [
            ("1.00", "1"),
            ("-10.50", "-10.5"),
            ("0.000", "0"),
            ("-0", "0"),
            ("[1.0,2.50)", "[1,2.5)"),
            (
                r#"{"a": [1.0, true, 20.0], "1.0": "\"2.0\\"}"#,
                r#"{"a": [1, true, 20], "1.0": "\"2.0\\"}"#,
            ),
        ] {
            assert_eq!(normal(text), expected);
        }
    }

    #[test]
    fn other_text_is_unchanged() {
        for text in [
            "",
            "100",
            "-0.5",
            "1.5e+20",
            "1e-10",
            "NaN",
            "-Infinity",
            "empty",
            "\"1.0",
            "\"\\",
        ] {
            assert_eq!(normal(text), text);
        }
    }

    #[test]
    fn two_decimals_have_one_form_exactly_if_they_are_equal() {
        let forms: Vec<(i32, String)> = (-1200..1200)
            .flat_map(|cents: i32| (2..5).map(move |scale| (cents, scale)))
            .map(|(cents, scale)| (cents, normal(&format!("{:.scale$}", f64::from(cents) / 100.0))))
            .collect();
        for (cents, form) in forms {
            assert_eq!(form, (f64::from(cents) / 100.0).to_string());
        }
    }
}
