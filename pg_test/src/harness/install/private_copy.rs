//! A copy of the server's files for one node, whose pg_ha or PostgreSQL can be replaced as a package manager would.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use testkit::installation::{Files, Installation};

use super::{Install, run};

/// Names a directory with a subdirectory for each earlier release.
const RELEASES: &str = "PG_HA_RELEASES";

/// The library, programs, control file and scripts of an earlier release, if the environment names them.
pub(crate) fn release_files(version: &str) -> Result<Vec<PathBuf>> {
    let directory = std::env::var_os(RELEASES).with_context(|| format!("{RELEASES} is not set"))?;
    extension_files_in(&Path::new(&directory).join(version))
}

fn extension_files_in(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name == "pg_ha"
            || ["pg_ha.", "pg_ha--", "pg_ha_"]
                .iter()
                .any(|start| name.starts_with(start))
        {
            files.push(entry.path());
        }
    }
    Ok(files)
}

impl Install {
    /// Copies the server into `directory`, by hard links where possible.
    pub(crate) fn private_copy(&self, directory: &Path) -> Result<Install> {
        let copy = Installation::of(&self.bin.join("pg_config"))?
            .copy_to(&directory.join("files"), Files::Linked)?;
        // A link, so that `use_programs_of` can redirect it. The server follows it to find its other files.
        let bin = directory.join("bin");
        symlink(copy.bin, &bin)?;
        let mut install = self.sharing_directories();
        install.bin = bin;
        install.is_private_copy = true;
        Ok(install)
    }

    /// A [`Install::private_copy`] in a new directory.
    pub(crate) fn scratch_copy(&self, scenario: &str) -> Result<Install> {
        let name = format!("{scenario}-files-{:x}", fastrand::u32(..));
        self.private_copy(&self.on_disk.join(name))
    }

    /// The directories of libraries and of extension scripts.
    pub(super) fn extension_directories(&self) -> Result<(PathBuf, PathBuf)> {
        let ask =
            |option| run(self.command("pg_config", None).arg(option)).map(|path| PathBuf::from(path.trim()));
        Ok((ask("--pkglibdir")?, ask("--sharedir")?.join("extension")))
    }

    /// The library, programs, control file and scripts of pg_ha.
    pub(crate) fn extension_files(&self) -> Result<Vec<PathBuf>> {
        let (libraries, scripts) = self.extension_directories()?;
        let all = [&libraries, &self.bin, &scripts].map(|directory| extension_files_in(directory));
        Ok(all.into_iter().collect::<Result<Vec<_>>>()?.concat())
    }

    /// Replaces pg_ha in a private copy. A running server keeps its library until it restarts.
    pub(crate) fn replace_extension(&self, files: &[PathBuf]) -> Result<()> {
        anyhow::ensure!(self.is_private_copy, "other scenarios use these files");
        let (libraries, scripts) = self.extension_directories()?;
        for old in self.extension_files()? {
            fs::remove_file(old)?;
        }
        for file in files {
            let directory = match file.extension() {
                None => &self.bin,
                Some(extension) if extension == "so" => &libraries,
                Some(_) => &scripts,
            };
            let to = directory.join(file.file_name().context("a file without a name")?);
            fs::hard_link(file, &to).or_else(|_| fs::copy(file, &to).map(drop))?;
        }
        Ok(())
    }

    /// Adds a script or control file to a private copy, or replaces it.
    pub(crate) fn add_extension_file(&self, name: &str, text: &str) -> Result<()> {
        anyhow::ensure!(self.is_private_copy, "other scenarios use these files");
        let path = self.extension_directories()?.1.join(name);
        // It may be a hard link to the shared file.
        if path.exists() {
            fs::remove_file(&path)?;
        }
        Ok(fs::write(path, text)?)
    }

    /// From now on this private copy runs the programs of another installation.
    pub(crate) fn use_programs_of(&self, other: &Install) -> Result<()> {
        anyhow::ensure!(self.is_private_copy, "other scenarios use these files");
        fs::remove_file(&self.bin)?;
        Ok(symlink(&other.bin, &self.bin)?)
    }
}
