//! The definition of a scenario, and the stage that gives it clusters and random numbers.

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};

use crate::faults;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::{Install, PG_CTLCLUSTER, private_copy};
use crate::runner::report;

/// Not on every user's PATH.
pub(crate) const HAPROXY: &str = "/usr/sbin/haproxy";
pub(crate) const JDBC_DRIVER: &str = "/usr/share/java/postgresql.jar";

/// A prerequisite of a scenario. If it is missing, the scenario is skipped with the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// Namespaces or mounts.
    Root,
    /// Separate hosts in the layout of Debian.
    Hosts,
    /// A C compiler, for wrong clocks and for libraries to preload.
    Compiler,
    /// Disks that can hang: loop devices and fsfreeze.
    LoopDevice,
    Openssl,
    Tcpdump,
    /// strace, and the right to attach it to a server's process.
    Strace,
    /// Clients of the HTTP server.
    HttpTools,
    Haproxy,
    Ansible,
    /// Clients of the router: psycopg, the JDBC driver, and the exporter for PgBouncer.
    Drivers,
    /// PHP, with PDO's driver.
    Php,
    /// Ruby and Java, each with its driver and its pool.
    Pools,
    /// DBD::Pg and psqlODBC.
    PerlAndOdbc,
    /// Go, with pgx 5 and lib/pq.
    Go,
    /// Python, to install real applications from PyPI.
    Python,
    /// Node.js, to install real applications from npm.
    NodeJs,
    /// Redmine and MediaWiki as Debian installs them, and curl.
    WebApplications,
    /// pg_repack, installed for this server.
    Repack,
    /// PostGIS, pg_partman, pg_cron and pgaudit, installed for this server.
    Extensions,
    /// PL/Perl, PL/Python and PL/Tcl, installed for this server.
    Languages,
    /// The sources of locales.
    Locales,
    /// A build of pg_ha with the feature `injection_points`.
    InjectionPoints,
    /// A second server, of another major version.
    OtherVersion,
    /// A second server, for another processor.
    OtherProcessor,
    /// PostgreSQL 15, and 18 as the second server.
    From15To18,
    /// PostgreSQL 15, and 17 in [`server_17`]. `pg_upgrade` needs minor releases that match, which those of 18 may not.
    From15To17,
    /// This version of PostgreSQL, or a later one.
    Postgres(u32),
    /// A PostgreSQL that is too old for pg_ha, see [`old_server`].
    OldServer,
    /// The server of etcd, for Patroni.
    Etcd,
    /// The files of this earlier release of pg_ha.
    Release(&'static str),
    /// Debian's way of starting its servers.
    Debian,
    /// The source of PostgreSQL's test suites: given, or Debian's for the host's server.
    Suites,
    /// pgBackRest, Barman and age. Those of the host know only the host's versions of PostgreSQL.
    BackupTools,
    /// SeaweedFS, see [`weed`].
    S3Server,
    /// pg_ha's packages, and a clean Debian system to install them into.
    Packages,
    /// A clean system in the layout of PGDG's RPMs, in which pg_ha's RPMs are installed.
    Rpms,
    /// The container image, see [`image`].
    Image,
    /// The programs of Kubernetes, and Helm.
    Kubernetes,
    /// Citus, installed for this server. List it first: only a skip for this reason is accepted.
    Citus,
}

/// The archive of the container image that `PG_HA_IMAGE` names.
pub(crate) fn image() -> Result<PathBuf> {
    let path = std::env::var_os("PG_HA_IMAGE").context("PG_HA_IMAGE is not set")?;
    std::fs::canonicalize(&path).with_context(|| format!("could not find {}", path.display()))
}

/// The program of SeaweedFS: the one that `PG_HA_WEED` names, or else the one in the path.
pub(crate) fn weed() -> std::ffi::OsString {
    std::env::var_os("PG_HA_WEED").unwrap_or_else(|| "weed".into())
}

