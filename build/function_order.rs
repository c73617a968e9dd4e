//! The order of functions in the library: those of `hot_functions.txt` come first, side by side.
//!
//! A backend sleeps between a client's statements, and then finds its code cold. Each further page costs it a miss of the
//! TLB, and the hooks' functions would otherwise lie on a hundred pages. The order changes no behaviour: a name that matches
//! nothing is ignored, and a linker that cannot read the script does not get it.

use std::env;
use std::error::Error;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const FUNCTIONS: &str = include_str!("hot_functions.txt");

/// The linker's option for that order, if the linker takes it.
pub(crate) fn link_argument() -> Result<Option<String>, Box<dyn Error>> {
    let directory = PathBuf::from(env::var("OUT_DIR")?);
    let mut script = "SECTIONS { .text : {\n".to_owned();
    for function in FUNCTIONS
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        writeln!(script, "*(.text.*{})", pattern(function))?;
    }
    // Without the last pattern, GNU ld would make a second section of that name.
    script.push_str("*(.text .text.*)\n} } INSERT AFTER .init;\n");
    let file = directory.join("function_order.ld");
    fs::write(&file, script)?;
    let argument = format!("-T{}", file.display());
    Ok(links_with(&argument, &directory)?.then_some(argument))
}

/// A pattern for a function's section, and for those of the functions within it. Both of rustc's manglings put its length
/// before each part of a path.
fn pattern(function: &str) -> String {
    let parts = function.split("::").map(|part| format!("{}{part}*", part.len()));
    parts.collect()
}

/// Links an empty library as cargo will link ours. lld and GNU ld read the script; gold and mold do not.
fn links_with(argument: &str, directory: &Path) -> Result<bool, Box<dyn Error>> {
    let source = directory.join("empty.rs");
    fs::write(&source, "")?;
    let flags = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let mut rustc = Command::new(env::var("RUSTC")?);
    rustc
        .arg(source)
        .args([
            "--crate-type=cdylib",
            "--target",
            &env::var("TARGET")?,
            "--out-dir",
        ])
        .arg(directory)
        .args(flags.split('\x1f').filter(|flag| !flag.is_empty()))
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .arg(format!("-Clink-arg={argument}"));
    Ok(rustc.output()?.status.success())
}
