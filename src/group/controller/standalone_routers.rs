//! The controller's work for standalone routers. It publishes its view of the group for their backends, and counts their
//! open transactions in a drain. A server that has no such backend does neither.

use std::sync::atomic::Ordering::SeqCst;

use pg_ha_failover::retirement;
use pg_ha_model::Conninfo;
use pg_ha_model::group::GroupState;
use pg_ha_router_api::config::Config;
use pg_ha_router_api::standalone::{self, GroupView, HOSTADDR};
use pg_ha_router_api::status::GroupStatus;
use pg_ha_router_api::topology::Member;

use crate::pg::server;
use crate::shmem;
use crate::shmem::standalone_routers::StandaloneRouters;

/// Between two views while only WAL positions change.
const INTERVAL_MS: u64 = 500;

fn shared() -> Option<&'static StandaloneRouters> {
    shmem::area().map(|area| &area.router.standalone)
}

pub(super) fn set_draining(is_draining: bool) {
    if let Some(shared) = shared() {
        shared.is_draining.store(is_draining, SeqCst);
    }
}

/// Whether one of them has a transaction open here, or could begin one.
pub(super) fn are_busy() -> bool {
    shared().is_some_and(|shared| {
        if shared.is_draining.load(SeqCst) {
            shared.busy.load(SeqCst) > 0
        } else {
            shared.are_present()
        }
    })
}

pub(super) fn is_view_due(has_changed: bool) -> bool {
    shared().is_some_and(|shared| {
        shared.are_present() && (has_changed || !shared.was_published_within(INTERVAL_MS))
    })
}

pub(super) fn publish(mut status: GroupStatus, state: Option<&GroupState>) {
    if let Some(moved) = &mut status.topology.moved {
        let dsns = status.moved_dsns.iter();
        moved.to.members = dsns.filter_map(|(id, dsn)| address(*id, dsn)).collect();
    }
    let text = |name: &str| server::setting(name).unwrap_or_default();
    let number = |name: &str| text(name).parse().unwrap_or(0);
    let limits = Config {
        max_connections: number("max_connections"),
        reserved_connections: number("superuser_reserved_connections") + number("reserved_connections"),
        ..Config::default()
    };
    let view = GroupView {
        system_identifier: server::system_identifier(),
        lineage: state.map(|state| retirement::lineage(state, server::system_identifier())),
        server_version: text("server_version"),
        connections: limits.available_connections(),
        is_crowded: is_crowded(&limits),
        is_only_group: !server::in_recovery()
            && shmem::databases::first()
                .is_some_and(|first| first.has_been_read.load(SeqCst) && first.subscription_count() == 0),
        topology: standalone::public(&status.topology),
    };
    if let Some((shared, json)) = shared().zip(serde_json::to_string(&view).ok()) {
        shared.publish(&json, view.connections);
    }
}

/// Whether less than a tenth of the routers' connections is left, in their share or on the whole server.
fn is_crowded(limits: &Config) -> bool {
    let share = limits.available_connections();
    let left_in_share = share.saturating_sub(shared().map_or(0, StandaloneRouters::pooled));
    let left_on_server = limits
        .max_connections
        .saturating_sub(limits.reserved_connections + server::connections());
    left_in_share.min(left_on_server) <= share / 10
}

/// A member of the group that clients were moved to.
fn address(id: u32, dsn: &str) -> Option<Member> {
    let dsn = Conninfo::parse(dsn).ok()?;
    let first = |keyword: &str| dsn.get(keyword).and_then(|list| list.split(',').next());
    let hostaddr = first(HOSTADDR).map(|address| (HOSTADDR.to_owned(), address.to_owned()));
    Some(Member {
        id,
        host: first("host").or(first(HOSTADDR))?.to_owned(),
        port: first("port").and_then(|port| port.parse().ok()).unwrap_or(5432),
        options: hostaddr.into_iter().collect(),
        ..Member::default()
    })
}
