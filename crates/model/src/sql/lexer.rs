//! The lexer: splits SQL text into tokens where PostgreSQL does, as far as quotes and comments decide it.
//!
//! It reads bytes, in any encoding that a server can have. A token or comment that is not closed takes the rest.

/// What a token is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    /// A keyword, an unquoted name or digits.
    Word,
    /// `"name"`.
    QuotedName,
    /// `'it''s'`.
    String,
    /// A string in which a backslash escapes the next character, such as `E'it\'s'`.
    EscapeString,
    /// `$tag$it's$tag$`.
    DollarString,
    /// Any other byte.
    Sign,
}

/// A token as it is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token<'t> {
    /// What it is.
    pub kind: TokenKind,
    /// With its quotes. Never empty.
    pub text: &'t [u8],
}

impl Token<'_> {
    /// Whether this is that keyword or sign.
    #[must_use]
    pub fn is(&self, word: &str) -> bool {
        self.text.eq_ignore_ascii_case(word.as_bytes())
    }

    /// The name that a word or a quoted name stands for.
    #[must_use]
    pub fn name(&self) -> Option<Vec<u8>> {
        match self.kind {
            TokenKind::Word => Some(self.text.to_ascii_lowercase()),
            TokenKind::QuotedName => Some(content(self.text, false)),
            _ => None,
        }
    }

    /// The content of a string. An escape such as `\n` only loses its backslash.
    #[must_use]
    pub fn string(&self) -> Option<Vec<u8>> {
        match (self.kind, self.text) {
            (TokenKind::String, text) => Some(content(text, false)),
            (TokenKind::EscapeString, [b'E' | b'e', text @ ..] | text) => Some(content(text, true)),
            (TokenKind::DollarString, text) => {
                let tag = dollar_tag(text)?;
                let body = &text[tag.len()..];
                Some(body.strip_suffix(tag).unwrap_or(body).to_vec())
            }
            _ => None,
        }
    }
}

/// Splits off the first token. `is_conforming` is `standard_conforming_strings`.
#[must_use]
pub fn split_token(text: &[u8], is_conforming: bool) -> Option<(Token<'_>, &[u8])> {
    let text = skip_space(text);
    let (kind, length) = match text {
        [] => return None,
        [b'"', ..] => (TokenKind::QuotedName, unquote(text, false, drop)),
        [b'\'', ..] if is_conforming => (TokenKind::String, unquote(text, false, drop)),
        [b'\'', ..] => (TokenKind::EscapeString, unquote(text, true, drop)),
        [b'E' | b'e', b'\'', ..] => (TokenKind::EscapeString, 1 + unquote(&text[1..], true, drop)),
        [first, ..] if is_letter(*first) => (TokenKind::Word, split_word(text).0.len()),
        _ => match dollar_tag(text) {
            Some(tag) => {
                let body = text[tag.len()..].windows(tag.len()).position(|part| part == tag);
                let length = body.map_or(text.len(), |body| body + 2 * tag.len());
                (TokenKind::DollarString, length)
            }
            None => (TokenKind::Sign, 1),
        },
    };
    let (text, rest) = text.split_at(length);
    Some((Token { kind, text }, rest))
}

/// All tokens of a text.
pub fn tokens(mut text: &[u8], is_conforming: bool) -> impl Iterator<Item = Token<'_>> {
    std::iter::from_fn(move || {
        let token;
        (token, text) = split_token(text, is_conforming)?;
        Some(token)
    })
}

/// Splits off the next unquoted word, which is empty if something else follows.
#[inline]
#[must_use]
pub fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    let text = skip_space(text);
    let letters = text.iter().take_while(|byte| is_letter(**byte) || **byte == b'$');
    text.split_at(letters.count())
}

