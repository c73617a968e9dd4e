//! Conversion between the database's encoding and Rust's strings.
//!
//! A `String` is always UTF-8. Text is converted where it crosses to or from PostgreSQL: in [`super::text`] (datums),
//! [`super::spi`], [`super::libpq`], [`super::walreceiver`] and [`super::message_encoding`] (errors and log lines).
//! Other code that takes or passes a C string uses [`decode`] and [`c_string`].
//!
//! Decoding never fails and loses nothing: bytes that have no Unicode equivalent become the escapes of
//! [`raw_text`]. The server's conversion functions are called without the catalogs, so that all this works outside
//! transactions too. A process without a database counts as SQL_ASCII.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, NulError, OsString, c_char, c_int};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use pg_ha_model::raw_text;
use pgrx::pg_sys::{self, Datum, pg_enc};

const UTF8: c_int = pg_enc::PG_UTF8 as c_int;
const SQL_ASCII: c_int = pg_enc::PG_SQL_ASCII as c_int;
/// PG_ENCODING_BE_LAST of pg_wchar.h.
const LAST_SERVER_ENCODING: c_int = pg_enc::PG_KOI8U as c_int;

unsafe extern "C-unwind" {
    // Raises nothing, and is called for every text.
    safe fn GetDatabaseEncoding() -> c_int;
}

/// Whether the database's text is what Rust's is.
pub(crate) fn is_utf8() -> bool {
    GetDatabaseEncoding() == UTF8
}

/// Text of the database as a string.
pub(crate) fn decode(bytes: &[u8]) -> String {
    match GetDatabaseEncoding() {
        encoding if encoding == UTF8 || bytes.is_ascii() => String::from_utf8_lossy(bytes).into_owned(),
        SQL_ASCII => raw_text::decode(bytes),
        encoding => Converter::of(encoding).decode(bytes),
    }
}

/// Text that is UTF-8 or else in the database's encoding: a name in a configuration file, or what libpq says of a
/// failed connection.
pub(crate) fn decode_either(bytes: &[u8]) -> String {
    str::from_utf8(bytes).map_or_else(|_| decode(bytes), str::to_owned)
}

/// A string as valid text of the database. A character that the encoding lacks becomes a question mark; that happens
/// only to text that did not come from such a database.
pub(crate) fn encode(text: &str) -> Cow<'_, [u8]> {
    match GetDatabaseEncoding() {
        encoding if encoding == UTF8 || text.is_ascii() => Cow::Borrowed(text.as_bytes()),
        SQL_ASCII => raw_text::encode(text),
        encoding => Cow::Owned(Converter::of(encoding).encode(text)),
    }
}

/// [`encode`], for a function of PostgreSQL's.
pub(crate) fn c_string(text: &str) -> Result<CString, NulError> {
    CString::new(encode(text))
}

/// Whether a name from a configuration file is this one, written in UTF-8 or in any server encoding. For the controller,
/// which has no database to take the encoding from.
pub(crate) fn is_spelling_of(configured: &str, name: &str) -> bool {
    let bytes = raw_text::encode(configured);
    configured == name
        || str::from_utf8(&bytes).is_err()
            && (0..=LAST_SERVER_ENCODING).any(|encoding| Converter::of(encoding).decode(&bytes) == name)
}

/// Reads a file that has no declared encoding, such as a configuration or timeline history file. Write it back through
/// [`raw_text::encode`].
pub(crate) fn read_file(path: impl AsRef<Path>) -> std::io::Result<String> {
    std::fs::read(path).map(|bytes| raw_text::decode(&bytes))
}

/// A path or a command from a setting, with the bytes that it had there.
pub(crate) fn os_string(text: &str) -> OsString {
    OsString::from_vec(raw_text::encode(text).into_owned())
}

/// The server's functions from one encoding to UTF-8 and back. MULE_INTERNAL has none.
#[derive(Clone, Copy)]
struct Converter {
    encoding: c_int,
    to_utf8: pg_sys::PGFunction,
    from_utf8: pg_sys::PGFunction,
}

impl Converter {
    fn of(encoding: c_int) -> Converter {
        thread_local! {
            static LOADED: RefCell<BTreeMap<c_int, Converter>> = const { RefCell::new(BTreeMap::new()) };
        }
        // Not borrowed while loading, which may log, which converts.
        LOADED
            .with_borrow(|loaded| loaded.get(&encoding).copied())
            .unwrap_or_else(|| {
                let converter = Converter::load(encoding);
                LOADED.with_borrow_mut(|loaded| loaded.insert(encoding, converter));
                converter
            })
    }

