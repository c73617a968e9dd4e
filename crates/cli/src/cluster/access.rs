//! `pg_hba.conf` of running members, read and changed through a superuser's session.

use std::collections::BTreeMap;
use std::path::Path;

use pg_ha_model::access::HostLine;
use pg_ha_model::raw_text;
use pg_ha_model::sql::quote_literal;
use pg_ha_model::text::shell_word;

use super::connection::Connection;
use super::node::Node;
use super::session::Session;
use crate::host::hba::substitute::{self, ParsedRule};
use crate::host::hba::{self, Additions, LINK_ROLE, Network, Style, TlsScope, rule};
use crate::host::{container, machine};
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

/// Makes the link role's lines require TLS, and if asked those of other hosts' clients.
pub(crate) fn require_tls(connection: &Connection, of_clients: bool) -> Result<()> {
    let scope = if of_clients {
        let is_container = read_file(connection, container::SETTINGS_FILE)?.is_some();
        TlsScope::All { is_container }
    } else {
        TlsScope::Nodes
    };
    let text = read(connection, "hba_file")?;
    let lines = hba::lines_needing_tls(&text, scope);
    if lines.is_empty() {
        return Ok(());
    }
    edit(connection, &Default::default(), &tightening(&lines))
}

/// An awk program that makes these lines `hostssl`. It fails if another command has moved one meanwhile.
fn tightening(lines: &[HostLine<'_>]) -> String {
    let change = |line: &HostLine<'_>| {
        let text = awk_string(line.text);
        format!(
            "NR == {} && $0 == {text} {{ sub(/host/, \"hostssl\"); done++ }} ",
            line.number
        )
    };
    let all: String = lines.iter().map(change).collect();
    format!("{all}{{ print }} END {{ exit (done != {}) }}", lines.len())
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
            files.insert(
                file.to_owned(),
                rule::all(&read_file(connection, file)?.unwrap_or_default()),
            );
        }
        // The view lacks some options, and the quotes of all.
        let written = files[file].iter().find(|rule| rule.number.to_string() == number);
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
    match lines.is_empty() {
        true => Ok(()),
        false => replace_marked(connection, &lines, INTERIM_MARK),
    }
}

