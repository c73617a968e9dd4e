//! A history: what members go through while the consumers are away, the change of primary that follows, and the checks.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::consumers::Consumers;
use super::provider::Provider;
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::literal;
use crate::harness::wait;
use crate::runner::scenario::Stage;
use crate::scenarios::failover::rolling_restart::run_plan;

/// The setting by which a member has no room for the slots' WAL.
const LIMIT: &str = "max_slot_wal_keep_size";
const SMALL_DISK_MEGABYTES: u32 = 200;

/// What a member goes through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The primary crashes with WAL of its own, and returns after its successor has recycled WAL.
    Rewound,
    Recloned,
    Added,
    /// A standby's data are replaced by an older base backup.
    Restored,
    Restarted,
    Crashed,
    /// A standby is re-cloned with a limit that the slots exceed.
    Limited,
    /// That limit is lifted, and the operator does what the doctor says.
    Relieved,
    /// The primary rewrites catalogs. After that, a rebuilt member may need what the doctor says.
    Rewritten,
    /// A member is added whose disk is too small for the slots' WAL.
    Cramped,
}

/// How the member of the last event becomes the primary. No other member may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The primary crashes once the member has had time.
    Failover,
    /// It crashes at once.
    Sudden,
    Switchover,
    /// `pg_ha stop --planned` on the primary.
    Stop,
}

impl Event {
    pub(super) const ALL: [Event; 10] = [
        Event::Rewound,
        Event::Recloned,
        Event::Added,
        Event::Restored,
        Event::Restarted,
        Event::Crashed,
        Event::Limited,
        Event::Relieved,
        Event::Rewritten,
        Event::Cramped,
    ];
}

impl Change {
    pub(super) const ALL: [Change; 4] = [Change::Failover, Change::Sudden, Change::Switchover, Change::Stop];
}

fn word(entry: impl std::fmt::Debug) -> String {
    format!("{entry:?}").to_lowercase()
}

#[derive(Debug)]
pub(super) struct History {
    pub(super) events: Vec<Event>,
    pub(super) change: Change,
}

impl History {
    pub(super) fn named(name: &str) -> Option<History> {
        let (events, change) = name.strip_prefix("away_")?.rsplit_once('_')?;
        let events = events
            .split('_')
            .map(|name| Event::ALL.into_iter().find(|event| word(event) == name));
        Some(History {
            events: events.collect::<Option<_>>()?,
            change: Change::ALL.into_iter().find(|entry| word(entry) == change)?,
        })
    }

    pub(super) fn name(&self) -> String {
        let events: Vec<String> = self.events.iter().map(word).collect();
        format!("away_{}_{}", events.join("_"), word(self.change))
    }

    pub(super) fn run(&self, stage: &Stage) -> Result<()> {
        let disk = self
            .events
            .contains(&Event::Cramped)
            .then_some(SMALL_DISK_MEGABYTES);
        let cluster = stage.cluster(Provider::plan().node(4, |spec| spec.disk_megabytes = disk))?;
        let mut provider = Provider::start(&cluster)?;
        let consumers = Consumers::start(stage, &cluster, &provider)?;
        provider.group.wait_copied()?;
        consumers.leave()?;
        provider.recycle_wal()?;
        let mut member = cluster.node(3)?;
        for event in &self.events {
            member = undergo(&mut provider, *event, member)?;
            provider.group.wait_complete()?;
            provider.check_listed_copies()?;
            if self.events.contains(&Event::Rewritten) {
                follow_doctor(&provider, member)?;
            }
        }
        let old = provider.primary()?;
        let is_warned = self.change_primary(&mut provider, member)?;
        provider.write()?;
        let has_caught_up = consumers.come_back(&provider, is_warned)?;
        if !has_caught_up {
            check_stays_lost(&provider, old)?;
        }
        stage.measured(format!(
            "{}: warned {is_warned}, caught up {has_caught_up}",
            self.name()
        ));
        consumers.release(stage);
        stage.release(&cluster);
        Ok(())
    }

    /// Returns whether the consumers may be lost: the primary has crashed, and its doctor had warned of that.
    fn change_primary(&self, provider: &mut Provider<'_>, member: &Node) -> Result<bool> {
        let old = provider.primary()?;
        provider.allow_only(member)?;
        let is_cramped = self.events.contains(&Event::Cramped);
        let has_room = !is_cramped && member.text(&format!("SHOW {LIMIT}"))? == "-1";
        if is_cramped {
            provider.await_warnings(member, "disk has no room")?;
        } else if !has_room {
            provider.await_warnings(member, LIMIT)?;
        } else if self.change == Change::Failover {
            provider.await_copies(member)?;
            // The copies must outlast restartpoints.
            provider.recycle_wal()?;
        }
        provider.check_listed_copies()?;
        match self.change {
            Change::Failover | Change::Sudden => {
                let is_warned = provider.warning(member)?.is_some();
                ensure!(
                    !is_warned || !has_room || self.change == Change::Sudden,
                    "{} has lost its copies again",
                    member.name
                );
                old.kill_server()?;
                provider.await_primary(member)?;
                return Ok(is_warned);
            }
            Change::Switchover if has_room => {
                group::switch_over(old, member)?;
                provider.await_primary(member)?;
            }
            Change::Switchover => {
                let call = format!("SELECT ha.switchover({})", literal(&member.name));
                old.rejects(&call, &["55000"], &["slots"])?;
            }
            Change::Stop if has_room => {
                provider.stop_as_planned(old)?;
                provider.await_primary(member)?;
            }
            Change::Stop => {
                let output = provider.stop_as_planned(old)?;
                ensure!(output.contains("slots"), "the stop has not warned: {output}");
                wait::holds("the group waits for its primary", Duration::from_secs(6), || {
                    member.expect("SELECT pg_is_in_recovery()", "t")
                })?;
                let says_so =
                    "SELECT count(*) FROM ha.explain_failover() WHERE reason LIKE '%The group waits%'";
                member.eventually(says_so, "1")?;
                old.start()?;
                provider.await_primary(old)?;
            }
        }
        Ok(false)
    }
}

