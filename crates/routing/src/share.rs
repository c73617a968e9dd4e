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

    /// Each letter is a member's region. A capital is a witness.
    fn topology(regions: &str, local: u32) -> Topology {
        let member = |(id, region): (u32, char)| Member {
            id,
            region: region.to_ascii_lowercase().to_string(),
            role: if region.is_uppercase() {
                Role::Witness
            } else {
                Role::Standby
            },
            ..Member::default()
        };
        Topology {
            local,
            home_region: Some("e".to_owned()),
            members: (1..).zip(regions.chars()).map(member).collect(),
            ..Topology::default()
        }
    }

    #[test]
    fn the_shares_of_all_routers_nearly_fill_a_server_and_never_exceed_it() {
        for regions in ["eee", "ew", "eeew", "eeewww", "eewwX", "eeeEww", "eeewwss"] {
            let servers = (1..)
                .zip(regions.chars())
                .filter(|(_, region)| region.is_lowercase());
            let servers: Vec<u32> = servers.map(|(id, _)| id).collect();
            for server in &servers {
                let share = |local: &u32| by_region(&topology(regions, *local), 87)[server];
                let total: usize = servers.iter().map(share).sum();
                assert!((80..=87).contains(&total), "{regions}: {total} on {server}");
            }
        }
    }

    #[test]
    fn a_guest_takes_a_share_and_a_group_without_a_home_region_has_none() {
        let mut topology = topology("eeewww", 1);
        assert_eq!(
            by_region(&topology, 87).into_values().collect::<Vec<_>>(),
            [21, 21, 21, 7, 7, 7]
        );
        topology.guests = vec!["other".to_owned()];
        assert_eq!(by_region(&topology, 87)[&1], 17);
        topology.home_region = None;
        assert!(by_region(&topology, 87).is_empty());
    }
}
