//! The group whose slots are at stake: its writes, its members, and what it says of their copies.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::region::Region;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};

/// The node that is a group of its own. The provider has the first three, and may add the fourth.
pub(super) const OTHER_GROUP: usize = 5;
const SEGMENT_BYTES: i64 = 16 << 20;
const ROWS_PER_WRITE: i64 = 20;

pub(super) struct Provider<'a> {
    cluster: &'a Arc<Cluster>,
    pub(super) group: Region,
    /// The acknowledged rows are those from 1 to this.
    rows: i64,
}

impl<'a> Provider<'a> {
    /// With so little `max_wal_size`, a standby makes restartpoints while it catches up.
    pub(super) fn plan() -> Plan {
        group::plan(OTHER_GROUP)
            .with("max_wal_size", "32MB")
            .with("min_wal_size", "32MB")
            .node(OTHER_GROUP, |spec| spec.later = false)
    }

    pub(super) fn start(cluster: &'a Arc<Cluster>) -> Result<Provider<'a>> {
        let group = Region::of(cluster, vec![1, 2, 3]);
        group.bootstrap()?;
        Ok(Provider {
            cluster,
            group,
            rows: 0,
        })
    }

    pub(super) fn primary(&self) -> Result<&'a Node> {
        self.cluster.node(self.group.primary()?.number)
    }

    pub(super) fn await_primary(&self, wanted: &Node) -> Result<()> {
        wanted.eventually("SHOW transaction_read_only", "off")
    }

    pub(super) fn acknowledged(&self) -> BTreeSet<i64> {
        (1..=self.rows).collect()
    }

    /// Commits rows together with a change of the catalog, whose old rows only the slots keep from VACUUM.
    pub(super) fn write(&mut self) -> Result<()> {
        let (first, last) = (self.rows + 1, self.rows + ROWS_PER_WRITE);
        let primary = self.primary()?;
        primary.exec(&format!(
            "BEGIN;
             ALTER TABLE written ALTER region SET STATISTICS {first};
             INSERT INTO written SELECT i, 'a' FROM generate_series({first}, {last}) i;
             INSERT INTO noted SELECT i, 'a' FROM generate_series({first}, {last}) i;
             UPDATE counted SET total = total + {ROWS_PER_WRITE};
             COMMIT"
        ))?;
        self.rows = last;
        primary.exec("VACUUM pg_attribute")
    }

    /// Writes more than `max_wal_size`, and lets every running member remove the WAL that it does not retain.
    pub(super) fn recycle_wal(&mut self) -> Result<()> {
        let primary = self.primary()?;
        for _ in 0..3 {
            self.write()?;
            primary.exec("SELECT pg_switch_wal()")?;
            primary.exec("CHECKPOINT")?;
        }
        let end = primary.text("SELECT pg_current_wal_flush_lsn()")?;
        for standby in self.standbys()?.into_iter().filter(|node| node.is_running()) {
            standby.eventually(&format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t")?;
            standby.exec("CHECKPOINT")?;
        }
        Ok(())
    }

    fn standbys(&self) -> Result<Vec<&'a Node>> {
        let primary = self.primary()?;
        let members = self.group.nodes()?.into_iter().map(|node| node.number);
        members
            .filter(|number| *number != primary.number)
            .map(|number| self.cluster.node(number))
            .collect()
    }

