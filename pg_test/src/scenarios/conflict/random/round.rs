//! One round: all nodes write during a fault, the fault is repaired, and the nodes must converge.

use std::fmt;
use std::thread;

use anyhow::{Result, anyhow, bail, ensure};

use super::sites::Sites;
use super::work::{ALL, work};
use super::{ALL_PATHS, Setup, TOLERATE_SKEW, Topology};
use crate::faults::Direction;
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::sql::{self, Session};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::scenarios::support::wait_converged;

/// The fault injected into the victim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// From the other one.
    Cut,
    /// By the other one.
    NotHeard,
    Isolated,
    /// In the middle of its work, as the following ones.
    Dies,
    Restarts,
    /// Its appliers and walsenders are ended, several times.
    LosesWorkers,
    /// Its primary dies, and a standby goes on.
    FailsOver,
    SwitchesOver,
}

const NETWORK_FAULTS: [Fault; 3] = [Fault::Cut, Fault::NotHeard, Fault::Isolated];
const SERVER_FAULTS: [Fault; 5] = [
    Fault::None,
    Fault::Dies,
    Fault::Dies,
    Fault::Restarts,
    Fault::LosesWorkers,
];
const GROUP_FAULTS: [Fault; 3] = [Fault::FailsOver, Fault::FailsOver, Fault::SwitchesOver];

/// Follows the advice in the error message: of two paths to a node, one comes directly from the writer.
const DISCARD_DOUBTFUL: &str = "SELECT ha.exception_discard(exception_id) FROM ha.exceptions \
                                 WHERE state = 'pending' AND message LIKE '%might count twice%'";

/// The next action of a session.
#[derive(Clone)]
enum Step {
    Sql(String),
    /// Causes the round's fault.
    Fault,
    Join,
}

/// All that is random is drawn before anything happens, so that a seed means the same work.
pub(super) struct Round {
    setup: Setup,
    fault: Fault,
    victim: usize,
    other: usize,
    /// Of the second site's clock, in seconds.
    offset: f64,
    freeze: bool,
    /// The site that resynchronizes a table, and the call.
    copy: Option<(usize, String)>,
    /// Descriptions of the round's other events.
    extras: Vec<String>,
    /// For each session its site.
    sessions: Vec<(usize, Vec<Step>)>,
}

impl fmt::Display for Round {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Round {
            fault,
            victim,
            other,
            offset,
            ..
        } = self;
        write!(
            out,
            "n{victim}: {fault:?} (the other is n{other}), the clock of n2 is off by {offset} s"
        )?;
        self.extras.iter().try_for_each(|what| write!(out, ", {what}"))
    }
}

fn pick<T: Copy>(stage: &Stage, from: &[T]) -> Result<T> {
    stage
        .pick(from)
        .copied()
        .ok_or_else(|| anyhow!("nothing to pick"))
}

impl Round {
    pub(super) fn draw(stage: &Stage, setup: Setup, number: usize) -> Result<Round> {
        let sites: Vec<usize> = (1..=setup.topology.sites()).collect();
        if setup.joins && number == 0 {
            return Ok(Round::joining(stage, setup));
        }
        let victim = if setup.standbys && number.is_multiple_of(2) {
            1
        } else {
            pick(stage, &sites)?
        };
        let faults = if setup.standbys && victim == 1 {
            GROUP_FAULTS.to_vec()
        } else if setup.copies {
            // A copy blocks writers while it waits for its provider, so a network fault would never be repaired.
            SERVER_FAULTS.to_vec()
        } else {
            [NETWORK_FAULTS.as_slice(), &SERVER_FAULTS].concat()
        };
        // A copy takes longer than other rounds.
        let length = if setup.copies { 5 } else { 1 };
        let mut sessions = Vec::new();
        for session in 0..setup.sessions {
            for &site in &sites {
                let steps = (0..length).flat_map(|_| work(stage, setup, site, session));
                sessions.push((site, steps.map(Step::Sql).collect()));
            }
        }
        let mut round = Round {
            setup,
            fault: pick(stage, &faults)?,
            victim,
            other: victim % sites.len() + 1,
            offset: pick(stage, &[0.0, 0.3, -0.3, 1.5, -3600.0])?,
            freeze: stage.random(0..2) == 0,
            copy: None,
            extras: Vec::new(),
            sessions,
        };
        let moments: &[usize] = match round.fault {
            Fault::LosesWorkers => &[25, 50, 75],
            _ => &[50],
        };
        for percent in moments {
            round.insert(victim, *percent, Step::Fault);
        }
        if setup.rejections {
            round.refuse(stage, pick(stage, &sites)?);
        }
        if setup.copies {
            let mut links = setup.topology.links();
            // A copy is not forwarded, so the node in the middle makes none.
            links.retain(|(from, _)| matches!(setup.topology, Topology::Mesh(_)) || *from == 2);
            let ((from, to), table) = (pick(stage, &links)?, ALL[number % ALL.len()]);
            let call = format!(
                "SELECT ha.sub_resync_table('{}', '{table}')",
                Cluster::subscription_between(from, to)
            );
            round.insert(to, 0, Step::Sql(format!("{TOLERATE_SKEW}; {call}")));
            round.copy = Some((to, call));
            round.extras.push(format!("n{to} copies {table} from n{from}"));
        }
        Ok(round)
    }