    fn load(encoding: c_int) -> Converter {
        unsafe extern "C" {
            /// miscadmin.h: a zero-terminated path.
            static pkglib_path: [c_char; pg_sys::MAXPGPATH as usize];
        }
        // The names of pg_proc.dat: library utf8_and_X has the functions Y_to_utf8 and utf8_to_Y.
        let names = match encoding as pg_enc::Type {
            pg_enc::PG_LATIN1 => Some(("iso8859_1", "iso8859_1")),
            pg_enc::PG_LATIN2..=pg_enc::PG_LATIN10 | pg_enc::PG_ISO_8859_5..=pg_enc::PG_ISO_8859_8 => {
                Some(("iso8859", "iso8859"))
            }
            pg_enc::PG_WIN1256..=pg_enc::PG_WIN874
            | pg_enc::PG_WIN1251..=pg_enc::PG_WIN1252
            | pg_enc::PG_WIN1250..=pg_enc::PG_WIN1257 => Some(("win", "win")),
            pg_enc::PG_KOI8R => Some(("cyrillic", "koi8r")),
            pg_enc::PG_KOI8U => Some(("cyrillic", "koi8u")),
            pg_enc::PG_EUC_JP => Some(("euc_jp", "euc_jp")),
            pg_enc::PG_EUC_CN => Some(("euc_cn", "euc_cn")),
            pg_enc::PG_EUC_KR => Some(("euc_kr", "euc_kr")),
            pg_enc::PG_EUC_TW => Some(("euc_tw", "euc_tw")),
            pg_enc::PG_EUC_JIS_2004 => Some(("euc2004", "euc_jis_2004")),
            _ => None,
        };
        let function = |pattern: &str| {
            let (library, name) = names?;
            // SAFETY: set by the postmaster and never changed.
            let directory = unsafe { CStr::from_ptr(pkglib_path.as_ptr()) }.to_bytes();
            let path = CString::new([directory, b"/utf8_and_", library.as_bytes()].concat()).ok()?;
            let name = CString::new(pattern.replace('Y', name)).ok()?;
            // SAFETY: zero-terminated names; what the library exports under this one is a version 1 function.
            unsafe {
                let address =
                    pg_sys::load_external_function(path.as_ptr(), name.as_ptr(), true, std::ptr::null_mut());
                std::mem::transmute::<*mut std::ffi::c_void, pg_sys::PGFunction>(address)
            }
        };
        Converter {
            encoding,
            to_utf8: function("Y_to_utf8"),
            from_utf8: function("utf8_to_Y"),
        }
    }

    /// In every server encoding, all bytes of a character that is not ASCII have their high bit set.
    fn decode(self, bytes: &[u8]) -> String {
        let mut text = String::with_capacity(bytes.len());
        for mut run in bytes.chunk_by(|one, next| one.is_ascii() == next.is_ascii()) {
            if run.is_ascii() {
                text.extend(run.iter().copied().map(char::from));
            } else if let Some(converted) = self.reversibly(run) {
                text.push_str(&converted);
            } else {
                while !run.is_empty() {
                    // SAFETY: for a server encoding this reads the first byte alone.
                    let length = unsafe { pg_sys::pg_encoding_mblen(self.encoding, run.as_ptr().cast()) };
                    let character;
                    (character, run) = run.split_at((length as usize).clamp(1, run.len()));
                    match self.reversibly(character) {
                        Some(converted) => text.push_str(&converted),
                        None => text.extend(character.iter().copied().map(raw_text::escape)),
                    }
                }
            }
        }
        text
    }

    /// The text in UTF-8, if that converts back to the same bytes. EUC_JP has several codes for some characters.
    fn reversibly(self, bytes: &[u8]) -> Option<String> {
        let (_, utf8) = convert(self.to_utf8, self.encoding, UTF8, bytes);
        let (_, back) = convert(self.from_utf8, UTF8, self.encoding, &utf8);
        String::from_utf8(utf8).ok().filter(|_| back == bytes)
    }

    fn encode(self, mut text: &str) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(text.len());
        while let Some(first) = text.chars().next() {
            let run = text
                .find(|character: char| character.is_ascii() || raw_text::unescape(character).is_some())
                .unwrap_or(text.len());
            let (taken, converted) = convert(self.from_utf8, UTF8, self.encoding, &text.as_bytes()[..run]);
            match (taken, first) {
                (1.., _) => bytes.extend(converted),
                (_, '…') => bytes.extend(b"..."),
                _ if first.is_ascii() => bytes.push(first as u8),
                _ => bytes.push(raw_text::unescape(first).unwrap_or(b'?')),
            }
            text = text.get(taken.max(first.len_utf8())..).unwrap_or_default();
        }
        // Escapes may come from a file in another encoding, or have been cut in the middle of a character.
        let mut valid = 0;
        while let Some(rest) = bytes.get(valid..).filter(|rest| !rest.is_empty()) {
            // SAFETY: reads no more than the length that it is given.
            valid += unsafe {
                pg_sys::pg_encoding_verifymbstr(self.encoding, rest.as_ptr().cast(), rest.len() as c_int)
            } as usize;
            if let Some(invalid) = bytes.get_mut(valid) {
                *invalid = b'?';
            }
        }
        bytes
    }
}

/// Converts up to the first character that has no equivalent. Returns how many bytes that took, and what they became.
fn convert(function: pg_sys::PGFunction, from: c_int, to: c_int, bytes: &[u8]) -> (usize, Vec<u8>) {
    /// MAX_CONVERSION_GROWTH of pg_wchar.h.
    const GROWTH: usize = 4;
    let (Some(_), Ok(length @ 1..)) = (function, i32::try_from(bytes.len())) else {
        return (0, Vec::new());
    };
    let mut converted = vec![0_u8; bytes.len() * GROWTH + 1];
    // SAFETY: the calling convention of conversion functions: the output has room for the worst case and its final zero,
    // and the last argument asks the function to stop rather than raise.
    let taken = unsafe {
        pg_sys::DirectFunctionCall6Coll(
            function,
            pg_sys::InvalidOid,
            Datum::from(from),
            Datum::from(to),
            Datum::from(bytes.as_ptr()),
            Datum::from(converted.as_mut_ptr()),
            Datum::from(length),
            Datum::from(true),
        )
    };
    converted.truncate(converted.iter().position(|byte| *byte == 0).unwrap_or(0));
    (taken.value() as u32 as usize, converted)
}
