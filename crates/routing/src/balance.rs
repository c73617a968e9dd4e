//! Load balancing: the choice of a standby for a read.

use pg_ha_router_api::topology::{Member, Topology};

/// What a read asks of a standby.
#[derive(Debug, Clone, Copy, Default)]
pub struct Demand {
    /// The greatest lag in bytes; 0 means no limit.
    pub max_lag: u64,
    /// A standby that is known to have replayed this far is preferred.
    pub position: u64,
    /// It has come to the read-write port. A primary in the router's region is then preferred to a standby elsewhere, as
    /// it always is under `failover_scope = region`.
    pub is_split: bool,
}

/// Whether a member may get reads, whatever its lag.
pub fn takes_reads(member: &Member) -> bool {
    member.readable && !member.noloadbalance && member.weight > 0 && member.drain.is_none()
}

/// Whether a member may get the reads of its own router's read port, and of no other.
pub fn takes_own_reads(member: &Member) -> bool {
    member.readable && member.takes_own_reads && member.drain.is_none()
}

/// Whether a standby is near enough to the primary. The lag is unknown while there is none, and reads should go on then.
pub fn is_current(topology: &Topology, member: &Member, max_lag: u64) -> bool {
    max_lag == 0
        || member
            .lag_bytes
            .map_or(topology.primary.is_none(), |lag| lag <= max_lag)
}

/// The position that a standby must have replayed to be near enough to the primary.
pub fn least_position(topology: &Topology, max_lag: u64) -> u64 {
    let primary = topology.primary.and_then(|id| topology.member(id));
    primary
        .filter(|_| max_lag > 0)
        .map_or(0, |primary| primary.lsn.saturating_sub(max_lag))
}

/// Whether a standby has lost its group, so that nobody knows how far it is behind.
pub fn is_isolated(member: &Member) -> bool {
    member.state == "isolated" && !member.readable
}

/// The standby for the read with this running number; None means the primary.
pub fn choose(
    topology: &Topology,
    demand: Demand,
    number: u64,
    is_usable: impl Fn(&Member) -> bool,
) -> Option<&Member> {
    let own = topology.local_member();
    let region = own.map_or("", |member| &member.region);
    let reporting = own.filter(|member| {
        !demand.is_split
            && takes_own_reads(member)
            && is_current(topology, member, demand.max_lag)
            && is_usable(member)
    });
    if reporting.is_some() {
        return reporting;
    }
    let standbys = || {
        topology.members.iter().filter(|member| {
            takes_reads(member) && is_current(topology, member, demand.max_lag) && is_usable(member)
        })
    };
    let rank = |member: &Member| (member.region == region, member.replay_lsn >= demand.position);
    let best = standbys().map(rank).max()?;
    let primary = topology.primary.and_then(|id| topology.member(id));
    let prefers_near_primary = demand.is_split || topology.home_region.is_some();
    if !best.0 && prefers_near_primary && primary.is_some_and(|primary| primary.region == region) {
        return None;
    }
    let candidates = || standbys().filter(|member| rank(member) == best);
    let total: u64 = candidates().map(|member| u64::from(member.weight)).sum();
    // Multiples of the golden ratio spread evenly over any interval, so short runs follow the weights too.
    let mut point =
        ((u128::from(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)) * u128::from(total)) >> 64) as u64;
    candidates().find(|member| match point.checked_sub(member.weight.into()) {
        Some(rest) => {
            point = rest;
            false
        }
        None => true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads for members 0 to 3 out of 400. Member 0 is the primary, and member 3 is in another region.
    fn shares(demand: Demand, change: impl Fn(&mut [Member])) -> [u32; 4] {
        let member = |id| Member {
            id,
            region: if id == 3 { "far" } else { "near" }.to_owned(),
            readable: id != 0,
            weight: 100,
            lag_bytes: Some(10),
            ..Member::default()
        };
        let mut topology = Topology {
            primary: Some(0),
            members: (0..4).map(member).collect(),
            ..Topology::default()
        };
        change(&mut topology.members);
        let mut shares = [0; 4];
        for number in 0..400 {
            shares[choose(&topology, demand, number, |_| true).map_or(0, |member| member.id as usize)] += 1;
        }
        shares
    }

    #[test]
    fn reads_follow_weight_lag_region_and_position() {
        let demand = Demand {
            max_lag: 10,
            ..Demand::default()
        };
        let weighted = shares(demand, |members| members[1].weight = 300);
        assert!(
            weighted[1].abs_diff(300) <= 2 && weighted[1] + weighted[2] == 400,
            "{weighted:?}"
        );
        assert_eq!(
            shares(demand, |members| members[1].lag_bytes = Some(11)),
            [0, 0, 400, 0]
        );
        assert_eq!(
            shares(
                Demand {
                    position: 5,
                    ..demand
                },
                |members| members[1].replay_lsn = 5
            ),
            [0, 400, 0, 0]
        );
        let none_near =
            |members: &mut [Member]| (members[1].noloadbalance, members[2].drain) = (true, Some(1));
        assert_eq!(shares(demand, none_near), [0, 0, 0, 400]);
        assert_eq!(
            shares(
                Demand {
                    is_split: true,
                    ..demand
                },
                none_near
            ),
            [400, 0, 0, 0]
        );
        assert_eq!(shares(Demand { max_lag: 9, ..demand }, |_| {}), [400, 0, 0, 0]);
    }
}
