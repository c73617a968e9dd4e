//! Compiles the one C file of the extension against the headers of the server that it is built for.
#![allow(
    clippy::print_stdout,
    reason = "cargo reads a build script's instructions there"
)]

use std::error::Error;

use pgrx_pg_config::{PgConfig, Pgrx};

const SOURCE: &str = "src/router/login/hba.c";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    println!("cargo::rerun-if-env-changed=PGRX_PG_CONFIG_PATH");
    let config = match std::env::var_os("PGRX_PG_CONFIG_PATH") {
        Some(path) => PgConfig::new_with_defaults(path.into()),
        None => {
            let major =
                (15..=18).find(|major| std::env::var_os(format!("CARGO_FEATURE_PG{major}")).is_some());
            Pgrx::from_config()?.get(&format!(
                "pg{}",
                major.ok_or("no PostgreSQL version is selected")?
            ))?
        }
    };
    cc::Build::new()
        .file(SOURCE)
        .include(config.includedir_server()?)
        .define("_GNU_SOURCE", None)
        .extra_warnings(false)
        .try_compile("pg_ha_hba")?;
    Ok(())
}
