//! Programs that use real drivers as an application would. `applications/drivers/` has their sources and their protocol.
//!
//! The drivers for Python and Node.js are pinned, and installed into the cache on their first use. The others are Debian's.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::application::{self, node_program};
use crate::command::{run, succeeds};

/// The Debian packages that [`has_php`] needs.
pub const PHP_PACKAGES: &[&str] = &["php-cli", "php-pgsql"];
/// The Debian packages that [`has_pools`] needs.
pub const POOL_PACKAGES: &[&str] = &[
    "ruby",
    "ruby-pg",
    "ruby-connection-pool",
    "default-jdk-headless",
    "libpostgresql-jdbc-java",
    "libhikaricp-java",
    "libslf4j-java",
];
/// The Debian packages that [`has_perl_and_odbc`] needs.
pub const PERL_AND_ODBC_PACKAGES: &[&str] = &["libdbd-pg-perl", "odbc-postgresql", "unixodbc"];
/// Debian's packages of Go, pgx 5 and lib/pq. Debian 12 and 13 have only pgx 4.
pub const GO_PACKAGES: &[&str] = &[
    "golang-go",
    "golang-github-jackc-pgx-v5-dev",
    "golang-github-lib-pq-dev",
];
/// The variable that names the directory into which those are unpacked.
pub const GO_ROOT: &str = "PG_HA_GO";

const JARS: [&str; 4] = [
    "/usr/share/java/postgresql.jar",
    "/usr/share/java/HikariCP.jar",
    "/usr/share/java/slf4j-api.jar",
    "/usr/share/java/slf4j-nop.jar",
];
const REQUIREMENTS: &str = include_str!("../applications/drivers/requirements.txt");

/// Whether PHP is installed, with PDO's driver for PostgreSQL.
pub fn has_php() -> bool {
    succeeds(Command::new("php").args(["--ri", "pdo_pgsql"]))
}

/// Whether Ruby and Java are installed, each with its driver and its pool.
pub fn has_pools() -> bool {
    succeeds(Command::new("/usr/bin/ruby").args(["-rpg", "-rconnection_pool", "-e", ""]))
        && succeeds(Command::new("javac").arg("--version"))
        && JARS.iter().all(|jar| Path::new(jar).exists())
}

/// Whether DBD::Pg and psqlODBC are installed.
pub fn has_perl_and_odbc() -> bool {
    succeeds(Command::new("/usr/bin/perl").args(["-MDBD::Pg", "-e", ""]))
        && succeeds(Command::new("odbcinst").args(["-q", "-d", "-n", "PostgreSQL Unicode"]))
}

/// The path of a file of these programs.
pub fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("applications/drivers")
        .join(name)
}

/// A driver that has a program.
#[derive(Debug, Clone, Copy)]
pub struct Driver {
    pub name: &'static str,
    language: Language,
    file: &'static str,
}

#[derive(Debug, Clone, Copy)]
enum Language {
    Python,
    TypeScript,
    /// With JDBC's `preferQueryMode`.
    Java(&'static str),
    Go,
    Php,
    Ruby,
    Perl,
}

impl Driver {
    pub const ALL: [Driver; 16] = [
        Driver::new("psycopg2", Language::Python, "with_psycopg2.py"),
        Driver::new("psycopg", Language::Python, "with_psycopg.py"),
        Driver::new("django", Language::Python, "with_django.py"),
        Driver::new("sqlalchemy", Language::Python, "with_sqlalchemy.py"),
        Driver::new("asyncpg", Language::Python, "with_asyncpg.py"),
        Driver::new("pg8000", Language::Python, "with_pg8000.py"),
        Driver::new("psqlodbc", Language::Python, "with_psqlodbc.py"),
        Driver::new("node", Language::TypeScript, "node_postgres.ts"),
        Driver::new("typeorm", Language::TypeScript, "with_typeorm.ts"),
        Driver::new("jdbc", Language::Java("extended"), "Jdbc.java"),
        Driver::new("jdbc_simple", Language::Java("simple"), "Jdbc.java"),
        Driver::new("pgx", Language::Go, "pgx.go"),
        Driver::new("lib_pq", Language::Go, "lib_pq.go"),
        Driver::new("pdo", Language::Php, "pdo.php"),
        Driver::new("ruby", Language::Ruby, "ruby_pg.rb"),
        Driver::new("dbd_pg", Language::Perl, "dbd_pg.pl"),
    ];

    const fn new(name: &'static str, language: Language, file: &'static str) -> Driver {
        Driver { name, language, file }
    }

