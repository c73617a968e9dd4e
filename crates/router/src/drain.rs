//! The drain of a switchover that a client of this router has requested. That client's `ha.switchover()` is an open
//! transaction, which ends only after the drain. The proxy reports all other drains itself.

use pg_ha_router_api::topology::Topology;

use crate::app::App;

/// `before` is the topology of the last tick. The proxy has applied its drain requests, so it begins no new transaction.
pub(crate) fn report_if_only_callers_remain(app: &App, before: &Topology) {
    let Some(proxy) = app.proxy.get() else { return };
    for member in before.all_members() {
        let Some(request) = member
            .drain
            .filter(|_| member.reachable && !member.drain_ignores.is_empty())
        else {
            continue;
        };
        let clients = proxy.clients();
        let open: Vec<i32> = clients
            .iter()
            .filter(|client| client.node_name.as_ref() == Some(&member.name) && client.state != "idle")
            .filter_map(|client| client.backend_pid)
            .collect();
        if !open.is_empty() && open.iter().all(|pid| member.drain_ignores.contains(pid)) {
            app.host.drained(member.id, request);
        }
    }
}
