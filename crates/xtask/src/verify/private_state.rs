//! The rule that a file which writes the server's private state has a row in the list of such places.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::house_rules::files_with;
use super::source_text::{has_word, mask};

const PAGES: [&str; 2] = [
    "docs/internals/private-state.md",
    "docs/internals/private-state-shared.md",
];

/// Calls that change the server's functions, catalogs or WAL.
const CALLS: &[&str] = &[
    "builtin::wrap",
    "mprotect",
    "pthread_atfork",
    "CatalogTupleInsert",
    "CatalogTupleUpdate",
    "CatalogTupleDelete",
    "XLogInsert",
    "write_noop",
];

/// The beginnings of the names of variables that every extension may assign. So may it those of hooks.
const PUBLIC_VARIABLES: &[&str] = &[
    "ConfigReloadPending",
    "CurrentMemoryContext",
    "CurrentResourceOwner",
    "GUC_check_",
    "error_context_stack",
    "replorigin_",
];

/// Every violation, as `path:line: sentence`.
pub(super) fn check(repository: &Path) -> Result<Vec<String>> {
    let mut rows = String::new();
    for page in PAGES {
        rows += &fs::read_to_string(repository.join(page)).with_context(|| format!("cannot read {page}"))?;
    }
    let mut found = Vec::new();
    for path in files_with(&repository.join("src"), &["rs"])? {
        let name = path.strip_prefix(repository)?.to_string_lossy();
        found.extend(check_file(&name, &fs::read_to_string(&path)?, &rows));
    }
    Ok(found)
}

fn check_file(name: &str, text: &str, rows: &str) -> Option<String> {
    if rows.contains(&format!("`{name}`")) {
        return None;
    }
    let line = mask(text)
        .code
        .iter()
        .position(|code| writes_private_state(code))?;
    Some(format!(
        "{name}:{}: this writes the server's private state; add a row to {}",
        line + 1,
        PAGES[0]
    ))
}

fn writes_private_state(code: &str) -> bool {
    CALLS.iter().any(|call| has_word(code, call))
        || assigned_variable(code).is_some_and(|name| !is_public(name))
}

fn is_public(variable: &str) -> bool {
    variable.ends_with("_hook") || PUBLIC_VARIABLES.iter().any(|start| variable.starts_with(start))
}

/// The server's variable that this statement assigns.
fn assigned_variable(code: &str) -> Option<&str> {
    let statement = code.trim_start();
    let statement = statement.strip_prefix("unsafe { ").unwrap_or(statement);
    let mut words = statement.strip_prefix("pg_sys::")?.split(' ');
    let name = words.next()?;
    matches!(words.next()?, "=" | "+=" | "-=" | "|=" | "&=").then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_needs_a_row() {
        for write in [
            "unsafe { pg_sys::XactReadOnly = false };",
            "    pg_sys::InterruptHoldoffCount += 1;",
            "unsafe { builtin::wrap(&WRAPPERS) }",
        ] {
            assert!(check_file("src/a.rs", write, "`src/b.rs`").is_some(), "{write}");
            assert_eq!(check_file("src/a.rs", write, "| `src/a.rs` |"), None);
        }
    }

    #[test]
    fn ordinary_uses_need_none() {
        for ordinary in [
            "pg_sys::planner_hook = Some(plan);",
            "unsafe { pg_sys::CurrentResourceOwner = owner };",
            "let list: *mut pg_sys::List = other;",
            "pg_sys::XactReadOnly == other",
            "// mprotect",
        ] {
            assert_eq!(check_file("src/a.rs", ordinary, ""), None, "{ordinary}");
        }
    }
}
