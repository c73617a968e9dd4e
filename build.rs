//! Compiles the two C files of the extension against the headers of the server that it is built for, checks the
//! declarations of that server's functions in `src/`, and orders the functions of a release build.
#![allow(
    clippy::print_stdout,
    reason = "cargo reads a build script's instructions there"
)]

#[path = "build/declarations.rs"]
mod declarations;
#[path = "build/function_order.rs"]
mod function_order;

use std::error::Error;
use std::path::{Path, PathBuf};

use pgrx_pg_config::{PgConfig, Pgrx};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=src");
    println!("cargo::rerun-if-changed=build");
    println!("cargo::rerun-if-env-changed=PGRX_PG_CONFIG_PATH");
    let major = (15..=19)
        .find(|major| std::env::var_os(format!("CARGO_FEATURE_PG{major}")).is_some())
        .ok_or("no PostgreSQL version is selected")?;
    let config = match std::env::var_os("PGRX_PG_CONFIG_PATH") {
        Some(path) => PgConfig::new_with_defaults(path.into()),
        None => Pgrx::from_config()?.get(&format!("pg{major}"))?,
    };
    let mut compiler = cc::Build::new();
    compiler
        .include(config.includedir_server()?)
        .define("_GNU_SOURCE", None)
        .extra_warnings(false);
    check_declarations(compiler.clone(), major)?;
    compiler
        .files(["src/pg/hba.c", "src/router/login/hba.c"])
        .try_compile("pg_ha_hba")?;
    if std::env::var("PROFILE")? == "release"
        && let Some(argument) = function_order::link_argument()?
    {
        println!("cargo::rustc-link-arg-cdylib={argument}");
    }
    Ok(())
}

fn check_declarations(mut compiler: cc::Build, major: u32) -> Result<(), Box<dyn Error>> {
    let mut checks = "#include \"server.h\"\nvoid check(void) {\n".to_owned();
    declarations::write_checks(Path::new("src"), major, &mut checks)?;
    let file = PathBuf::from(std::env::var("OUT_DIR")?).join("declarations.c");
    std::fs::write(&file, checks + "}\n")?;
    compiler.include("build").file(file).opt_level(0).debug(false);
    compiler.try_compile_intermediates()?;
    Ok(())
}
