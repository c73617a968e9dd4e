//! The list of checksums in a directory of packages, which `sha256sum --check` reads.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use devkit::process::trimmed_output;

use super::put;

const FILE: &str = "SHA256SUMS";

/// Lists every file of the directory, also those that were built for another version of the server. Returns the list's
/// path.
pub(super) fn write(directory: &Path) -> Result<PathBuf> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.file_name() != FILE {
            names.push(entry.file_name());
        }
    }
    ensure!(!names.is_empty(), "{} has no package", directory.display());
    names.sort();
    let sums = trimmed_output(
        Command::new("sha256sum")
            .arg("--")
            .args(names)
            .current_dir(directory),
    )?;
    let file = directory.join(FILE);
    put(&file, &format!("{sums}\n"))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_has_neither_itself_nor_subdirectories() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().to_owned();
        put(&directory.join("a.deb"), "abc").unwrap();
        put(&directory.join("debug/b.deb"), "").unwrap();
        write(&directory).unwrap();
        let list = fs::read_to_string(write(&directory).unwrap()).unwrap();
        fs::remove_dir_all(&directory).unwrap();
        assert_eq!(
            list,
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad  a.deb\n"
        );
    }
}
