//! `pg_hba.conf` of running members, read and changed through a superuser's session.

use pg_ha_model::raw_text;
use pg_ha_model::sql::{quote_identifier, quote_literal};
use pg_ha_model::text::shell_word;

use super::connection::Connection;
use super::node::Node;
use super::session::Session;
use crate::host::hba::{self, Network};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// The comment of lines that a rotation of the password adds for its time.
const INTERIM_MARK: &str = "# pg_ha rotate-password";

/// Programs for awk that change a file's lines.
pub(crate) const KEEP_ALL: &str = "1";

const REQUIRE_TLS: &str = r#"/^host  .*,replication  ha_link  .*# pg_ha *$/ { sub(/^host/, "hostssl") } 1"#;

/// Makes the link role's lines require TLS.
pub(crate) fn require_tls(connection: &Connection) -> Result<()> {
    let text = read(connection, "hba_file")?;
    match hba::with_tls(&text, true) == text {
        true => Ok(()),
        false => edit(connection, &Default::default(), REQUIRE_TLS),
    }
}

/// Admits `role` from wherever a member's rules name `model`, until [`end_admission`].
pub(crate) fn admit_like(connection: &Connection, role: &str, model: &str) -> Result<()> {
    let sql = "SELECT concat_ws('  ', type, 'all,replication', $1::text, address, netmask, \
                                CASE auth_method WHEN 'reject' THEN 'reject' ELSE 'scram-sha-256' END, \
                                (SELECT string_agg(option, ' ') FROM unnest(options) option \
                                  WHERE option LIKE 'clientcert=%')) AS line \
                 FROM pg_hba_file_rules WHERE $2 = ANY (user_name) AND error IS NULL \
                  AND (auth_method <> 'reject' OR 'all' = ANY (database))";
    let rows = connection.query(sql, &[&quote_identifier(role), &model])?;
    let top: String = rows
        .iter()
        .map(|row| format!("{}  {INTERIM_MARK}\n", row.text("line")))
        .collect();
    match top.is_empty() {
        true => Ok(()),
        false => edit(connection, &[top, String::new()], &format!("!/{INTERIM_MARK}$/")),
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

/// Admits the networks on one member, whatever its role. Returns those that were new there.
fn allow(connection: &Connection, networks: &[Network]) -> Result<Vec<Network>> {
    let text = read(connection, "hba_file")?;
    if hba::networks_in(&text).is_empty() {
        return Err(Error::new(
            "its pg_hba.conf has no lines by pg_ha; edit that file yourself",
        ));
    }
    add_lines(
        connection,
        &hba::missing_lines(&text, &connection.database(), networks),
    )?;
    Ok(hba::missing(&hba::networks_in(&text), networks))
}

fn add_lines(connection: &Connection, lines: &[String; 2]) -> Result<()> {
    match lines.iter().all(String::is_empty) {
        true => connection.reload(),
        false => edit(connection, lines, KEEP_ALL),
    }
}

/// Passes `pg_hba.conf` through an awk program, puts lines before and after it, and reloads.
pub(crate) fn edit(connection: &Connection, lines: &[String; 2], filter: &str) -> Result<()> {
    let file = connection.value("SHOW hba_file", &[])?.unwrap_or_default();
    edit_file(connection, &file, lines, filter)?;
    connection.reload()
}

/// The same for any file of the server, without a reload.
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
    for node in session.nodes.iter().filter(|node| !node.is_witness) {
        match session.login.connect(node) {
            Ok(connection) => connections.push(connection),
            Err(error) => output::warn(&format!(
                "could not reach node \"{}\": {}\n    Run this command again when it is back.",
                node.name, error.message
            )),
        }
    }
    for connection in connections {
        add_lines(
            &connection,
            &hba::missing_lines(&read(&connection, "hba_file")?, database, &[]),
        )?;
    }
    Ok(())
}

/// A shell command that passes a file through awk, puts lines before and after it, and keeps its mode.
fn edit_program(file: &str, [top, bottom]: &[String; 2], filter: &str) -> String {
    let [file, top, bottom, filter] = [file, top.as_str(), bottom.as_str(), filter].map(shell_word);
    format!(
        "f=$(readlink -f {file}) && t=$f.pg_ha_$$ && cp -p \"$f\" \"$t\" && \
         {{ printf %s {top} && LC_ALL=C awk {filter} \"$f\" && printf %s {bottom}; }} >\"$t\" && sync \"$t\" && mv \"$t\" \"$f\" \
         || {{ rm -f \"$t\"; exit 1; }}"
    )
}

/// Admits the networks on all members of all groups. Fails at the end if some member could not be changed.
pub(crate) fn allow_everywhere(session: &Session, networks: &[Network]) -> Result<()> {
    let change = |node: &Node| match node.name == session.name {
        true => allow(&session.connection, networks),
        false => allow(&session.login.connect(node)?, networks),
    };
    let mut failures = Vec::new();
    for node in &session.nodes {
        match change(node) {
            Ok(added) if added.is_empty() => output::step(&format!("  {}: admitted already", node.name)),
            Ok(added) => output::step(&format!("  {}: added {}", node.name, hba::list(&added))),
            Err(error) => failures.push(format!("{}: {}", node.name, error.message)),
        }
    }
    if failures.is_empty() {
        return Ok(());
    }
    let networks = hba::list(networks).replace(',', "");
    Err(Error::new("could not change pg_hba.conf on every member")
        .detail(failures.join("\n"))
        .hint(format!(
            "When they are back, run this on any member: pg_ha allow {networks}"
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
        let expected = hba::with_networks("local all all peer", database, &wanted);
        assert_eq!(run(&hba::lines(database, &wanted, "host"), KEEP_ALL), expected);
        assert_eq!(
            run(&Default::default(), REQUIRE_TLS),
            hba::with_tls(&expected, true)
        );
        std::fs::remove_file(file).unwrap();
    }
}