    /// The last site joins, and writes from then on. The first site, which it copies from, may receive nothing from the
    /// second until then.
    fn joining(stage: &Stage, setup: Setup) -> Round {
        let new = setup.topology.sites();
        let mut sessions: Vec<(usize, Vec<Step>)> = (1..=new)
            .map(|site| {
                // Joining takes long.
                let steps = (0..if site == new { 1 } else { 15 }).flat_map(|_| work(stage, setup, site, 0));
                (site, steps.map(Step::Sql).collect())
            })
            .collect();
        sessions[new - 1].1.insert(0, Step::Join);
        Round {
            setup,
            fault: if new > 2 && stage.random(0..2) == 0 {
                Fault::Cut
            } else {
                Fault::None
            },
            victim: 1,
            other: 2,
            offset: 0.0,
            freeze: false,
            copy: None,
            extras: vec![format!("n{new} joins")],
            sessions,
        }
    }

    /// Into the work of a site's first session, after so much of it; never between a PREPARE and its end.
    fn insert(&mut self, site: usize, percent: usize, step: Step) {
        let steps = &mut self.sessions[site - 1].1;
        let ends = |step: &Step| matches!(step, Step::Sql(sql) if sql.contains(" PREPARED "));
        let from = steps.len() * percent / 100;
        let is_fault = matches!(step, Step::Fault);
        let position = from
            + steps[from..]
                .iter()
                .take_while(|step| !is_fault && ends(step))
                .count();
        steps.insert(position, step);
    }

    fn refuse(&mut self, stage: &Stage, site: usize) {
        let key = stage.random(1..4);
        self.insert(site, 0, Step::Sql(format!("INSERT INTO refused VALUES ({key})")));
        self.extras.push(format!("n{site} refuses key {key}"));
        if stage.random(0..2) == 0 {
            self.insert(site, 70, Step::Sql("SELECT ha.exception_retry()".to_owned()));
            self.insert(site, 60, Step::Sql("DELETE FROM refused".to_owned()));
            self.extras.push("and retries while all write".to_owned());
        }
    }

    pub(super) fn play(&self, sites: &Sites) -> Result<()> {
        let warnings = self.copies_without_wait(sites)?;
        self.write_everywhere(sites)?;
        self.repair(sites)?;
        if let Some((site, call)) = &self.copy
            && self.copies_without_wait(sites)? > warnings
        {
            // Follow the advice in that warning.
            sites.primary(*site)?.exec(&format!("{TOLERATE_SKEW}; {call}"))?;
            self.drain_quarantine(sites)?;
        }
        wait_converged(&sites.cluster, &ALL)?;
        for node in sites.primaries()? {
            let quarantined = node.number("SELECT count(*) FROM ha.exceptions")?;
            ensure!(
                self.setup.rejections || quarantined == 0,
                "{quarantined} changes were quarantined on {}",
                node.name
            );
        }
        Ok(())
    }

    /// How often the site that copies has done so without waiting any longer for its provider.
    fn copies_without_wait(&self, sites: &Sites) -> Result<i64> {
        let Some((site, _)) = &self.copy else { return Ok(0) };
        let warnings = "SELECT count(*) FROM ha.events WHERE kind = 'table_resync' AND severity = 'warning'";
        let members = sites.region(*site)?.nodes()?;
        members.iter().map(|node| node.number(warnings)).sum()
    }

    fn write_everywhere(&self, sites: &Sites) -> Result<()> {
        sites.clock.set(self.offset)?;
        let network = sites.cluster.network()?;
        let other = sites.primary(self.other)?.number;
        match self.fault {
            Fault::Cut => network.cut(self.victim, other, Direction::BothWays)?,
            Fault::NotHeard => network.cut(self.victim, other, Direction::OneWay)?,
            Fault::Isolated => network.isolate(self.victim)?,
            _ => {}
        }
        thread::scope(|scope| {
            let running: Vec<_> = self
                .sessions
                .iter()
                .map(|(site, steps)| scope.spawn(|| self.write(sites, *site, steps)))
                .collect();
            let ended = running.into_iter().map(|thread| thread.join());
            ended.collect::<Vec<_>>().into_iter().try_for_each(|outcome| {
                outcome.unwrap_or_else(|_| Err(anyhow!("a thread of the harness panicked")))
            })
        })?;
        network.heal()?;
        sites.clock.set(0.0)?;
        if self.freeze {
            let mut session = sites.primary(self.other)?.session()?;
            session.exec(TOLERATE_SKEW)?;
            // A prepared TRUNCATE may have lost its session.
            session.exec("VACUUM (FREEZE, SKIP_LOCKED) t")?;
        }
        Ok(())
    }

