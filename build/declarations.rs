//! The server's functions and variables that `src/` declares by hand, checked against the server's headers.
//!
//! Neither rustc nor the linker compares an `extern` block with anything. So each declaration becomes a call in C, with
//! the declared types, and the C compiler reports a name that is gone, another number of arguments, or a type that does
//! not fit. It does not notice that an integer parameter has become wider.

use std::error::Error;
use std::fmt::Write;
use std::fs;
use std::path::Path;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The names of our own C file.
const UNCHECKED_PREFIXES: [&str; 1] = ["pg_ha_"];

/// Appends the checks for all Rust files below a directory.
pub(crate) fn write_checks(directory: &Path, major: u32, out: &mut String) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            write_checks(&path, major, out)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            for (line, item) in items(&fs::read_to_string(&path)?, major) {
                let place = format!("#line {line} {:?}", path.display().to_string());
                let code = check(&item).ok_or_else(|| format!("{place}: could not parse {item:?}"))?;
                writeln!(out, "{place}\n{{ {code} }}")?;
            }
        }
    }
    Ok(())
}

/// The items of a file's `extern` blocks that this version has, each in one line, with the number of its last line.
/// It relies on rustfmt's layout.
fn items(text: &str, major: u32) -> Vec<(usize, String)> {
    let (mut found, mut item) = (Vec::new(), String::new());
    // Within a block: whether this version has it.
    let mut block = None;
    let mut is_next_enabled = true;
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if let Some(condition) = line.strip_prefix("#[cfg(") {
            is_next_enabled = condition.contains(&format!("\"pg{major}\"")) != condition.starts_with("not(");
        } else if line.starts_with("//") {
            continue;
        } else if let Some(is_block_enabled) = block {
            item.extend([line, " "]);
            if line == "}" {
                block = None;
            } else if !line.ends_with(';') {
                continue;
            } else if is_block_enabled && is_next_enabled {
                found.push((index + 1, item.trim_end_matches([';', ' ']).to_owned()));
            }
            item.clear();
            is_next_enabled = true;
        } else {
            if ["unsafe extern \"C\" {", "unsafe extern \"C-unwind\" {"].contains(&line) {
                block = Some(is_next_enabled);
            }
            is_next_enabled = true;
        }
    }
    found
}

/// The C statements that check one item.
fn check(item: &str) -> Option<String> {
    let link_name = item
        .split_once("#[link_name = \"")
        .and_then(|(_, rest)| rest.split('"').next());
    if let Some((_, variable)) = item.split_once("static ") {
        let (name, kind) = variable.trim_start_matches("mut ").split_once(": ")?;
        let name = link_name.unwrap_or(name);
        return Some(match c_type(kind) {
            Some(kind) => format!("SAME_SIZE({name}, {kind});"),
            None => format!("(void) &{name};"),
        });
    }
    let (name, rest) = item.split_once("fn ")?.1.split_once('(')?;
    let name = link_name.unwrap_or(name);
    if UNCHECKED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return Some(String::new());
    }
    let (parameters, result) = rest.rsplit_once(')')?;
    let mut arguments = Vec::new();
    // A variadic function's "..." has no name.
    for (_, kind) in parameters.split(',').filter_map(|it| it.split_once(": ")) {
        arguments.push(format!("VALUE({})", c_type(kind)?));
    }
    // In parentheses, the name cannot be that of a macro.
    let call = format!("({name})({})", arguments.join(", "));
    Some(match result.trim().strip_prefix("-> ") {
        None | Some("!") => format!("{call};"),
        Some(kind) => format!("RETURNS({call}, {});", c_type(kind)?),
    })
}

/// A Rust type in C. The bindings have the server's names; a pointer to any other type becomes `void *`.
fn c_type(kind: &str) -> Option<String> {
    let kind = kind.trim();
    if let Some(target) = kind.strip_prefix("*mut ").or(kind.strip_prefix("*const ")) {
        let name = target
            .strip_prefix("pg_sys::")
            .filter(|name| name.starts_with(char::is_uppercase));
        return Some(format!("{} *", name.unwrap_or("void")));
    }
    if let Some(name) = kind.strip_prefix("pg_sys::") {
        return Some(name.trim_end_matches("::Type").to_owned());
    }
    let name = match kind.rsplit("::").next()? {
        same @ ("bool" | "Oid" | "pid_t") => same,
        "c_int" | "i32" => "int",
        "i64" => "int64",
        "u16" => "uint16",
        "u32" => "uint32",
        "usize" => "size_t",
        "extern \"C\" fn()" => "Callback",
        _ => return None,
    };
    Some(name.to_owned())
}
