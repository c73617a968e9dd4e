//! The consumers that are away: another group, and a native subscription.

use std::sync::Arc;

use anyhow::{Result, ensure};

use super::provider::{OTHER_GROUP, Provider};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::{Node, Stop};
use crate::harness::region::Region;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

/// The native subscription, and its slot.
const NATIVE: &str = "native";
const ROWS: &str = "SELECT count(*) || ' ' || coalesce(sum(id), 0) FROM written";

pub(super) struct Consumers {
    group: Region,
    native: Arc<Cluster>,
}

impl Consumers {
    pub(super) fn start(stage: &Stage, cluster: &Arc<Cluster>, provider: &Provider<'_>) -> Result<Consumers> {
        let group = Region::of(cluster, vec![OTHER_GROUP]);
        group.bootstrap()?;
        group.subscribe(&provider.group)?;
        cluster.wait_replicating_on(group.first_member()?)?;
        let primary = provider.primary()?;
        primary.exec("CREATE PUBLICATION p FOR TABLE written")?;
        let native = stage.cluster(Plan::nodes(1).with("wal_retrieve_retry_interval", "500ms"))?;
        native.create_database()?;
        let subscriber = native.node(1)?;
        subscriber.exec("CREATE TABLE written (id bigint PRIMARY KEY, region text)")?;
        subscriber.exec(&format!(
            "CREATE SUBSCRIPTION {NATIVE} CONNECTION {} PUBLICATION p WITH (copy_data = false)",
            literal(&primary.dsn())
        ))?;
        Ok(Consumers { group, native })
    }

    pub(super) fn leave(&self) -> Result<()> {
        self.group.first_member()?.stop(Stop::Fast)?;
        self.native.node(1)?.stop(Stop::Fast)
    }

    /// Starts both. Each must catch up or, if it `may_be_lost`, be called lost with the cure. Returns whether both have
    /// caught up.
    pub(super) fn come_back(&self, provider: &Provider<'_>, may_be_lost: bool) -> Result<bool> {
        let (primary, other, native) = (
            provider.primary()?,
            self.group.first_member()?,
            self.native.node(1)?,
        );
        other.start()?;
        native.start()?;
        native.exec(&format!(
            "ALTER SUBSCRIPTION {NATIVE} CONNECTION {}",
            literal(&primary.dsn())
        ))?;
        let slot = "SELECT max(slot_name::text) FROM pg_replication_slots WHERE plugin = 'pg_ha'";
        let slot = primary.value(slot)?.unwrap_or_default();
        let group_loss = lost_finding(primary, &slot)?;
        let native_loss = lost_finding(primary, NATIVE)?;
        if let Some(finding) = group_loss.as_ref().or(native_loss.as_ref()) {
            ensure_rows!(may_be_lost, "a slot is lost without a warning: {finding}");
        }
        let rows = primary.text(ROWS)?;
        match &group_loss {
            Some(finding) => {
                ensure!(finding.contains("pg_ha join"), "no cure in: {finding}");
                let hint = "SELECT count(*) FROM ha.doctor() \
                             WHERE check_name LIKE '%: status' AND found ~ 'pg_ha join' AND hint !~ 'by itself'";
                other.eventually(hint, "1")?;
            }
            None => {
                other.eventually(ROWS, &rows)?;
                self.group.check(&provider.acknowledged())?;
            }
        }
        match &native_loss {
            Some(finding) => {
                ensure!(finding.contains("new slot"), "no cure in: {finding}");
                wait::until("the subscriber is told that its slot is lost", TIMEOUT, || {
                    let log = native.log_tail(10);
                    Ok(Probe::when(log.contains("invalidated"), log))
                })?;
            }
            None => native.eventually(ROWS, &rows)?,
        }
        Ok(group_loss.is_none() && native_loss.is_none())
    }

    pub(super) fn release(self, stage: &Stage) {
        stage.release(&self.native);
    }
}

/// What the provider's doctor says of a slot that it calls lost, with its hint.
fn lost_finding(primary: &Node, slot: &str) -> Result<Option<String>> {
    primary.value(&format!(
        "SELECT max(found || ' ' || hint) FROM ha.doctor() \
          WHERE NOT ok AND check_name = 'slot \"{slot}\"' AND found LIKE 'lost%'"
    ))
}
