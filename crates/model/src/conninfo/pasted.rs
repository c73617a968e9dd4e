//! Connection strings as people paste them: from a framework's settings, an environment file or a provider's console.
//!
//! libpq and the server quote a host, a port, a database, a role and an unknown keyword in their errors. So a text is
//! refused here if a password may have slipped into one of those.

use core::net::Ipv6Addr;
use std::borrow::Cow;

use super::{Conninfo, ConninfoError, MASK, entries, is_secret, uri};

/// The marks that open and close a quotation.
const QUOTES: [(char, char); 5] = [('\'', '\''), ('"', '"'), ('`', '`'), ('‘', '’'), ('“', '”')];
const SCHEMES: [&str; 4] = ["postgresql", "postgres", "postgis", "pgsql"];

/// libpq's keywords, apart from the secrets and from those that begin with one of [`KEYWORD_PREFIXES`].
const KEYWORDS: [&str; 21] = [
    "application_name",
    "channel_binding",
    "client_encoding",
    "connect_timeout",
    "dbname",
    "fallback_application_name",
    "host",
    "hostaddr",
    "krbsrvname",
    "load_balance_hosts",
    "max_protocol_version",
    "min_protocol_version",
    "options",
    "passfile",
    "port",
    "replication",
    "service",
    "servicefile",
    "target_session_attrs",
    "tcp_user_timeout",
    "user",
];
const KEYWORD_PREFIXES: [&str; 5] = ["gss", "keepalives", "oauth_", "require", "ssl"];

/// What a text is that is no connection string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bare {
    /// A list such as `db1,db2:5433`.
    Hosts,
    /// A database's name.
    Database,
}

/// Reads what a user has given for a connection.
pub fn read(text: &str, bare: Bare) -> Result<Conninfo, ConninfoError> {
    if is_connection_string(text) {
        return Conninfo::parse(&clean(text)?);
    }
    let mut conninfo = Conninfo::default();
    if has_login(text) {
        return Err(ConninfoError::NoScheme);
    } else if bare == Bare::Database {
        conninfo.set("dbname", text)?;
    } else {
        let addresses = unwrap(text)?.split(',').map(|it| split_address(it.trim()));
        let (hosts, ports): (Vec<_>, Vec<_>) = addresses.unzip();
        conninfo.set("host", &hosts.join(","))?;
        if ports.iter().any(|port| !port.is_empty()) {
            conninfo.set("port", &ports.join(","))?;
        }
    }
    check(conninfo.iter()).map(|()| conninfo)
}

/// Whether the text is meant as a connection string or URI, rather than as a name.
pub fn is_connection_string(text: &str) -> bool {
    text.contains('=') || text.contains("://")
}

/// A text that could not be read, for a message: [`MASK`] if it may have a password.
pub fn shown(text: &str) -> &str {
    let may_be_login = text.contains('@') || text.contains(':') && !is_host(text);
    if may_be_login || has_secret_setting(text) {
        MASK
    } else {
        text
    }
}

/// The connection string in a form that libpq reads. One that has that form stays as it is.
pub fn clean(text: &str) -> Result<Cow<'_, str>, ConninfoError> {
    let inner = unwrap(text)?;
    let cleaned = match split_scheme(inner) {
        Some(_) if inner.contains(char::is_control) => return Err(ConninfoError::LineBreak),
        Some(_) if uri::prefix_length(inner).is_some() => Cow::Borrowed(inner),
        Some((scheme, rest)) => Cow::Owned(with_own_scheme(scheme, rest)?),
        // A space at the end may be escaped.
        None if inner == text.trim() && inner.ends_with('\\') => Cow::Borrowed(text),
        None if has_login(inner) && !inner.contains('=') => return Err(ConninfoError::NoScheme),
        None => Cow::Borrowed(inner),
    };
    if uri::prefix_length(&cleaned).is_some() && has_ambiguous_at(&cleaned) {
        return Err(ConninfoError::Unescaped);
    }
    check(entries(&cleaned)?.iter().map(|it| (&*it.keyword, &*it.value)))?;
    Ok(cleaned)
}

