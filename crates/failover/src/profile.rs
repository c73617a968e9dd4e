//! Profiles: what clients see of a server and WAL does not replicate, and how a standby's differs from the primary's.

use std::collections::{BTreeMap, BTreeSet};

/// The settings that change results, errors or logins. Those that only change speed may differ with the hardware.
pub const SETTINGS: &[&str] = &[
    "array_nulls",
    "backslash_quote",
    "bytea_output",
    "check_function_bodies",
    "datestyle",
    "default_table_access_method",
    "default_tablespace",
    "default_text_search_config",
    "default_transaction_deferrable",
    "default_transaction_isolation",
    "default_transaction_read_only",
    "extra_float_digits",
    "gin_fuzzy_search_limit",
    "idle_in_transaction_session_timeout",
    "idle_session_timeout",
    "intervalstyle",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "lo_compat_privileges",
    "local_preload_libraries",
    "lock_timeout",
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "password_encryption",
    "quote_all_identifiers",
    "row_security",
    "search_path",
    "session_preload_libraries",
    "shared_preload_libraries",
    "ssl",
    "ssl_min_protocol_version",
    "standard_conforming_strings",
    "statement_timeout",
    "temp_file_limit",
    "timezone",
    "timezone_abbreviations",
    "transaction_timeout",
    "transform_null_equals",
    "wal_level",
    "xmlbinary",
    "xmloption",
];

/// One server's profile. Members exchange it, and a later release may name more values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Profile {
    /// Settings and installed files, by name.
    pub values: BTreeMap<String, String>,
    /// Rules that admit clients.
    pub admissions: BTreeSet<String>,
    /// Rules that reject clients.
    pub rejections: BTreeSet<String>,
}

impl Profile {
    /// What a client of this server would notice on `other`, and whom only `other` admits.
    pub fn differences(&self, other: &Profile) -> Vec<String> {
        let values = self.values.iter().filter_map(|(name, here)| {
            let there = other.values.get(name)?;
            (canonical(here) != canonical(there)).then(|| format!("{name} is '{there}' there, '{here}' here"))
        });
        let lacking = self.admissions.difference(&other.admissions);
        let lacking = lacking.chain(self.rejections.difference(&other.rejections));
        let added = other.rejections.difference(&self.rejections);
        let added = added.chain(other.admissions.difference(&self.admissions));
        values
            .chain(lacking.map(|rule| format!("{rule} is missing there")))
            .chain(added.map(|rule| format!("{rule} is only there")))
            .collect()
    }
}

/// A value without the differences of spelling that configuration files allow.
fn canonical(value: &str) -> String {
    let value = value.to_lowercase().replace(' ', "");
    match value.as_str() {
        "true" | "yes" => "on".to_owned(),
        "false" | "no" => "off".to_owned(),
        "etc/utc" | "etc/gmt" | "gmt" => "utc".to_owned(),
        _ => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn profile(values: &[(&str, &str)], admissions: &[&str], rejections: &[&str]) -> Profile {
        let set = |rules: &[&str]| rules.iter().map(ToString::to_string).collect();
        Profile {
            values: values
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
            admissions: set(admissions),
            rejections: set(rejections),
        }
    }

    #[test]
    fn only_what_a_client_would_notice_is_a_difference() {
        let here = profile(
            &[("datestyle", "ISO, MDY"), ("ssl", "on"), ("new", "1")],
            &["a"],
            &["r"],
        );
        let alike = profile(&[("datestyle", "iso,mdy"), ("ssl", "true")], &["a"], &["r"]);
        assert_eq!(here.differences(&alike), [""; 0]);
        assert_eq!(
            here.differences(&profile(&[], &["a", "b"], &[])),
            ["r is missing there", "b is only there"]
        );
        assert_eq!(
            here.differences(&profile(&[("ssl", "off")], &[], &["r", "s"])),
            [
                "ssl is 'off' there, 'on' here",
                "a is missing there",
                "s is only there"
            ]
        );
    }
}