    /// Installs the driver, and builds its program in `directory`. Returns the command that runs that.
    pub fn prepare(self, directory: &Path) -> Result<Command> {
        let mut path = source(self.file);
        let mut command = match self.language {
            Language::Python => {
                let mut python =
                    Command::new(application::environment("drivers", REQUIREMENTS)?.join("python"));
                python.env(
                    "PYTHONPYCACHEPREFIX",
                    crate::cache_directory().join("drivers-pycache"),
                );
                python
            }
            Language::TypeScript => {
                path = beside_node_modules(self.file, directory)?;
                node_program("node")
            }
            Language::Java(query_mode) => {
                let mut java = Command::new("java");
                java.args(["-XX:TieredStopAtLevel=1", "-cp", &JARS.join(":")]);
                java.arg(path).arg(query_mode);
                return Ok(java);
            }
            Language::Go => {
                let program = directory.join(self.name);
                run(go("go")?.args(["build", "-o"]).args([&program, &path]))?;
                return Ok(Command::new(program));
            }
            Language::Php => Command::new("php"),
            Language::Ruby => Command::new("/usr/bin/ruby"),
            Language::Perl => Command::new("/usr/bin/perl"),
        };
        command.arg(path);
        Ok(command)
    }
}

/// Copies a program into `directory`, where it finds its packages. Returns the copy's path.
pub fn beside_node_modules(file: &str, directory: &Path) -> Result<PathBuf> {
    let modules = application::node_modules(
        include_str!("../applications/drivers/package.json"),
        include_str!("../applications/drivers/package-lock.json"),
    )?;
    let link = directory.join("node_modules");
    if !link.exists() {
        std::os::unix::fs::symlink(modules, link)?;
    }
    for name in ["package.json", file] {
        fs::copy(source(name), directory.join(name))?;
    }
    Ok(directory.join(file))
}

/// A program of Go's toolchain. It takes libraries from Debian's packages, and downloads nothing.
fn go(program: &str) -> Result<Command> {
    let root = PathBuf::from(std::env::var_os(GO_ROOT).with_context(|| format!("{GO_ROOT} is not set"))?);
    let mut command = Command::new(root.join("usr/lib/go/bin").join(program));
    command
        .env("GOROOT", root.join("usr/lib/go"))
        .env("GOPATH", root.join("usr/share/gocode"))
        .env("GOCACHE", crate::cache_directory().join("drivers-gocache"))
        .env("GO111MODULE", "off")
        .env("GOTOOLCHAIN", "local")
        .env("CGO_ENABLED", "0");
    Ok(command)
}

/// Runs each language's usual linter and type checker on the programs. They write their files into `directory`.
pub fn lint(directory: &Path) -> Result<()> {
    let requirements = [REQUIREMENTS, include_str!("../applications/drivers/linters.txt")].concat();
    let python = application::environment("drivers-linters", &requirements)?;
    let check = |mut command: Command, arguments: &[&str]| {
        let output = run(command.args(arguments).current_dir(source("")))?;
        // Some report a finding only by their output.
        let is_clean = output.is_empty() || output.starts_with("No syntax errors");
        anyhow::ensure!(is_clean, "{}: {output}", crate::command::describe(&command));
        Ok(())
    };
    let scratch = directory.to_string_lossy();
    let ruff = python.join("ruff");
    check(Command::new(&ruff), &["check", "--quiet", "--no-cache"])?;
    check(
        Command::new(&ruff),
        &["format", "--quiet", "--no-cache", "--diff"],
    )?;
    check(
        Command::new(python.join("mypy")),
        &["--no-error-summary", "--cache-dir", &scratch],
    )?;

    let mut tsc = node_program("node");
    tsc.arg(directory.join("node_modules/typescript/bin/tsc"));
    for file in ["node_postgres.ts", "node_postgres_rate.ts", "with_typeorm.ts"] {
        tsc.arg(beside_node_modules(file, directory)?);
    }
    check(
        tsc,
        &["--noEmit", "--strict", "--skipLibCheck", "--module", "nodenext"],
    )?;

    // Debian's archives name others that need not be installed.
    let javac = [
        "-Xlint:all,-path",
        "-Werror",
        "-cp",
        &JARS.join(":"),
        "-d",
        &scratch,
        "Jdbc.java",
    ];
    check(Command::new("javac"), &javac)?;
    for file in ["pgx.go", "lib_pq.go"] {
        check(go("go")?, &["vet", file])?;
        check(go("gofmt")?, &["-d", file])?;
    }
    check(Command::new("/usr/bin/perl"), &["-c", "dbd_pg.pl"])?;
    for file in ["pdo.php", "pdo_load.php"] {
        check(Command::new("php"), &["-l", file])?;
    }
    let warnings = Command::new("/usr/bin/ruby")
        .arg("-wc")
        .arg(source("ruby_pg.rb"))
        .output()?
        .stderr;
    anyhow::ensure!(warnings.is_empty(), "{}", String::from_utf8_lossy(&warnings));
    Ok(())
}
