//! Worker configuration: the nodes and subscriptions that the supervisor and the receivers read from the catalogs.

use std::time::Duration;

use pg_ha_model::{Epoch, NodeId};
use pg_ha_replication::origin::forwarding::{ForwardOrigins, SubscriptionOrigins};
use pg_ha_replication::subscription_options::{Compression, SubscriptionOptions};
use pgrx::JsonB;
use pgrx::datum::TimestampWithTimeZone;

use super::subscriptions;
use crate::pg::spi::{Error, read};

/// One row of `ha.node_catalog`.
pub(crate) struct KnownNode {
    pub(crate) node_id: i32,
    pub(crate) node_name: String,
    pub(crate) group_name: String,
    pub(crate) region: Option<String>,
    pub(crate) kind: String,
    pub(crate) uid: String,
}

impl KnownNode {
    /// Whether it stands for the changes of its whole group, also once it has left that.
    pub(crate) fn is_origin(&self) -> bool {
        matches!(self.kind.as_str(), "data" | "former")
    }
}

/// One row of `ha.subscription_catalog`, with its provider's name.
pub(crate) struct PlannedSubscription {
    pub(crate) id: i32,
    pub(crate) name: String,
    pub(crate) provider_node: i32,
    pub(crate) provider_name: String,
    pub(crate) provider_uid: String,
    /// How the member is reached that the changes come from.
    pub(crate) dsn: String,
    /// The connection string that the subscription was made with.
    pub(crate) given_dsn: String,
    pub(crate) present_node: Option<String>,
    /// The newest epoch of the provider's group from which changes were received.
    pub(crate) epoch: Epoch,
    /// The timeline history of its WAL; None before the first stream.
    pub(crate) timeline_history: Option<String>,
    pub(crate) slot_name: String,
    pub(crate) enabled: bool,
    pub(crate) replication_sets: Vec<String>,
    pub(crate) forward_origins: Vec<String>,
    /// How long after its commit a transaction is applied.
    pub(crate) apply_delay: Duration,
    pub(crate) options: SubscriptionOptions,
    /// When it was made (TimestampTz, microseconds since 2000).
    pub(crate) created_at: i64,
    /// Where its slot began; 0 if that is not known.
    pub(crate) slot_lsn: u64,
    /// The end LSN of the transaction to skip.
    pub(crate) skip_lsn: Option<u64>,
}

impl PlannedSubscription {
    pub(crate) fn compression(&self) -> Compression {
        self.options
            .compression()
            .unwrap_or_else(crate::guc::stream_compression)
    }

    /// Whether its options allow early apply. The origin of a forwarded transaction is known only at its commit.
    pub(crate) fn allows_early_apply(&self) -> bool {
        self.options.streaming() && self.forward_origins.is_empty() && self.apply_delay.is_zero()
    }

    /// Where the stream starts after so much progress of its origin: an origin outlives subscriptions, and what was
    /// committed between two of them is not sent.
    pub(crate) fn start_after(&self, progress: u64) -> u64 {
        progress.max(self.slot_lsn)
    }

    /// The origins that it delivers.
    pub(crate) fn sources(&self, nodes: &[KnownNode]) -> Option<SubscriptionOrigins> {
        let id_of = |name: &str| {
            let node = nodes.iter().find(|node| node.node_name == name)?;
            // Any member stands for its group.
            let origin = nodes
                .iter()
                .find(|other| other.group_name == node.group_name && other.is_origin());
            NodeId::new(origin.unwrap_or(node).node_id.cast_unsigned()).ok()
        };
        Some(SubscriptionOrigins {
            provider: NodeId::new(self.provider_node.cast_unsigned()).ok()?,
            // A name that is unknown here may be known to the provider: better to assume a path that does not exist.
            wanted: ForwardOrigins::from_names(&self.forward_origins, id_of).unwrap_or(ForwardOrigins::All),
        })
    }
}

