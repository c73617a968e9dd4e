//! Failure story: each feature survives faults by itself, but together they lose a row, diverge, or need an operator.
//!
//! Two groups of three have routers, replicated DDL, sequences, a counter and backups. A third node joins and parts.
//! Each round starts an operation and injects one fault into it. Nothing is repaired: faults end, and a call that has
//! failed is made again.
//!
//! `PG_HA_FAULT_ROUNDS` sets the length of a run, and `PG_HA_FAULT_SEED` replays one run by the seed that it has printed.

mod checks;
mod clients;
mod plan;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};

use self::clients::{Clients, Router};
use self::plan::{Fault, Operation, Round, Victim};
use crate::faults::Direction;
use crate::harness::cleanup::{self, Guard, Resource};
use crate::harness::cluster::Cluster;
use crate::harness::node::{Node, Stop};
use crate::harness::region::Region;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe};
use crate::harness::{group, template};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support as membership;

const fn scenario(name: &'static str, story: &'static str) -> Scenario {
    Scenario::new(name, story, run)
        .needs(&[Need::Root])
        .weight(4)
        .full_only()
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "all_features_1",
        "under faults during DDL, backups, a join and a part, two groups lose rows, differ or stay broken",
    ),
    scenario("all_features_2", "the same with other seeds"),
];

const DATABASE: &str = "demo";
const MEMBERS: [[usize; 3]; 2] = [[1, 2, 3], [4, 5, 6]];
const GUEST: usize = 7;
const ROUNDS: usize = 12;
/// Longer than a damped failover and a rejoin.
const LONG_TIMEOUT: Duration = Duration::from_secs(150);

fn parameter<T: std::str::FromStr>(name: &str) -> Result<Option<T>> {
    let parse = |text: String| {
        text.parse()
            .map_err(|_| anyhow!("{name} is not a number: {text:?}"))
    };
    std::env::var(name).ok().map(parse).transpose()
}

fn run(stage: &Stage) -> Result<()> {
    let seeds = match parameter("PG_HA_FAULT_SEED")? {
        Some(seed) => vec![seed],
        None => (0..stage.repetitions(1, 10))
            .map(|_| stage.random(0..1_000_000))
            .collect(),
    };
    for seed in seeds {
        let rounds = plan::rounds(seed, parameter("PG_HA_FAULT_ROUNDS")?.unwrap_or(ROUNDS));
        let mut story = vec![format!(
            "PG_HA_FAULT_SEED={seed} PG_HA_FAULT_ROUNDS={}",
            rounds.len()
        )];
        story.extend(
            (1..)
                .zip(&rounds)
                .map(|(number, round)| format!("{number:3}. {round}")),
        );
        let run = Run::start(stage).context("while setting up")?;
        let outcome = run
            .go_through(&rounds)
            .map_err(|error| anyhow!("{error:#}\n{}", story.join("\n")))?;
        story
            .into_iter()
            .chain([outcome])
            .for_each(|line| stage.measured(line));
        stage.release(&run.cluster);
    }
    Ok(())
}

struct Run<'a> {
    stage: &'a Stage,
    cluster: Arc<Cluster>,
    groups: [Region; 2],
    /// Holds the repositories and the restored servers.
    work: PathBuf,
    _work: Guard,
}

/// The statement of a migration. Some need a freeze of the table that the clients write to, and some do not.
fn migration(number: usize, choice: usize) -> String {
    let kind = if choice % 12 < 6 { "bigint" } else { "numeric" };
    match choice % 6 {
        0 => "ALTER TABLE written DROP extra, ADD extra int".to_owned(),
        1 => format!("ALTER TABLE written ALTER extra TYPE {kind}"),
        2 => format!("ALTER TABLE written ADD added{number} int NOT NULL DEFAULT {number}"),
        3 => format!("ALTER TABLE written ADD CONSTRAINT check{number} CHECK (id > 0)"),
        4 => format!("CREATE INDEX index{number} ON noted (id)"),
        _ => format!(
            "CREATE TABLE made{number} (id serial PRIMARY KEY); INSERT INTO made{number} DEFAULT VALUES"
        ),
    }
}

