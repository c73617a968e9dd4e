//! SQL text: quoting, its tokens, and how major versions differ in it.

pub mod definition;
pub mod keywords;
pub mod lexer;
pub mod search_path;

/// A name in double quotes, whether it needs them or not.
#[must_use]
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// A string constant that does not depend on `standard_conforming_strings`.
#[must_use]
pub fn quote_literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', r"\\").replace('\'', "''"))
}