    pub(super) fn add_member(&mut self) -> Result<&'a Node> {
        let (primary, added) = (self.primary()?, self.cluster.node(4)?);
        group::register(primary, added, &self.cluster.database)?;
        added.copy_from(primary)?;
        added.start()?;
        self.group = Region::of(self.cluster, vec![1, 2, 3, 4]);
        Ok(added)
    }

    /// Kills the primary after it has written WAL that no standby gets.
    pub(super) fn crash_diverged(&self) -> Result<()> {
        let primary = self.primary()?;
        let senders = primary.rows("SELECT pid FROM pg_stat_replication")?;
        for pid in senders.into_iter().flatten().flatten() {
            process::signal(pid.parse()?, Signal::SIGSTOP);
        }
        primary.exec("CHECKPOINT")?;
        primary.kill_server()
    }

    /// Returns the command's output.
    pub(super) fn stop_as_planned(&self, node: &Node) -> Result<String> {
        let mut command = node.install.command("pg_ha", None);
        command.args(["stop", "--planned", "-D"]);
        let output = command.arg(node.install.inside(&node.data())).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "the stop has failed: {text}");
        ensure!(
            node.exit_status()?.is_some(),
            "{} still runs after: {text}",
            node.name
        );
        Ok(text)
    }

    /// Lets no other standby become the primary.
    pub(super) fn allow_only(&self, member: &Node) -> Result<()> {
        let primary = self.primary()?;
        let set = "SELECT ha.node_set";
        primary.exec(&format!("{set}({}, 'nofailover', 'off')", literal(&member.name)))?;
        for other in self
            .standbys()?
            .iter()
            .filter(|node| node.number != member.number)
        {
            primary.exec(&format!("{set}({}, 'nofailover', 'on')", literal(&other.name)))?;
        }
        let eligible = "SELECT string_agg(node_name, ' ') FROM ha.explain_failover() WHERE eligible";
        primary.eventually(eligible, &member.name)
    }

    fn is_listed(&self, member: &Node) -> Result<bool> {
        let listed = self.primary()?.text(&format!(
            "SELECT bool_and({} = ANY (copied_to)) FROM ha.status_slots WHERE slot_type = 'logical'",
            literal(&member.name)
        ))?;
        Ok(listed == "t")
    }

    pub(super) fn await_copies(&self, member: &Node) -> Result<()> {
        wait::until(
            &format!("{} has copies of the slots", member.name),
            TIMEOUT,
            || {
                if self.is_listed(member)? {
                    return Ok(Probe::Ready(()));
                }
                Ok(Probe::NotYet(format!(
                    "the doctor says {:?}",
                    self.warning(member)?
                )))
            },
        )
    }

    /// Waits for a standby that has all copies.
    pub(super) fn await_successor(&self) -> Result<&'a Node> {
        wait::until("a standby has copies of the slots", TIMEOUT, || {
            for standby in self.standbys()? {
                if self.is_listed(standby)? {
                    return Ok(Probe::Ready(standby));
                }
            }
            Ok(Probe::NotYet("none has".to_owned()))
        })
    }

    /// What the primary's doctor finds about a member's copies, with its hint.
    pub(super) fn warning(&self, member: &Node) -> Result<Option<String>> {
        self.primary()?.value(&format!(
            "SELECT max(found || ' ' || hint) FROM ha.doctor() WHERE NOT ok AND check_name = 'member \"{}\": slots'",
            member.name
        ))
    }

    /// Waits until the doctor names this cause. Every other report must then warn too.
    pub(super) fn await_warnings(&self, member: &Node, cause: &str) -> Result<()> {
        wait::until("the doctor warns of the member", TIMEOUT, || {
            let warning = self.warning(member)?.unwrap_or_default();
            Ok(Probe::when(warning.contains(cause), warning))
        })?;
        let (primary, name) = (self.primary()?, literal(&member.name));
        ensure!(!self.is_listed(member)?, "copied_to lists {name}");
        for query in [
            format!("SELECT reason ~ 'slot' FROM ha.explain_failover() WHERE node_name = {name}"),
            format!("SELECT last_error ~ 'slot' FROM ha.status WHERE node_name = {name}"),
        ] {
            primary.eventually(&query, "t")?;
        }
        let own = "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name LIKE '%: slots'";
        member.eventually(own, "1")?;
        let mut command = primary.install.command("pg_ha", None);
        command.args(["stop", "--planned", "--dry-run", "-D"]);
        let output = command.arg(primary.install.inside(&primary.data())).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(
            !output.status.success() && text.contains("slots"),
            "the dry run of a stop says: {text}"
        );
        Ok(())
    }

    /// Each member in `copied_to` must have the slot's WAL on its disk.
    pub(super) fn check_listed_copies(&self) -> Result<()> {
        let listed = self.primary()?.rows(&format!(
            "SELECT unnest(copied_to), slot_name, floor((restart_lsn - '0/0') / {SEGMENT_BYTES}) FROM ha.status_slots"
        ))?;
        for row in listed {
            let [Some(name), Some(slot), Some(first)] = row.as_slice() else {
                continue;
            };
            let member = self.cluster.nodes.iter().find(|node| node.name == *name);
            let member = member.context("copied_to lists an unknown member")?;
            let end = member.number(&format!(
                "SELECT floor((pg_last_wal_replay_lsn() - '0/0') / {SEGMENT_BYTES})"
            ))?;
            let present = segments(member)?;
            let missing: Vec<i64> = (first.parse()?..end)
                .filter(|number| !present.contains(number))
                .collect();
            ensure!(
                missing.is_empty(),
                "copied_to of slot {slot} lists {name}, which lacks the segments {missing:?}"
            );
        }
        Ok(())
    }
}

/// The numbers of a member's WAL segments, which are all below 4 GB.
fn segments(member: &Node) -> Result<BTreeSet<i64>> {
    let mut numbers = BTreeSet::new();
    for entry in fs::read_dir(member.data().join("pg_wal"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let number = name.get(16..).filter(|_| name.len() == 24);
        numbers.extend(number.and_then(|digits| i64::from_str_radix(digits, 16).ok()));
    }
    Ok(numbers)
}