/// The directory with the programs of PostgreSQL 13 that `PG_HA_OLD_SERVER` names.
pub(crate) fn old_server() -> Option<PathBuf> {
    std::env::var_os("PG_HA_OLD_SERVER").map(PathBuf::from)
}

/// The directory with the programs of PostgreSQL 17 and pg_ha that `PG_HA_INSTALL_17` names.
pub(crate) fn server_17() -> Result<PathBuf> {
    let bin = std::env::var_os("PG_HA_INSTALL_17").context("PG_HA_INSTALL_17 is not set")?;
    Ok(bin.into())
}

impl Need {
    pub(crate) fn missing(self, install: &Install) -> Option<&'static str> {
        let answers = |program, question| std::process::Command::new(program).arg(question).output().is_ok();
        let there = match self {
            Need::Root => install.is_root(),
            Need::Hosts => install.user.chroot().is_none() && testkit::host::is_available(),
            Need::Compiler => answers("cc", "--version"),
            Need::LoopDevice => install.is_root() && faults::can_hang(),
            Need::Openssl => answers("openssl", "version"),
            Need::Strace => install.is_root() && answers("strace", "--version"),
            Need::Tcpdump => answers("tcpdump", "--version"),
            Need::HttpTools => {
                ["curl", "promtool", "chromium"]
                    .iter()
                    .all(|tool| answers(tool, "--version"))
                    && Path::new(HAPROXY).exists()
            }
            Need::Ansible => Path::new("/usr/bin/ansible-lint").exists(),
            Need::Haproxy => Path::new(HAPROXY).exists(),
            Need::Drivers => {
                answers("java", "--version")
                    && answers("prometheus-pgbouncer-exporter", "--version")
                    && [JDBC_DRIVER, "/usr/lib/python3/dist-packages/psycopg"]
                        .iter()
                        .all(|path| Path::new(path).exists())
            }
            Need::Php => testkit::drivers::has_php(),
            Need::Pools => testkit::drivers::has_pools(),
            Need::PerlAndOdbc => testkit::drivers::has_perl_and_odbc(),
            Need::Go => std::env::var_os(testkit::drivers::GO_ROOT).is_some(),
            Need::Python => testkit::application::is_available(),
            Need::NodeJs => testkit::application::has_node(),
            Need::WebApplications => testkit::application::has_web_applications(),
            Need::Repack => install.outside(&install.bin.join("pg_repack")).exists(),
            Need::Extensions => ["postgis-3", "pg_partman_bgw", "pg_cron", "pgaudit"]
                .iter()
                .all(|name| install.has_library(name)),
            Need::Languages => ["plperl", "plpython3", "pltcl"]
                .iter()
                .all(|name| install.has_library(name)),
            Need::Locales => Path::new("/usr/share/i18n/locales/ja_JP").exists(),
            Need::InjectionPoints => install.has_injection_points(),
            Need::OtherVersion => install
                .other
                .as_ref()
                .is_some_and(|other| other.major != install.major),
            Need::OtherProcessor => install
                .other
                .as_ref()
                .is_some_and(|other| other.machine != install.machine),
            Need::From15To18 => {
                install.major == 15 && install.other.as_ref().is_some_and(|other| other.major == 18)
            }
            Need::From15To17 => install.major == 15 && server_17().is_ok(),
            Need::Postgres(major) => install.major >= major,
            Need::OldServer => old_server().is_some(),
            Need::Etcd => answers("etcd", "--version"),
            Need::Release(_) if install.major >= 19 => return Some(testkit::OTHER_VERSIONS_ONLY),
            Need::Release(version) => private_copy::release_files(version).is_ok(),
            Need::Debian => install.is_packaged() && Path::new(PG_CTLCLUSTER).exists(),
            Need::Suites => install.is_packaged() || testkit::given_suites().is_some(),
            Need::BackupTools => {
                install.is_packaged()
                    && answers("pgbackrest", "version")
                    && answers("barman", "--version")
                    && answers("age", "--version")
            }
            Need::S3Server => std::process::Command::new(weed()).arg("version").output().is_ok(),
            Need::Packages => install.is_root() && std::env::var_os("PG_HA_DEBIAN").is_some(),
            Need::Rpms => install.is_root() && std::env::var_os("PG_HA_PGDG").is_some(),
            Need::Image => install.is_root() && image().is_ok(),
            Need::Kubernetes => testkit::kubernetes::is_available(),
            Need::Citus => install.has_library("citus"),
        };
        (!there).then_some(self.reason())
    }

    /// What a scenario that is skipped for this need says.
    fn reason(self) -> &'static str {
        match self {
            Need::Root => "needs root (network namespaces or mounts)",
            Need::Hosts => "needs root, and Debian's PostgreSQL of any version",
            Need::Compiler => "needs cc to build a library",
            Need::LoopDevice => "needs root, loop devices, mkfs.ext4 and fsfreeze",
            Need::Openssl => "needs the openssl command to make certificates",
            Need::Strace => "needs root and strace",
            Need::Tcpdump => "needs tcpdump",
            Need::HttpTools => {
                "needs curl, promtool, Chromium and HAProxy (Debian packages: curl, prometheus, chromium, haproxy)"
            }
            Need::Ansible => "needs Ansible (Debian packages: ansible-core, ansible-lint)",
            Need::Haproxy => "needs HAProxy (Debian package: haproxy)",
            Need::Drivers => {
                "needs python3-psycopg, a JDK, libpostgresql-jdbc-java and prometheus-pgbouncer-exporter"
            }
            Need::Php => "needs the Debian packages php-cli and php-pgsql",
            Need::Pools => {
                "needs a JDK, libpostgresql-jdbc-java, libhikaricp-java, ruby-pg and ruby-connection-pool"
            }
            Need::PerlAndOdbc => "needs the Debian packages libdbd-pg-perl, odbc-postgresql and unixodbc",
            Need::Go => "needs Go, pgx 5 and lib/pq of Debian testing, unpacked in PG_HA_GO",
            Need::Python => "needs python3 with venv (Debian package: python3-venv)",
            Need::NodeJs => {
                "needs Node.js 26 and npm in the path or in PG_HA_NODE (conda-forge package: nodejs)"
            }
            Need::WebApplications => {
                "needs the Debian packages curl, redmine-pgsql, redmine, mediawiki, php-cli and php-pgsql"
            }
            Need::Repack => "needs pg_repack for this server (Debian package: postgresql-N-repack)",
            Need::Languages => "needs the Debian packages postgresql-plperl-N, -plpython3-N and -pltcl-N",
            Need::Extensions => {
                "needs the Debian packages postgresql-N-postgis-3, postgresql-N-partman, postgresql-N-cron and postgresql-N-pgaudit"
            }
            Need::Locales => "needs the sources of locales (Debian package: locales)",
            Need::InjectionPoints => "needs a build with injection points, which a release build lacks",
            Need::OtherVersion => "needs a second server, of another major version, in PG_HA_INSTALL_OTHER",
            Need::OtherProcessor => "needs a server for another processor (see cargo verify --arm64)",
            Need::From15To18 => "needs PostgreSQL 15, and 18 in PG_HA_INSTALL_OTHER",
            Need::From15To17 => "needs PostgreSQL 15, and 17 in PG_HA_INSTALL_17",
            Need::Postgres(_) => testkit::OTHER_VERSIONS_ONLY,
            Need::OldServer => {
                "needs the programs of PostgreSQL 13 in PG_HA_OLD_SERVER (conda-forge package: postgresql)"
            }
            Need::Etcd => "needs etcd (Debian package: etcd-server)",
            Need::Release(_) => "needs an earlier release in PG_HA_RELEASES (see cargo xtask old-release)",
            Need::Debian => "needs Debian's pg_ctlcluster and its PostgreSQL of this version",
            Need::Suites => "needs Debian's PostgreSQL of this version, or its test suites in PG_HA_SUITES",
            Need::BackupTools => {
                "needs the host's pgbackrest, barman and age, and its PostgreSQL of this version"
            }
            Need::S3Server => "needs weed in the path or in PG_HA_WEED (conda-forge package: seaweedfs)",
            Need::Packages => "needs root, and the packages and a Debian system in PG_HA_DEBIAN",
            Need::Rpms => "needs root, and a system with the RPMs in PG_HA_PGDG (see cargo verify --rpm)",
            Need::Image => "needs root, and an image archive in PG_HA_IMAGE (see cargo verify --containers)",
            Need::Kubernetes => "needs its programs in PG_HA_KUBERNETES (see cargo verify --containers)",
            Need::Citus => testkit::NEEDS_CITUS,
        }
    }
}

