//! Bytes of unknown encoding as a `String`, and back without loss.
//!
//! Configuration files, paths and SQL_ASCII databases have no declared encoding. Valid UTF-8 stays what it is. Every
//! other byte becomes an *escape*: one of the last 128 code points, which are for private use.

use std::borrow::Cow;

const FIRST_ESCAPE: u32 = 0x10_FF00;

/// The character that stands for a byte. ASCII stands for itself.
#[must_use]
pub fn escape(byte: u8) -> char {
    if byte.is_ascii() {
        char::from(byte)
    } else {
        char::from_u32(FIRST_ESCAPE + u32::from(byte)).unwrap_or(char::REPLACEMENT_CHARACTER)
    }
}

/// The byte that an escape stands for.
#[must_use]
pub fn unescape(character: char) -> Option<u8> {
    let byte = u8::try_from(u32::from(character).checked_sub(FIRST_ESCAPE)?).ok()?;
    (!byte.is_ascii()).then_some(byte)
}

/// Any bytes as text.
#[must_use]
pub fn decode(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match unescape(character) {
                None => text.push(character),
                // It would come back as one byte.
                Some(_) => text.extend(character.encode_utf8(&mut [0; 4]).bytes().map(escape)),
            }
        }
        text.extend(chunk.invalid().iter().copied().map(escape));
    }
    text
}

/// The bytes that [`decode`] made the text of.
#[must_use]
pub fn encode(text: &str) -> Cow<'_, [u8]> {
    if text.chars().all(|character| unescape(character).is_none()) {
        return Cow::Borrowed(text.as_bytes());
    }
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match unescape(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Cow::Owned(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::auto_conf;

    #[test]
    fn utf8_stays_readable() {
        assert_eq!(decode("größe 表".as_bytes()), "größe 表");
    }

    #[test]
    fn a_character_that_looks_like_an_escape_survives() {
        let bytes = "a\u{10FFFC}".as_bytes();
        assert_eq!(encode(&decode(bytes)), bytes);
    }

    #[test]
    fn a_latin1_configuration_file_keeps_its_bytes() {
        let changed = auto_conf::change(&decode(b"cluster_name = 'M\xFCnchen'\n"), &[("port", Some("1"))]);
        assert_eq!(&*encode(&changed), b"cluster_name = 'M\xFCnchen'\nport = '1'\n");
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn all_bytes_come_back(before in any::<Vec<u8>>(), text in any::<String>(), after in any::<Vec<u8>>()) {
            let bytes = [before, text.into_bytes(), after].concat();
            prop_assert_eq!(encode(&decode(&bytes)).into_owned(), bytes);
        }
    }
}
