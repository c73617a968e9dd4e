//! `pg_hba.conf` of running members, read and changed through a superuser's session.

use std::collections::BTreeMap;
use std::path::Path;

use pg_ha_model::raw_text;
use pg_ha_model::sql::quote_literal;
use pg_ha_model::text::shell_word;

use super::connection::Connection;
use crate::host::hba::file::{self, Edits};
use crate::host::hba::include;
use crate::host::hba::substitute::ParsedRule;
use crate::host::hba::{Rule, substitute};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// The comment of lines that a rotation of the password adds for its time.
const INTERIM_MARK: &str = "# pg_ha rotate-password";

/// Programs for awk that change a file's lines.
pub(crate) const KEEP_ALL: &str = "1";

const ADMIT_MD5: &str =
    r#"/^host/ && !/,replication[ \t]+ha_link[ \t]/ { sub(/  scram-sha-256  # pg_ha/, "  md5  # pg_ha") } 1"#;

/// Makes the clients' lines admit MD5 passwords, if an adopted server has any or would store new ones so.
pub(crate) fn admit_md5_passwords(connection: &Connection) -> Result<()> {
    let sql = "SELECT FROM pg_authid \
                WHERE rolcanlogin AND rolpassword LIKE 'md5%' OR current_setting('password_encryption') = 'md5'";
    if !connection.exists(sql, &[])? {
        return Ok(());
    }
    output::warn("the server uses MD5 passwords, so the clients' lines in pg_hba.conf get the method md5");
    edit(connection, &Default::default(), ADMIT_MD5)
}

/// A server's rules in their order, with those of included files, as they concern a role and its `model`.
pub(crate) fn rules(connection: &Connection, role: &str, model: &str) -> Result<Vec<ParsedRule>> {
    let (mut files, mut rules) = (BTreeMap::new(), Vec::new());
    for row in connection
        .query(include_str!("hba_rules.sql"), &[&role, &model])?
        .iter()
    {
        let (file, number) = (row.text("file"), row.text("line_number"));
        if !files.contains_key(file) {
            let text = read_file(connection, file)?.unwrap_or_default();
            let numbered = |line: &file::Line<'_>| Some((line.number.to_string(), line.rule()?));
            let written: BTreeMap<String, Rule> = file::lines(&text).iter().filter_map(numbered).collect();
            files.insert(file.to_owned(), written);
        }
        // The view lacks some options, and the quotes of all.
        let written = files[file].get(number);
        let (Some(rule), Some(databases)) = (written, row.get("databases")) else {
            return Err(
                Error::new(format!("line {number} of \"{file}\" is not a valid rule"))
                    .hint("Correct it; pg_hba_file_rules has the reason."),
            );
        };
        rules.push(ParsedRule {
            rule: rule.clone(),
            databases: databases.lines().map(str::to_owned).collect(),
            matches_role: row.text("matches_role") == "t",
            matches_model: row.text("matches_model") == "t",
        });
    }
    Ok(rules)
}

/// Puts lines at the top of `pg_hba.conf`, in place of earlier ones with this mark.
pub(crate) fn replace_marked(connection: &Connection, lines: &[String], mark: &str) -> Result<()> {
    let top = lines.iter().map(|line| format!("{line}  {mark}\n")).collect();
    edit(connection, &[top, String::new()], &format!("!/{mark}$/"))
}

/// Admits `role` as a member's rules admit `model`, until [`end_admission`].
pub(crate) fn admit_like(connection: &Connection, role: &str, model: &str) -> Result<()> {
    let lines = substitute::for_all(&rules(connection, role, model)?, role);
    if lines.is_empty() {
        Ok(())
    } else {
        replace_marked(connection, &lines, INTERIM_MARK)
    }
}

pub(crate) fn end_admission(connection: &Connection) -> Result<()> {
    if read(connection, "hba_file")?.contains(INTERIM_MARK) {
        edit(connection, &Default::default(), &format!("!/{INTERIM_MARK}$/"))
    } else {
        Ok(())
    }
}

/// The server's `hba_file` or `ident_file`. Needs a superuser.
pub(crate) fn read(connection: &Connection, setting: &str) -> Result<String> {
    let sql = "SELECT encode(pg_read_binary_file(current_setting($1), 0, 1 << 28, true), 'hex')";
    Ok(raw_text::decode(&connection.bytes(sql, &[&setting])?))
}

/// None if the file does not exist.
fn read_file(connection: &Connection, file: &str) -> Result<Option<String>> {
    if !connection.exists("SELECT WHERE (pg_stat_file($1, true)).size IS NOT NULL", &[&file])? {
        return Ok(None);
    }
    let bytes = connection.bytes("SELECT encode(pg_read_binary_file($1), 'hex')", &[&file])?;
    Ok(Some(raw_text::decode(&bytes)))
}

