//! The benchmarks (`cargo bench-peers`): pg_ha and its peers, measured alternately on the same machine. Compare ratios,
//! because absolute times depend on the machine. docs/benchmarks.md lists the parts.
#![forbid(unsafe_code)]
// A command-line tool: its output is its purpose.
#![allow(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate devkit;

mod arguments;
mod backup;
mod budgets;
mod callgrind;
mod cluster;
mod commands;
mod consistency;
mod copy;
mod cpu;
mod default_setup;
mod drain;
mod failover;
mod figures;
mod group_cost;
mod groups;
mod import;
mod kind;
mod latency;
mod managed;
mod mesh;
mod multi_master;
mod pair;
mod parallel;
mod product;
mod ratio;
mod region;
mod rejoin;
mod report;
mod router;
mod session;
mod sharding;
mod site;
mod sites;
mod statements;
mod usage;
mod wal;
mod warm;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use devkit::apt;
use devkit::console::{bold, red};
use devkit::extension::{self, Profile};
use devkit::layout::RunDirectory;
use devkit::process::ServerUser;
use testkit::cleanup::{self, Resource};

use arguments::BenchArguments;
use kind::Kind;
use report::{Report, Section};
use site::{Rounds, Site};

const DATABASE: &str = "bench";
const MARKER: &str = "bench_marker";
const ROUNDS: Rounds = Rounds::up_to(15);
/// After so long without the rows something is broken.
const LIMIT: Duration = Duration::from_secs(900);

/// Names that stand for several parts. "targets" is the released name of "multi_master".
const SETS: [(&str, &[&str]); 3] = [
    ("replication", REPLICATION),
    ("multi_master", MULTI_MASTER),
    ("targets", MULTI_MASTER),
];
const REPLICATION: &[&str] = &["drain", "latency", "copy"];
const MULTI_MASTER: &[&str] = &["writes", "deletes", "streaming"];