/// The smallest run that includes a scenario. Each tier up to `Full` contains the tiers before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// `--quick`: one or two short scenarios per subject.
    Smoke,
    /// A run without flags: the main scenarios of each subject, and the short regression tests.
    Default,
    /// `--full`: long scenarios and further variants.
    Full,
    /// `--containers`: the image, and what runs it. No other tier needs a container engine.
    Containers,
    /// No run has it, unless `--only` names it.
    Named,
}

impl Tier {
    /// Whether a run of this tier has the scenarios of `other`.
    pub(crate) fn contains(self, other: Tier) -> bool {
        other == self || (other < self && self != Tier::Containers)
    }
}

impl std::fmt::Display for Tier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Tier::Smoke => "smoke",
            Tier::Default => "default",
            Tier::Full => "full",
            Tier::Containers => "containers",
            Tier::Named => "named",
        })
    }
}

/// A test with real servers, for example `Scenario::new(name, story, run).needs(&[Need::Root]).full_only()`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    /// The source file that defines it.
    pub(crate) file: &'static str,
    /// The failure that a user would suffer if this did not hold.
    pub(crate) story: &'static str,
    pub(crate) run: fn(&Stage) -> Result<()>,
    pub(crate) needs: &'static [Need],
    /// Works on a server without pg_ha (checks of the harness itself).
    pub(crate) stock: bool,
    /// How many of the run's job slots it occupies.
    pub(crate) weight: usize,
    pub(crate) tier: Tier,
    /// The system user of its servers and commands in a run by root, if that is not the usual one of its subject.
    pub(crate) user: Option<&'static str>,
    pub(crate) has_second_attempt: bool,
}

