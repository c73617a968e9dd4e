//! The demo (`cargo demo`), in two parts on loopback: three nodes that all accept writes and converge; then a primary
//! with two standbys that is killed under load.

mod application;
mod cluster;
mod live;
mod operator;
mod state;
mod takeover;

use std::path::Path;
use std::time::Duration;

use anyhow::{Error, Result, bail};
use devkit::console::{self, bold, dim, green};
use devkit::extension;
use devkit::layout::{self, RunDirectory};
use devkit::process::ServerUser;
use devkit::server::Prefix;
use testkit::instance::Instance;

use crate::arguments::{DemoAction, DemoArguments};
use cluster::{Cluster, DATABASE};

pub(crate) fn run(arguments: &DemoArguments) -> Result<()> {
    if arguments.action == Some(DemoAction::Down) {
        return state::down();
    }
    if let Some(running) = state::running()? {
        bail!(
            "a demo cluster is already running in {}; `cargo demo down` removes it",
            running.display()
        );
    }
    say!(
        "{}",
        bold("pg_ha: multi-master replication and automatic failover for PostgreSQL")
    );
    extension::fetch_crates_in_background();
    let server = arguments.build.server.prepare()?;
    let user = ServerUser::find()?;
    let library = extension::build(&server, arguments.profile())?;
    let directory = RunDirectory::create("demo", &user)?;
    let prefix = extension::private_copy(&server, &library, &directory.path.join("server"))?;

    say!(
        "\n{}",
        bold("Part 1: three servers that all accept writes and converge")
    );
    let mut cluster = Cluster::start(&prefix, &user, &directory.path)?;
    let length = Duration::from_secs(arguments.seconds);
    tour(&mut cluster, length).map_err(|error| with_logs(error, cluster.nodes()))?;
    let kept = arguments.keep.then_some(cluster);
    // Unless it is kept it has stopped by now: the second act needs the processor.

    say!(
        "\n{}",
        bold("Part 2: a primary with two standbys, and the primary is killed")
    );
    let (group, operator) = takeover::start(&prefix, &user, &directory.path)?;
    takeover::play(&group, &prefix, &user).map_err(|error| with_logs(error, &group.members))?;
    say!("");
    if let Some(cluster) = kept {
        look_around(&prefix, &directory.path, cluster.nodes(), &group.members);
        if let Some(member) = group.members.first() {
            say!("The group's status page: {}", bold(&takeover::page(member)));
        }
        let servers = cluster.nodes().iter().chain(&group.members);
        let state = state::record(&directory.path, servers)?;
        cluster.keep();
        operator.keep();
        for member in group.members {
            member.detach();
        }
        let kept = directory.keep()?;
        say!(
            "\nThe servers stay, in {}. `cargo demo down` removes them.",
            kept.display()
        );
        // From here on, only the state file records these servers.
        debug_assert!(state.exists());
    } else {
        say!(
            "Servers stopped, everything removed. {} keeps them to look around.",
            bold("cargo demo --keep")
        );
    }
    Ok(())
}

/// Copies the servers' logs out of the directory that is about to be removed.
fn with_logs(error: Error, nodes: &[Instance]) -> Error {
    let directory = layout::target(Some("logs"));
    let copied = std::fs::create_dir_all(&directory).and_then(|()| {
        nodes.iter().try_for_each(|node| {
            std::fs::copy(&node.paths.log, directory.join(format!("demo-{}.log", node.name))).map(drop)
        })
    });
    match copied {
        Ok(()) => error.context(format!(
            "the demo did not finish; server logs are in {}",
            directory.display()
        )),
        Err(_) => error.context("the demo did not finish"),
    }
}

fn tour(cluster: &mut Cluster, length: Duration) -> Result<()> {
    cluster.load()?;
    cluster.merge_balances()?;
    cluster.join_others()?;
    cluster.create_table()?;
    cluster.register_twice()?;
    cluster.show_status()?;

    say!(
        "\n{}",
        bold(&format!(
            "Writers on all three nodes for {} seconds",
            length.as_secs()
        ))
    );
    say!(
        "{}",
        dim("each one pgbench's TPC-B, on the same accounts, tellers and branches as the two others")
    );
    live::watch(cluster, length)?;

    cluster.wait_until_applied()?;
    let mut agreed = cluster.compare()?;
    agreed.push(cluster.balance()?);
    say!("");
    for line in agreed {
        say!("  {line}");
    }
    say!(
        "\n{}",
        green(&bold(
            "All four tables are identical on the three nodes, and no update is lost."
        ))
    );
    Ok(())
}

fn look_around(prefix: &Prefix, directory: &Path, nodes: &[Instance], members: &[Instance]) {
    say!("{}", bold("Look around:"));
    say!(
        "  export PGPASSFILE={}",
        operator::password_file(directory).display()
    );
    let program = prefix.program("psql");
    for (node, what) in nodes
        .iter()
        .map(|node| (node, "takes writes, like the other two"))
        .chain(members.iter().map(|member| (member, "of the group")))
    {
        say!(
            "  {} -h 127.0.0.1 -U {} -p {} {DATABASE}    {}",
            program.display(),
            node.superuser,
            node.port,
            dim(&format!("# {}: {what}", node.name))
        );
    }
    say!("\n{}", bold("and there:"));
    for (sql, what) in [
        ("SELECT * FROM ha.status;", "the nodes as this one sees them"),
        ("SELECT ha.switchover('g3');", "in the group: a switchover"),
        (
            "SELECT * FROM ha.history;",
            "in the group: past primaries, with reasons",
        ),
        (
            "SELECT * FROM ha.status_subscriptions;",
            "subscriptions and their lag",
        ),
        ("SELECT * FROM ha.status_tables;", "rows applied, table by table"),
        (
            "SELECT * FROM ha.conflicts ORDER BY conflict_id DESC LIMIT 5;",
            "merged conflicts",
        ),
        (
            "SELECT * FROM ha.events ORDER BY at DESC LIMIT 20;",
            "events on this node",
        ),
        (
            "UPDATE pgbench_branches SET filler = 'hello' WHERE bid = 1;",
            "change a row, and read it elsewhere",
        ),
    ] {
        say!("  {sql:62} {}", dim(what));
    }
    if !console::is_terminal() {
        say!("");
    }
}