pub(crate) fn end_admission(connection: &Connection) -> Result<()> {
    match read(connection, "hba_file")?.contains(INTERIM_MARK) {
        true => edit(connection, &Default::default(), &format!("!/{INTERIM_MARK}$/")),
        false => Ok(()),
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
    rule::with_included(
        text,
        Path::new(&file),
        &|file| read_file(connection, file),
        &list,
        0,
    )
}

/// The cluster's style, for a member that has lost its lines. `texts` are all members' files.
fn cluster_style(session: &Session, texts: &str) -> Style {
    let is_encrypted = |node: &Node| {
        let mode = node.dsn.get("sslmode");
        mode.is_some_and(|mode| mode == "require" || mode.starts_with("verify"))
    };
    Style::new(session.nodes.iter().all(is_encrypted)).unless_shown_by(texts)
}

fn add_lines(connection: &Connection, lines: &Additions) -> Result<()> {
    match lines.text().is_empty() {
        true => connection.reload(),
        false => edit(
            connection,
            &[lines.top.clone(), lines.bottom.clone()],
            &insertions(lines),
        ),
    }
}

/// An awk program that inserts lines after others. It goes by their text, since another command may have added lines
/// meanwhile, and fails if one is gone.
fn insertions(lines: &Additions) -> String {
    let insertion = |(number, (anchor, lines)): (usize, &(String, String))| {
        let [anchor, lines] = [anchor, lines].map(|text| awk_string(text));
        format!("$0 == {anchor} && !seen[{number}]++ {{ printf \"%s\", {lines}; done++ }} ")
    };
    let all: String = lines.after.iter().enumerate().map(insertion).collect();
    format!("{{ print }} {all}END {{ exit (done != {}) }}", lines.after.len())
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

/// Admits the cluster's networks to another database, on all members with data. A file without marked lines stays as it is.
pub(crate) fn admit_database(session: &Session, database: &str) -> Result<()> {
    let mut connections = Vec::new();
    for node in (session.nodes.iter()).filter(|node| !node.is_witness && node.name != session.name) {
        match session.login.connect(node) {
            Ok(connection) => connections.push(connection),
            Err(error) => output::warn(&format!(
                "could not reach node \"{}\": {}\n    When it is back, run: pg_ha allow --members",
                node.name, error.message
            )),
        }
    }
    for connection in connections.iter().chain([&session.connection]) {
        let text = read(connection, "hba_file")?;
        let style = cluster_style(session, &text);
        add_lines(connection, &hba::missing_lines(&text, database, &[], &style))?;
    }
    Ok(())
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

/// Admits the networks on all members of all groups.
pub(crate) fn allow_everywhere(session: &Session, networks: &[Network]) -> Result<()> {
    allow(session, networks, false)
}

/// The same, and with `no_tls` their clients may connect in clear text.
pub(crate) fn allow(session: &Session, networks: &[Network], no_tls: bool) -> Result<()> {
    let arguments = hba::list(networks).replace(',', "") + if no_tls { " --no-tls" } else { "" };
    let without_tls = if no_tls { networks } else { &[] };
    admit_everywhere(
        session,
        &arguments,
        without_tls,
        |texts| match hba::networks_in(texts).is_empty() {
            true => Err(Error::new(
                "its pg_hba.conf has no lines by pg_ha; edit that file yourself",
            )),
            false => Ok([networks.to_vec(), networks.to_vec()]),
        },
    )
}

/// Puts back the link role's lines, by which the members admit each other, and the lines of databases that a member lacks.
pub(crate) fn allow_members(session: &Session) -> Result<()> {
    // On a witness this fails, with the reason.
    let own = session.node(&session.name)?;
    if !own
        .dsn
        .get("user")
        .is_some_and(|role| role.starts_with(LINK_ROLE))
    {
        return Err(Error::new(format!("the nodes do not log in as \"{LINK_ROLE}\""))
            .hint("Add the lines for their role to pg_hba.conf yourself; see \"Security\" in the manual."));
    }
    let mut members = Vec::new();
    for node in &session.nodes {
        members.extend(machine::resolve(node.host())?.into_iter().map(Network::only));
    }
    admit_everywhere(session, "--members", &[], |texts| {
        Ok([hba::link_networks(texts, &members), Vec::new()])
    })
}

/// Adds the lines that each member lacks, whatever its role. Fails at the end if some member could not be changed.
/// `wanted` gets the text of all files, and returns the link role's and the clients' networks.
fn admit_everywhere(
    session: &Session,
    arguments: &str,
    without_tls: &[Network],
    wanted: impl Fn(&str) -> Result<[Vec<Network>; 2]>,
) -> Result<()> {
    let open = |node: &Node| {
        let other = (node.name != session.name).then(|| session.login.connect(node));
        let other = other.transpose()?;
        let text = read(other.as_ref().unwrap_or(&session.connection), "hba_file")?;
        Ok((other, text))
    };
    let files: Vec<Result<(Option<Connection>, String)>> = session.nodes.iter().map(open).collect();
    let texts: String = files
        .iter()
        .flatten()
        .flat_map(|(_, text)| [text, "\n"])
        .collect();
    let style = cluster_style(session, &texts);
    let admit = |(other, mut text): (Option<Connection>, String)| {
        let (connection, [link, clients]) = (other.as_ref().unwrap_or(&session.connection), wanted(&texts)?);
        let (databases, style) = (connection.replicated_databases(), style.unless_shown_by(&text));
        let mut added = String::new();
        // The member may have been down when a database was added.
        for database in &databases {
            let lines = hba::missing_lines(&text, database, &[], &style);
            if !lines.text().is_empty() {
                add_lines(connection, &lines)?;
                added.push_str(&lines.text());
                text = lines.added_to(&text);
            }
        }
        let mut lines = hba::lines_to_admit(&text, databases, [&link, &clients], &style);
        let exceptions = hba::lines_without_tls(&lines.added_to(&text), without_tls, &style)?;
        lines.bottom += &exceptions.bottom;
        add_lines(connection, &lines)?;
        added.push_str(&lines.text());
        Ok(hba::networks_in(&added))
    };
    let mut failures = Vec::new();
    for (node, file) in session.nodes.iter().zip(files) {
        match file.and_then(admit) {
            Ok(added) if added.is_empty() => output::step(&format!("  {}: admitted already", node.name)),
            Ok(added) => output::step(&format!("  {}: added {}", node.name, hba::list(&added))),
            Err(error) => failures.push(format!("{}: {}", node.name, error.message)),
        }
    }
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::new("could not change pg_hba.conf on every member")
        .detail(failures.join("\n"))
        .hint(format!(
            "When they are back, run this on any member: pg_ha allow {arguments}"
        )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shell_command_writes_what_a_local_edit_would() {
        let file = std::env::temp_dir().join(format!("pg_ha's $hba {}", std::process::id()));
        std::fs::write(&file, "local all all peer").unwrap();
        let (database, wanted) = ("it's $(a) `b` \\n %s", [Network::parse("10.0.0.1").unwrap()]);
        let run = |lines: &[String; 2], filter: &str| {
            let program = edit_program(file.to_str().unwrap(), lines, filter);
            assert!(
                std::process::Command::new("sh")
                    .args(["-c", &program])
                    .status()
                    .unwrap()
                    .success()
            );
            std::fs::read_to_string(&file).unwrap()
        };
        let mut expected = "local all all peer".to_owned();
        for (database, wanted) in [(database, &wanted[..]), ("wiki", &[])] {
            let lines = hba::missing_lines(&expected, database, wanted, &Style::new(false));
            expected = lines.added_to(&expected);
            assert_eq!(
                run(&[lines.top.clone(), lines.bottom.clone()], &insertions(&lines)),
                expected
            );
        }
        let reject = "host  \"a\",replication  ha_link  10.7.0.0/16  reject  # pg_ha\n";
        let plain = format!("{reject}{expected}");
        let scope = TlsScope::All { is_container: false };
        let expected = hba::with_tls(&plain, scope);
        assert_eq!(
            run(&[reject.to_owned(), String::new()], KEEP_ALL).lines().count(),
            6
        );
        assert_eq!(
            run(
                &Default::default(),
                &tightening(&hba::lines_needing_tls(&plain, scope))
            ),
            expected
        );
        assert_eq!(
            run(&Default::default(), ADMIT_MD5),
            expected.replace("all  10.0.0.1/32  scram-sha-256", "all  10.0.0.1/32  md5")
        );
        std::fs::remove_file(file).unwrap();
    }
}
