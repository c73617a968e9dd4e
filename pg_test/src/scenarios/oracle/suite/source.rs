//! The source of PostgreSQL's regression and isolation suites: that of `PG_HA_SUITES`, or else Debian's source package,
//! which is fetched into the cache and built there.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use testkit::command::{run, succeeds, trimmed_output};

/// The suites' driver at this path below `src/test`, such as `regress/pg_regress`.
pub(crate) fn driver(major: u32, path: &str) -> String {
    let installed = || format!("/usr/lib/postgresql/{major}/lib/pgxs/src/test").into();
    let directory = testkit::given_suites().unwrap_or_else(installed);
    directory.join(path).display().to_string()
}

/// The directory `src/test/regress`, with the libraries that the suite loads. `isolation` is beside it.
pub(crate) fn directory(major: u32) -> Result<PathBuf> {
    if let Some(given) = testkit::given_suites() {
        return Ok(given.join("regress"));
    }
    let pg_config = |option: &str| {
        trimmed_output(Command::new(format!("/usr/lib/postgresql/{major}/bin/pg_config")).arg(option))
    };
    let version = pg_config("--version")?;
    let version = version.split_whitespace().nth(1).unwrap_or_default();
    let cache = testkit::cache_directory();
    fs::create_dir_all(&cache)?;
    let root = cache.join(format!("test-suites-{version}"));
    // Checkouts share the cache.
    let lock = File::create(cache.join("regression-suite.lock"))?;
    lock.lock()?;
    let (suite, complete) = (root.join("regress"), root.join("complete"));
    if complete.exists() {
        return Ok(suite);
    }
    if root.exists() {
        fs::remove_dir_all(&root)?;
    }
    let apt = root.join("apt");
    let archive = download(&apt, &format!("postgresql-{major}"))?;
    run(Command::new("tar")
        .args([
            "--extract",
            "--no-same-owner",
            "--strip-components=3",
            "--wildcards",
            "--file",
        ])
        .arg(archive)
        .args(["postgresql-*/src/test/regress", "postgresql-*/src/test/isolation"])
        .current_dir(&root))?;
    fs::remove_dir_all(apt)?;
    run(Command::new("cc")
        .args([
            "-shared",
            "-fPIC",
            "-D_GNU_SOURCE",
            "-o",
            "regress.so",
            "regress.c",
            "-I",
        ])
        .arg(pg_config("--includedir-server")?)
        .current_dir(&suite))?;
    let libraries = PathBuf::from(pg_config("--pkglibdir")?);
    for name in ["autoinc.so", "refint.so"] {
        fs::copy(libraries.join(name), suite.join(name)).with_context(|| format!("could not copy {name}"))?;
    }
    fs::write(complete, "")?;
    Ok(suite)
}

/// Returns the upstream archive of the newest version that can be fetched. apt works in `directory`, on a copy of
/// the system's list of repositories, because most systems list none for source packages.
fn download(directory: &Path, package: &str) -> Result<PathBuf> {
    for name in ["parts", "lists/partial", "cache"] {
        fs::create_dir_all(directory.join(name))?;
    }
    let parts = fs::read_dir("/etc/apt/sources.list.d")
        .into_iter()
        .flatten()
        .flatten();
    for list in parts
        .map(|entry| entry.path())
        .chain(["/etc/apt/sources.list".into()])
    {
        if let (Ok(text), Some(name)) = (fs::read_to_string(&list), list.file_name()) {
            fs::write(directory.join("parts").join(name), for_source_packages(&text))?;
        }
    }
    let apt = |program: &str| {
        let mut command = Command::new(program);
        command
            .current_dir(directory)
            .arg("-oDir::Etc::SourceList=/dev/null");
        for (option, name) in [
            ("Etc::SourceParts", "parts"),
            ("State::Lists", "lists"),
            ("Cache", "cache"),
        ] {
            command.arg(format!("-oDir::{option}={}", directory.join(name).display()));
        }
        command
    };
    // A repository that has no sources fails this, and does no harm.
    let updated = run(apt("apt-get").arg("update"));
    let listed = run(apt("apt-cache").args(["madison", package]))?;
    for version in newest_first(&listed) {
        let wanted = format!("{package}={version}");
        if !succeeds(apt("apt-get").args(["source", "--download-only", &wanted])) {
            continue;
        }
        let upstream = version.split('-').next().unwrap_or(version);
        let start = format!("{package}_{upstream}.orig.tar.");
        let mut files = fs::read_dir(directory)?.flatten();
        let archive = files.find(|file| file.file_name().to_string_lossy().starts_with(&start));
        return Ok(archive
            .with_context(|| format!("{wanted} has no upstream archive"))?
            .path());
    }
    updated?;
    bail!("could not fetch the source package {package}; apt lists:\n{listed}")
}

/// Rewrites a list of repositories, in either of apt's formats.
fn for_source_packages(list: &str) -> String {
    let rewrite = |line: &str| match line.strip_prefix("deb ") {
        Some(rest) => format!("deb-src {rest}\n"),
        None if line.starts_with("Types:") => "Types: deb-src\n".to_owned(),
        None => format!("{line}\n"),
    };
    list.lines().map(rewrite).collect()
}

/// The versions in the output of `apt-cache madison`.
fn newest_first(listed: &str) -> Vec<&str> {
    let mut versions: Vec<&str> = listed
        .lines()
        .filter_map(|line| Some(line.split('|').nth(1)?.trim()))
        .collect();
    versions.sort_by_key(|version| {
        let numbers = version.split(|c: char| !c.is_ascii_digit());
        std::cmp::Reverse(
            numbers
                .filter_map(|digits| digits.parse().ok())
                .collect::<Vec<u32>>(),
        )
    });
    versions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_of_lists_are_rewritten() {
        assert_eq!(
            for_source_packages("deb [a=b] u s c\n# deb u"),
            "deb-src [a=b] u s c\n# deb u\n"
        );
        assert_eq!(
            for_source_packages("Types: deb\nURIs: u"),
            "Types: deb-src\nURIs: u\n"
        );
    }

    #[test]
    fn versions_are_ordered_by_their_numbers() {
        let listed = "p | 15.9-0+deb12u1 | u Sources\np | 15.20-0+deb12u1 | u Sources";
        assert_eq!(newest_first(listed), ["15.20-0+deb12u1", "15.9-0+deb12u1"]);
    }
}