    fn write(&self, sites: &Sites, site: usize, steps: &[Step]) -> Result<()> {
        let connect = || -> Result<Session> {
            wait::until(&format!("n{site} accepts a session"), TIMEOUT * 2, || {
                Ok(Probe::Ready(sites.primary(site)?.session()?))
            })
        };
        let mut session = connect()?;
        for step in steps {
            let sql = match step {
                Step::Sql(sql) => sql,
                Step::Join => {
                    sites.join(|| sites.cluster.network()?.heal())?;
                    continue;
                }
                Step::Fault => {
                    if self.cause(sites, &mut session)? {
                        session = connect()?;
                    }
                    continue;
                }
            };
            let Err(error) = session.exec(sql) else { continue };
            match sql::server_error(&error)
                .as_ref()
                .map(|server_error| server_error.sqlstate.as_str())
            {
                // A key that is taken, a clock that is behind, a row that an applier keeps while it asks a node that is cut
                // off, a prepared transaction that is not there or that its session did not get to end.
                Some("23505" | "55000" | "40P01" | "40001" | "57014" | "55P03" | "42704" | "42710") => {
                    session
                        .exec("ROLLBACK")
                        .or_else(|_| connect().map(|reconnected| session = reconnected))?;
                }
                // Another session has ended the server; a primary has no lease for a moment.
                None | Some("57P01" | "57P02" | "57P03" | "25006")
                    if site == self.victim || site == 1 && self.setup.standbys =>
                {
                    session = connect()?;
                }
                _ => bail!("n{site}: {sql}: {error:#}"),
            }
        }
        Ok(())
    }

    /// Whether that has ended the victim's sessions.
    fn cause(&self, sites: &Sites, session: &mut Session) -> Result<bool> {
        let region = sites.region(self.victim)?;
        let node = region.primary()?;
        match self.fault {
            Fault::None | Fault::Cut | Fault::NotHeard | Fault::Isolated => return Ok(false),
            Fault::LosesWorkers => {
                session.exec(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type IN ('pg_ha applier', 'walsender')",
                )?;
                return Ok(false);
            }
            Fault::Dies => node.kill_server().and_then(|()| node.start())?,
            Fault::Restarts => node.restart()?,
            Fault::FailsOver => {
                node.kill_server()?;
                region.primary_except(Some(node))?;
                node.start()?;
            }
            Fault::SwitchesOver => {
                let members = region.nodes()?;
                let standby = members.iter().find(|member| member.number != node.number);
                let standby = standby.ok_or_else(|| anyhow!("{} has no standby", node.name))?;
                group::switch_over(node, standby)?;
                region.primary_except(Some(node))?;
            }
        }
        Ok(true)
    }

    /// Takes away whatever keeps changes from arriving, and waits for them.
    fn repair(&self, sites: &Sites) -> Result<()> {
        for node in sites.primaries()? {
            // Their sessions went with their server.
            let left =
                "SELECT format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts WHERE gid LIKE 'it %'";
            for end in node.rows(left)?.into_iter().flatten().flatten() {
                let mut session = node.session()?;
                session.exec(TOLERATE_SKEW)?;
                session.exec(&end)?;
            }
        }
        if self.setup.rejections {
            sites.everywhere(&format!("{TOLERATE_SKEW}; DELETE FROM refused"))?;
        }
        self.drain_quarantine(sites)
    }

    /// Copies wait for their provider's quarantined transactions, retries wait for copies, and retried changes are
    /// forwarded.
    fn drain_quarantine(&self, sites: &Sites) -> Result<()> {
        if self.setup.rejections {
            let pending = "SELECT (SELECT count(*) FROM ha.exceptions WHERE state = 'pending') \
                                + (SELECT count(*) FROM ha.sub_show_status() WHERE status <> 'replicating')";
            let open = || -> Result<i64> {
                let primaries = sites.primaries()?;
                primaries.iter().map(|node| node.number(pending)).sum()
            };
            return wait::until("all quarantined changes are applied", TIMEOUT, || {
                for node in sites.primaries()? {
                    if self.setup.topology == ALL_PATHS {
                        sites.wait_replicated()?;
                        node.exec(DISCARD_DOUBTFUL)?;
                    }
                    node.exec("SELECT ha.exception_retry()")?;
                }
                if open()? == 0 {
                    sites.wait_replicated()?;
                }
                let open = open()?;
                Ok(Probe::when(open == 0, format!("{open} changes and copies wait")))
            });
        }
        sites.wait_replicated()
    }
}