/// Fails if a setting that errors may quote could have a part of a password.
pub fn check<'s>(settings: impl IntoIterator<Item = (&'s str, &'s str)>) -> Result<(), ConninfoError> {
    let mut follows_secret = false;
    for (keyword, value) in settings {
        let is_port = |port: &str| port.trim().bytes().all(|byte| byte.is_ascii_digit());
        match keyword {
            _ if is_secret(keyword) => {}
            _ if follows_secret && !is_known(keyword) => return Err(ConninfoError::AfterPassword),
            "options" => {}
            _ if has_secret_setting(value) => return Err(ConninfoError::Misplaced),
            _ if value.contains("://") && !keyword.starts_with("oauth_") => {
                return Err(ConninfoError::Misplaced);
            }
            _ if value.contains('@') && !is_known(keyword) => return Err(ConninfoError::Misplaced),
            "host" | "hostaddr" if !value.split(',').all(is_host) => return Err(ConninfoError::Host),
            "port" if !value.split(',').all(is_port) => return Err(ConninfoError::Port),
            _ => {}
        }
        follows_secret = is_secret(keyword);
    }
    Ok(())
}

/// The host and the port of `host:port`, `[address]:port`, a host, an IPv6 address or a directory. The port may be empty.
pub fn split_address(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or(rest)),
        None => text
            .split_once(':')
            .filter(|(host, port)| !host.starts_with('/') && !port.contains(':'))
            .unwrap_or((text, "")),
    }
}

/// Removes white space, quotation marks, and what precedes the string in a command or in a file of settings.
fn unwrap(mut text: &str) -> Result<&str, ConninfoError> {
    loop {
        text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        if let Some((open, close)) = QUOTES.iter().find(|(open, _)| text.starts_with(*open)) {
            let inner = text.trim_end_matches([';', ',']).strip_prefix(*open);
            text = inner
                .and_then(|it| it.strip_suffix(*close))
                .ok_or(ConninfoError::Quote)?;
        } else if let Some(rest) = ["export ", "psql "].iter().find_map(|it| text.strip_prefix(it)) {
            text = rest;
        } else if let Some(value) = assigned_value(text) {
            text = value;
        } else {
            return Ok(text);
        }
    }
}

/// The value of `DATABASE_URL=…` or `spring.datasource.url: …`, if it is a connection string.
fn assigned_value(text: &str) -> Option<&str> {
    let (name, value) = text.split_once(['=', ':'])?;
    let is_assignment = text.get(name.len()..)?.starts_with('=') || value.starts_with(' ');
    let name = name.trim_end();
    let is_name = name
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    if !is_assignment || !is_name || name.is_empty() || is_known(name) {
        return None;
    }
    let bare = value.trim_start_matches(|c: char| c.is_whitespace() || QUOTES.iter().any(|it| it.0 == c));
    let has_keyword = bare.split_once('=').is_some_and(|(keyword, _)| is_known(keyword));
    (has_keyword || split_scheme(bare).is_some()).then_some(value)
}

fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let is_scheme = |scheme: &str| {
        scheme
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "+-._:".contains(c))
    };
    text.split_once("://").filter(|(scheme, _)| is_scheme(scheme))
}

/// libpq's URI for one of JDBC, or one whose scheme names a driver, as `postgresql+psycopg2` does.
fn with_own_scheme(scheme: &str, rest: &str) -> Result<String, ConninfoError> {
    let scheme = scheme.to_ascii_lowercase();
    let of_jdbc = scheme.strip_prefix("jdbc:");
    let dialect = of_jdbc.unwrap_or(&scheme).split('+').next();
    if !dialect.is_some_and(|dialect| SCHEMES.contains(&dialect)) {
        return Err(ConninfoError::Scheme);
    }
    Ok(match rest.split_once('?') {
        // JDBC reads a plus sign in a parameter as a space.
        Some((path, query)) if of_jdbc.is_some() && (path.contains('/') || !rest.contains('@')) => {
            format!("postgresql://{path}?{}", query.replace('+', "%20"))
        }
        _ => format!("postgresql://{rest}"),
    })
}

