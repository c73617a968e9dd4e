//! C libraries that a scenario builds for its servers to preload.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::Result;

use crate::harness::cluster::Plan;
use crate::harness::install::run;
use crate::runner::scenario::Stage;

/// Builds a library in a directory of this scenario, and has the plan's servers preload it before pg_ha. It hides an
/// installed library of that name.
pub(crate) fn preload(stage: &Stage, plan: Plan, name: &str, source: &str) -> Result<Plan> {
    let directory = stage.install.on_disk.join(format!("{}-libraries", stage.name));
    stage.install.private_directory(&directory)?;
    let [file, built] = ["c", "so"].map(|kind| directory.join(name).with_extension(kind));
    if !built.exists() {
        fs::write(&file, source)?;
        run(Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&built, &file]))?;
        fs::set_permissions(&built, fs::Permissions::from_mode(0o755))?;
    }
    let path = format!("{}:$libdir", stage.install.inside(&directory).display());
    Ok(plan
        .with("dynamic_library_path", &path)
        .with("shared_preload_libraries", &format!("{name}, pg_ha")))
}
