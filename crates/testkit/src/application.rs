//! Real applications from PyPI, unmodified and at pinned versions: a Wagtail site (Django migrations), "I hate money"
//! (Alembic migrations), Synapse, procrastinate, PgQueuer and Patroni. Each has a virtual environment in the cache, which its
//! first use creates. The packages from npm share one directory there. Redmine and MediaWiki are Debian's.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::command::{run, succeeds, tail};

/// The Debian package that [`is_available`] needs.
pub const PACKAGE: &str = "python3-venv";

/// Whether Python can create virtual environments.
pub fn is_available() -> bool {
    succeeds(Command::new("python3").args(["-c", "import ensurepip, venv"]))
}

/// Where Debian installs Redmine.
pub const REDMINE: &str = "/usr/share/redmine";
/// Where Debian installs MediaWiki.
pub const MEDIAWIKI: &str = "/usr/share/mediawiki";

/// The Debian packages that [`has_web_applications`] needs. With `dbconfig-no-thanks`, Redmine creates no database.
pub const WEB_PACKAGES: &[&str] = &[
    "curl",
    "dbconfig-no-thanks",
    "redmine-pgsql",
    "redmine",
    "ruby-webrick",
    "mediawiki",
    "php-cli",
    "php-pgsql",
    // MediaWiki depends on it. It is named so that it is known as a service, and not started.
    "apache2",
];

/// Whether Redmine and MediaWiki are installed, with their drivers for PostgreSQL and a client.
pub fn has_web_applications() -> bool {
    [REDMINE, MEDIAWIKI].iter().all(|root| Path::new(root).exists())
        && succeeds(Command::new("/usr/bin/ruby").args(["-rpg", "-rwebrick", "-e", ""]))
        && succeeds(Command::new("php").args(["--ri", "pgsql"]))
        && succeeds(Command::new("curl").arg("--version"))
}

/// The Python that has Synapse.
pub fn synapse() -> Result<PathBuf> {
    Ok(environment("synapse", include_str!("../applications/synapse.txt"))?.join("python"))
}

/// The directory with `patroni` and `patronictl`. Debian 12's version keeps no slots on standbys yet.
pub fn patroni() -> Result<PathBuf> {
    // The servers' account runs them, and may not reach a Python in our own path.
    let requirements = include_str!("../applications/patroni.txt");
    environment_of("/usr/bin/python3", "patroni", requirements)
}

/// The Python that has Django and psycopg.
pub fn django() -> Result<PathBuf> {
    Ok(environment("django", include_str!("../applications/django.txt"))?.join("python"))
}

/// Writes `procrastinate_queue.py` into `directory`, and returns the Python that can run it.
pub fn procrastinate(directory: &Path) -> Result<PathBuf> {
    fs::write(
        directory.join("procrastinate_queue.py"),
        include_str!("../applications/procrastinate_queue.py"),
    )?;
    Ok(environment("procrastinate", include_str!("../applications/procrastinate.txt"))?.join("python"))
}

/// Writes `pgqueuer_queue.py` into `directory`, and returns the Python that can run it.
pub fn pgqueuer(directory: &Path) -> Result<PathBuf> {
    fs::write(
        directory.join("pgqueuer_queue.py"),
        include_str!("../applications/pgqueuer_queue.py"),
    )?;
    Ok(environment("pgqueuer", include_str!("../applications/pgqueuer.txt"))?.join("python"))
}

/// The major version of Node.js that the packages from npm are tested with. Debian's is too old for them.
pub const NODE_VERSION: u32 = 26;

/// A program of Node.js: from the directory that `PG_HA_NODE` names, or else from the path.
pub fn node_program(name: &str) -> Command {
    let mut command = Command::new(name);
    if let Some(mut path) = std::env::var_os("PG_HA_NODE") {
        // npm finds node through the path.
        path.push(":");
        path.push(std::env::var_os("PATH").unwrap_or_default());
        command.env("PATH", path);
    }
    command
}

/// Whether npm and a Node.js of at least [`NODE_VERSION`] are installed.
pub fn has_node() -> bool {
    let check = format!("process.exit(parseInt(process.versions.node) >= {NODE_VERSION} ? 0 : 1)");
    succeeds(node_program("node").args(["--eval", &check])) && succeeds(node_program("npm").arg("--version"))
}

/// Installs packages from npm into the cache. Returns their `node_modules`.
pub(crate) fn node_modules(manifest: &str, versions: &str) -> Result<PathBuf> {
    let (root, _lock) = lock_in_cache("node", versions)?;
    let complete = root.join("complete");
    if !complete.exists() {
        fs::create_dir_all(&root)?;
        fs::write(root.join("package.json"), manifest)?;
        fs::write(root.join("package-lock.json"), versions)?;
        let install = [
            "ci",
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
            "--no-update-notifier",
        ];
        run(node_program("npm").args(install).current_dir(&root))?;
        fs::write(complete, "")?;
    }
    Ok(root.join("node_modules"))
}

/// Gives `directory` the `node_modules` of `applications/node/`, and the scripts that use them.
pub fn install_node_packages(directory: &Path) -> Result<()> {
    let modules = node_modules(
        include_str!("../applications/node/package.json"),
        include_str!("../applications/node/package-lock.json"),
    )?;
    std::os::unix::fs::symlink(modules, directory.join("node_modules"))?;
    for (name, script) in [
        (
            "graphile_worker.mjs",
            include_str!("../applications/node/graphile_worker.mjs"),
        ),
        ("pg_boss.mjs", include_str!("../applications/node/pg_boss.mjs")),
    ] {
        fs::write(directory.join(name), script)?;
    }
    Ok(())
}

