//! Shares of a server's connections in a group whose regions fail over separately.
//!
//! Clients are usually near the primary. So each router of a server's own region gets a whole share of it, and the routers
//! of every other region divide one share. A second site then takes little from the first.

use std::collections::BTreeMap;

use pg_ha_router_api::topology::{Role, Topology};

/// The backends that the local router may have on each server, if they differ from an even share of `available`.
pub fn by_region(topology: &Topology, available: usize) -> BTreeMap<u32, usize> {
    let applies = topology.home_region.is_some() && topology.moved.is_none();
    let Some(local) = topology.local_member().filter(|_| applies) else {
        return BTreeMap::new();
    };
    let servers = || {
        topology
            .members
            .iter()
            .filter(|member| member.role != Role::Witness)
    };
    let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
    for member in servers() {
        *sizes.entry(&member.region).or_default() += 1;
    }
    let size = |region: &str| sizes.get(region).copied().unwrap_or(1);
    servers()
        .map(|server| {
            let share = available / (size(&server.region) + sizes.len() - 1 + topology.guests.len());
            let routers = if server.region == local.region {
                1
            } else {
                size(&local.region)
            };
            (server.id, (share / routers).max(1))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use pg_ha_router_api::topology::Member;

    use super::*;

    #[test]
    fn the_routers_of_another_region_divide_one_share() {
        let member = |id| Member {
            id,
            region: if id <= 3 { "east" } else { "west" }.to_owned(),
            ..Member::default()
        };
        let of_first_server = |local| {
            let topology = Topology {
                local,
                home_region: Some("east".to_owned()),
                members: (1..=6).map(member).collect(),
                ..Topology::default()
            };
            by_region(&topology, 96)[&1]
        };
        assert_eq!([1, 2, 3, 4, 5, 6].map(of_first_server), [24, 24, 24, 8, 8, 8]);
    }
}
