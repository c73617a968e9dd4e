//! Sources of PostgreSQL versions: the host's installations, another Debian release's packages, or conda-forge. Each
//! source yields a `pg_config` to build against, and server files that can be copied to a private prefix and run there.

mod release;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use testkit::installation::{Files, Installation};

use crate::{apt, layout, prerequisites, process};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Major(u16);

impl Major {
    /// The default feature of the root manifest, and the default of the image.
    pub const OLDEST: Self = Self(15);
    /// The newest of [`Major::stable`].
    pub const NEWEST: Self = Self(18);
    /// A release candidate. It is used only when it is asked for, because its build may fetch a compiler.
    pub const CANDIDATE: Self = Self(19);

    pub fn all() -> impl DoubleEndedIterator<Item = Self> {
        Self::stable().chain([Self::CANDIDATE])
    }

    /// The versions that are chosen without being asked for.
    pub fn stable() -> impl DoubleEndedIterator<Item = Self> {
        (Self::OLDEST.0..=Self::NEWEST.0).map(Self)
    }

    pub fn number(self) -> u16 {
        self.0
    }

    /// The second version of a run on this one: the newest, which new users install, or else the oldest.
    pub fn partner(self) -> Self {
        match self {
            Self::NEWEST => Self::OLDEST,
            _ => Self::NEWEST,
        }
    }
}

impl fmt::Display for Major {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl FromStr for Major {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::all()
            .find(|major| major.to_string() == text)
            .with_context(|| format!("--pg takes 15, 16, 17, 18 or 19, not {text:?}"))
    }
}

/// A version of the server that is ready to be built against.
#[derive(Debug, Clone)]
pub struct Server {
    pub major: Major,
    pub version: String,
    /// Where it comes from, for people.
    pub origin: String,
    pub pg_config: PathBuf,
    installation: Installation,
    /// Whether its headers include `xlocale.h`, as those of a server that was built with glibc before 2.26 do.
    pub includes_xlocale: bool,
    /// The variables that pgrx reads in place of `pg_config`, if it would refuse that program's answers.
    pub pgrx_variables: Vec<(String, String)>,
}

impl Server {
    /// Whether it is from the host's Debian packages, for which other packages have tools and extensions.
    pub fn is_packaged(&self) -> bool {
        self.installation.bin == debian_programs(Path::new("/"), self.major)
    }

    /// Returns this server, or fails if it cannot be run.
    fn runnable(self, origin: &str) -> Result<Self> {
        let postgres = self.installation.bin.join("postgres");
        ensure!(
            postgres.exists(),
            "{} is missing; install the server",
            postgres.display()
        );
        Ok(Self {
            origin: origin.to_owned(),
            ..self
        })
    }
}

fn debian_programs(root: &Path, major: Major) -> PathBuf {
    root.join(format!("usr/lib/postgresql/{major}/bin"))
}

/// The version asked for. Otherwise the newest that the host has, or else the newest that its archive offers.
pub fn chosen(requested: Option<Major>) -> Major {
    let newest = |is_there: &dyn Fn(Major) -> bool| Major::stable().rev().find(|major| is_there(*major));
    requested
        .or_else(|| newest(&|major| debian_programs(Path::new("/"), major).join("postgres").exists()))
        .or_else(|| newest(&|major| on_host(major).is_some()))
        .or_else(|| newest(&|major| apt::offers(&format!("postgresql-{major}"))))
        .unwrap_or(Major::NEWEST)
}

/// The host's server of this version, if it has the headers too: Debian's, Red Hat's, or the one in the path.
pub fn on_host(major: Major) -> Option<Server> {
    let candidates = [
        debian_programs(Path::new("/"), major).join("pg_config"),
        format!("/usr/pgsql-{major}/bin/pg_config").into(),
        "pg_config".into(),
    ];
    candidates.iter().find_map(|pg_config| {
        let server = of_pg_config(pg_config)
            .ok()
            .filter(|server| server.major == major)?;
        let origin = if server.is_packaged() {
            "host packages".to_owned()
        } else {
            server.origin.clone()
        };
        server.runnable(&origin).ok()
    })
}