/// Makes a call again until it succeeds, or says that an attempt whose answer was lost has done its work.
fn repeat(call: impl Fn() -> Result<()>) -> Result<()> {
    // A duplicate key, column, constraint or table; an unknown node.
    const DONE: [&str; 5] = ["23505", "42701", "42710", "42P07", "42704"];
    wait::until("the operation succeeds", LONG_TIMEOUT, || match call() {
        Err(error) if sql::server_error(&error).is_none_or(|error| !DONE.contains(&&*error.sqlstate)) => {
            Err(error)
        }
        _ => Ok(Probe::Ready(())),
    })
}

impl<'a> Run<'a> {
    fn start(stage: &'a Stage) -> Result<Self> {
        let mut plan = (group::plan(GUEST).in_namespaces())
            .with("archive_mode", "on")
            .with("ha.router", "transaction")
            .with("ha.router_pool_size", "4")
            .with("ha.max_clock_skew", "5s");
        for founder in [MEMBERS[1][0], GUEST] {
            plan = plan.node(founder, |spec| spec.later = false);
        }
        // The guest has no backups.
        let no_archive = ("archive_mode".to_owned(), "off".to_owned());
        let cluster = stage.cluster(plan.node(GUEST, |spec| spec.settings.push(no_archive)))?;
        let first = cluster.node(1)?;
        let work = first.directory.with_file_name("work");
        stage.install.private_directory(&work)?;
        let run = Run {
            stage,
            groups: MEMBERS.map(|members| Region::of(&cluster, members.to_vec())),
            cluster: Arc::clone(&cluster),
            _work: cleanup::guard(Resource::Directory(work.clone())),
            work,
        };
        template::use_ready_database(first, DATABASE)?;
        template::use_ready_database(cluster.node(GUEST)?, DATABASE)?;
        first.exec(&format!(
            "SELECT ha.cluster_create('n1', {})",
            literal(&first.dsn())
        ))?;
        first.exec(clients::SCHEMA)?;
        membership::join(&cluster, MEMBERS[1][0], 1)?;
        for (index, group) in run.groups.iter().enumerate() {
            let founder = group.first_member()?;
            for standby in group.nodes()?.into_iter().skip(1) {
                group::register(founder, standby, DATABASE)?;
                standby.copy_from(founder)?;
                standby.start()?;
            }
            group.wait_complete()?;
            group.wait_copied()?;
            let repository = run.work.join(format!("repository{index}"));
            stage.install.private_directory(&repository)?;
            let location = literal(&stage.install.inside(&repository).display().to_string());
            founder.exec(&format!(
                "SELECT ha.backup_configure('directory', {location}, NULL)"
            ))?;
            run.back_up(group)?;
        }
        Ok(run)
    }

    /// Returns a summary.
    fn go_through(&self, rounds: &[Round]) -> Result<String> {
        let clients = Clients::start(&self.cluster)?;
        let (mut writing, mut migrations) = (MEMBERS.concat(), Vec::new());
        clients.wait_for_more(&writing)?;
        for (number, round) in (1..).zip(rounds) {
            match round.operation {
                Operation::Join => writing.push(GUEST),
                Operation::Part => writing.retain(|number| *number != GUEST),
                _ => {}
            }
            migrations.extend((round.operation == Operation::Migration).then_some(number));
            let play = || {
                self.play(number, round)?;
                self.groups.iter().try_for_each(Region::wait_complete)?;
                clients.wait_for_more(&writing)
            };
            play().with_context(|| format!("in round {number}"))?;
        }
        let rows = clients.finish()?;
        self.check(&rows, &migrations).context("at the end")?;
        let mut changes = 0;
        for group in &self.groups {
            changes += group.primary()?.number("SELECT count(*) - 1 FROM ha.history")?;
        }
        let (rows, migrations) = (rows.len(), migrations.len());
        Ok(format!(
            "acknowledged: {rows} rows, {migrations} migrations; {changes} changes of primary"
        ))
    }