/// The subscriptions among `all` that can deliver the same origins as the one with this id.
pub(crate) fn overlapping(id: i32, all: &[PlannedSubscription], nodes: &[KnownNode]) -> Vec<i32> {
    let own = all.iter().find(|subscription| subscription.id == id);
    let Some(own) = own.and_then(|own| own.sources(nodes)) else {
        return Vec::new();
    };
    all.iter()
        .filter(|other| other.id != id && other.sources(nodes).is_some_and(|other| other.overlaps(&own)))
        .map(|other| other.id)
        .collect()
}

/// All known nodes, in the order of their ids.
pub(crate) fn nodes() -> Result<Vec<KnownNode>, Error> {
    read(
        "SELECT node_id, node_name::text, group_name::text, region, kind, node_uid::text \
             FROM ha.node_catalog ORDER BY node_id",
        &[],
        |row| {
            Ok(KnownNode {
                node_id: row.maybe::<i32>(1)?.unwrap_or_default(),
                node_name: row.maybe::<String>(2)?.unwrap_or_default(),
                group_name: row.maybe::<String>(3)?.unwrap_or_default(),
                region: row.maybe::<String>(4)?,
                kind: row.maybe::<String>(5)?.unwrap_or_default(),
                uid: row.maybe::<String>(6)?.unwrap_or_default(),
            })
        },
    )
}

/// All subscriptions, or the one with this id.
pub(crate) fn subscriptions(id: Option<i32>) -> Result<Vec<PlannedSubscription>, Error> {
    read(
        "SELECT s.subscription_id, s.subscription_name::text, s.provider_node_id, n.node_name::text, \
                    s.present_dsn, s.slot_name::text, s.enabled, s.replication_sets, s.forward_origins, s.created_at, \
                    n.node_uid::text, (extract(epoch FROM s.apply_delay) * 1000000)::bigint, s.options, \
                    (s.slot_lsn - '0/0'::pg_lsn)::bigint, (s.skip_lsn - '0/0'::pg_lsn)::bigint, \
                    s.provider_dsn, s.present_node::text, s.generation, s.epoch, s.lineage \
             FROM ha.subscription_catalog s JOIN ha.node_catalog n ON n.node_id = s.provider_node_id \
             WHERE $1 IS NULL OR s.subscription_id = $1 ORDER BY 1",
        &[id.into()],
        |row| {
            let given_dsn = subscriptions::given_dsn(row.get(16)?);
            Ok(PlannedSubscription {
                id: row.maybe::<i32>(1)?.unwrap_or_default(),
                name: row.maybe::<String>(2)?.unwrap_or_default(),
                provider_node: row.maybe::<i32>(3)?.unwrap_or_default(),
                provider_uid: row.maybe::<String>(11)?.unwrap_or_default(),
                provider_name: row.maybe::<String>(4)?.unwrap_or_default(),
                dsn: subscriptions::present_dsn(row.maybe(5)?, &given_dsn),
                slot_name: row.maybe::<String>(6)?.unwrap_or_default(),
                enabled: row.maybe::<bool>(7)?.unwrap_or_default(),
                replication_sets: row.maybe::<Vec<String>>(8)?.unwrap_or_default(),
                forward_origins: row.maybe::<Vec<String>>(9)?.unwrap_or_default(),
                created_at: row
                    .maybe::<TimestampWithTimeZone>(10)?
                    .map_or(i64::MIN, i64::from),
                apply_delay: Duration::from_micros(row.maybe::<i64>(12)?.unwrap_or_default().max(0) as u64),
                options: subscriptions::options(row.maybe::<JsonB>(13)?.ok_or(Error::Null { column: 13 })?)?,
                skip_lsn: row.maybe::<i64>(15)?.map(i64::cast_unsigned),
                given_dsn,
                present_node: row.maybe::<String>(17)?,
                epoch: Epoch {
                    generation: row.maybe::<i32>(18)?.unwrap_or_default().unsigned_abs(),
                    number: row.maybe::<i64>(19)?.unwrap_or_default().unsigned_abs(),
                },
                timeline_history: row.maybe::<String>(20)?,
                slot_lsn: row.maybe::<i64>(14)?.unwrap_or_default().cast_unsigned(),
            })
        },
    )
}
