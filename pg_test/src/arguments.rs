//! The command line of pg_ha_test.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::{Args, Parser};

use crate::runner::scenario::Tier;

const ENVIRONMENT: &str = "\
Environment:
  PG_HA_INSTALL        prefix of a server with pg_ha installed (contains lib/postgresql/<major>/bin or bin),
                       or the directory of its programs;
                       default: the host's newest server
  PG_HA_INSTALL_OTHER  the same for a second major version, for scenarios that mix versions
  PG_HA_CHROOT         directory to chroot into for the server's programs; PG_HA_INSTALL is a path inside it
  PG_HA_PARALLEL_APPLY if set, four writers apply whatever they can, even without a backlog
  PG_HA_SLOWDOWN       whole factor for the time that servers get to respond, as under an emulator
  PG_HA_SUITES         the directory src/test of a built source tree of the server; default: Debian's source package
  PG_HA_IMAGE          archive of the container image, for --containers
  PG_HA_KUBERNETES     directories with Kubernetes, etcd, Helm, containerd, runc and the CNI plugins, as in PATH
  TMPDIR               where servers keep their data; default: /dev/shm if it has 12 GB free";

/// Starts real servers, injects faults, and checks what pg_ha promises.
#[derive(Debug, Parser)]
#[command(name = "pg_ha_test", args_override_self = true, after_help = ENVIRONMENT)]
pub(crate) enum Command {
    /// List the scenarios with their tiers and needs
    List {
        /// As JSON, for cargo verify
        #[arg(long)]
        json: bool,
    },
    /// Run the scenarios of the default tier, or those that the options select
    #[command(after_help = ENVIRONMENT)]
    Run(RunArguments),
}

#[derive(Debug, Args)]
pub(crate) struct RunArguments {
    /// A scenario's name or a prefix of several, in any tier; may be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) only: Vec<String>,
    /// Only the smoke tests
    #[arg(long, conflicts_with_all = ["full", "long", "brief"])]
    quick: bool,
    /// Every scenario that needs no container engine
    #[arg(long)]
    full: bool,
    /// The scenarios of the container image
    #[arg(long, conflicts_with_all = ["quick", "full", "brief"])]
    containers: bool,
    /// The first scenario of each family
    #[arg(long, conflicts_with = "only")]
    pub(crate) brief: bool,
    /// More repetitions; implies --full
    #[arg(long)]
    pub(crate) long: bool,
    /// Replay the random choices of an earlier run
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Scenarios at once [default: two per core, since they often wait]
    #[arg(long, value_name = "N")]
    pub(crate) jobs: Option<NonZeroUsize>,
    /// Keep the servers' directories
    #[arg(long)]
    pub(crate) keep: bool,
    /// Start no scenario that would end after this time
    #[arg(long = "for", value_name = "SECONDS")]
    pub(crate) seconds: Option<u64>,
    #[command(flatten)]
    pub(crate) record: RecordArguments,
}

/// Where and under which labels results are recorded.
#[derive(Debug, Clone, Args)]
pub(crate) struct RecordArguments {
    /// Append each result to this file, and take the order and the time limits from it
    #[arg(long, value_name = "FILE")]
    pub(crate) results: Option<PathBuf>,
    /// The part of cargo verify that the results belong to
    #[arg(long, value_name = "NAME", default_value = "scenarios")]
    pub(crate) part: String,
    /// The PostgreSQL version that they belong to
    #[arg(long, value_name = "N")]
    pub(crate) major: Option<u16>,
    /// The commit that they belong to
    #[arg(long, value_name = "ID", default_value = "")]
    pub(crate) commit: String,
}

impl RunArguments {
    pub(crate) fn tier(&self) -> Tier {
        if self.containers {
            Tier::Containers
        } else if self.full || self.long {
            Tier::Full
        } else if self.quick {
            Tier::Smoke
        } else {
            Tier::Default
        }
    }
}
