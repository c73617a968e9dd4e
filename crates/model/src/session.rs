//! The settings of pg_ha's own sessions. A database's owner can attach others to every session in that database.

use std::ffi::CStr;

/// A name and its value.
pub type Setting = (&'static CStr, &'static CStr);

/// Settings that would end, refuse or slow down pg_ha's work. Every role may set them, on every supported version.
/// The timeouts come first, so that they do not end the statements that set the rest.
pub const SESSION: [Setting; 22] = [
    (c"statement_timeout", c"0"),
    (c"lock_timeout", c"0"),
    (c"idle_session_timeout", c"0"),
    (c"idle_in_transaction_session_timeout", c"0"),
    (c"role", c"none"),
    // A missing library would refuse the login.
    (c"local_preload_libraries", c""),
    (c"exit_on_error", c"off"),
    // A standby refuses serializable transactions.
    (c"default_transaction_isolation", c"read committed"),
    (c"default_transaction_read_only", c"off"),
    (c"default_transaction_deferrable", c"off"),
    (c"row_security", c"on"),
    (c"client_min_messages", c"warning"),
    (c"default_tablespace", c""),
    (c"default_table_access_method", c"heap"),
    (c"gin_fuzzy_search_limit", c"0"),
    // Our queries are small: compiling them or starting processes for them takes longer than running them.
    (c"jit", c"off"),
    (c"max_parallel_workers_per_gather", c"0"),
    (c"backslash_quote", c"safe_encoding"),
    // Enough that they need no temporary files, whose limit a link role may be unable to lift.
    (c"work_mem", c"4MB"),
    // An idle session whose client is lost gives up its locks, snapshot and temporary slots within a minute.
    (c"tcp_keepalives_idle", c"30"),
    (c"tcp_keepalives_interval", c"5"),
    (c"tcp_keepalives_count", c"6"),
];

/// A setting as a part of libpq's `options`, with a space before it.
#[must_use]
pub fn option(name: &str, value: &str) -> String {
    let mut option = format!(" -c {name}=");
    for character in value.chars() {
        if character == '\\' || character.is_ascii_whitespace() {
            option.push('\\');
        }
        option.push(character);
    }
    option
}

/// Settings as libpq's `options`, under which they hold from a session's first moment.
pub fn options(settings: impl IntoIterator<Item = Setting>) -> String {
    let option = |(name, value): Setting| option(&name.to_string_lossy(), &value.to_string_lossy());
    settings.into_iter().map(option).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_stays_one_word() {
        assert_eq!(option("role", "a -c b=\\"), r" -c role=a\ -c\ b=\\");
        assert_eq!(options([(c"a", c""), (c"b", c"1")]), " -c a= -c b=1");
    }
}