    fn play(&self, number: usize, round: &Round) -> Result<()> {
        let group = &self.groups[round.group];
        let (primary, guest) = (group.primary()?, self.cluster.node(GUEST)?);
        let victim = match round.victim {
            Victim::Primary(index) => self.groups[index].primary()?,
            Victim::Standby(index) => self.standby(&self.groups[index], round.choice)?,
            Victim::Guest => guest,
        };
        // A call that only queues the work returns before the fault.
        let backup = match round.operation {
            Operation::Backup => Some(primary.text("SELECT ha.backup_start()")?),
            Operation::Join => {
                guest.exec(&membership::call(&self.cluster, GUEST, primary.number)?)?;
                None
            }
            _ => None,
        };
        let router = Router::of(&self.cluster, self.standby(group, round.choice / 2)?)?;
        let part = format!("SELECT ha.node_part('{}')", guest.name);
        let migration = format!(
            "BEGIN; {}; INSERT INTO migrations VALUES ({number}); SELECT pg_sleep(1); COMMIT",
            migration(number, round.choice)
        );
        let call = || match round.operation {
            Operation::Migration => Ok(router.connect()?.batch_execute(&migration)?),
            Operation::Part => group.primary()?.exec(&part),
            _ => Ok(()),
        };
        thread::scope(|scope| {
            let first = scope.spawn(call);
            wait::let_run(round.delay)?;
            self.inject(round, victim)?;
            match first.join() {
                Ok(Ok(())) => Ok(()),
                _ => (scope.spawn(|| repeat(call)).join()).map_err(|_| anyhow!("the operation panicked"))?,
            }
        })?;
        if round.operation == Operation::Join {
            self.wait_for(&|| Ok(guest), "SELECT ha.wait_for_join('1 s')")?;
        }
        backup.map_or(Ok(()), |id| self.wait_for_backup(group, &id))
    }

    fn standby<'g>(&self, group: &'g Region, choice: usize) -> Result<&'g Node> {
        let (primary, mut nodes) = (group.primary()?, group.nodes()?);
        nodes.retain(|node| node.number != primary.number);
        nodes.get(choice % nodes.len()).copied().context("no standby")
    }

    /// Begins the fault, and ends it after its time.
    fn inject(&self, round: &Round, victim: &Node) -> Result<()> {
        let network = self.cluster.network()?;
        let own = MEMBERS.iter().find(|members| members.contains(&victim.number));
        let own = own.map_or(&[GUEST][..], |members| members);
        match round.fault {
            Fault::Kill => victim.kill_server()?,
            Fault::Restart => victim.stop(Stop::Fast)?,
            Fault::Freeze => victim.freeze()?,
            Fault::Isolate => network.isolate(victim.number)?,
            Fault::Partition => {
                for other in (1..=GUEST).filter(|number| !own.contains(number)) {
                    own.iter()
                        .try_for_each(|number| network.cut(*number, other, Direction::BothWays))?;
                }
            }
            Fault::Switchover => {
                let mut standbys = own.iter().filter(|number| **number != victim.number).cycle();
                let target = standbys.nth(round.choice % 2).context("no standby")?;
                return group::switch_over(victim, self.cluster.node(*target)?);
            }
        }
        wait::let_run(round.length)?;
        match round.fault {
            Fault::Kill | Fault::Restart => victim.launch(),
            Fault::Freeze => victim.thaw(),
            _ => network.heal(),
        }
    }

    /// Waits until a query is true, through restarts and changes of primary.
    fn wait_for<'n>(&self, node: &dyn Fn() -> Result<&'n Node>, query: &str) -> Result<()> {
        wait::until(query, LONG_TIMEOUT, || {
            let answer = node()?.text(query)?;
            Ok(Probe::when(answer == "t", answer))
        })
    }

    fn wait_for_backup(&self, group: &Region, id: &str) -> Result<()> {
        self.wait_for(
            &|| group.primary(),
            &format!("SELECT ha.backup_wait({id}, '1 s')"),
        )
    }

    /// Takes a backup and returns its id.
    fn back_up(&self, group: &Region) -> Result<String> {
        let id = group.primary()?.text("SELECT ha.backup_start()")?;
        self.wait_for_backup(group, &id).map(|()| id)
    }
}
