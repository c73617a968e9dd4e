//! The programs `initdb` and `pg_upgrade`, and the options of a server that runs for the upgrade alone.

use std::fs;
use std::path::Path;

use pg_ha_model::text::shell_word;
use pg_ha_model::{raw_text, session};

use super::files;
use super::journal::{Journal, Workspace};
use super::layout::{Layout, Side};
use crate::cluster::access;
use crate::cluster::connection::{self, Connection};
use crate::host::{directory, programs};
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, Progress};

/// It only names a socket in the workspace.
const PORT: &str = "50432";
const SHOWN_LINES: usize = 15;

/// The options with which `initdb` makes a cluster that matches the connected one.
pub(super) fn initdb_options(old: &Connection, major: u32) -> Result<Vec<String>> {
    let sql = "SELECT option FROM pg_database, unnest(ARRAY[\
                   '--encoding=' || pg_encoding_to_char(encoding), '--lc-collate=' || datcollate, '--lc-ctype=' || datctype, \
                   '--wal-segsize=' || pg_size_bytes(current_setting('wal_segment_size')) / 1048576, \
                   CASE WHEN current_setting('data_checksums')::boolean THEN '--data-checksums' \
                        WHEN $1::integer >= 18 THEN '--no-data-checksums' END, \
                   CASE WHEN current_setting('data_directory_mode') = '0750' THEN '--allow-group-access' END]) option \
                WHERE datname = 'template0' AND option IS NOT NULL";
    let rows = old.query(sql, &[&major.to_string()])?;
    Ok(rows.iter().map(|row| row.text("option").to_owned()).collect())
}

/// The options that give each setting of a database, or of the superuser, its built-in value. Any owner can attach one with
/// which the sessions of `pg_upgrade` would fail.
pub(super) fn session_options(old: &Connection) -> Result<String> {
    let sql = "SELECT name, boot_val FROM pg_settings \
                WHERE context = 'user' AND boot_val IS NOT NULL AND name !~ '[.]|^transaction_(?!timeout)' \
                  AND name <> 'client_encoding' \
                  AND lower(name) IN (SELECT lower(option_name) FROM pg_db_role_setting, pg_options_to_table(setconfig) \
                                       WHERE setrole IN (0, 10))";
    let rows = old.query(sql, &[])?;
    Ok(rows
        .iter()
        .map(|row| session::option(row.text("name"), row.text("boot_val")))
        .collect())
}

/// Writes rules that admit anyone to the socket in the workspace, and over the network only the role of `link`. A node
/// must reach itself with that connection string.
pub(super) fn write_rules(workspace: &Workspace, old: &Connection, link: Option<&str>) -> Result<()> {
    let mut text = "local all all trust\n".to_owned();
    if let Some(link) = link {
        let role = connection::parse(link)?
            .get("user")
            .map_or_else(|| old.user(), str::to_owned);
        let sql = "SELECT replace(rolname, '\"', '\"\"') AS name FROM pg_roles \
                    WHERE rolcanlogin AND rolname <> $1 AND rolname !~ '^/|[\\n\\r]'";
        for row in old.query(sql, &[&role])?.iter() {
            text.push_str(&format!("host all \"{}\" all reject\n", row.text("name")));
        }
        text.push_str(&access::with_included(old, &access::read(old, "hba_file")?)?);
    }
    directory::write_file(&workspace.rules_file(), raw_text::encode(&text))
}

/// The options of `postgres` for a disabled server, wherever it is, as one text for a shell. It has no router, and keeps
/// its WAL for the archiver's next start.
pub(super) fn private_options(workspace: &Workspace, layout: &Layout, side: Side) -> String {
    let paths = [
        ("config_file", layout.main_file(side)),
        ("data_directory", layout.data(side)),
        ("hba_file", workspace.rules_file()),
    ];
    let paths = paths.map(|(name, path)| format!("{name}={}", path.display()));
    let fixed = "ha.router=off ha.http=off archive_command= archive_library= logging_collector=off log_destination=stderr";
    let settings = paths.iter().map(String::as_str).chain(fixed.split(' '));
    Vec::from_iter(settings.map(|setting| format!("-c {}", shell_word(setting)))).join(" ")
}