/// The installation that a `pg_config`, given by path or by name, belongs to.
pub fn of_pg_config(pg_config: &Path) -> Result<Server> {
    let ask = |option: &str| process::trimmed_output(Command::new(pg_config).arg(option));
    let answer = ask("--version")?;
    let version = answer.split_whitespace().nth(1).unwrap_or_default();
    let major = version
        .split(|c: char| !c.is_ascii_digit())
        .next()
        .and_then(|digits| digits.parse().ok());
    let major = major.with_context(|| format!("pg_ha supports PostgreSQL 15 to 19, not {answer}"))?;
    let headers = PathBuf::from(ask("--includedir-server")?).join("postgres.h");
    ensure!(
        headers.exists(),
        "{} is missing; install the server's development package",
        headers.display()
    );
    let installation = Installation::of(pg_config)?;
    // pgrx needs a path that does not depend on the directory.
    let path = match pg_config.components().count() {
        1 => installation.bin.join("pg_config"),
        _ => std::path::absolute(pg_config)?,
    };
    Ok(Server {
        major,
        version: version.to_owned(),
        origin: path.display().to_string(),
        pg_config: path,
        installation,
        includes_xlocale: std::fs::read_to_string(headers.with_file_name("pg_config.h"))
            .is_ok_and(|text| text.contains("#define HAVE_XLOCALE_H 1")),
        pgrx_variables: pgrx_variables(&process::trimmed_output(&mut Command::new(pg_config))?),
    })
}

/// pgrx refuses `CFLAGS` with these options of GCC's optimiser, which change no declaration. conda-forge's servers have one.
const REFUSED_OPTIONS: [&str; 2] = ["-ftree-", "-funroll-"];

/// All `answers` of `pg_config` without the [`REFUSED_OPTIONS`], or nothing if they have none.
fn pgrx_variables(answers: &str) -> Vec<(String, String)> {
    let is_refused = |word: &str| REFUSED_OPTIONS.iter().any(|start| word.starts_with(start));
    if !answers.split_whitespace().any(is_refused) {
        return Vec::new();
    }
    let answers = answers.lines().filter_map(|line| line.split_once(" = "));
    let variable = |(name, value): (&str, &str)| {
        let kept: Vec<&str> = value.split(' ').filter(|word| !is_refused(word)).collect();
        (format!("PGRX_PG_CONFIG_{name}"), kept.join(" "))
    };
    answers.chain([("AS_ENV", "true")]).map(variable).collect()
}

/// Makes the installation of a `pg_config` ready to be built against and run.
pub fn prepare_given(pg_config: &Path) -> Result<Server> {
    let server = of_pg_config(pg_config)?;
    let origin = server.origin.clone();
    let server = server.runnable(&origin)?;
    prerequisites::ensure_for_given_server()?;
    Ok(server)
}

/// Makes a version ready, installing or fetching what is missing.
pub fn prepare(major: Major) -> Result<Server> {
    prerequisites::ensure(major)?;
    if let Some(server) = on_host(major) {
        return Ok(server);
    }
    let from_conda_forge = || {
        let root = prerequisites::from_conda_forge(&format!("postgresql={major}"))?;
        of_pg_config(&root.join("bin/pg_config"))?.runnable("conda-forge")
    };
    match release::codename(major).filter(|_| apt::is_available()) {
        Some(codename) => release::prepare(major, codename)
            .or_else(|first| from_conda_forge().with_context(|| format!("{first:#}"))),
        None => from_conda_forge(),
    }
    .with_context(|| {
        format!("PostgreSQL {major} with its headers is not on this machine, and could not be fetched; --pg-config names an installation")
    })
}

/// A copy of a server's files that belongs to us.
#[derive(Debug, Clone)]
pub struct Prefix {
    pub root: PathBuf,
    pub bin: PathBuf,
    pub major: Major,
}

impl Prefix {
    pub fn program(&self, name: &str) -> PathBuf {
        self.bin.join(name)
    }
}

/// Copies a server's files under `root`, unless a copy of the same files is there already.
pub fn copy_to(server: &Server, root: &Path) -> Result<Prefix> {
    let stamp = root.join("copied-from");
    let source = format!(
        "{} {} {} with catalogs\n",
        server.pg_config.display(),
        server.version,
        modified(&server.installation.modules)
    );
    if !std::fs::read_to_string(&stamp).is_ok_and(|found| found == source) {
        if root.exists() {
            std::fs::remove_dir_all(root)?;
        }
        layout::make_readable(root)?;
        server.installation.copy_to(root, Files::Copied)?;
        std::fs::write(&stamp, source)?;
    }
    Ok(Prefix {
        root: root.to_owned(),
        bin: server.installation.under(root).bin,
        major: server.major,
    })
}

fn modified(path: &Path) -> u64 {
    std::fs::metadata(path)
        .and_then(|data| data.modified())
        .ok()
        .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok())
        .map_or(0, |since| since.as_secs())
}
