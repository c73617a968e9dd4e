//! The project rules that neither rustc nor clippy can check: where `unsafe`, switches of the user and version differences may be, what pure
//! crates may use, and the import rule.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use devkit::server::Major;

use super::imports;
use super::source_text::{has_word, mask};

/// Names that would give a pure crate a socket, a clock, a thread, a file or randomness.
const IMPURE: &[&str] = &[
    "std::net",
    "std::thread",
    "std::fs",
    "std::process",
    "std::env",
    "std::time::Instant",
    "std::time::SystemTime",
    "Instant::now",
    "SystemTime::now",
    "Timestamp::now",
    "ZonedDateTime::now",
    "TimeZone",
    "RandomState",
];

/// The server's functions that change the current user or the session user.
const USER_SWITCHES: &[&str] = &[
    "SetUserIdAndSecContext",
    "SetUserIdAndContext",
    "SetSessionAuthorization",
    "SetCurrentRoleId",
    "SwitchToUntrustedUser",
];

/// The one file that may call them. Only the scope can use it.
const USER_FILE: &str = "src/pg/scope/user.rs";

/// The one file of the extension that may start threads. The soundness of `ProcessCell` rests on that.
const THREAD_FILE: &str = "src/pg/thread.rs";

/// It lists the phrases that may be shown. A text in other words is withheld.
const REDACTION_FILE: &str = "crates/model/src/redaction.rs";

/// The files of `src/` and of the programs that opt in to `unsafe`, so that one more is a change that a reviewer sees.
const UNSAFE_FILES: &str = include_str!("unsafe_files.txt");

/// Every violation, as `path:line: sentence`.
pub(crate) fn scan(repository: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for directory in ["src", "crates", "pg_test"] {
        for path in files_with(&repository.join(directory), &["rs"])? {
            let name = path
                .strip_prefix(repository)
                .unwrap_or(&path)
                .to_string_lossy()
                .into_owned();
            let text = fs::read_to_string(&path).with_context(|| format!("cannot read {name}"))?;
            found.extend(scan_file(&name, &text));
        }
    }
    Ok(found)
}

