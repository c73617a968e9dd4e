//! The command line. Each command accepts only the options that it uses.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, ValueEnum};
use devkit::arguments::{BuildArguments, InstallArguments, ServerArguments, SystemBuildArguments};
use devkit::extension::Profile;
use devkit::server::Major;

/// Builds, tests and demonstrates pg_ha. `cargo demo`, `cargo verify`, `cargo pure` and `cargo bench-peers` are
/// aliases of the commands below.
#[derive(Debug, Parser)]
#[command(name = "xtask", bin_name = "cargo xtask", args_override_self = true)]
pub(crate) enum Command {
    /// Show multi-master replication and a failover on loopback servers
    Demo(DemoArguments),
    /// Run the project's checks and tests
    Verify(VerifyArguments),
    /// Run the tests of the crates that need no server
    Pure,
    /// Compare pg_ha with other replication and failover systems
    #[command(disable_help_flag = true)]
    BenchPeers {
        /// Passed on to the crate `benchmarks`
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<OsString>,
    },
    /// Build, install into a private copy of the server, and print its prefix
    Stage(BuildArguments),
    /// Build the extension and its programs for one of the system's PostgreSQL installations
    Build(SystemBuildArguments),
    /// Build and install into the system's PostgreSQL
    Install(InstallArguments),
    /// Build Debian packages or RPMs, and an archive, in target/dist
    Package(PackageArguments),
    /// Build the container image, with docker or podman
    Image(ImageArguments),
    /// Run the SQL regression files
    Regress(RegressArguments),
    /// Generate the SQL reference, and check docs/reference/settings.md
    Docs(BuildArguments),
    /// Build the manual as a web site, in target/site
    Site,
    /// Check the source rules, and the manual's links and page sizes
    Rules,
    /// Build an earlier release for the upgrade scenarios, and print the value for PG_HA_RELEASES
    OldRelease {
        version: String,
        #[command(flatten)]
        server: ServerArguments,
    },
    /// Install the missing system packages
    Prerequisites {
        /// PostgreSQL major version [default: the host's newest]
        #[arg(long, value_name = "N")]
        pg: Option<Major>,
    },
    /// Remove the cache: fetched servers and tools, earlier releases, and the results of cargo verify
    Clean,
}

#[derive(Debug, Args)]
pub(crate) struct PackageArguments {
    #[command(flatten)]
    pub(crate) server: ServerArguments,
    /// Package the unoptimised build
    #[arg(long)]
    pub(crate) debug: bool,
    /// Package what `cargo xtask build` has built
    #[arg(long)]
    pub(crate) no_build: bool,
    /// Build RPMs for the layout of PGDG, in place of the Debian packages
    #[arg(long)]
    pub(crate) rpm: bool,
    /// Cross-build for arm64, into target/dist/arm64
    #[arg(long, conflicts_with_all = ["pg_config", "no_build", "rpm"])]
    pub(crate) arm64: bool,
    /// The revision of the packages
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub(crate) revision: u32,
}

#[derive(Debug, Args)]
pub(crate) struct ImageArguments {
    /// PostgreSQL major version, 15 to 19
    #[arg(long, value_name = "N")]
    pub(crate) pg: Option<Major>,
    /// Use the unoptimised build
    #[arg(long)]
    pub(crate) debug: bool,
    /// Use what `cargo xtask build` has built
    #[arg(long)]
    pub(crate) no_build: bool,
    /// The Debian image to build on; its C library must not be older than this host's [default: debian:12-slim]
    #[arg(long, value_name = "IMAGE")]
    pub(crate) base: Option<String>,
    /// Build on a system that debootstrap makes, which needs root but no registry
    #[arg(long, conflicts_with = "base")]
    pub(crate) debootstrap: bool,
    /// The image's name [default: localhost/pg_ha:VERSION-pgN]
    #[arg(long, value_name = "NAME")]
    pub(crate) tag: Option<String>,
    /// Also save it as an archive
    #[arg(long, value_name = "FILE")]
    pub(crate) output: Option<PathBuf>,
}

/// The parts of a verification. The last two are released names for tests that are now among `pure` and `scenarios`.
const PARTS: [&str; 19] = [
    "format",
    "rules",
    "simulation",
    "build",
    "lints",
    "pure",
    "docs",
    "dependencies",
    "workflows",
    "site",
    "regression",
    "scenarios",
    "rpm",
    "package",
    "shipped",
    "budgets",
    "containers",
    "harness",
    "walkthrough",
];