/// Sets up its own servers, and measures one table.
type Part = fn(&Site<'_>, &BenchArguments) -> Result<Section>;

const PARTS: &[(&str, Part)] = &[
    ("failover", |site, arguments| {
        failover::run(site, arguments.only.as_deref(), arguments.jobs.unwrap_or(1))
    }),
    ("switchover", |site, _| failover::switchover(site)),
    ("lease", |site, _| failover::lease::run(site)),
    ("rejoin", |site, _| rejoin::run(site)),
    ("warm", |site, arguments| warm::run(site, arguments.write)),
    ("sites", |site, arguments| {
        sites::run(site, arguments.only.as_deref())
    }),
    ("group_cost", |site, _| group_cost::run(site)),
    ("budgets", |site, _| budgets::run(site)),
    ("sysbench", |site, _| product::sysbench(site)),
    ("crash", |site, _| product::crash(site)),
    ("commands", |site, _| commands::run(site)),
    ("round_trips", |site, _| router::round_trips::run(site)),
    ("router", |site, _| router::run(site)),
    ("plans", |site, _| router::plans::run(site)),
    ("logins", |site, _| router::logins::run(site)),
    ("backup", |site, _| backup::run(site)),
    ("backup_shapes", |site, _| backup::shapes::run(site)),
    ("backup_large", |site, _| backup::shapes::large(site)),
    ("drain", drain::run),
    ("latency", latency::run),
    ("copy", copy::run),
    ("writes", |site, _| multi_master::writes::run(site)),
    ("deletes", |site, _| multi_master::deletes::run(site)),
    ("deletes_mesh", |site, _| multi_master::deletes::in_a_mesh(site)),
    ("streaming", |site, _| multi_master::large::run(site)),
    ("parallel", |site, _| parallel::run(site)),
    ("groups", |site, _| groups::run(site)),
    ("cluster", |site, _| cluster::run(site)),
    ("statements", |site, _| statements::run(site)),
    ("import", |site, arguments| {
        import::run(site, arguments.only.as_deref())
    }),
    ("consistency", |site, _| consistency::run(site)),
    ("synchronous", |site, _| consistency::synchronous::run(site)),
    ("sharding", |site, _| sharding::against_patroni(site)),
    ("shard_growth", |site, _| sharding::growth(site)),
];

fn main() -> ExitCode {
    devkit::tool::main(|arguments| run(&arguments).map(|()| ExitCode::SUCCESS))
}

fn run(arguments: &BenchArguments) -> Result<()> {
    ensure!(
        arguments.rounds != Some(0) && arguments.transactions.is_none_or(|count| count >= 100),
        "at least one round of at least a hundred transactions"
    );
    ensure!(
        !arguments.write || (arguments.profile() == Profile::Release && !arguments.small),
        "--write cannot be combined with --debug or --small, whose figures say nothing about the product"
    );
    let parts = chosen(arguments.parts.as_deref())?;
    let server = arguments.build.server.prepare()?;
    // It must be there before the server is copied.
    if parts.iter().any(|(name, _)| REPLICATION.contains(name))
        && kind::peers(arguments.only.as_deref(), server.major.number())?.contains(&Kind::Pglogical)
    {
        apt::install(&[format!("postgresql-{}-pglogical", server.major)])?;
    }
    let user = ServerUser::find()?;
    let library = extension::build_unless(arguments.no_build, &server, arguments.profile())?;
    let directory = RunDirectory::create("bench", &user)?;
    let site = Site {
        server: &server,
        prefix: &extension::private_copy(&server, &library, &directory.path.join("server"))?,
        user: &user,
        directory: &directory.path,
        rounds: arguments.rounds.map_or(ROUNDS, Rounds::exactly),
        rounds_are_chosen: arguments.rounds.is_some(),
        small: arguments.small,
    };
    let report = Report::new(&server.version, arguments.write)?;
    let mut failed = Vec::new();
    for (name, part) in parts {
        ensure!(!cleanup::interrupted(), "interrupted");
        say!("{}", bold(name));
        let began = Instant::now();
        match in_own_directory(&site, name, part, arguments) {
            Ok(section) => report.publish(&section)?,
            Err(error) => {
                say!("{} {error:#}", red("✗"));
                failed.push(name);
            }
        }
        say!("{name} took {} s\n", began.elapsed().as_secs());
    }
    ensure!(failed.is_empty(), "no result from --parts {}", failed.join(","));
    Ok(())
}

/// The files of one part must not fill the disk or the cache of the next.
fn in_own_directory(site: &Site<'_>, name: &str, part: Part, arguments: &BenchArguments) -> Result<Section> {
    let directory = site.directory.join(name);
    std::fs::create_dir(&directory)?;
    let _directory = cleanup::guard(Resource::Directory(directory.clone()));
    site.user.chown(&directory)?;
    let site = Site {
        directory: &directory,
        ..*site
    };
    part(&site, arguments)
}

/// The parts to run, in the order of their names.
fn chosen(names: Option<&[String]>) -> Result<Vec<(&'static str, Part)>> {
    let Some(names) = names else {
        return REPLICATION.iter().map(|name| named(name)).collect();
    };
    let mut parts = Vec::new();
    for name in names {
        match SETS.iter().find(|(set, _)| set == name) {
            Some((_, members)) => parts.extend(members.iter().map(|member| named(member))),
            None => parts.push(named(name)),
        }
    }
    parts.into_iter().collect()
}

fn named(name: &str) -> Result<(&'static str, Part)> {
    let part = PARTS.iter().find(|(known, _)| *known == name);
    part.copied().with_context(|| {
        let known: Vec<&str> = PARTS.iter().map(|(name, _)| *name).collect();
        format!("no part {name:?}; there are {}", known.join(", "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(list: &str) -> Result<Vec<&'static str>> {
        let list: Vec<String> = list.split(',').map(str::to_owned).collect();
        Ok(chosen(Some(&list))?.into_iter().map(|(name, _)| name).collect())
    }

    #[test]
    fn a_set_stands_for_its_parts() {
        assert_eq!(
            names("router,targets").unwrap(),
            ["router", "writes", "deletes", "streaming"]
        );
        assert_eq!(names("replication").unwrap(), REPLICATION);
        assert!(names("fast").is_err());
    }

    #[test]
    fn the_manual_has_a_table_for_each_part_and_no_other() {
        let directory = devkit::layout::repository().join("docs/benchmarks");
        let mut tables = Vec::new();
        for page in std::fs::read_dir(directory).unwrap() {
            let text = std::fs::read_to_string(page.unwrap().path()).unwrap();
            let marks = text
                .lines()
                .filter_map(|line| line.strip_prefix("<!-- bench-peers "));
            tables.extend(marks.filter_map(|mark| Some(mark.split_once(": begin")?.0.to_owned())));
        }
        let mut parts: Vec<&str> = PARTS.iter().map(|(name, _)| *name).collect();
        tables.sort();
        parts.sort_unstable();
        assert_eq!(tables, parts);
    }
}
