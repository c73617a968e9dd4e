//! The settings of the source's server. A database gets those that change an application's results as its own, where
//! this group has other values. That reaches no other database, and a role's setting still goes first.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_join::roles::Setting;
use serde::Deserialize;

use crate::cluster::connection::Connection;
use crate::import::record::Choices;
use crate::import::sql;
use crate::terminal::error::Result;
use crate::terminal::report::Report;

/// Another value gives other results, and no error.
const SILENT: [&str; 28] = [
    "DateStyle",
    "IntervalStyle",
    "TimeZone",
    "array_nulls",
    "backslash_quote",
    "bytea_output",
    "default_text_search_config",
    "default_transaction_deferrable",
    "default_transaction_isolation",
    "extra_float_digits",
    "gin_fuzzy_search_limit",
    "lc_monetary",
    "lc_numeric",
    "lc_time",
    "quote_all_identifiers",
    "standard_conforming_strings",
    "timezone_abbreviations",
    "transform_null_equals",
    "xmlbinary",
    "xmloption",
    // A session knows these only after it has loaded their library.
    "hnsw.ef_search",
    "hnsw.iterative_scan",
    "isn.weak",
    "ivfflat.probes",
    "pg_trgm.similarity_threshold",
    "pg_trgm.strict_word_similarity_threshold",
    "pg_trgm.word_similarity_threshold",
    "plpgsql.variable_conflict",
];

/// Another value shows as an error, or as a wait. Providers set these for their administrators.
const EVIDENT: [&str; 9] = [
    "check_function_bodies",
    "idle_in_transaction_session_timeout",
    "idle_session_timeout",
    "lo_compat_privileges",
    "lock_timeout",
    "row_security",
    "search_path",
    "statement_timeout",
    "transaction_timeout",
];

/// The settings of the files that no library defines, and no extension here could.
const PLACEHOLDERS: &str = "SELECT lower(name) FROM pg_file_settings WHERE name ~ '[.]' \
                               AND split_part(name, '.', 1) NOT IN (SELECT name FROM pg_available_extensions \
                                                                    UNION VALUES ('auto_explain'::name), ('cron')) \
                            EXCEPT SELECT lower(name) FROM pg_settings";

/// A row of `settings.sql`.
#[derive(Deserialize)]
struct Seen {
    name: String,
    value: Option<String>,
    default_value: Option<String>,
    /// The value of `ALTER ROLE ALL`.
    global_value: Option<String>,
    is_of_database: bool,
    is_of_session: bool,
}

/// A server, as its clients find it.
struct Server {
    session: Connection,
    /// Its configuration files, if the role may read them.
    files: Option<BTreeMap<String, String>>,
}

impl Server {
    fn open(like: &Connection, database: &str) -> Result<Server> {
        let own = sql::own_options(like.parameter("options").unwrap_or_default());
        let options = format!("{own} -c role=none");
        let session = like.again_as_any_client(&[("dbname", database), ("options", &options)])?;
        let may_read = "SELECT WHERE has_table_privilege('pg_file_settings', 'SELECT') \
                           AND has_function_privilege('pg_show_all_file_settings()', 'EXECUTE')";
        let query = "SELECT json_object_agg(lower(name), setting ORDER BY seqno) FROM pg_file_settings WHERE name IS NOT NULL";
        let mut files = None;
        if session.exists(may_read, &[])? {
            files = Some(sql::parse(session.value(query, &[])?.as_deref().unwrap_or("{}"))?);
        }
        Ok(Server { session, files })
    }

    fn read(&self, names: &[&str]) -> Result<Vec<Seen>> {
        sql::rows(&self.session, include_str!("settings.sql"), &[&sql::json(names)])
    }

    /// The names of the custom settings that the connected database may rely on, and that the role may see.
    fn custom_names(&self) -> Result<BTreeSet<String>> {
        let mut all = self.session.column(include_str!("custom_settings.sql"), &[])?;
        if self.files.is_some() {
            all.extend(self.session.column(PLACEHOLDERS, &[])?);
        }
        let mut visible = BTreeSet::new();
        for name in all {
            let shown = self.session.execute("SELECT current_setting($1, true)", &[&name]);
            if sql::failure(shown)?.is_none() && !SILENT.contains(&&*name) {
                visible.insert(name);
            }
        }
        Ok(visible)
    }

    fn hides(&self, seen: &Seen) -> bool {
        seen.is_of_session && seen.global_value.is_none() && self.files.is_none()
    }