/// The files below a directory that have one of these extensions.
pub(super) fn files_with(directory: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let Ok(entries) = fs::read_dir(directory) else {
        return Ok(files);
    };
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() && path.file_name().is_some_and(|name| name != "target") {
            files.extend(files_with(&path, extensions)?);
        } else if path
            .extension()
            .is_some_and(|found| extensions.iter().any(|wanted| found == *wanted))
        {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

pub(crate) fn scan_file(name: &str, text: &str) -> Vec<String> {
    let masked = mask(text);
    let mut found = Vec::new();
    let mut report = |line: usize, sentence: &str| found.push(format!("{name}:{}: {sentence}", line + 1));

    let path = name.strip_prefix("src/").unwrap_or(name);
    let listed = UNSAFE_FILES.lines().any(|line| line == path);
    let may_be_unsafe = listed || name.starts_with("src/pg/") || name.starts_with("src/hooks/");
    let version_file = name == "src/pg/compat.rs" || name.starts_with("src/pg/compat/");
    let pure = is_pure(name);
    let mut in_tests = name.contains("/tests/") || name.ends_with("/tests.rs") || name.contains("/benches/");

    for (number, code) in masked.code.iter().enumerate() {
        let with_strings = masked.without_comments.get(number).map_or("", String::as_str);
        if code.trim_start().starts_with("#[cfg(test)]") {
            // By custom the tests are the last thing in a file.
            in_tests = true;
        }
        if has_word(code, "unsafe") && !may_be_unsafe {
            report(
                number,
                "`unsafe` outside src/pg/, src/hooks/ and the files of unsafe_files.txt",
            );
        }
        if code.contains("allow(unsafe_code)") && name != "src/lib.rs" && !listed {
            report(
                number,
                "a file that allows unsafe code must be listed in unsafe_files.txt",
            );
        }
        if name.starts_with("src/") && ["#[test]", "#[cfg(test)]"].iter().any(|mark| code.contains(mark)) {
            report(
                number,
                "a test in src/ never runs: move its subject to a pure crate",
            );
        }
        if name != USER_FILE && USER_SWITCHES.iter().any(|function| has_word(code, function)) {
            report(number, "a switch of the user outside src/pg/scope: enter a Scope");
        }
        if name.starts_with("src/") && name != THREAD_FILE && starts_threads(code) {
            report(number, "a thread that is not started by src/pg/thread.rs");
        }
        if !version_file && mentions_version(with_strings) {
            report(number, "a PostgreSQL version's cfg outside src/pg/compat");
        }
        if version_file && with_strings.contains(&format!("\"pg{}\"", Major::CANDIDATE)) {
            report(
                number,
                "a cfg names the newest version; write it as not(any(the older ones))",
            );
        }
        if is_product(name) && !in_tests && name != REDACTION_FILE && searches_for_words(with_strings) {
            report(
                number,
                "a search for the words of a message: use a code, or name the phrase in a constant that says why it \
                 cannot change",
            );
        }
        if pure && !in_tests {
            for impurity in IMPURE.iter().filter(|impurity| has_word(code, impurity)) {
                report(number, &format!("a pure crate uses {impurity}"));
            }
        }
    }
    for (number, message) in imports::check(name, text) {
        report(number, &message);
    }
    if pure && name.ends_with("/src/lib.rs") && !text.contains("#![forbid(unsafe_code)]") {
        report(0, "a pure crate starts with #![forbid(unsafe_code)]");
    }
    found
}

/// Whether the line names more of `std::thread` than what cannot start a thread.
fn starts_threads(code: &str) -> bool {
    const HARMLESS: [&str; 5] = [
        "::sleep",
        "::panicking",
        "::available_parallelism",
        "::JoinHandle",
        "::LocalKey",
    ];
    let mut uses = code.split("std::thread").skip(1);
    let is_grouped = code.contains("std::{") && has_word(code, "thread");
    is_grouped || uses.any(|rest| !HARMLESS.iter().any(|item| rest.starts_with(item)))
}

/// Whether the line tests a text for a literal with two lower-case words in a row. It misses single words and lists.
fn searches_for_words(line: &str) -> bool {
    let calls = [".contains(\"", ".starts_with(\"", ".ends_with(\""];
    let arguments = calls.iter().flat_map(|call| line.split(call).skip(1));
    let literals = arguments.filter_map(|rest| rest.split('"').next());
    literals
        .flat_map(|literal| literal.as_bytes().windows(3))
        .any(|bytes| matches!(bytes, [b'a'..=b'z', b' ', b'a'..=b'z']))
}

pub(super) fn is_product(name: &str) -> bool {
    match name
        .strip_prefix("crates/")
        .and_then(|rest| rest.split('/').next())
    {
        Some(folder) => folder != "simulation" && !devkit::programs::TOOLS.contains(&folder),
        None => name.starts_with("src/"),
    }
}

fn is_pure(name: &str) -> bool {
    let folder = name
        .strip_prefix("crates/")
        .and_then(|rest| rest.split('/').next());
    folder.is_some_and(|folder| {
        !["durable", "host", "simulation", "tls", "watchdog"].contains(&folder)
            && !devkit::programs::TOOLS.contains(&folder)
            && !devkit::programs::is_program(&devkit::layout::repository(), folder)
    })
}

/// `feature = "pgNN"`, in whatever form of cfg.
fn mentions_version(line: &str) -> bool {
    let dense: String = line.split_whitespace().collect();
    dense.match_indices("feature=\"pg").any(|(start, found)| {
        dense
            .get(start + found.len()..)
            .is_some_and(|rest| rest.starts_with(['1', '2']))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentences(name: &str, text: &str) -> Vec<String> {
        scan_file(name, text)
    }

    #[test]
    fn the_product_does_not_search_for_sentences() {
        let search = r#"error.message.contains("does not exist")"#;
        assert_eq!(sentences("src/status/mod.rs", search).len(), 1);
        assert!(sentences("pg_test/src/main.rs", search).is_empty());
        assert!(sentences("src/status/mod.rs", r#"tag.starts_with("DROP ROLE")"#).is_empty());
    }

    #[test]
    fn unsafe_is_allowed_file_by_file() {
        let block = "// SAFETY: sound.\nunsafe { g() };";
        assert!(sentences("src/group/fence.rs", block).is_empty());
        assert_eq!(sentences("src/group/fence/unlisted.rs", block).len(), 1);
        assert_eq!(
            sentences("src/status/mod.rs", "fn f() { unsafe { g() } }").len(),
            1
        );
        assert!(sentences("src/status/mod.rs", "// unsafe\nlet x = \"unsafe\";").is_empty());
        assert!(sentences("src/lib.rs", "#[allow(unsafe_code)]\nmod pg;").is_empty());
        assert_eq!(sentences("src/api/mod.rs", "#![allow(unsafe_code)]").len(), 1);
    }

    #[test]
    fn only_the_scope_switches_the_user() {
        let call = "fn f() { pg_sys::SetUserIdAndSecContext(user, 0) }";
        assert_eq!(sentences("src/pg/sequence.rs", call).len(), 1);
        assert!(sentences(USER_FILE, call).is_empty());
    }

    #[test]
    fn one_file_starts_threads() {
        for start in [
            "std::thread::spawn(work);",
            "use std::thread;",
            "use std::{io, thread};",
        ] {
            assert_eq!(sentences("src/status/mod.rs", start).len(), 1, "{start}");
            assert!(sentences(THREAD_FILE, start).is_empty());
        }
        assert!(sentences("src/status/mod.rs", "std::thread::sleep(time);").is_empty());
    }

    #[test]
    fn versions_differ_in_one_place() {
        // Put together here, so that this file does not break the rule it tests.
        let cfg = format!("#[cfg({} = \"pg{}\")]", "feature", 16);
        assert_eq!(sentences("src/pg/walreceiver.rs", &cfg).len(), 1);
        assert_eq!(sentences("src/group/compat.rs", &cfg).len(), 1);
        assert!(sentences("src/pg/compat.rs", &cfg).is_empty());
        assert!(sentences("src/pg/compat/walreceiver.rs", &cfg).is_empty());
        assert!(sentences("src/lib.rs", &format!("// {cfg}")).is_empty());
    }

    #[test]
    fn no_cfg_names_the_newest_version() {
        let cfg = format!("#[cfg({} = \"pg{}\")]", "feature", Major::CANDIDATE);
        assert_eq!(sentences("src/pg/compat.rs", &cfg).len(), 1);
    }

    #[test]
    fn the_extension_has_no_unit_tests() {
        assert_eq!(sentences("src/status/mod.rs", "#[test]\nfn f() {}").len(), 1);
        assert!(sentences("src/status/mod.rs", "// #[test]").is_empty());
        assert!(sentences("crates/model/src/time.rs", "#[test]\nfn f() {}").is_empty());
    }

    #[test]
    fn pure_crates_stay_pure() {
        let name = "crates/replication/src/pattern.rs";
        assert_eq!(sentences(name, "let now = std::time::Instant::now();").len(), 2);
        assert!(sentences(name, "fn f() {}\n#[cfg(test)]\nmod tests { use std::fs; }").is_empty());
        assert_eq!(sentences("crates/model/src/lib.rs", "//! Words.").len(), 1);
        assert!(sentences("crates/xtask/src/main.rs", "use std::fs;").is_empty());
    }
}
