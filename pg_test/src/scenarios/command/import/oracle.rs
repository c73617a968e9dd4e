//! The oracle of an import: `pg_dump --create` and the roles are equal on both sides, apart from what the command has named
//! before it locked the source. Superusers take these dumps, and no code of the command reads them.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

/// Runs one of PostgreSQL's programs as the superuser of a server.
pub(super) type Program<'a> = &'a dyn Fn(&str, &[&str]) -> Result<String>;

/// What every group has, and the source's publication.
const OWN_NAMES: [&str; 4] = ["pg_ha", "ha_link", "ha_replication", "ROLE postgres"];

/// How often each line stands in each object's entry.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Dumps(BTreeMap<(String, String), usize>);

impl Dumps {
    /// The schemas with their databases' privileges and settings, and the roles.
    pub(super) fn of_schemas(run: Program<'_>, databases: &[&str]) -> Result<Dumps> {
        let mut dumps = Dumps::of(run, databases, &["--create", "--schema-only"])?;
        let roles = run(
            "pg_dumpall",
            &["--roles-only", "--no-role-passwords", "--database=postgres"],
        )?;
        // The group's superuser is named after the account that runs it.
        let superuser = run(
            "psql",
            &["-XAtc", "SELECT quote_ident(pg_get_userbyid(10))", "postgres"],
        )?;
        let mut roles = roles.replace(&format!(" GRANTED BY {superuser};"), ";");
        if superuser != "provider" {
            roles = roles.replace(&format!("ROLE {superuser}"), "ROLE postgres");
        }
        dumps.add("", &roles);
        Ok(dumps)
    }

    /// The rows, sequences and large objects.
    pub(super) fn of_contents(run: Program<'_>, databases: &[&str]) -> Result<Dumps> {
        Dumps::of(run, databases, &["--data-only"])
    }

    fn of(run: Program<'_>, databases: &[&str], options: &[&str]) -> Result<Dumps> {
        let mut dumps = Dumps::default();
        for database in databases {
            dumps.add(
                database,
                &run(
                    "pg_dump",
                    &[options, &["--exclude-schema=ha", "--dbname", database]].concat(),
                )?,
            );
        }
        Ok(dumps)
    }

    fn add(&mut self, database: &str, script: &str) {
        let mut entry = String::new();
        for line in script.lines() {
            let heading = line
                .strip_prefix("-- Name: ")
                .or(line.strip_prefix("-- Data for Name: "));
            if let Some((name, _)) = heading.and_then(|heading| heading.split_once("; Type: ")) {
                entry = name.replace('"', "");
            } else if !line.is_empty()
                && !["--", "\\restrict", "\\unrestrict", "SET default_"]
                    .iter()
                    .any(|start| line.starts_with(start))
            {
                *self
                    .0
                    .entry((format!("{database}: {entry}"), line.to_owned()))
                    .or_default() += 1;
            }
        }
    }

    pub(super) fn tables(&self) -> usize {
        self.0
            .keys()
            .filter(|(_, line)| line.starts_with("CREATE TABLE "))
            .count()
    }

    /// The lines that only one of the two has, each with its entry.
    fn differences<'d>(&'d self, other: &'d Dumps) -> BTreeSet<&'d (String, String)> {
        self.0
            .keys()
            .chain(other.0.keys())
            .filter(|key| self.0.get(*key) != other.0.get(*key))
            .collect()
    }

    pub(super) fn ensure_same(&self, other: &Dumps) -> Result<()> {
        let differences: Vec<_> = self.differences(other).into_iter().take(30).collect();
        ensure_rows!(differences.is_empty(), "the dumps differ in {differences:#?}");
        Ok(())
    }

    /// Fails if the group's dumps differ from these of the source in something that the command's `report` does not name.
    pub(super) fn ensure_imported(&self, group: &Dumps, report: &str) -> Result<()> {
        let named = named_differences(report);
        let is_named = |(entry, line): &&(String, String)| match entry.split_once(": ") {
            _ if OWN_NAMES.iter().any(|name| line.contains(name)) => true,
            _ if named.iter().any(|item| {
                item.starts_with("PUBLICATION ") && line.starts_with(&format!("ALTER {item} "))
            }) =>
            {
                true
            }
            Some(("", _)) => {
                let role = line.trim_end_matches(';').split(' ').nth(2).unwrap_or_default();
                let setting = line.split_once(" TO '").map_or("", |(start, _)| start);
                named.iter().any(|item| {
                    item.starts_with(&format!("ROLE {role} "))
                        || item.starts_with(line.trim_end_matches(';'))
                        || item.strip_suffix(" is left out") == Some(setting)
                })
            }
            Some((_, name)) => {
                let words = |item: &str| format!(" {} ", item.replace('.', " "));
                !name.is_empty() && named.iter().any(|item| words(item).contains(&words(name)))
            }
            None => false,
        };
        let unnamed: Vec<_> = self
            .differences(group)
            .into_iter()
            .filter(|key| !is_named(key))
            .take(30)
            .collect();
        ensure_rows!(
            unnamed.is_empty(),
            "the command has not named these differences: {unnamed:#?}\nIt has named {named:#?}"
        );
        Ok(())
    }
}

/// The items of the report's lists of what differs or is left out. A role that exists already is no excuse.
fn named_differences(report: &str) -> Vec<&str> {
    let (mut named, mut is_listed) = (Vec::new(), false);
    for line in report.lines().filter(|line| !line.contains("exists here:")) {
        match line.strip_prefix("     ") {
            Some(item) => named.extend(is_listed.then_some(item)),
            None => is_listed = line.contains(" differ") || line.contains("These are left out"),
        }
    }
    named
}
