//! The rule for `search_path`. A path that does not end with `pg_temp` searches the temporary schema first, where any role
//! can put its own types. So the setting's name may appear in a string or in SQL only together with the fixed path. The
//! extension sets all others through `src/pg/search_path.rs`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::house_rules::files_with;
use super::source_text::mask;

const NAME: &str = "search_path";

/// Tests and tools, which run no code of a user's.
const EXEMPT: [&str; 6] = [
    "crates/benchmarks/",
    "crates/devkit/",
    "crates/xtask/",
    "crates/testkit/",
    "crates/simulation/",
    "sql/current/",
];

/// Other uses, by a file and a part of the line.
const ALLOWED: &[(&str, &str)] = &[
    ("src/pg/search_path.rs", ""),
    // These read the setting, or name it in a list or a message.
    ("", "setting(\"search_path\")"),
    ("", "eq_ignore_ascii_case(\"search_path\")"),
    ("src/pg/scope/user_path.rs", "'search_path"),
    ("src/pg/scope/user_path.rs", "from the search_path of"),
    ("src/pg/scope/user_path.rs", "could not determine"),
    ("src/pg/scope/user_path/omission.rs", "in its search_path"),
    ("src/pg/scope/user_path/omission.rs", "ALTER FUNCTION"),
    ("src/logical/catalog/ddl_log.rs", "const SCHEMAS"),
    ("crates/failover/src/profile.rs", ""),
    ("crates/config/src/scope.rs", "name != "),
    ("crates/model/src/parameter.rs", "\"search_path\","),
    ("crates/cli/src/cluster/configuration/file.rs", "temp_tablespaces"),
    ("crates/join/src/roles.rs", ""),
    ("crates/routing/src/session/registry.rs", "const LOOKUP_SETTINGS"),
    ("crates/replication/src/dump_script/mod.rs", "text.contains("),
    ("crates/cli/src/upgrade/checks.rs", "ALTER FUNCTION"),
    ("crates/cli/src/upgrade/rehearsal/mod.rs", "ALTER FUNCTION"),
    ("crates/cli/src/import/copy/rehearsal.rs", "ALTER FUNCTION"),
    // It passes a user's own path to the shards, for that user's statements.
    ("src/shard/session.rs", "SEARCH_PATH"),
    // During an import a function has the path of its owner's sessions, followed by `pg_temp`.
    ("crates/cli/src/import/copy/relax.sql", "= %s, pg_temp'"),
    ("crates/cli/src/import/copy/relax.sql", "RESET"),
    ("crates/cli/src/import/copy/relax.sql", "'search_path='"),
    // An event trigger of an import's source gets the path of the role's ordinary sessions, if it fails without.
    ("crates/cli/src/import/source/publication.rs", "'search_path"),
    // A name in the list of the settings that an imported database gets from the source's server.
    ("crates/cli/src/import/roles/settings.rs", "\"search_path\","),
    // It looks up the name that the user has typed, in a new session and with a statement that qualifies all others.
    ("crates/cli/src/commands/compare.rs", "TO DEFAULT"),
    // An owner's own session.
    ("crates/cli/src/upgrade/rehearsal/rows.rs", "RESET"),
];

/// Every violation, as `path:line: sentence`.
pub(super) fn check(repository: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for directory in ["src", "crates", "sql", "packaging"] {
        for path in files_with(&repository.join(directory), &["rs", "sql", "c", "sh", "yaml"])? {
            let name = path.strip_prefix(repository).unwrap_or(&path).to_string_lossy();
            let is_test = name.contains("/tests/") || name.ends_with("/tests.rs");
            if !is_test && !EXEMPT.iter().any(|start| name.starts_with(start)) {
                let text = fs::read_to_string(&path).with_context(|| format!("cannot read {name}"))?;
                found.extend(check_file(&name, &text));
            }
        }
    }
    Ok(found)
}

fn check_file(name: &str, text: &str) -> Vec<String> {
    // Each line without its comment, and how often the name is part of Rust's own names there.
    let lines: Vec<(String, usize)> = if name.ends_with(".rs") {
        // By custom the tests are the last thing in a file.
        let masked = mask(text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default());
        let in_code = masked.code.iter().map(|code| code.matches(NAME).count());
        masked.without_comments.iter().cloned().zip(in_code).collect()
    } else {
        let without_comment = |line: &str| line.split("-- ").next().unwrap_or_default().to_owned();
        text.lines().map(|line| (without_comment(line), 0)).collect()
    };
    let is_allowed = |line: &str| {
        ALLOWED
            .iter()
            .any(|(file, part)| name.starts_with(file) && line.contains(part))
    };
    let is_wrong = |(line, in_code): &(String, usize)| {
        let lower = line.to_lowercase();
        let uses = lower
            .match_indices(NAME)
            .map(|(start, _)| &lower[start + NAME.len()..]);
        uses.filter(|rest| !sets_fixed_path(rest)).count() > *in_code && !is_allowed(line)
    };
    let wrong = (1..).zip(&lines).filter(|(_, line)| is_wrong(line));
    let sentence = "search_path must be \"pg_catalog, pg_temp\", or be set through src/pg/search_path.rs";
    wrong
        .map(|(number, _)| format!("{name}:{number}: {sentence}"))
        .collect()
}

/// Whether the text after the setting's name gives it the fixed path, and nothing more.
fn sets_fixed_path(rest: &str) -> bool {
    let dense: String = rest.split_whitespace().collect();
    // In set_config() a quote ends the list. With SET, a list in quotes would be the name of one schema.
    let after = |start: &str| dense.strip_prefix(start)?.strip_prefix("pg_catalog,pg_temp");
    after("=").is_some_and(|more| !more.starts_with(','))
        || dense
            .strip_prefix("to'pg_catalog','pg_temp'")
            .is_some_and(|more| !more.starts_with(','))
        || after("','").is_some_and(|more| more.starts_with('\''))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_fixed_path_may_be_written() {
        let faults = |name: &str, line: &str| check_file(name, line).len();
        for wrong in [
            r#"with_settings(&[(c"search_path", c"")], work)"#,
            r#"search_path::with_fixed(|| execute("SET search_path = ''"))"#,
            r#""-c search_path=pg_catalog -c role=none""#,
            r#""SET SEARCH_PATH = 'pg_catalog, pg_temp'""#,
            r#""SELECT set_config('search_path', 'pg_catalog, pg_temp, public', true)""#,
        ] {
            assert_eq!(faults("crates/cli/src/main.rs", wrong), 1, "{wrong}");
        }
        for right in [
            r#"search_path::with_fixed(work) // SET search_path = ''"#,
            r#""-c search_path=pg_catalog,pg_temp -c role=none""#,
            r#""('search_path', 'pg_catalog, pg_temp')""#,
        ] {
            assert_eq!(faults("crates/cli/src/main.rs", right), 0, "{right}");
        }
        assert_eq!(faults("sql/a.sql", "SET search_path = pg_catalog AS $$"), 1);
        assert_eq!(
            faults(
                "sql/a.sql",
                "SET search_path = pg_catalog, pg_temp -- no other search_path"
            ),
            0
        );
    }
}
