//! libpq connection strings: read, shown without secrets, completed, written.
//!
//! Both of libpq's syntaxes are read by libpq's own rules: `host=a password='it''s'`-like keyword/value strings (with
//! backslash escapes) and `postgresql://user:password@host1:5432,host2/dbname?option=value` URIs. Keywords are not
//! checked against a list, because newer servers know more of them; libpq itself rejects the ones it does not know.

mod keyword_value;
pub mod pasted;
mod protection;
mod statement;
#[cfg(test)]
mod tests;
mod uri;

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use thiserror::Error;

pub use protection::{BINDING, Protection, WAIVER};
pub use statement::{mask_literals, mask_statement};

/// The replacement for a secret.
pub const MASK: &str = "********";
/// The result of [`mask`] for a string whose secrets it cannot find for sure.
pub const HIDDEN: &str = "(connection string that cannot be shown safely)";

/// Why a connection string is invalid. It never includes any part of the text, which may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ConninfoError {
    /// A syntax error at `position`.
    #[error("invalid connection string: expected {expected} at byte {position}")]
    Expected {
        /// Byte offset in the text, from 0.
        position: usize,
        /// The expected token.
        expected: &'static str,
    },
    /// A keyword that was passed to [`Conninfo::set`] has characters that keywords cannot have.
    #[error("a connection keyword can only have letters, digits and underscores")]
    Keyword,
    /// A value that was passed to [`Conninfo::set`] has a zero byte.
    #[error("a connection value cannot have a zero byte")]
    ZeroByte,
    /// A quotation mark at the start has no partner at the end.
    #[error("the text begins with a quotation mark, and does not end with one")]
    Quote,
    /// The URI is not one of PostgreSQL's.
    #[error("a URI must begin with \"postgresql://\"")]
    Scheme,
    /// A login, as in a URI, without the URI's start.
    #[error("a role and a password before the host need \"postgresql://\" before them")]
    NoScheme,
    /// A URI has a line break, or another control character.
    #[error("the URI has a line break or a tab within it")]
    LineBreak,
    /// An `@` that does not end the login of a URI.
    #[error(
        "the URI has an \"@\" or a \"/\" within a role, a password or a database; write %40 and %2F for them"
    )]
    Unescaped,
    /// A password or a URI within another setting's value.
    #[error(
        "a password or a URI is within another value; separate settings by spaces, or by \"&\" after the \"?\" of a URI"
    )]
    Misplaced,
    /// An unknown keyword, which may be the rest of a password.
    #[error(
        "an unknown option follows the password; remove it, or quote the password (in a URI, write %26 for \"&\")"
    )]
    AfterPassword,
    /// A host with characters that no host has.
    #[error("a host is no name, IP address or directory")]
    Host,
    /// A port with other characters than digits.
    #[error("a port is no number")]
    Port,
}

fn expected(position: usize, expected: &'static str) -> ConninfoError {
    ConninfoError::Expected { position, expected }
}

/// One setting in the text.
struct Entry<'t> {
    keyword: Cow<'t, str>,
    value: Cow<'t, str>,
    /// The value's byte range in the text, quotes included.
    span: Range<usize>,
}

fn entries(text: &str) -> Result<Vec<Entry<'_>>, ConninfoError> {
    if let Some(position) = text.find('\0') {
        return Err(expected(position, "a character other than zero"));
    }
    match uri::prefix_length(text) {
        Some(prefix) => uri::entries(text, prefix),
        None => keyword_value::entries(text),
    }
}

/// Whether the value of this keyword must never be shown: passwords, client secrets, SCRAM keys.
pub fn is_secret(keyword: &str) -> bool {
    let keyword = keyword.to_ascii_lowercase();
    keyword.contains("password") || keyword.contains("secret") || keyword.starts_with("scram_")
}