/// Whether a URI has an `@` after its login, other than in the value of one of libpq's parameters.
fn has_ambiguous_at(text: &str) -> bool {
    let rest = uri::after_login(text);
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let is_known_parameter = |it: &str| it.split_once('=').is_some_and(|(keyword, _)| is_known(keyword));
    path.contains('@')
        || query
            .split('&')
            .any(|it| it.contains('@') && !is_known_parameter(it))
}

fn is_known(keyword: &str) -> bool {
    is_secret(keyword)
        || KEYWORDS.contains(&keyword)
        || KEYWORD_PREFIXES.iter().any(|it| keyword.starts_with(it))
}

/// Whether the text has the form `role:password@host`.
pub(super) fn has_login(text: &str) -> bool {
    text.split_once(':').is_some_and(|(_, rest)| rest.contains('@'))
}

/// Whether the text has something like `password=`.
fn has_secret_setting(text: &str) -> bool {
    let mut before_signs = text
        .rsplit('=')
        .skip(1)
        .map(|it| it.trim_end().to_ascii_lowercase());
    before_signs.any(|it| {
        ["password", "pwd", "secret"]
            .iter()
            .any(|word| it.ends_with(word))
    })
}

/// A name, an address, a socket's directory or abstract name, or nothing.
fn is_host(text: &str) -> bool {
    let address = text.split_once('%').map_or(text, |(address, _zone)| address);
    text.starts_with(['/', '@'])
        || address.trim().parse::<Ipv6Addr>().is_ok()
        || text
            .trim()
            .chars()
            .all(|c| c.is_alphanumeric() || ".-_".contains(c))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::{mask, mask_statement};
    use super::*;

    const WRAPPERS: [&str; 15] = [
        "§",
        " §",
        "§\n",
        "\u{feff}\t§\r\n",
        "\u{a0}§",
        "'§'",
        "\"§\";",
        "“§”",
        "`§`",
        "DATABASE_URL=§",
        "export DATABASE_URL=\"§\"\n",
        "SQLALCHEMY_DATABASE_URI = '§'",
        "spring.datasource.url=§",
        "url: §",
        "psql '§'",
    ];
    const PREFIXES: [&str; 7] = [
        "postgresql://",
        "postgres://",
        "postgresql+psycopg2://",
        "postgresql+asyncpg://",
        "jdbc:postgresql://",
        "postgis://",
        "PostgreSQL://",
    ];
    /// Right and wrong forms. `§` is the password.
    const FORMS: [&str; 21] = [
        "postgresql://u:§@h:5432/db",
        "postgresql+psycopg2://u:§@h/db?sslmode=require",
        "postgresql://u@srv:§@h",
        "jdbc:postgresql://h/db?user=u&password=§",
        "jdbc:postgresql://h?user=u&password=§&ssl=true",
        "jdbc:postgresql://h/db;user=u;password=§",
        "postgresql://h/db password=§",
        "postgresql:/u:§@h/db",
        "postgresql//u:§@h/db",
        "mysql://u:§@h/db",
        "u:§@h/db",
        "'postgresql://u:§@h/db",
        "--from postgresql://u:§@h/db",
        "host=h user=u password=§",
        "host=h password='§' user=u",
        "host=h user= password=§",
        "host=h,password=§",
        "host=postgresql://u:§@h/db",
        "host=h dbname=postgresql://u:§@h/db",
        "Host=h;Username=u;Password=§",
        "pgsql:host=h;dbname=db;password=§",
    ];

    fn settings(text: &str) -> Result<String, ConninfoError> {
        read(text, Bare::Hosts).map(|conninfo| conninfo.to_conninfo())
    }

    #[test]
    fn a_pasted_form_reads_as_the_clean_one() {
        let wanted = "user=u password=p#?:; host=h port=1 dbname=db sslmode=require";
        for wrapper in WRAPPERS {
            let uris = PREFIXES.map(|prefix| format!("{prefix}u:p#?:;@h:1/db?sslmode=require"));
            for text in uris.iter().map(String::as_str).chain([wanted]) {
                let pasted = wrapper.replace('§', text);
                assert_eq!(settings(&pasted).as_deref(), Ok(wanted), "{pasted}");
            }
        }
        for (text, wanted) in [
            (" 'db1'\n", "host=db1"),
            ("a, b:1,::1,[::2]:2", "host=a,b,::1,::2 port=,1,,2"),
            ("/run/my sockets:1", "host='/run/my sockets:1'"),
            (
                "jdbc:postgresql://h/db?password=a+b@c",
                "host=h dbname=db password='a b@c'",
            ),
            ("postgres://h/db?user=me@srv", "host=h dbname=db user=me@srv"),
            (r"host=h password=a\ ", "host=h password='a '"),
            ("password='postgres://a' host=h", "password=postgres://a host=h"),
        ] {
            assert_eq!(settings(text).as_deref(), Ok(wanted), "{text}");
        }
        assert_eq!(
            read(" 'a@b'", Bare::Database).unwrap().get("dbname"),
            Some(" 'a@b'")
        );
    }

    #[test]
    fn a_refusal_names_its_cause() {
        for (text, cause) in [
            ("postgresql://u:p@ss@h/db", ConninfoError::Unescaped),
            ("postgresql://u:12/ss@h/db", ConninfoError::Unescaped),
            ("postgresql://u:p@h/\ndb", ConninfoError::LineBreak),
            ("postgresql://u:pass", ConninfoError::Port),
            ("\"postgresql://u:p@h/db", ConninfoError::Quote),
            ("mysql://u:p@h/db", ConninfoError::Scheme),
            ("u:p@h/db", ConninfoError::NoScheme),
            ("h:5432:db:u:p", ConninfoError::Host),
            ("host=h;password=p", ConninfoError::Misplaced),
            ("host=h password=p a=ss", ConninfoError::AfterPassword),
        ] {
            assert_eq!(settings(text), Err(cause), "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 5000,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// Only the password has a `Z`.
        #[test]
        fn no_part_of_a_password_gets_where_it_could_be_shown(
            password in "(Z[ @/#?&=:;,%+'\"\\[\\]\\\\]{0,2}){1,4}Z",
            form in prop::sample::select(&FORMS[..]),
            wrapper in prop::sample::select(&WRAPPERS[..]),
            bare in prop::sample::select(&[Bare::Hosts, Bare::Database][..]),
        ) {
            let text = wrapper.replace('§', &form.replace('§', &password));
            if let Ok(conninfo) = read(&text, bare) {
                let mut open = conninfo.iter().filter(|(keyword, _)| !is_secret(keyword));
                prop_assert!(open.all(|(k, v)| !k.contains('Z') && !v.contains('Z')), "{text}");
            }
            prop_assert_eq!(shown(&text), MASK);
            prop_assert!(!mask(&text).contains('Z'), "{text}");
            let statement = format!("SELECT ha.sub_create('s', '{}')", text.replace('\'', "''"));
            prop_assert!(mask_statement(&statement).is_some_and(|it| !it.contains('Z')), "{text}");
        }

        #[test]
        fn arbitrary_text_never_panics(text in any::<String>(), wrapper in prop::sample::select(&WRAPPERS[..])) {
            _ = read(&wrapper.replace('§', &text), Bare::Hosts);
        }
    }
}
