//! Checks of the manual, and its generated pages.

mod markdown;
mod settings;
pub(crate) mod site;
mod sql_reference;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use devkit::arguments::BuildArguments;
use devkit::extension;
use devkit::layout::{self, RunDirectory};
use devkit::process::ServerUser;
use devkit::server::Prefix;
use testkit::instance::Instance;

pub(crate) use markdown::check as check_pages;

const SETTINGS_REFERENCE: &str = "docs/reference/settings.md";
const DATABASE: &str = "postgres";

/// `cargo xtask docs`: writes the SQL reference. Returns whether the handwritten settings reference is correct.
pub(crate) fn generate(build: &BuildArguments) -> Result<bool> {
    let server = build.server.prepare()?;
    let library = extension::build(&server, build.profile())?;
    let directory = RunDirectory::create("docs", &ServerUser::find()?)?;
    let prefix = extension::private_copy(&server, &library, &directory.path.join("server"))?;
    let instance = start(&prefix, &directory.path)?;
    for (path, page) in sql_reference::render(&instance, prefix.major)? {
        fs::write(layout::repository().join(&path), page)
            .with_context(|| format!("could not write {path}"))?;
        say!("wrote {path}");
    }
    let problems = check_settings(&instance)?;
    for problem in &problems {
        say!("{problem}");
    }
    Ok(problems.is_empty())
}

/// Compares the reference pages with a running server. Returns one line per difference.
pub(crate) fn check_reference(prefix: &Prefix, directory: &Path) -> Result<Vec<String>> {
    let instance = start(prefix, directory)?;
    let mut problems = check_settings(&instance)?;
    for (path, page) in sql_reference::render(&instance, prefix.major)? {
        if fs::read_to_string(layout::repository().join(&path)).unwrap_or_default() != page {
            problems.push(format!(
                "{path}: differs from the catalog; run `cargo xtask docs`"
            ));
        }
    }
    Ok(problems)
}

fn start(prefix: &Prefix, directory: &Path) -> Result<Instance> {
    let settings = "shared_preload_libraries = 'pg_ha'\nfsync = off\n";
    let mut instance = Instance::create(&prefix.bin, &ServerUser::find()?, directory, "docs", settings)?;
    instance.start(7600)?;
    instance.sql(DATABASE, "CREATE EXTENSION pg_ha")?;
    Ok(instance)
}

fn check_settings(instance: &Instance) -> Result<Vec<String>> {
    let page = fs::read_to_string(layout::repository().join(SETTINGS_REFERENCE))
        .with_context(|| format!("could not read {SETTINGS_REFERENCE}"))?;
    let actual: Vec<settings::Setting> = serde_json::from_str(&instance.sql(DATABASE, settings::QUERY)?)?;
    let problems = settings::compare(&page, &actual);
    Ok(problems
        .iter()
        .map(|problem| format!("{SETTINGS_REFERENCE}: {problem}"))
        .collect())
}