/// `text` with the values of all secrets replaced by [`MASK`] and the rest as it is; [`HIDDEN`] where the text does
/// not parse, or parses in a way that suggests a password in another place.
pub fn mask(text: &str) -> String {
    let Ok(entries) = entries(text) else {
        return HIDDEN.to_owned();
    };
    let is_uri = uri::prefix_length(text).is_some();
    let settings = entries.iter().map(|it| {
        (
            if hides(&it.keyword, &it.value) {
                "password"
            } else {
                &*it.keyword
            },
            &*it.value,
        )
    });
    if is_uri && uri::after_login(text).contains('@') || pasted::check(settings).is_err() {
        return HIDDEN.to_owned();
    }
    let mut shown = String::with_capacity(text.len());
    let mut copied = 0;
    for entry in entries.iter().filter(|entry| hides(&entry.keyword, &entry.value)) {
        shown.push_str(text.get(copied..entry.span.start).unwrap_or_default());
        shown.push_str(MASK);
        copied = entry.span.end;
        // libpq lets the next keyword touch a closing quote.
        let follower = text.get(copied..).unwrap_or_default();
        if !is_uri && follower.starts_with(|c| !keyword_value::is_blank(c)) {
            shown.push(' ');
        }
    }
    shown.push_str(text.get(copied..).unwrap_or_default());
    shown
}

/// Whether an entry is masked: a secret, or a `dbname` that is itself a connection string (libpq expands those in some
/// calls).
fn hides(keyword: &str, value: &str) -> bool {
    is_secret(keyword) || keyword == "dbname" && (value.contains('=') || uri::prefix_length(value).is_some())
}

/// A connection string's settings, in the order in which they were given; of a keyword given twice the last value
/// counts, as in libpq. `Debug` shows no secrets; there is no `Display`, so that nothing is logged by accident.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Conninfo {
    settings: Vec<(String, String)>,
}

impl Conninfo {
    /// Reads either syntax.
    pub fn parse(text: &str) -> Result<Conninfo, ConninfoError> {
        let mut conninfo = Conninfo::default();
        for entry in entries(text)? {
            conninfo.put(entry.keyword.into_owned(), entry.value.into_owned());
        }
        Ok(conninfo)
    }

    /// The value of a keyword, without quoting or encoding.
    pub fn get(&self, keyword: &str) -> Option<&str> {
        self.settings
            .iter()
            .find(|(known, _)| known == keyword)
            .map(|(_, value)| value.as_str())
    }