impl Scenario {
    /// A scenario of the default tier that has no special needs and occupies one job slot.
    #[track_caller]
    pub(crate) const fn new(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Self {
        Self {
            name,
            file: std::panic::Location::caller().file(),
            story,
            run,
            needs: &[],
            stock: false,
            weight: 1,
            tier: Tier::Default,
            user: None,
            has_second_attempt: true,
        }
    }

    pub(crate) const fn needs(self, needs: &'static [Need]) -> Self {
        Self { needs, ..self }
    }

    pub(crate) const fn weight(self, weight: usize) -> Self {
        Self { weight, ..self }
    }

    pub(crate) const fn run_by(self, user: &'static str) -> Self {
        Self {
            user: Some(user),
            ..self
        }
    }

    pub(crate) const fn stock(self) -> Self {
        Self { stock: true, ..self }
    }

    /// For a scenario that would do something else the next time.
    pub(crate) const fn without_second_attempt(self) -> Self {
        Self {
            has_second_attempt: false,
            ..self
        }
    }

    /// Also runs with `--quick`.
    pub(crate) const fn smoke(self) -> Self {
        Self {
            tier: Tier::Smoke,
            ..self
        }
    }

    /// Runs only with `--full`, or when `--only` names it.
    pub(crate) const fn full_only(self) -> Self {
        Self {
            tier: Tier::Full,
            ..self
        }
    }

    /// Runs only when `--only` names it.
    pub(crate) const fn named_only(self) -> Self {
        Self {
            tier: Tier::Named,
            ..self
        }
    }

    /// Runs only with `--containers`, or when `--only` names it. It takes pg_ha from the image, not from the host.
    pub(crate) const fn containers_only(self) -> Self {
        Self {
            tier: Tier::Containers,
            stock: true,
            ..self
        }
    }
}

/// The context of a running scenario. Its clusters exist until the runner has reported the outcome.
#[derive(Debug)]
pub(crate) struct Stage {
    pub(crate) name: &'static str,
    pub(crate) install: Arc<Install>,
    pub(crate) seed: u64,
    pub(crate) long: bool,
    clusters: RefCell<Vec<Arc<Cluster>>>,
    /// How many there were.
    made: Cell<usize>,
    random: RefCell<fastrand::Rng>,
    measured: RefCell<Vec<String>>,
}

impl Stage {
    pub(crate) fn new(scenario: &Scenario, install: &Arc<Install>, seed: u64, long: bool) -> Self {
        // Each scenario derives its own random stream from the seed, independent of the other scenarios in the run.
        let own = scenario.name.bytes().fold(seed, |hash, byte| {
            hash.wrapping_mul(31).wrapping_add(u64::from(byte))
        });
        Self {
            name: scenario.name,
            install: Arc::clone(install),
            seed,
            long,
            clusters: RefCell::new(Vec::new()),
            made: Cell::new(0),
            random: RefCell::new(fastrand::Rng::with_seed(own)),
            measured: RefCell::default(),
        }
    }