    /// What a client gets whose role and database set nothing.
    fn value<'a>(&'a self, seen: &'a Seen) -> Option<&'a String> {
        if !seen.is_of_database && !seen.is_of_session {
            return seen.value.as_ref();
        }
        let written = self
            .files
            .as_ref()
            .and_then(|files| files.get(&seen.name.to_lowercase()));
        seen.global_value
            .as_ref()
            .or(written)
            .or(seen.default_value.as_ref())
    }
}

/// What a database has from the source's server.
#[derive(Default)]
pub(crate) struct Inherited {
    /// The settings that it would not have here.
    pub(crate) settings: Vec<Setting>,
    /// Those whose values the import's role cannot see.
    hidden: Vec<String>,
}

impl Inherited {
    /// `there` and `here` may be sessions in any database of the source and of the group.
    pub(crate) fn read(there: &Connection, database: &str, here: &Connection) -> Result<Inherited> {
        let source = Server::open(there, database)?;
        let group = Server::open(here, &here.database())?;
        let custom = source.custom_names()?;
        let names = Vec::from_iter(
            SILENT
                .into_iter()
                .chain(EVIDENT)
                .chain(custom.iter().map(String::as_str)),
        );
        let present = group.read(&names)?;
        let mut inherited = Inherited::default();
        for seen in source.read(&names)?.iter().filter(|seen| !seen.is_of_database) {
            let own = present
                .iter()
                .find(|own| own.name == seen.name)
                .and_then(|own| group.value(own));
            if source.hides(seen) {
                inherited.hidden.push(seen.name.clone());
            } else if let Some(value) = source
                .value(seen)
                .filter(|value| !is_same(&seen.name, value, own))
            {
                inherited.settings.push(Setting {
                    role: None,
                    in_database: true,
                    name: seen.name.clone(),
                    value: value.clone(),
                });
            }
        }
        Ok(inherited)
    }
}

/// The files spell some values in another way than the server does.
fn is_same(name: &str, value: &str, other: Option<&String>) -> bool {
    other.is_some_and(|other| other == value || name == "DateStyle" && other.eq_ignore_ascii_case(value))
}

/// Names what the database of `there` is going to get, and what is in the way of that.
pub(crate) fn check(
    there: &Connection,
    here: &Connection,
    choices: &Choices,
    report: &mut Report,
) -> Result<()> {
    let database = there.database();
    let Inherited { settings, hidden } = Inherited::read(there, &database, here)?;
    let mut carried = Vec::new();
    let mut failures = Vec::new();
    for Setting { name, value, .. } in &settings {
        // A custom one may be a secret.
        if name.contains('.') {
            carried.push(format!("{database} gets {name}"));
            continue;
        }
        carried.push(format!("{database} gets {name} = {value}"));
        // That may name an object of the schema.
        if name != "default_text_search_config" {
            let tried = here.execute("SELECT set_config($1, $2, true)", &[name, value]);
            failures.extend(sql::failure(tried)?.map(|error| error.message));
        }
    }
    report.note(
        "These settings of the source's server differ here, and become the database's",
        &carried,
        "",
    );
    let what = "These settings of the source's server cannot be made here";
    if choices.skip_failed {
        report.note(what, &failures, "");
    } else {
        report.obstacle(
            what,
            &failures,
            "Install the locale or time zone on every member's host. --skip-failed leaves them out.",
        );
    }
    let (evident, silent): (Vec<_>, Vec<_>) = hidden
        .into_iter()
        .partition(|name| EVIDENT.contains(&name.as_str()));
    let what = "A setting of the import's role, or of --from, hides the server's value of these";
    let advice =
        "Take that setting away, or state the application's value with ALTER DATABASE ... SET on the source.";
    report.obstacle(what, &silent, advice);
    report.note(what, &evident, advice);
    Ok(())
}

/// Names the other settings of the source's configuration, which tune the server.
pub(crate) fn note_others(there: &Connection, here: &Connection, report: &Report) -> Result<()> {
    let configured = "SELECT coalesce(json_object_agg(name, reset_val), '{}') FROM pg_settings \
                       WHERE context = 'user' AND source IN ('configuration file', 'command line') AND name !~ '[.]' \
                         AND name NOT IN (SELECT json_array_elements_text($1))";
    let carried = sql::json(&[&SILENT[..], &EVIDENT].concat());
    let differing = "SELECT format('%s = %s', name, concat(value, ' ' || unit)) \
                       FROM json_each_text($1) JOIN pg_settings ON name = key WHERE reset_val <> value ORDER BY 1";
    report.note(
        "These settings of the source's server are not copied, and have other values here",
        &here.column(differing, &[&there.value(configured, &[&carried])?])?,
        "Set those that you need with ha.parameter_set().",
    );
    Ok(())
}