    /// All settings in order, secrets included.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.settings
            .iter()
            .map(|(keyword, value)| (keyword.as_str(), value.as_str()))
    }

    /// Gives a keyword a value, whether or not it had one.
    pub fn set(&mut self, keyword: &str, value: &str) -> Result<(), ConninfoError> {
        if !is_keyword(keyword) {
            return Err(ConninfoError::Keyword);
        }
        if value.contains('\0') {
            return Err(ConninfoError::ZeroByte);
        }
        self.put(keyword.to_owned(), value.to_owned());
        Ok(())
    }

    /// Gives a keyword a value unless it has one.
    pub fn set_default(&mut self, keyword: &str, value: &str) -> Result<(), ConninfoError> {
        match self.get(keyword) {
            Some(_) => Ok(()),
            None => self.set(keyword, value),
        }
    }

    /// Takes a setting out and returns its value.
    pub fn remove(&mut self, keyword: &str) -> Option<String> {
        let at = self.settings.iter().position(|(known, _)| known == keyword)?;
        Some(self.settings.remove(at).1)
    }

    /// These settings, with the address of another server.
    pub fn with_address_of(&self, other: &Conninfo) -> Conninfo {
        let mut redirected = self.clone();
        // Options that choose among several hosts do not apply to the new one.
        for keyword in [
            "host",
            "hostaddr",
            "port",
            "target_session_attrs",
            "load_balance_hosts",
        ] {
            redirected.remove(keyword);
        }
        for keyword in ["host", "hostaddr", "port"] {
            if let Some(value) = other.get(keyword) {
                redirected.put(keyword.to_owned(), value.to_owned());
            }
        }
        redirected
    }

    /// The hosts that are named, in order.
    pub fn hosts(&self) -> Vec<&str> {
        self.get("host")
            .map(|hosts| hosts.split(',').collect())
            .unwrap_or_default()
    }

    /// Sets the addresses of each of [`Conninfo::hosts`], so that libpq need not resolve them. A host is repeated for
    /// each of its addresses and omitted if it has none. An empty address means that the host needs no lookup.
    pub fn set_addresses(&mut self, addresses: &[Vec<String>]) {
        let ports: Vec<&str> = self
            .get("port")
            .map(|ports| ports.split(',').collect())
            .unwrap_or_default();
        let (mut hosts, mut found, mut of_ports) = (Vec::new(), Vec::new(), Vec::new());
        for (index, (host, addresses)) in self.hosts().into_iter().zip(addresses).enumerate() {
            for address in addresses {
                hosts.push(host);
                found.push(address.as_str());
                of_ports.extend(ports.get(index).copied());
            }
        }
        let (hosts, found) = (hosts.join(","), found.join(","));
        // One port is that of all hosts.
        let ports = (ports.len() > 1).then(|| of_ports.join(","));
        self.put("host".to_owned(), hosts);
        if found.bytes().any(|byte| byte != b',') {
            self.put("hostaddr".to_owned(), found);
        }
        if let Some(ports) = ports {
            self.put("port".to_owned(), ports);
        }
    }

    /// These settings with [`MASK`] for each secret, to be stored where the secrets must not be.
    pub fn concealed(&self) -> Conninfo {
        let mut concealed = self.clone();
        for (_, value) in concealed
            .settings
            .iter_mut()
            .filter(|(keyword, _)| is_secret(keyword))
        {
            MASK.clone_into(value);
        }
        concealed
    }

    /// Whether [`MASK`] stands for a secret.
    pub fn is_concealed(&self) -> bool {
        self.iter()
            .any(|(keyword, value)| is_secret(keyword) && value == MASK)
    }

    /// These concealed settings with the secrets of `whole`. None unless both log in to the same server in the same way.
    pub fn revealed(&self, whole: &Conninfo) -> Option<Conninfo> {
        let login = |conninfo: &Conninfo| {
            let mut settings = conninfo.concealed().settings;
            settings.retain(|(keyword, _)| {
                !["dbname", "application_name", "options"].contains(&keyword.as_str())
            });
            settings.sort();
            settings
        };
        let mut revealed = self.clone();
        for (keyword, value) in whole.iter().filter(|(keyword, _)| is_secret(keyword)) {
            revealed.put(keyword.to_owned(), value.to_owned());
        }
        (login(self) == login(whole)).then_some(revealed)
    }

    /// The settings as a keyword/value string that libpq reads back to exactly these settings. With secrets.
    pub fn to_conninfo(&self) -> String {
        keyword_value::write(self.iter())
    }

    /// The settings as a keyword/value string, with secrets replaced by [`MASK`].
    pub fn to_masked(&self) -> String {
        keyword_value::write(self.iter().map(|(keyword, value)| {
            let is_safe = !hides(keyword, value) && pasted::check([(keyword, value)]).is_ok();
            (keyword, if is_safe { value } else { MASK })
        }))
    }

    fn put(&mut self, keyword: String, value: String) {
        match self.settings.iter_mut().find(|(known, _)| *known == keyword) {
            Some(setting) => setting.1 = value,
            None => self.settings.push((keyword, value)),
        }
    }
}

impl FromStr for Conninfo {
    type Err = ConninfoError;

    fn from_str(text: &str) -> Result<Conninfo, ConninfoError> {
        Conninfo::parse(text)
    }
}

impl fmt::Debug for Conninfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Conninfo({})", self.to_masked())
    }
}

fn is_keyword(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
}
