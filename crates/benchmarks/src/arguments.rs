//! The command line.

use clap::Parser;
use devkit::arguments::BuildArguments;
use devkit::extension::Profile;

/// Compares pg_ha with other replication and failover systems
#[derive(Debug, Parser)]
#[command(
    name = "bench-peers",
    bin_name = "cargo bench-peers",
    args_override_self = true
)]
pub(crate) struct BenchArguments {
    #[command(flatten)]
    pub(crate) build: BuildArguments,
    /// Use the unoptimised build, to test a benchmark itself
    #[arg(long)]
    debug: bool,
    /// Measure what `cargo xtask build` has built
    #[arg(long)]
    pub(crate) no_build: bool,
    /// Use a tenth of the data, to test a benchmark itself
    #[arg(long)]
    pub(crate) small: bool,
    /// Exactly so many rounds of each workload [default: until its ratios are settled]
    #[arg(long, value_name = "N")]
    pub(crate) rounds: Option<usize>,
    /// Size of the TPC-B backlog
    #[arg(long, value_name = "N")]
    pub(crate) transactions: Option<usize>,
    /// Only these parts; docs/benchmarks.md lists them, and says which run by default
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) parts: Option<Vec<String>>,
    /// Only these systems, for example native,pg_ha; for the part import, these scales
    #[arg(long, value_name = "LIST")]
    pub(crate) only: Option<String>,
    /// Failover groups of the other systems at once
    #[arg(long, value_name = "N")]
    pub(crate) jobs: Option<usize>,
    /// Write the tables into the manual
    #[arg(long)]
    pub(crate) write: bool,
}

impl BenchArguments {
    pub(crate) fn profile(&self) -> Profile {
        if self.debug {
            Profile::Test
        } else {
            Profile::Release
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_command_line_of_release_0_1_0() {
        let line = "bench-peers --pg 15 --rounds 1 --transactions 100 --parts drain --only native,pg_ha --jobs 2 --write --debug";
        let parsed = BenchArguments::try_parse_from(line.split(' ')).unwrap();
        assert_eq!((parsed.rounds, parsed.profile()), (Some(1), Profile::Test));
    }
}
