//! The roles' passwords. Only a superuser can read them on the source, so they come from a file or from the terminal.

use std::collections::BTreeMap;
use std::path::Path;

use pg_ha_routing::scram::Verifier;

use super::access;
use crate::cluster::connection::Connection;
use crate::host::password;
use crate::import::record::{Choices, Record};
use crate::import::{entries, sql};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::report::Report;

const VERIFIER_START: &str = "SCRAM-SHA-256$";
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Lines `ROLE:PASSWORD`. In the role's name a backslash protects the next character. The error is a line's number.
fn parse(text: &str) -> std::result::Result<Vec<(String, &str)>, usize> {
    let lines = text
        .trim_start_matches(BYTE_ORDER_MARK)
        .lines()
        .zip(1..)
        .filter(|(line, _)| !line.trim().is_empty() && !line.starts_with('#'));
    lines
        .map(|(line, number)| parse_line(line).ok_or(number))
        .collect()
}

fn parse_line(line: &str) -> Option<(String, &str)> {
    let (mut role, mut characters) = (String::new(), line.chars());
    loop {
        match characters.next()? {
            ':' => {
                return Some((role, characters.as_str()))
                    .filter(|(role, rest)| !role.is_empty() && !rest.is_empty());
            }
            '\\' => role.push(characters.next()?),
            other => role.push(other),
        }
    }
}

fn is_md5_hash(text: &str) -> bool {
    let digits = text.strip_prefix("md5").unwrap_or_default();
    digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

pub(crate) struct Passwords<'a> {
    /// The source's roles that log in.
    roles: Vec<String>,
    /// Those whose passwords an earlier run was given, and may have changed unseen.
    earlier: Vec<String>,
    here: &'a Connection,
    choices: &'a Choices,
    verifiers: &'a mut BTreeMap<String, String>,
}

impl<'a> Passwords<'a> {
    /// Adds to the record the file's passwords, and those that the source shows. The later of the two holds.
    pub(crate) fn collect(
        there: &Connection,
        here: &'a Connection,
        file: Option<&Path>,
        record: &'a mut Record,
    ) -> Result<Passwords<'a>> {
        let roles = access::login_roles(
            &access::read_source(there, &there.database(), &record.choices)?,
            &access::reserved_roles(here)?,
        );
        let is_shown = there.exists("SELECT WHERE has_table_privilege('pg_authid', 'SELECT')", &[])?;
        if is_shown {
            for row in there
                .query("SELECT rolname, rolpassword FROM pg_authid", &[])?
                .iter()
            {
                let role = record.choices.role_here(row.text("rolname")).to_owned();
                let stored = row.text("rolpassword").to_owned();
                let digest = entries::digest([&stored]);
                let before = record.source_passwords.insert(role.clone(), digest);
                if before != Some(digest) && stored.starts_with(VERIFIER_START) {
                    record.verifiers.insert(role, stored);
                } else if before.is_some_and(|before| before != digest) {
                    record.verifiers.remove(&role);
                }
            }
        }
        record.verifiers.retain(|role, _| roles.contains(role));
        let earlier = record.verifiers.keys().filter(|_| !is_shown).cloned().collect();
        let mut passwords = Passwords {
            roles,
            earlier,
            here,
            choices: &record.choices,
            verifiers: &mut record.verifiers,
        };
        file.map_or(Ok(()), |file| passwords.read(file))?;
        Ok(passwords)
    }

    fn read(&mut self, file: &Path) -> Result<()> {
        let text =
            std::fs::read_to_string(file).context(|| format!("could not read \"{}\"", file.display()))?;
        let lines = parse(&text).map_err(|number| {
            Error::new(format!(
                "line {number} of \"{}\" is not of the form ROLE:PASSWORD",
                file.display()
            ))
        })?;
        for (role, password) in lines {
            let role = self.choices.role_here(&role).to_owned();
            if !self.roles.contains(&role) {
                return Err(
                    Error::new(format!("cannot set a password for role \"{role}\"")).detail(format!(
                        "The imported roles that log in are: {}.",
                        self.roles.join(", ")
                    )),
                );
            }
            self.add(role, password)?;
        }
        Ok(())
    }

    fn add(&mut self, role: String, password: &str) -> Result<()> {
        // Any other stored form would become the password itself.
        let stored = password.trim();
        let verifier = if is_md5_hash(stored) {
            return Err(
                Error::new(format!("the password of role \"{role}\" is an MD5 hash"))
                    .detail("The group's logins use SCRAM, which cannot be derived from that.")
                    .hint("Give the password itself."),
            );
        } else if Verifier::parse(stored).is_some() {
            stored.to_owned()
        } else if stored.starts_with(VERIFIER_START) {
            return Err(Error::new(format!(
                "the password of role \"{role}\" is no whole SCRAM verifier"
            ))
            .hint("Copy all of pg_authid.rolpassword, or give the password itself."));
        } else {
            self.here.verifier(&role, password)?
        };
        self.earlier.retain(|other| *other != role);
        self.verifiers.insert(role, verifier);
        Ok(())
    }

    fn missing(&self) -> Vec<String> {
        self.roles
            .iter()
            .filter(|role| !self.verifiers.contains_key(*role))
            .cloned()
            .collect()
    }

    /// Asks for each missing password, if there is a terminal.
    pub(crate) fn ask(&mut self) -> Result<()> {
        for role in self.missing() {
            let prompt = format!("Password for role \"{role}\" here, or Enter for none: ");
            if let Some(password) = password::ask(&crate::terminal::output::printable(&prompt)) {
                self.add(role, &password)?;
            }
        }
        Ok(())
    }

    pub(crate) fn report(&self, report: &Report) -> Result<()> {
        let query = "SELECT name || CASE WHEN rolpassword IS NULL THEN '' ELSE ' (it keeps the one that it has here)' END \
                       FROM json_array_elements_text($1) name LEFT JOIN pg_authid ON rolname = name ORDER BY 1";
        let missing = self.here.column(query, &[&sql::json(&self.missing())])?;
        report.note(
            "These roles get no password",
            &missing,
            "Pass --passwords FILE, with a line ROLE:PASSWORD for each.",
        );
        report.note(
            "These roles get the passwords that an earlier run was given",
            &self.earlier,
            "The source does not show whether one has changed since. If so, pass --passwords again, or set it here.",
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_and_password_is_read_back() {
        let pieces = ["a", ":", "\\", " ", "#", "é", "'"];
        let texts: Vec<String> = pieces
            .iter()
            .flat_map(|a| pieces.map(|b| format!("{a}{b}")))
            .collect();
        for (role, password) in texts
            .iter()
            .flat_map(|role| texts.iter().map(move |password| (role, password)))
        {
            let escaped: String = role.chars().flat_map(|character| ['\\', character]).collect();
            let file = format!("\u{feff}# roles\n\n{escaped}:{password}\r\n");
            assert_eq!(parse(&file), Ok(vec![(role.clone(), password.as_str())]));
        }
    }

    #[test]
    fn a_bad_line_is_named_by_its_number() {
        for line in ["shop", "shop:", ":tea", "shop\\:tea", "shop\\"] {
            assert_eq!(parse(&format!("a:b\n\n{line}")), Err(3));
        }
    }
}