/// Skips white space and comments.
#[inline]
#[must_use]
pub fn skip_space(mut text: &[u8]) -> &[u8] {
    let mut depth = 0_usize;
    loop {
        text = match text {
            [b'/', b'*', rest @ ..] => {
                depth += 1;
                rest
            }
            [b'*', b'/', rest @ ..] if depth > 0 => {
                depth -= 1;
                rest
            }
            [byte, rest @ ..] if depth > 0 || byte.is_ascii_whitespace() => rest,
            [b'-', b'-', rest @ ..] => &rest[line_length(rest)..],
            _ => return text,
        };
    }
}

/// The length of the first line, without its end.
#[must_use]
pub fn line_length(text: &[u8]) -> usize {
    let end = text.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
    end.unwrap_or(text.len())
}

fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | 0x80..)
}

/// The `$tag$` that the text begins with.
fn dollar_tag(text: &[u8]) -> Option<&[u8]> {
    let name = text.strip_prefix(b"$")?;
    let length = name.iter().take_while(|byte| is_letter(**byte)).count();
    let is_tag = name.get(length) == Some(&b'$') && !name.first()?.is_ascii_digit();
    is_tag.then(|| &text[..length + 2])
}

/// Reads from the quote that the text begins with to the closing one, and passes on each byte of the content. Returns
/// the length with both quotes.
fn unquote(text: &[u8], has_escapes: bool, mut each: impl FnMut(u8)) -> usize {
    let Some((&quote, mut rest)) = text.split_first() else {
        return 0;
    };
    loop {
        let byte;
        (byte, rest) = match rest {
            [b'\\', escaped, more @ ..] if has_escapes => (*escaped, more),
            [first, second, more @ ..] if [*first, *second] == [quote; 2] => (quote, more),
            [first, more @ ..] if *first != quote => (*first, more),
            _ => return text.len() - rest.len().saturating_sub(1),
        };
        each(byte);
    }
}

fn content(text: &[u8], has_escapes: bool) -> Vec<u8> {
    let mut content = Vec::new();
    unquote(text, has_escapes, |byte| content.push(byte));
    content
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::sql::{quote_identifier, quote_literal};

    fn split(text: &str, is_conforming: bool) -> String {
        let tokens = tokens(text.as_bytes(), is_conforming).map(|token| String::from_utf8_lossy(token.text));
        tokens.collect::<Vec<_>>().join("|")
    }

    #[test]
    fn tokens_end_where_the_server_ends_them() {
        for (text, wanted) in [
            ("a /* b /* c */ it's */ d -- e\rf", "a|d|f"),
            (r"'a''b\' e'c\'d' type'e\'", r"'a''b\'|e'c\'d'|type|'e\'"),
            ("\"a\"\"b\".é;", "\"a\"\"b\"|.|é|;"),
            ("$x$a$$b$x$ a$b$ $1$ $$$$", "$x$a$$b$x$|a$b$|$|1$|$$$$"),
            ("a 'b; c", "a|'b; c"),
            ("a $x$b; c", "a|$x$b; c"),
            ("a /* b", "a"),
        ] {
            assert_eq!(split(text, true), wanted, "{text}");
        }
        assert_eq!(split(r"'a\'b' c", false), r"'a\'b'|c");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn quoted_text_is_one_token_with_that_content(text in r#"[a'"\\$/*é -]{0,12}"#, is_conforming: bool) {
            let sql = format!("{} {} $t${text}$t$;", quote_identifier(&text), quote_literal(&text));
            let found: Vec<_> = tokens(sql.as_bytes(), is_conforming)
                .map(|token| token.name().or(token.string()))
                .collect();
            let content = Some(text.into_bytes());
            prop_assert_eq!(found, [content.clone(), content.clone(), content, None]);
        }

        #[test]
        fn any_text_is_split_between_characters(text in r#"[ae1'"\\$/*é\n-]{0,24}"#, is_conforming: bool) {
            for token in tokens(text.as_bytes(), is_conforming) {
                prop_assert!(str::from_utf8(token.text).is_ok_and(|text| !text.is_empty()));
                let content = token.name().or(token.string());
                prop_assert_eq!(content.is_none(), token.kind == TokenKind::Sign);
            }
        }
    }
}