/// A lost slot must stay lost on the next primary, until it is dropped.
fn check_stays_lost(provider: &Provider<'_>, crashed: &Node) -> Result<()> {
    let lost = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots \
                 WHERE wal_status = 'lost' AND slot_type = 'logical'";
    let primary = provider.primary()?;
    let names = primary.text(lost)?;
    crashed.start()?;
    provider.group.wait_complete()?;
    group::switch_over(primary, crashed)?;
    provider.await_primary(crashed)?;
    crashed.eventually(lost, &names)?;
    for name in names.split(' ') {
        crashed.exec(&format!("SELECT pg_drop_replication_slot({})", literal(name)))?;
    }
    crashed.expect("SELECT count(*) FROM ha.doctor() WHERE found LIKE 'lost%'", "0")?;
    provider.group.wait_complete()?;
    primary.eventually(&format!("SELECT ({lost}) IS NULL"), "t")
}

/// Returns the member that the event has met. That is `standby`, unless the event needs another.
fn undergo<'a>(provider: &mut Provider<'a>, event: Event, standby: &'a Node) -> Result<&'a Node> {
    let primary = provider.primary()?;
    match event {
        Event::Rewound => {
            // A member that lacks the slots would lose them here, before the history's own change.
            let successor = provider.await_successor()?;
            provider.allow_only(successor)?;
            provider.crash_diverged()?;
            provider.await_primary(successor)?;
            provider.recycle_wal()?;
            primary.start()?;
            primary.eventually(
                "SELECT count(*) > 0 FROM ha.events WHERE message LIKE '%was rewound%'",
                "t",
            )?;
            return Ok(primary);
        }
        Event::Recloned => reclone(primary, standby)?,
        Event::Added => return provider.add_member(),
        Event::Cramped => {
            provider.recycle_wal()?;
            provider.recycle_wal()?;
            return provider.add_member();
        }
        Event::Restored => {
            let backup = standby.directory.join("backup");
            primary.base_backup(&backup, &[])?;
            provider.recycle_wal()?;
            standby.kill_server()?;
            fs::remove_dir_all(standby.data())?;
            fs::rename(&backup, standby.data())?;
            standby.configure::<&str, &str>(&[])?;
            standby.start()?;
        }
        Event::Restarted | Event::Crashed => {
            standby.stop(if event == Event::Crashed {
                Stop::Immediate
            } else {
                Stop::Fast
            })?;
            provider.recycle_wal()?;
            standby.start()?;
        }
        Event::Limited => {
            standby.configure(&[(LIMIT, "48MB")])?;
            provider.recycle_wal()?;
            reclone(primary, standby)?;
        }
        Event::Relieved => {
            provider.recycle_wal()?;
            standby.configure(&[(LIMIT, "-1")])?;
            standby.exec("SELECT pg_reload_conf()")?;
            standby.eventually(&format!("SHOW {LIMIT}"), "-1")?;
            follow_doctor(provider, standby)?;
        }
        Event::Rewritten => {
            primary.exec("VACUUM FULL pg_attribute, pg_class")?;
            provider.write()?;
        }
    }
    Ok(standby)
}

fn reclone(primary: &Node, standby: &Node) -> Result<()> {
    let call = format!("ha.reinit({})", literal(&standby.name));
    run_plan(primary, &call, &format!("{} done", standby.name))
}

/// Makes the calls that the doctor advises, until it has no finding on the member or the member has a limit.
fn follow_doctor(provider: &Provider<'_>, standby: &Node) -> Result<()> {
    let calls = ["restart", "reinit"].map(|function| format!("ha.{function}({})", literal(&standby.name)));
    let is_limited = standby.text(&format!("SHOW {LIMIT}"))? != "-1";
    wait::until("the member has the slots", wait::TIMEOUT, || {
        let Some(warning) = provider.warning(standby)?.filter(|_| !is_limited) else {
            return Ok(wait::Probe::Ready(()));
        };
        if let Some(call) = calls.iter().find(|call| warning.contains(*call)) {
            run_plan(provider.primary()?, call, &format!("{} done", standby.name))?;
        }
        Ok(wait::Probe::NotYet(warning))
    })
}
