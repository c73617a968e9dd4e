//! The consumer: `pg_recvlogical` on the application's host, which reads a logical slot of the database `shop`.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Result;

use super::deployment::{APPLICATION, Deployment, OLD, eventually, programs};

/// The file with the hosts that it tries.
pub(super) const MEMBERS: &str = "/srv/members";
const CHANGES: &str = "/srv/changes";
const SLOT: &str = "reporting";

#[derive(Default)]
pub(super) struct Consumer {
    is_running: bool,
    /// The first write that began after its slot was created.
    first_token: usize,
}

impl Consumer {
    /// Whether a finding of the doctor only says that the consumer is away, as it is.
    pub(super) fn explains(&self, check: &str, found: &str) -> bool {
        !self.is_running
            && check.ends_with(&format!("slot \"{SLOT}\""))
            && found.starts_with("idle, and retains")
    }
}

pub(super) fn set_up(deployment: &mut Deployment<'_>) -> Result<()> {
    let role = "CREATE ROLE consumer LOGIN REPLICATION PASSWORD 'news'";
    deployment.sql(deployment.group.primary(), "shop", role)?;
    let script = format!(
        "exec {}/pg_recvlogical --start --no-loop --slot {SLOT} -s 1 -F 1 -f {CHANGES} -d \"host=$(cat {MEMBERS}) \
         dbname=shop user=consumer password=news target_session_attrs=read-write connect_timeout=2 \
         keepalives_idle=3 keepalives_interval=1 tcp_user_timeout=5000\"",
        programs(OLD)
    );
    let host = deployment.hosts.host(APPLICATION)?;
    fs::write(host.path("/srv/consume"), script)?;
    create_slot(deployment)
}

pub(super) fn come_back(deployment: &mut Deployment<'_>) -> Result<()> {
    let start = "systemd-run -q --collect -u consumer -p Restart=always -p RestartSec=1 -p StartLimitIntervalSec=0 \
                 -p KillSignal=SIGINT -p TimeoutStopSec=5 sh /srv/consume";
    deployment.point_clients()?;
    deployment.run(APPLICATION, "root", start)?;
    deployment.consumer.is_running = true;
    Ok(())
}

fn stop(deployment: &mut Deployment<'_>) -> Result<()> {
    deployment.consumer.is_running = false;
    deployment
        .run(APPLICATION, "root", "systemctl stop consumer")
        .map(drop)
}

pub(super) fn leave(deployment: &mut Deployment<'_>) -> Result<()> {
    stop(deployment)?;
    outrun(deployment, None)
}

/// If the consumer is away, the group writes and recycles twice its `max_wal_size`. `lost` is a host that is off.
pub(super) fn outrun(deployment: &Deployment<'_>, lost: Option<usize>) -> Result<()> {
    if deployment.consumer.is_running {
        return Ok(());
    }
    let statements = "CHECKPOINT; SELECT pg_switch_wal() WHERE NOT pg_is_in_recovery();".repeat(4);
    for member in deployment.group.with_data().filter(|it| Some(it.host) != lost) {
        deployment.sql(member.host, "shop", &statements)?;
    }
    Ok(())
}

/// Lets the consumer catch up, before a step that loses its slot.
pub(super) fn drop_slot(deployment: &mut Deployment<'_>) -> Result<()> {
    if !deployment.consumer.is_running {
        come_back(deployment)?;
    }
    check(deployment)?;
    stop(deployment)?;
    let statement = format!("SELECT pg_drop_replication_slot('{SLOT}')");
    eventually("the slot is dropped", || {
        deployment.sql(deployment.group.primary(), "shop", &statement)
    })
    .map(drop)
}

pub(super) fn create_slot(deployment: &mut Deployment<'_>) -> Result<()> {
    let statement = format!("SELECT pg_create_logical_replication_slot('{SLOT}', 'test_decoding')");
    deployment.sql(deployment.group.primary(), "shop", &statement)?;
    deployment.consumer.first_token = deployment.application.next_token();
    come_back(deployment)
}

/// Waits until the consumer has each acknowledged row at least once, unless it is away.
pub(super) fn check(deployment: &Deployment<'_>) -> Result<()> {
    if !deployment.consumer.is_running {
        return Ok(());
    }
    let writes = deployment.application.writes();
    let file = deployment.hosts.host(APPLICATION)?.path(CHANGES);
    eventually("the consumer has all rows", || {
        let changes = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
        let values = changes.split(" token[bigint]:").skip(1);
        let tokens: BTreeSet<usize> = values
            .filter_map(|rest| rest.split_once(' ')?.0.parse().ok())
            .collect();
        let is_missing = |token: &usize| *token >= deployment.consumer.first_token && !tokens.contains(token);
        let missing = Vec::from_iter(writes.acknowledged("shop").filter(is_missing));
        ensure_rows!(
            missing.is_empty(),
            "it lacks {}, from {:?} to {:?}",
            missing.len(),
            missing.first(),
            missing.last()
        );
        Ok(())
    })
}
