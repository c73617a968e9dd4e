//! Forwarding: decides which of the transactions that a provider applied from other nodes it sends to a subscriber.

use std::collections::BTreeSet;

use pg_ha_model::NodeId;

use super::name::{OriginKind, OriginName};

/// In `forward_origins`: every origin.
pub const ALL: &str = "all";

/// The origins whose transactions a subscriber asked for besides the provider's own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForwardOrigins {
    /// The origins of these groups.
    Only(BTreeSet<NodeId>),
    /// Whatever the provider has, also what it got by other means of replication.
    All,
}

impl ForwardOrigins {
    /// From `forward_origins`; `id_of` knows nodes by their names.
    ///
    /// # Errors
    /// The name that stands for no known node.
    pub fn from_names(
        names: &[String],
        id_of: impl Fn(&str) -> Option<NodeId>,
    ) -> Result<ForwardOrigins, &str> {
        if names.iter().any(|name| name == ALL) {
            return Ok(ForwardOrigins::All);
        }
        let ids = names.iter().map(|name| id_of(name).ok_or(name.as_str()));
        ids.collect::<Result<_, _>>().map(ForwardOrigins::Only)
    }

    /// Whether nothing but the provider's own transactions is wanted.
    pub fn is_empty(&self) -> bool {
        matches!(self, ForwardOrigins::Only(ids) if ids.is_empty())
    }

    /// Whether transactions of this origin are wanted.
    pub fn includes(&self, origin: NodeId) -> bool {
        match self {
            ForwardOrigins::All => true,
            ForwardOrigins::Only(ids) => ids.contains(&origin),
        }
    }
}

/// The origins that one subscription delivers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionOrigins {
    /// Its provider's own.
    pub provider: NodeId,
    /// The origins that the provider forwards.
    pub wanted: ForwardOrigins,
}

impl SubscriptionOrigins {
    /// Whether the subscription delivers changes of this origin.
    pub fn delivers(&self, origin: NodeId) -> bool {
        self.provider == origin || self.wanted.includes(origin)
    }

    /// Whether both subscriptions deliver some origin.
    pub fn overlaps(&self, other: &SubscriptionOrigins) -> bool {
        match &self.wanted {
            ForwardOrigins::All => true,
            ForwardOrigins::Only(ids) => ids.iter().chain([&self.provider]).any(|id| other.delivers(*id)),
        }
    }
}

/// How a transaction that has a replication origin is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Route {
    /// It is not sent.
    Withheld,
    /// It is sent as the provider's own. This applies to changes from other replication systems, and to the message
    /// that a table was copied.
    AsOwn,
    /// It is sent with its real origin.
    Forwarded {
        /// Where it was first committed.
        origin: NodeId,
        /// The nodes that it passed through before it reached the provider.
        via: Vec<NodeId>,
    },
}

/// Decides by the name of the replication origin; none: there is no such origin (any more).
///
/// A transaction is never sent to its origin or to a node that forwarded it, since those have it already. That alone
/// keeps changes from circling, and it keeps the number of paths finite.
pub fn route(wanted: &ForwardOrigins, subscriber: NodeId, name: Option<&str>) -> Route {
    match name.and_then(OriginName::parse) {
        None if *wanted == ForwardOrigins::All => Route::AsOwn,
        None => Route::Withheld,
        Some(name) if !wanted.includes(name.node) || name.has_passed(subscriber) => Route::Withheld,
        Some(OriginName { kind, node, .. }) => match kind {
            OriginKind::Copy => Route::AsOwn,
            OriginKind::Direct(_) => Route::Forwarded {
                origin: node,
                via: Vec::new(),
            },
            OriginKind::Via(via, _) => Route::Forwarded { origin: node, via },
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32) -> NodeId {
        NodeId::new(id).unwrap()
    }

    #[test]
    fn names_become_nodes() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let id_of = |name: &str| {
            name.strip_prefix('n')
                .and_then(|id| NodeId::new(id.parse().ok()?).ok())
        };
        assert!(ForwardOrigins::from_names(&[], id_of).unwrap().is_empty());
        assert_eq!(
            ForwardOrigins::from_names(&names(&["n2", "n1", "n2"]), id_of),
            Ok(ForwardOrigins::Only([node(1), node(2)].into()))
        );
        assert_eq!(
            ForwardOrigins::from_names(&names(&["n1", "all"]), id_of),
            Ok(ForwardOrigins::All)
        );
        assert_eq!(ForwardOrigins::from_names(&names(&["n1", "m"]), id_of), Err("m"));
    }

    #[test]
    fn subscriptions_overlap_if_both_deliver_an_origin() {
        let of = |provider, wanted| SubscriptionOrigins {
            provider: node(provider),
            wanted,
        };
        let only = |ids: &[u32]| ForwardOrigins::Only(ids.iter().map(|id| node(*id)).collect());
        for (one, other, overlap) in [
            (of(1, only(&[])), of(2, only(&[])), false),
            (of(1, only(&[])), of(2, only(&[1])), true),
            (of(1, only(&[])), of(2, only(&[3])), false),
            (of(1, only(&[3])), of(2, only(&[3, 4])), true),
            (of(1, only(&[3])), of(2, only(&[4])), false),
            (of(1, only(&[])), of(2, ForwardOrigins::All), true),
        ] {
            assert_eq!(
                [one.overlaps(&other), other.overlaps(&one)],
                [overlap; 2],
                "{one:?}, {other:?}"
            );
        }
    }

    #[test]
    fn every_route() {
        let some = ForwardOrigins::Only([node(1)].into());
        let forwarded = |origin, via: &[u32]| Route::Forwarded {
            origin: node(origin),
            via: via.iter().map(|id| node(*id)).collect(),
        };
        for (wanted, name, route_to_3) in [
            (&some, Some("pg_ha_1"), forwarded(1, &[])),
            (&some, Some("pg_ha_1_4"), forwarded(1, &[])),
            (&some, Some("pg_ha_1_via_5.6_0"), forwarded(1, &[5, 6])),
            (&some, Some("pg_ha_1_via_5.3_0"), Route::Withheld),
            (&some, Some("pg_ha_2"), Route::Withheld),
            (&some, Some("pg_ha_2_via_1_0"), Route::Withheld),
            (&some, Some("pg_ha_1_copy"), Route::AsOwn),
            (&some, Some("pg_ha_2_copy"), Route::Withheld),
            (&some, Some("pg_16389"), Route::Withheld),
            (&some, None, Route::Withheld),
            (&ForwardOrigins::All, Some("pg_ha_2"), forwarded(2, &[])),
            (&ForwardOrigins::All, Some("pg_ha_3"), Route::Withheld),
            (&ForwardOrigins::All, Some("pg_ha_3_copy"), Route::Withheld),
            (&ForwardOrigins::All, Some("pg_ha_1_via_3_0"), Route::Withheld),
            (&ForwardOrigins::All, Some("pg_16389"), Route::AsOwn),
            (&ForwardOrigins::All, None, Route::AsOwn),
        ] {
            assert_eq!(route(wanted, node(3), name), route_to_3, "{name:?} of {wanted:?}");
        }
    }
}