/// The server's `hba_file`, of which `text` is a copy, with the files that it includes in their places.
pub(crate) fn with_included(connection: &Connection, text: &str) -> Result<String> {
    let file = connection.value("SHOW hba_file", &[])?.unwrap_or_default();
    let list = |directory: &str| {
        let rows = connection.query("SELECT name FROM pg_ls_dir($1) name", &[&directory])?;
        Ok(rows.iter().map(|row| row.text("name").to_owned()).collect())
    };
    include::with_included(
        text,
        Path::new(&file),
        &|file| read_file(connection, file),
        &list,
        0,
    )
}

/// Makes the edits that `plan` finds for the file's text, and reloads. Returns whether there were any.
pub(crate) fn change(connection: &Connection, plan: &dyn Fn(&str) -> Result<Edits>) -> Result<bool> {
    let mut failure = Ok(());
    // Something else may change the file meanwhile.
    for attempt in 0..10 {
        let text = read(connection, "hba_file")?;
        let edits = plan(&text)?;
        if edits.is_empty() {
            return Ok(attempt > 0);
        }
        failure = edit(connection, &Default::default(), &awk_program(&edits, &text));
    }
    failure.and(Err(Error::new("something keeps changing its pg_hba.conf")))
}

/// An awk program that makes the edits. It fails if the file no longer has as many lines as `text`.
fn awk_program(edits: &Edits, text: &str) -> String {
    let count = text.split_terminator('\n').count();
    let mut program = String::new();
    for (number, lines) in edits.inserted.range(..=count) {
        program += &format!("NR == {number} {{ printf \"%s\", {} }} ", awk_string(lines));
    }
    for number in &edits.removed {
        program += &format!("NR == {number} {{ next }} ");
    }
    let last = awk_string(edits.inserted.get(&(count + 1)).map_or("", String::as_str));
    format!("{program}{{ print }} END {{ printf \"%s\", {last}; exit (NR != {count}) }}")
}

/// A text as a constant in an awk program.
pub(crate) fn awk_string(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace('\n', "\\n").replace('\r', "\\r"))
}

/// Passes `pg_hba.conf` through an awk program, puts lines before and after it, and reloads.
pub(crate) fn edit(connection: &Connection, lines: &[String; 2], filter: &str) -> Result<()> {
    let file = connection.value("SHOW hba_file", &[])?.unwrap_or_default();
    edit_file(connection, &file, lines, filter)?;
    connection.reload()
}

/// Edits any file of the server as [`edit`] does, without a reload.
pub(crate) fn edit_file(
    connection: &Connection,
    file: &str,
    lines: &[String; 2],
    filter: &str,
) -> Result<()> {
    // COPY TO PROGRAM is the one way to replace a file atomically that a standby allows too.
    let program = quote_literal(&edit_program(file, lines, filter));
    connection.execute(&format!("COPY (SELECT WHERE false) TO PROGRAM {program}"), &[])
}

/// A shell command that passes a file through awk, puts lines before and after it, and keeps its mode.
///
/// Concurrent edits take turns, where the host has `flock`. One that has waited locks again, since the file was replaced.
fn edit_program(file: &str, [top, bottom]: &[String; 2], filter: &str) -> String {
    let [file, top, bottom, filter] = [file, top.as_str(), bottom.as_str(), filter].map(shell_word);
    format!(
        "f=$(readlink -f {file}) && for attempt in $(seq 100); do \
           exec 9<\"$f\" && flock -w 30 9 && [ ! \"$f\" -ef /proc/self/fd/9 ] || break; \
         done && t=$f.pg_ha_$$ && cp -p \"$f\" \"$t\" && \
         {{ printf %s {top} && LC_ALL=C awk {filter} \"$f\" && printf %s {bottom}; }} >\"$t\" && sync \"$t\" && mv \"$t\" \"$f\" \
         || {{ rm -f \"$t\"; exit 1; }}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::hba::{Network, of_first_member};

    #[test]
    fn the_shell_command_writes_what_a_local_edit_would() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("pg_ha's $hba");
        let mut text = "local all all peer".to_owned();
        std::fs::write(&path, &text).unwrap();
        let run = |filter: &str| {
            let program = edit_program(path.to_str().unwrap(), &Default::default(), filter);
            let status = std::process::Command::new("sh").args(["-c", &program]).status();
            assert!(status.unwrap().success());
            std::fs::read_to_string(&path).unwrap()
        };
        let networks = [Network::parse("10.0.0.1").unwrap()];
        for (database, requires_tls) in [("it's $(a) `b` \\n %s", false), ("wiki", true)] {
            let expected = of_first_member(&text, database, &networks, requires_tls);
            let edits = file::edits(&text, &file::marked(&expected));
            assert_eq!(run(&awk_program(&edits, &text)), expected);
            text = expected;
        }
        assert_eq!(
            run(ADMIT_MD5),
            text.replace("all  10.0.0.1/32  scram-sha-256", "all  10.0.0.1/32  md5")
        );
    }
}