    pub(crate) fn cluster(&self, plan: Plan) -> Result<Arc<Cluster>> {
        let number = self.made.replace(self.made.get() + 1);
        let base = if plan.on_disk {
            &self.install.on_disk
        } else {
            &self.install.base
        };
        let directory = base.join(self.name).join(number.to_string());
        let cluster = Arc::new(Cluster::start(&self.install, self.name, directory, plan)?);
        self.clusters.borrow_mut().push(Arc::clone(&cluster));
        Ok(cluster)
    }

    /// Releases a cluster. Its servers stop when the last reference is dropped.
    pub(crate) fn release(&self, cluster: &Arc<Cluster>) {
        self.clusters
            .borrow_mut()
            .retain(|known| !Arc::ptr_eq(known, cluster));
    }

    /// Servers, extension, nodes and a mesh of subscriptions on tables that `schema` creates everywhere.
    pub(crate) fn mesh(&self, plan: Plan, schema: &str) -> Result<Arc<Cluster>> {
        let cluster = self.cluster(plan)?;
        cluster.create_nodes()?;
        cluster.everywhere(schema)?;
        cluster.mesh()?;
        Ok(cluster)
    }

    /// Records a measurement, which is printed if the scenario passes.
    pub(crate) fn measured(&self, what: String) {
        self.measured.borrow_mut().push(what);
    }

    /// All of it.
    pub(crate) fn take_measured(&self) -> Vec<String> {
        self.measured.take()
    }

    pub(crate) fn repetitions(&self, verify: usize, long: usize) -> usize {
        if self.long { long } else { verify }
    }

    pub(crate) fn random(&self, range: std::ops::Range<u64>) -> u64 {
        self.random.borrow_mut().u64(range)
    }

    pub(crate) fn pick<'a, T>(&self, from: &'a [T]) -> Option<&'a T> {
        self.random.borrow_mut().choice(from)
    }

    pub(crate) fn shuffle<T>(&self, all: &mut [T]) {
        self.random.borrow_mut().shuffle(all);
    }

    /// Status rows and log tails of all nodes, for a failure.
    pub(crate) fn describe(&self) -> String {
        self.clusters
            .borrow()
            .iter()
            .map(|cluster| report::describe(cluster))
            .collect()
    }
}