/// The cache's directory for these versions of an application, and the file that locks it.
fn lock_in_cache(name: &str, versions: &str) -> Result<(PathBuf, File)> {
    let mut hasher = DefaultHasher::new();
    versions.hash(&mut hasher);
    let cache = crate::cache_directory();
    fs::create_dir_all(&cache)?;
    let root = cache.join(format!("{name}-{:016x}", hasher.finish()));
    // Scenarios and checkouts share the cache.
    let lock = File::create(root.with_extension("lock"))?;
    lock.lock()?;
    Ok((root, lock))
}

/// Returns the environment's `bin` directory.
pub(crate) fn environment(name: &str, requirements: &str) -> Result<PathBuf> {
    environment_of("python3", name, requirements)
}

fn environment_of(python: &str, name: &str, requirements: &str) -> Result<PathBuf> {
    let (root, _lock) = lock_in_cache(name, requirements)?;
    let (bin, list, complete) = (
        root.join("bin"),
        root.join("requirements.txt"),
        root.join("complete"),
    );
    if !complete.exists() || !bin.join("python").exists() {
        run(Command::new(python).args(["-m", "venv", "--clear"]).arg(&root))?;
        fs::write(&list, requirements)?;
        let install = [
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--no-compile",
            "-r",
        ];
        run(Command::new(bin.join("python")).args(install).arg(&list))?;
        fs::write(complete, "")?;
    }
    Ok(bin)
}

/// An installed application. Its methods take a libpq connection string, which may name several hosts.
#[derive(Debug)]
pub struct Application {
    bin: PathBuf,
    directory: PathBuf,
    migrate: &'static [&'static str],
}

impl Application {
    /// Creates a site with `wagtail start` in a new directory. A writer creates a user and a page of the same name.
    pub fn wagtail(directory: &Path) -> Result<Self> {
        let bin = environment("wagtail", include_str!("../applications/wagtail.txt"))?;
        fs::create_dir_all(directory)?;
        run(Command::new(bin.join("wagtail"))
            .args(["start", "mysite"])
            .arg(directory))?;
        fs::write(
            directory.join("mysite/settings/local.py"),
            include_str!("../applications/wagtail_settings.py"),
        )?;
        fs::write(
            directory.join("writer.py"),
            include_str!("../applications/wagtail_writer.py"),
        )?;
        fs::write(
            directory.join("visitor.py"),
            include_str!("../applications/wagtail_visitor.py"),
        )?;
        Ok(Self {
            bin,
            directory: directory.to_owned(),
            migrate: &["manage.py", "migrate"],
        })
    }

    /// A writer creates a project and a bill of the same name.
    pub fn ihatemoney(directory: &Path) -> Result<Self> {
        let bin = environment("ihatemoney", include_str!("../applications/ihatemoney.txt"))?;
        fs::create_dir_all(directory)?;
        fs::write(
            directory.join("writer.py"),
            include_str!("../applications/ihatemoney_writer.py"),
        )?;
        Ok(Self {
            bin,
            directory: directory.to_owned(),
            migrate: &["writer.py"],
        })
    }

    /// The application's Python, in its directory.
    pub fn python(&self, dsn: &str) -> Command {
        let mut command = Command::new(self.bin.join("python"));
        command.current_dir(&self.directory).env("DSN", dsn);
        command
    }

    /// Runs all its migrations.
    pub fn migrate(&self, dsn: &str) -> Result<()> {
        run(self.python(dsn).args(self.migrate)).map(drop)
    }

    /// Wagtail only: creates the parent page of each of these writers.
    pub fn create_sections(&self, dsn: &str, writers: &[&str]) -> Result<()> {
        run(self.python(dsn).args(["writer.py", "--sections"]).args(writers)).map(drop)
    }

    /// Wagtail only: a user changes "passwords" or publishes "pages", and fails if a request misses an earlier one's effect.
    pub fn visit(&self, dsn: &str, activity: &str) -> Result<()> {
        run(self.python(dsn).args(["visitor.py", activity])).map(drop)
    }

    /// Starts a process that writes through the application's own models until it is stopped.
    pub fn start_writer(&self, dsn: &str, name: &str) -> Result<Writer> {
        let output = self.directory.join(format!("{name}.out"));
        let errors = output.with_extension("err");
        let child = self
            .python(dsn)
            .args(["writer.py", name])
            .stdin(Stdio::piped())
            .stdout(File::create(&output)?)
            .stderr(File::create(errors)?)
            .spawn()
            .context("could not start a writer")?;
        Ok(Writer { child, output })
    }
}

/// A running writer.
#[derive(Debug)]
pub struct Writer {
    child: Child,
    output: PathBuf,
}

impl Writer {
    /// The names that it has committed so far. Fails if it has ended with an exception.
    pub fn committed(&mut self) -> Result<Vec<String>> {
        ensure!(
            self.child.try_wait()?.is_none_or(|status| status.success()),
            "a writer failed:\n{}",
            tail(&self.output.with_extension("err"), 25)
        );
        Ok(fs::read_to_string(&self.output)?
            .lines()
            .map(str::to_owned)
            .collect())
    }

    /// Lets it finish its transaction, and returns all that it has committed.
    pub fn stop(mut self) -> Result<Vec<String>> {
        drop(self.child.stdin.take());
        let has_ended = || !matches!(self.child.try_wait(), Ok(None));
        let ended = crate::poll(Duration::from_secs(60), Duration::from_millis(20), has_ended);
        ensure!(ended, "a writer did not stop");
        self.committed()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
