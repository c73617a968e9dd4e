//! Real applications from PyPI, unmodified and at pinned versions: a Wagtail site (Django migrations), "I hate money"
//! (Alembic migrations) and Synapse. Each has a virtual environment in the cache, which its first use creates. Redmine
//! and MediaWiki are Debian's.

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

/// Returns the environment's `bin` directory.
fn environment(name: &str, requirements: &str) -> Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    requirements.hash(&mut hasher);
    let cache = crate::cache_directory();
    fs::create_dir_all(&cache)?;
    let root = cache.join(format!("{name}-{:016x}", hasher.finish()));
    // Scenarios and checkouts share the cache.
    let lock = File::create(root.with_extension("lock"))?;
    lock.lock()?;
    let (bin, list, complete) = (
        root.join("bin"),
        root.join("requirements.txt"),
        root.join("complete"),
    );
    if !complete.exists() || !bin.join("python").exists() {
        run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&root))?;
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
