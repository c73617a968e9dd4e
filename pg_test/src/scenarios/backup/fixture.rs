//! A group with backups, its repository, and servers that are restored from it.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};

use crate::harness::cleanup::{self, Guard, Resource};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::{Install, run};
use crate::harness::node::{Node, free_port};
use crate::harness::sql::{self, Session, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, template};
use crate::runner::scenario::Stage;
use crate::workload::client;

pub(super) const DIRECTORY: &str = "directory";
pub(super) const PGBACKREST: &str = "pgbackrest";
pub(super) const COMMAND: &str = "command";

/// The smallest program for [`COMMAND`]: plain copies, in the directory `repository` beside it.
const PROGRAM: &str = r#"#!/bin/sh
set -eu
home=$(dirname "$0")/repository
field() { sed -n "s/.*\"$2\": \"\{0,1\}\([0-9A-F/]*\).*/\1/p" "$home/base/$1/backup_manifest" | tail -n 1; }

case $1 in
init) mkdir -p "$home/wal" "$home/base" ;;
wal-push)
    cmp -s "$2" "$home/wal/$3" ||
        { test ! -e "$home/wal/$3" && cp "$2" "$home/new$$" && mv "$home/new$$" "$home/wal/$3"; } ;;
wal-fetch) cp "$home/wal/$2" "$3" 2>/dev/null ;;
backup)
    "$PG_HA_BINDIR/pg_basebackup" -d "$PG_HA_CONNINFO" -D "$home/partial" -X none -c fast --no-sync
    date -u '+%FT%T.%6NZ' >"$home/partial/finished"
    mv "$home/partial" "$home/base/$(date +%s%N)" ;;
list)
    for label in $(ls "$home/base"); do
        echo "$label $(field "$label" Timeline) $(field "$label" Start-LSN) $(field "$label" End-LSN) -" \
            "$(cat "$home/base/$label/finished")"
    done ;;
restore) cp -a "$home/base/$2/." "$3" ;;
expire) rm -r "$home/base/$2" ;;
*) exit 2 ;;
esac
"#;

/// A group with WAL segments of 1 MB and the tables `t` and `acknowledged`.
pub(super) struct Backed {
    pub(super) cluster: Arc<Cluster>,
    pub(super) install: Arc<Install>,
    /// Holds the repository and the restored servers.
    pub(super) work: PathBuf,
    pub(super) repository: PathBuf,
    pub(super) driver: &'static str,
    pub(super) location: String,
    restores: Cell<usize>,
    _work: Guard,
}

/// A server that `pg_ha restore` has started.
pub(super) struct Restored {
    pub(super) session: Session,
    pub(super) data: PathBuf,
    pub(super) port: u16,
    /// What the command has printed.
    pub(super) output: String,
    _server: Guard,
}

pub(super) fn plan(members: usize) -> Plan {
    group::plan(members).with("archive_mode", "on")
}

impl Backed {
    /// Starts the group. Backups are not configured yet.
    pub(super) fn start(stage: &Stage, driver: &'static str, plan: Plan) -> Result<Backed> {
        Backed::start_with(stage, driver, plan, |one| {
            template::use_ready_database(one, "demo")
        })
    }

    /// `create` gives the first member the database with the extension.
    pub(super) fn start_with(
        stage: &Stage,
        driver: &'static str,
        plan: Plan,
        create: impl FnOnce(&Node) -> Result<()>,
    ) -> Result<Backed> {
        let cluster = stage.cluster(plan.node(1, |spec| spec.later = true))?;
        let one = cluster.node(1)?;
        let install = &one.install;
        run(install
            .command("pg_resetwal", None)
            .arg("--wal-segsize=1")
            .arg(install.inside(&one.data())))?;
        one.start()?;
        create(one)?;
        cluster.create_node(one)?;
        one.exec(&format!("CREATE TABLE t (id serial); {}", client::TABLE))?;
        for node in cluster.nodes.iter().skip(1) {
            group::join(&cluster, node)?;
        }
        if cluster.nodes.len() > 1 {
            group::wait_complete(&cluster)?;
        }
        Backed::around(cluster, driver)
    }

    /// Gives a running group a repository. Backups are not configured yet.
    pub(super) fn around(cluster: Arc<Cluster>, driver: &'static str) -> Result<Backed> {
        let one = cluster.node(1)?;
        let (install, work) = (Arc::clone(&one.install), one.directory.with_file_name("work"));
        // The name must survive the shell, the server's placeholders and a configuration file.
        let repository = work.join(if driver == DIRECTORY {
            "it's 100%p $(b) \\"
        } else {
            "repository"
        });
        install.private_directory(&work)?;
        install.private_directory(&repository)?;
        let mut test = Backed {
            location: install.inside(&repository).display().to_string(),
            _work: cleanup::guard(Resource::Directory(work.clone())),
            restores: Cell::new(0),
            cluster,
            install,
            work,
            repository,
            driver,
        };
        if driver == COMMAND {
            test.location = test.write_file("program.sh", PROGRAM)?;
        }
        Ok(test)
    }