/// Gives the new server an empty cluster.
pub(super) fn initdb(journal: &Journal) -> Result<()> {
    let new = &journal.layout.new;
    journal.layout.fill(Side::New, |staging| {
        let mut initdb = new.programs().command("initdb");
        // pg_upgrade flushes all files at its end.
        initdb.args(["--no-sync", "--auth=reject", "--username", &journal.owner]);
        initdb.args(&journal.initdb).arg("-D").arg(staging);
        initdb.args(new.wal.iter().map(|wal| format!("--waldir={}", wal.display())));
        programs::run(&mut initdb).map(drop)
    })
}

/// Runs `pg_upgrade --check` against the running old server.
pub(super) fn check(workspace: &Workspace, journal: &Journal, old: &Connection) -> Result<()> {
    run(workspace, journal, Some(old))
}

/// Runs `pg_upgrade` on the stopped servers.
pub(super) fn upgrade(workspace: &Workspace, journal: &Journal) -> Result<()> {
    run(workspace, journal, None)?;
    // It knows neither the state directory nor the journal. --finish does its work.
    files::remove(&workspace.path.join("delete_old_cluster.sh"))
}

/// Undoes the step by which `pg_upgrade --link` keeps the old server from starting. Only while that is whole.
pub(super) fn restore_control_file(layout: &Layout) -> Result<()> {
    let global = layout.data(Side::Old).join("global");
    files::rename(&global.join("pg_control.old"), &global.join("pg_control"))
}

fn run(workspace: &Workspace, journal: &Journal, running: Option<&Connection>) -> Result<()> {
    let layout = &journal.layout;
    // It writes its errors to the standard output.
    let mut command = programs::command(Path::new("/bin/sh"));
    command.args(["-c", "exec \"$@\" >&2", "sh"]);
    command.arg(layout.new.bindir.join("pg_upgrade"));
    for (prefix, side) in [("old", Side::Old), ("new", Side::New)] {
        let (bindir, data) = (&layout.place(side).bindir, layout.data(side));
        let options = private_options(workspace, layout, side);
        command.arg(format!("--{prefix}-bindir={}", bindir.display()));
        command.arg(format!("--{prefix}-datadir={}", data.display()));
        // The paths of certificates may lead to a place that is empty meanwhile.
        command.arg(format!(
            "--{prefix}-options={options} -c ssl=off -c ident_file=/dev/null"
        ));
    }
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    command.args(["--username", &journal.owner, "--jobs", &jobs.to_string()]);
    command
        .args(["--new-port", PORT, "--socketdir"])
        .arg(&workspace.path);
    command.args(journal.position.link.then_some("--link"));
    command.args(journal.skips_sync.then_some("--no-sync"));
    if let Some(old) = running {
        command.args(["--check", "--old-port", &old.port()]);
        command.envs(old.password().map(|password| ("PGPASSWORD", password)));
    }
    programs::in_english(&mut command).current_dir(&workspace.path);
    // The role is no row of pg_settings.
    command.env("PGOPTIONS", format!("-c role=none {}", journal.session_options));
    let logs = layout.data(Side::New).join("pg_upgrade_output.d");
    files::remove(&logs)?;
    let mut progress = Progress::new("pg_upgrade:");
    let ran = programs::run_with_progress(&mut command, |line| {
        let passed = line.strip_suffix(" ok").map(str::trim_end);
        passed.inspect(|step| progress.update(None, step)).is_some() || line.trim().is_empty()
    });
    ran.map(drop).map_err(|error| {
        let report = error.detail.unwrap_or(error.message);
        Error::new(if running.is_some() {
            "pg_upgrade --check failed"
        } else {
            "pg_upgrade failed"
        })
        .detail(with_named_files(&report, &logs))
    })
}

/// The end of a report, and that of each log which it names. The logs are about to be removed.
fn with_named_files(report: &str, logs: &Path) -> String {
    let end = |text: &str| {
        let lines = Vec::from_iter(
            text.lines()
                .filter(|line| !line.trim().is_empty())
                .map(output::printable),
        );
        lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
    };
    let runs = files::list(logs).unwrap_or_default().into_iter();
    let written = runs.flat_map(|run| [files::list(&run), files::list(&run.join("log"))]);
    let named = written.flatten().flatten().filter(|file| file.is_file());
    let named = named.filter(|file| report.contains(&format!("/{}", files::name(file))));
    named.fold(end(report), |text, file| {
        let contents = String::from_utf8_lossy(&fs::read(&file).unwrap_or_default()).into_owned();
        format!("{text}\n{} ends with:\n{}", files::name(&file), end(&contents))
    })
}
