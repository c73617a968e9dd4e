//! A cut of links between three groups. Group n has the primary n, and may have the standby n + 3.

use anyhow::Result;

use crate::faults::Direction;
use crate::harness::cluster::Cluster;

pub(super) const GROUPS: [usize; 3] = [1, 2, 3];

/// A direction, by its sender and its receiver.
pub(super) type Link = (usize, usize);

#[derive(Debug, Clone)]
pub(super) enum Cut {
    /// The receiver cannot use connections to the sender. Those in the other direction work.
    Streams(Vec<Link>),
    /// The sender's packets are lost, which stops the connections of both groups.
    Packets(Vec<Link>),
}

impl Cut {
    /// Every set of the six directions, but only one of two that differ by a swap of the groups without the token.
    pub(super) fn all(holder: usize) -> Vec<Cut> {
        let (one, other) = [(2, 3), (1, 3), (1, 2)][holder - 1];
        // The second half mirrors the first.
        let links = [
            (holder, one),
            (one, holder),
            (one, other),
            (holder, other),
            (other, holder),
            (other, one),
        ];
        let sets = (1..64_usize).filter(|set| set >> 3 <= set & 7);
        let members = |set: usize| {
            (0..6)
                .filter(|bit| set >> bit & 1 == 1)
                .map(|bit| links[bit])
                .collect()
        };
        sets.map(|set| Cut::Streams(members(set))).collect()
    }

    /// Whether this link carries no changes.
    pub(super) fn stops(&self, from: usize, to: usize) -> bool {
        match self {
            Cut::Streams(links) => links.contains(&(from, to)),
            Cut::Packets(links) => links.contains(&(from, to)) || links.contains(&(to, from)),
        }
    }

    pub(super) fn separates(&self, one: usize, other: usize) -> bool {
        self.stops(one, other) || self.stops(other, one)
    }

    /// Whether a message names a link of this group that is cut.
    pub(super) fn is_named_in(&self, message: &str, group: usize) -> bool {
        let mut links = GROUPS
            .into_iter()
            .flat_map(|other| [(group, other), (other, group)]);
        links.any(|(from, to)| self.stops(from, to) && message.contains(&name(from, to)))
    }

    pub(super) fn apply(&self, cluster: &Cluster) -> Result<()> {
        let (Cut::Streams(links) | Cut::Packets(links)) = self;
        let (network, members) = (cluster.network()?, |group: usize| {
            cluster.nodes.iter().skip(group - 1).step_by(3)
        });
        for (from, to) in links {
            for (sender, receiver) in
                members(*from).flat_map(|sender| members(*to).map(move |receiver| (sender, receiver)))
            {
                match self {
                    Cut::Streams(_) => {
                        network.cut_connections(receiver.number, sender.number, sender.port)?
                    }
                    Cut::Packets(_) => network.cut(sender.number, receiver.number, Direction::OneWay)?,
                }
            }
        }
        Ok(())
    }
}

/// A link, as messages name it.
pub(super) fn name(from: usize, to: usize) -> String {
    format!("link from \"n{from}\" to \"n{to}\"")
}