    /// Starts the group, configures backups without a schedule, and takes the first.
    pub(super) fn with_backup(stage: &Stage, driver: &'static str, plan: Plan) -> Result<Backed> {
        let test = Backed::start(stage, driver, plan)?;
        test.configure("NULL")?;
        test.backup()?;
        Ok(test)
    }

    pub(super) fn database(&self) -> &str {
        &self.cluster.database
    }

    pub(super) fn primary(&self) -> Result<&Node> {
        group::primary(&self.cluster)
    }

    /// One value from the primary.
    pub(super) fn text(&self, query: &str) -> Result<String> {
        self.primary()?.text(query)
    }

    pub(super) fn exec(&self, statement: &str) -> Result<()> {
        self.primary()?.exec(statement)
    }

    /// `arguments` are those after the location.
    pub(super) fn configure(&self, arguments: &str) -> Result<()> {
        let (driver, location) = (self.driver, literal(&self.location));
        self.exec(&format!(
            "SELECT ha.backup_configure('{driver}', {location}, {arguments}, verify_schedule => NULL)"
        ))
    }

    /// Takes a backup and returns its id.
    pub(super) fn backup(&self) -> Result<String> {
        let id = self.text("SELECT ha.backup_start()")?;
        self.wait_for(&id).map(|()| id)
    }

    pub(super) fn full_backup(&self) -> Result<()> {
        self.wait_for(&self.text("SELECT ha.backup_start_full()")?)
    }

    /// Takes a backup, which must be of this kind, and returns its id and its label.
    pub(super) fn backup_of_kind(&self, kind: &str) -> Result<(String, String)> {
        self.checkpoint()?;
        let id = self.backup()?;
        let column = |name: &str| self.text(&format!("SELECT {name} FROM ha.backups WHERE backup_id = {id}"));
        let (found, label) = (column("kind")?, column("label")?);
        ensure!(
            kind.is_empty() || found == kind,
            "backup {id} is {found}, not {kind}"
        );
        Ok((id, label))
    }

    /// A standby's backup begins at the last checkpoint that it has replayed.
    pub(super) fn checkpoint(&self) -> Result<()> {
        self.exec("CHECKPOINT")?;
        let end = self.text("SELECT pg_current_wal_flush_lsn()")?;
        self.expect(
            &format!("SELECT count(*) FROM pg_stat_replication WHERE replay_lsn < '{end}'"),
            "0",
        )
    }

    /// The rows of `pg_ha backup list --from`.
    pub(super) fn listed(&self, options: &[&str]) -> Result<Vec<serde_json::Value>> {
        let mut command = self.install.command("pg_ha", None);
        command
            .args(["backup", "list", "--json", "--from", &self.location])
            .args(options);
        Ok(serde_json::from_slice(&command.output()?.stdout)?)
    }

    /// Verifies a backup; `NULL` is the newest.
    pub(super) fn verify(&self, id: &str) -> Result<()> {
        self.wait_for(&self.text(&format!("SELECT ha.backup_verify({id})"))?)
    }

    /// In short calls, so that neither a statement's time limit nor a change of primary ends the wait.
    pub(super) fn wait_for(&self, id: &str) -> Result<()> {
        wait::until(
            &format!("the jobs of backup {id} have ended"),
            2 * TIMEOUT,
            || {
                Ok(match self.text(&format!("SELECT ha.backup_wait({id}, '1 s')")) {
                    Ok(done) if done == "t" => Probe::Ready(Ok(())),
                    Ok(_) => Probe::NotYet(sql::show(&self.primary()?.rows("TABLE ha.backups")?)),
                    Err(error)
                        if sql::server_error(&error).is_some_and(|error| error.sqlstate == "55000") =>
                    {
                        Probe::Ready(Err(error))
                    }
                    Err(error) => return Err(error),
                })
            },
        )?
    }

    /// Waits until a query on the primary gives these rows.
    pub(super) fn expect(&self, query: &str, wanted: &str) -> Result<()> {
        wait::until(&format!("{query} gives {wanted:?}"), TIMEOUT, || {
            let seen = sql::show(&self.primary()?.rows(query)?);
            Ok(Probe::when(seen == wanted, seen))
        })
    }

    /// Waits until exactly these checks of backups and the archive fail.
    pub(super) fn expect_findings(&self, wanted: &str) -> Result<()> {
        let query = "SELECT coalesce(string_agg(check_name, ', ' ORDER BY check_name), 'none') FROM ha.doctor() \
                      WHERE NOT ok AND check_name ~ '^(archive|backup)'";
        self.expect(query, wanted)
    }

    /// Writes one row each into `count` segments, and returns their names.
    pub(super) fn write(&self, count: usize) -> Result<Vec<String>> {
        let segment = |_| {
            self.exec("INSERT INTO t DEFAULT VALUES")?;
            self.text("SELECT pg_walfile_name(pg_switch_wal() - 1)")
        };
        (0..count).map(segment).collect()
    }

