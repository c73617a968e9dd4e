//! What a standby's host lacks for the new version. Its server is asked, so the primary's host can know that too.

use std::collections::BTreeSet;
use std::path::Path;

use super::super::problem::{Check, Problem};
use super::{founding, layout};
use crate::cluster::connection::Connection;
use crate::host::programs::{self, Programs};
use crate::terminal::error::Result;

/// The files of the new version that a member needs, at the paths that they have on this host.
pub(super) struct Needs {
    major: u32,
    bindir: String,
    libraries: String,
    /// The files for the group's databases.
    files: BTreeSet<String>,
}

impl Needs {
    /// `None` if the installation cannot tell where its files are.
    pub(super) fn of(member: &Connection, programs: &Programs) -> Result<Option<Needs>> {
        let directory = |option| programs::run(programs.command("pg_config").arg(option)).ok();
        let (Some(libraries), Some(share)) = (directory("--pkglibdir"), directory("--sharedir")) else {
            return Ok(None);
        };
        let mut files = BTreeSet::new();
        for name in founding::connectable(member)? {
            let database = member.in_database(&name)?;
            for extension in database.column("SELECT extname FROM pg_extension", &[])? {
                files.insert(format!("{share}/extension/{extension}.control"));
            }
            let sql = "SELECT DISTINCT probin FROM pg_proc WHERE oid >= 16384 AND probin IS NOT NULL";
            files.extend(
                database
                    .column(sql, &[])?
                    .iter()
                    .map(|name| library_file(name, &libraries)),
            );
        }
        Ok(Some(Needs {
            major: programs.major,
            bindir: programs.bindir.display().to_string(),
            libraries,
            files,
        }))
    }

    /// What would keep this member from following the upgrade.
    pub(super) fn problems(&self, name: &str, member: &Connection) -> Result<Vec<Problem>> {
        let major = self.major;
        if !has_file(member, &self.bindir)? {
            let found = format!("Member \"{name}\" has no directory {}", self.bindir);
            let advice =
                format!("Install PostgreSQL {major} there. If it has another path, run the dry run there.");
            return Ok(vec![Check::Members.problem(found, &advice)]);
        }
        let sql = "SELECT item FROM pg_settings, string_to_table(setting, ',') item \
                    WHERE name IN ('shared_preload_libraries', 'session_preload_libraries')";
        let mut files = self.files.clone();
        files.extend(
            member
                .column(sql, &[])?
                .iter()
                .map(|name| library_file(name, &self.libraries)),
        );
        let mut missing = Vec::new();
        for file in files {
            if !has_file(member, &file)? && !has_file(member, &format!("{file}.so"))? {
                missing.push(file);
            }
        }
        let sql = "SELECT name FROM pg_settings WHERE source = 'command line'";
        let problems = [
            Check::Members.problem_with(
                &format!("Member \"{name}\" lacks libraries or extensions for PostgreSQL {major}"),
                &missing,
                "Install them on its host.",
            ),
            Check::Members.problem_with(
                &format!("Member \"{name}\" has settings on its server's command line"),
                &member.column(sql, &[])?,
                "Put them into a configuration file, and restart it without them.",
            ),
            self.taken_directory(name, member)?,
        ];
        Ok(problems.into_iter().flatten().collect())
    }

    fn taken_directory(&self, name: &str, member: &Connection) -> Result<Option<Problem>> {
        let old = member
            .value("SELECT current_setting('data_directory')", &[])?
            .unwrap_or_default();
        let new = layout::with_major(Path::new(&old), self.major)
            .display()
            .to_string();
        let is_taken = new != old && has_file(member, &format!("{new}/PG_VERSION"))?;
        Ok(is_taken.then(|| {
            Check::Members.problem(
                format!("Member \"{name}\" has another server in {new}"),
                "Run the dry run there, which says how to remove it.",
            )
        }))
    }
}

fn has_file(member: &Connection, path: &str) -> Result<bool> {
    member.exists(
        "SELECT FROM pg_stat_file($1, true) WHERE size IS NOT NULL",
        &[&path],
    )
}

/// The path of a library that a setting or a function names, perhaps without its suffix.
fn library_file(name: &str, directory: &str) -> String {
    let name = name.trim().trim_matches('"').trim_start_matches("$libdir/");
    Path::new(directory).join(name).display().to_string()
}