/// The options that select tests in another way than by subject.
const OTHER_SELECTIONS: [&str; 8] = [
    "quick",
    "full",
    "long",
    "containers",
    "packages",
    "rpm",
    "arm64",
    "only",
];

#[derive(Debug, Default, Clone, Args)]
pub(crate) struct VerifyArguments {
    #[command(flatten)]
    pub(crate) build: BuildArguments,
    /// Format, rules, lints, pure crates, SQL regression and the smoke tests
    #[arg(long, conflicts_with_all = ["full", "long"])]
    pub(crate) quick: bool,
    /// Every scenario, and all four PostgreSQL versions
    #[arg(long)]
    pub(crate) full: bool,
    /// Simulations and longer scenarios with new seeds, for an hour or the time of --for
    #[arg(long)]
    pub(crate) long: bool,
    /// Only the scenarios of the container image, with Compose and on Kubernetes
    #[arg(long, conflicts_with_all = ["quick", "full", "long"])]
    pub(crate) containers: bool,
    /// Only the smoke tests, on the release packages in this directory or on new ones
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "full", "long", "containers"])]
    pub(crate) packages: Option<Option<PathBuf>>,
    /// Only the tests in PGDG's layout, on the RPMs in this directory or on new ones
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "full", "long", "containers", "packages"])]
    pub(crate) rpm: Option<Option<PathBuf>>,
    /// Only the tests under emulation, on the arm64 packages in this directory or on new ones
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "full", "long", "containers", "packages", "rpm", "pg_config"])]
    pub(crate) arm64: Option<Option<PathBuf>>,
    /// Go on with the latest run that has these options, or that is unfinished: run what has not passed
    #[arg(long)]
    pub(crate) resume: bool,
    /// Like --resume, but run only what has failed
    #[arg(long, conflicts_with = "resume")]
    pub(crate) failed: bool,
    /// Start no test after this time, such as 40m; exit status 2 says that tests are left
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    pub(crate) duration: Option<Duration>,
    /// Test this image archive instead of building one
    #[arg(long, value_name = "FILE", requires = "containers")]
    pub(crate) image: Option<PathBuf>,
    /// One regression file; or scenarios by name or prefix, separated by commas
    #[arg(long, value_name = "NAME")]
    pub(crate) only: Option<String>,
    /// The tests of these subjects, with their scenarios of all tiers
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = crate::verify::subjects::parse, conflicts_with_all = OTHER_SELECTIONS)]
    pub(crate) subject: Vec<String>,
    /// Like --subject, for those whose files differ from main
    #[arg(long, conflicts_with = "subject", conflicts_with_all = OTHER_SELECTIONS)]
    pub(crate) changed: bool,
    /// The seed of the random choices, to replay a failure
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Only these parts, also those of a larger tier
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = PARTS)]
    pub(crate) parts: Option<Vec<String>>,
    /// Scenarios at once
    #[arg(long, value_name = "N")]
    pub(crate) jobs: Option<usize>,
    /// Take the output of the regression files as expected
    #[arg(long)]
    pub(crate) accept: bool,
}

impl VerifyArguments {
    pub(crate) fn from_words<'w>(words: impl IntoIterator<Item = &'w str>) -> anyhow::Result<Self> {
        match Command::try_parse_from(["xtask", "verify"].into_iter().chain(words))? {
            Command::Verify(arguments) => Ok(arguments),
            other => anyhow::bail!("{other:?} is not a verification"),
        }
    }

    /// The options that say which tests a run has, as words of a command line.
    pub(crate) fn selection(&self) -> Vec<String> {
        let flags = [
            ("--quick", self.quick),
            ("--full", self.full),
            ("--long", self.long),
            ("--containers", self.containers),
            ("--packages", self.packages == Some(None)),
            ("--rpm", self.rpm == Some(None)),
            ("--arm64", self.arm64 == Some(None)),
            ("--release", self.build.release),
        ];
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string());
        let values = [
            ("--packages", self.packages.as_ref().and_then(path)),
            ("--rpm", self.rpm.as_ref().and_then(path)),
            ("--arm64", self.arm64.as_ref().and_then(path)),
            ("--image", path(&self.image)),
            ("--pg", self.build.server.pg.map(|major| major.to_string())),
            ("--pg-config", path(&self.build.server.pg_config)),
            ("--only", self.only.clone()),
            (
                "--subject",
                Some(self.subject.join(",")).filter(|list| !list.is_empty()),
            ),
            ("--parts", self.parts.as_ref().map(|parts| parts.join(","))),
            ("--seed", self.seed.map(|seed| seed.to_string())),
        ];
        let flags = flags
            .into_iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(flag, _)| flag.to_owned());
        let values = values
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name}={}", value?)));
        flags.chain(values).collect()
    }

    /// These options with another [`selection`](Self::selection).
    pub(crate) fn with_selection(&self, words: &[String]) -> anyhow::Result<Self> {
        Ok(Self {
            resume: self.resume,
            failed: self.failed,
            duration: self.duration,
            jobs: self.jobs,
            accept: self.accept,
            ..Self::from_words(words.iter().map(String::as_str))?
        })
    }
}