    /// Waits until all that the primary has written is archived.
    pub(super) fn wait_archived(&self) -> Result<()> {
        let last = self.text("SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
        self.expect(
            &format!("SELECT archived_through >= '{last}' FROM ha.status_archive"),
            "t",
        )
    }

    pub(super) fn set_available(&self, available: bool) -> Result<()> {
        let mode = fs::Permissions::from_mode(if available { 0o700 } else { 0 });
        Ok(fs::set_permissions(&self.repository, mode)?)
    }

    /// The files in the repository whose path contains `words`, sorted.
    pub(super) fn files(&self, words: &str) -> Result<Vec<PathBuf>> {
        let (mut found, mut pending) = (Vec::new(), vec![self.repository.clone()]);
        while let Some(path) = pending.pop() {
            if path.symlink_metadata()?.is_dir() {
                pending.extend(fs::read_dir(path)?.flatten().map(|entry| entry.path()));
            } else if path.to_string_lossy().contains(words) {
                found.push(path);
            }
        }
        found.sort();
        Ok(found)
    }

    /// The last of them.
    pub(super) fn file(&self, words: &str) -> Result<PathBuf> {
        self.files(words)?
            .pop()
            .with_context(|| format!("the repository has no file with {words:?}"))
    }

    /// Writes a file for the servers into the work directory. Returns the path that they see.
    pub(super) fn write_file(&self, name: &str, text: &str) -> Result<String> {
        let path = self.work.join(name);
        fs::write(&path, text)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700))?;
        self.install.chown_to_server(&path)?;
        Ok(self.install.inside(&path).display().to_string())
    }

    /// Kills all servers, and deletes their data and state directories.
    pub(super) fn destroy(&self) -> Result<()> {
        self.cluster.nodes.iter().try_for_each(Node::kill_server)?;
        for node in &self.cluster.nodes {
            cleanup::release(&Resource::Directory(node.data()), false);
            fs::remove_dir_all(node.directory.join("data.ha"))?;
        }
        Ok(())
    }

    pub(super) fn restore_command(&self, data: &Path, port: u16, options: &[&str]) -> Command {
        let mut command = self.install.command("pg_ha", None);
        command.args([
            "restore",
            "--from",
            &self.location,
            "--port",
            &port.to_string(),
            "-D",
        ]);
        command.arg(self.install.inside(data)).args(options);
        command
    }

    fn new_directory(&self) -> PathBuf {
        self.work.join(format!(
            "restored{}",
            self.restores.replace(self.restores.get() + 1)
        ))
    }

    pub(super) fn restore(&self, options: &[&str]) -> Result<Restored> {
        let (data, port) = (self.new_directory(), free_port()?);
        let server = cleanup::guard(Resource::Server(data.clone()));
        let output = run(&mut self.restore_command(&data, port, options))?;
        Ok(Restored {
            session: self.connect(&data, port)?,
            output,
            data,
            port,
            _server: server,
        })
    }

    /// A session with the restored server in `data`.
    pub(super) fn connect(&self, data: &Path, port: u16) -> Result<Session> {
        let lock_file = fs::read_to_string(data.join("postmaster.pid"))?;
        let sockets = lock_file.lines().nth(4).context("the server has no socket")?;
        Session::connect(
            &self.install.outside(Path::new(sockets)),
            port,
            self.database(),
            "restored",
        )
    }

    /// Restores, and compares the number of rows of `t`.
    pub(super) fn expect_rows(&self, options: &[&str], wanted: i64) -> Result<()> {
        let rows = self.restore(options)?.session.number("SELECT count(*) FROM t")?;
        ensure_rows!(
            rows == wanted,
            "the restore with {options:?} has {rows} rows, not {wanted}"
        );
        Ok(())
    }

    /// A restore must fail with these words, and leave no data directory. `|` separates alternatives.
    pub(super) fn expect_refusal(&self, options: &[&str], words: &str) -> Result<()> {
        let data = self.new_directory();
        let _server = cleanup::guard(Resource::Server(data.clone()));
        let output = self.restore_command(&data, free_port()?, options).output()?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(1)
                && words.split('|').any(|words| said.contains(words))
                && !data.exists(),
            "the restore with {options:?} did not fail cleanly with {words:?}: {}\n{said}",
            output.status
        );
        Ok(())
    }
}

/// The result must be an error of the server with these words.
pub(super) fn expect_error<T>(result: Result<T>, words: &str) -> Result<()> {
    let error = result.err().with_context(|| format!("no error with {words:?}"))?;
    let text = sql::server_error(&error)
        .map(|error| error.full_text())
        .unwrap_or_default();
    ensure!(
        text.contains(words),
        "the error lacks {words:?}: {error:#}\n{text}"
    );
    Ok(())
}