#[derive(Debug, Args)]
pub(crate) struct RegressArguments {
    #[command(flatten)]
    pub(crate) build: BuildArguments,
    /// One file, without its extension
    #[arg(long, value_name = "NAME")]
    pub(crate) only: Option<String>,
    /// Take the output as expected
    #[arg(long)]
    pub(crate) accept: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DemoAction {
    /// Remove the servers that --keep left running
    Down,
}

#[derive(Debug, Args)]
pub(crate) struct DemoArguments {
    pub(crate) action: Option<DemoAction>,
    #[command(flatten)]
    pub(crate) build: BuildArguments,
    /// Use the unoptimised build, which `cargo verify` shares (the default)
    #[arg(long)]
    debug: bool,
    /// Leave the servers running
    #[arg(long)]
    pub(crate) keep: bool,
    /// How long the writers run
    #[arg(long, value_name = "S", default_value_t = 15)]
    pub(crate) seconds: u64,
}

impl DemoArguments {
    /// Unoptimised by default: it keeps up with the demo's load, and optimising takes minutes.
    pub(crate) fn profile(&self) -> Profile {
        if self.build.release && !self.debug {
            Profile::Release
        } else {
            Profile::Test
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Command, clap::Error> {
        Command::try_parse_from(std::iter::once("xtask").chain(line.split_whitespace()))
    }

    #[test]
    fn takes_both_forms_of_a_value() {
        let Command::Verify(parsed) =
            parse("verify --pg=17 --only walkthrough --seed 42 --parts format,rules").unwrap()
        else {
            panic!("not verify");
        };
        assert_eq!(parsed.build.server.pg.unwrap().number(), 17);
        assert_eq!(parsed.only.as_deref(), Some("walkthrough"));
        assert_eq!(parsed.seed, Some(42));
        assert_eq!(parsed.parts.unwrap(), ["format", "rules"]);
    }

    #[test]
    fn a_resumed_run_gets_the_selection_of_its_start() {
        let verify = |line: &str| VerifyArguments::from_words(line.split_whitespace()).unwrap();
        for line in [
            "--full --release --pg=17 --parts=lints,pure --seed=3",
            "--containers --image=a.tar --only=x",
            "--packages --pg-config=/opt/pg_config",
            "--packages=dist",
            "--rpm=dist",
            "--arm64 --release",
        ] {
            let selection = verify(&format!("{line} --jobs 2 --for 1h")).selection();
            assert_eq!(selection.join(" "), line);
            let resumed = verify("--resume --for 1h30m").with_selection(&selection).unwrap();
            assert_eq!(resumed.selection(), selection);
            assert_eq!(
                (resumed.resume, resumed.duration),
                (true, Some(Duration::from_secs(5400)))
            );
        }
    }

    #[test]
    fn accepts_the_command_lines_of_release_0_1_0() {
        for line in [
            "demo --pg 15 --keep --seconds 5 --debug",
            "demo down",
            "verify --pg 15 --long --only x --seed 1 --parts format --jobs 2 --release --accept",
            "pure",
            "bench-peers --pg 15 --rounds 1 --transactions 100 --parts drain --only native,pg_ha --jobs 2 --write --debug",
            "stage --pg 15 --release",
            "install --pg 15 --release",
            "regress --pg 15 --only x --accept --release",
            "rules",
            "prerequisites --pg 17",
        ] {
            parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn rejects_unknown_options_and_those_of_other_commands() {
        for line in [
            "verify --fast",
            "verify --pg 14",
            "verify --seed many",
            "verify --only",
            "verify --for soon",
            "verify --parts format,rulez",
            "verify --resume --failed",
            "demo --pg 15 --pg-config x",
            "verify --quick --full",
            "verify --containers --full",
            "verify --image image.tar",
            "stage --keep",
            "demo up",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
