//! `ha.origin_ids`: maps this server's replication origins to origin groups and replication paths.
//!
//! Rows keep the number of the origin under which they were written, and PostgreSQL gives the number of a dropped
//! origin to the next one. So a mapped origin is never dropped, whatever happens to its subscription. A node that was
//! re-created under an id used before gets an origin of its own: positions of another server's WAL say nothing about
//! how much of its changes is applied. Both map to the same node id, by which rows are compared.
//!
//! Transactions that a provider forwards have origins of their own too, one for each of the provider's paths: one path
//! delivers its transactions in the order of their positions, two paths together need not. Also, only one process at a
//! time can set up an origin: here it is always the applier of that provider.

use pg_ha_model::NodeId;
use pg_ha_replication::origin::name::{OriginKind, OriginName};
use pgrx::spi::{self, Spi};

use crate::pg::origin::Origin;
use crate::pg::server;
use crate::shmem::databases;

/// Which node's group an origin's name stands for.
pub(crate) fn node_of_name(name: &str) -> Option<NodeId> {
    OriginName::parse(name).map(|name| name.node)
}

/// A path over which an origin's transactions reach this node.
pub(crate) struct ReplicationPath<'a> {
    /// The origin.
    pub(crate) node: NodeId,
    /// The provider, and its id for the path; 0: its own transactions.
    pub(crate) provider_uid: &'a str,
    pub(crate) path_id: i32,
    /// The nodes that forward, in the order in which transactions pass them; the provider is the last. Empty for id 0.
    pub(crate) path: Vec<NodeId>,
}

/// The path id for a path's retried transactions. They need their own, because they commit out of order.
pub(crate) fn retry_path_id(path_id: u16) -> i32 {
    FIRST_RETRY_PATH_ID + i32::from(path_id)
}

/// Providers' path ids are smaller than this.
const FIRST_RETRY_PATH_ID: i32 = 1 << 16;

/// The origin that stands for the own transactions of this very node, made and mapped if this is the first time. In a
/// transaction.
pub(crate) fn ensure(node: NodeId, node_uid: &str) -> Result<Option<Origin>, spi::Error> {
    ensure_for_path(&ReplicationPath {
        node,
        provider_uid: node_uid,
        path_id: 0,
        path: Vec::new(),
    })
}

/// The origin of [`ensure`], if that has been called.
pub(crate) fn find(node: NodeId, node_uid: &str) -> Result<Option<Origin>, crate::pg::spi::Error> {
    crate::pg::spi::read_one(
        "SELECT roident::int FROM ha.origin_ids WHERE node_id = $1 AND node_uid = $2::uuid AND lane = 0 AND ordinal >= 0",
        &[i32::from(node.get()).into(), node_uid.into()],
        |row| Ok(Origin(row.get::<i32>(1)? as u16)),
    )
}

/// The origin of a path, created and mapped if this is the first time. In a transaction.
pub(crate) fn ensure_for_path(replication_path: &ReplicationPath<'_>) -> Result<Option<Origin>, spi::Error> {
    let (node, path_id) = (i32::from(replication_path.node.get()), replication_path.path_id);
    let known = Spi::connect(|client| {
        let rows = client.select(
            "SELECT roident::int FROM ha.origin_ids \
              WHERE node_id = $1 AND node_uid = $2::uuid AND lane = $3 AND ordinal >= 0",
            Some(1),
            &[node.into(), replication_path.provider_uid.into(), path_id.into()],
        )?;
        if rows.is_empty() {
            Ok(None)
        } else {
            rows.first().get_one::<i32>()
        }
    })?;
    if let Some(known) = known.map(|known| Origin(known as u16))
        && belongs_to(known, node)
    {
        return Ok(Some(known));
    }
    // Two workers of one subscription may come here at once; the second one waits and finds the first one's row.
    lock_to_map()?;
    let ordinal = Spi::connect_mut(|client| {
        client
            .update(
                "SELECT coalesce(max(ordinal) + 1, 0), \
                        (SELECT o.roident::int FROM ha.origin_ids o \
                          WHERE o.node_id = $1 AND o.node_uid = $2::uuid AND o.lane = $3 AND o.ordinal >= 0) \
                   FROM ha.origin_ids WHERE node_id = $1",
                Some(1),
                &[node.into(), replication_path.provider_uid.into(), path_id.into()],
            )?
            .first()
            .get_two::<i32, i32>()
    })?;
    let mut ordinal = match ordinal {
        (_, Some(made_meanwhile)) => return Ok(Some(Origin(made_meanwhile as u16))),
        (ordinal, None) => ordinal.unwrap_or_default(),
    };
    let name = |ordinal: i32| {
        let number = ordinal.unsigned_abs();
        let kind = if replication_path.path.is_empty() {
            OriginKind::Direct(number)
        } else {
            OriginKind::Via(replication_path.path.clone(), number)
        };
        OriginName {
            node: replication_path.node,
            kind,
            database: further_database(),
        }
        .to_string()
    };
    // An origin that is not mapped was left by an earlier installation of the extension, with positions in whatever
    // server's WAL that was.
    while Origin::find(&name(ordinal)).is_some() {
        ordinal += 1;
    }
    let Some(origin) = Origin::create(&name(ordinal)) else {
        return Ok(None);
    };
    map(
        origin,
        replication_path.node,
        ordinal,
        replication_path.provider_uid,
        path_id,
    )?;
    Ok(Some(origin))
}

fn further_database() -> Option<u32> {
    databases::own_registration().map(|further| further.oid)
}

/// Whether the server's origin of this number is still one of that node's, in this database.
fn belongs_to(origin: Origin, node_id: i32) -> bool {
    let name = origin.name().as_deref().and_then(OriginName::parse);
    name.is_some_and(|name| i32::from(name.node.get()) == node_id && name.database == further_database())
}

/// Drops the origins of a further database, and forgets all mappings. Its rows no longer tell which node wrote them.
pub(crate) fn drop_all_of_further_database() -> Result<(), crate::pg::spi::Error> {
    crate::pg::spi::execute(
        "WITH forgotten AS (DELETE FROM ha.origin_ids) \
         SELECT pg_catalog.pg_replication_origin_drop(roname) FROM pg_catalog.pg_replication_origin \
          WHERE roname ~ ('^pg_ha_.*_db' || $1 || '$')",
        &[server::database_oid().to_string().into()],
    )
    .map(drop)
}

/// Locks the mapping, and removes origins that were dropped: their number has no progress, or another origin's. A
/// re-created origin has no progress, so that the provider rejects the gap.
fn lock_to_map() -> Result<(), spi::Error> {
    Spi::connect_mut(|client| {
        client.update("LOCK TABLE ha.origin_ids IN SHARE ROW EXCLUSIVE MODE", None, &[])?;
        for row in client.update("SELECT roident::int, node_id FROM ha.origin_ids", None, &[])? {
            let (number, node_id) = (
                row.get::<i32>(1)?.unwrap_or_default(),
                row.get::<i32>(2)?.unwrap_or_default(),
            );
            if !belongs_to(Origin(number as u16), node_id) {
                pgrx::warning!(
                    "replication origin {number}, which tracked the progress of node {node_id}, was dropped"
                );
                client.update(
                    "DELETE FROM ha.origin_ids WHERE roident = $1::oid",
                    None,
                    &[number.into()],
                )?;
            }
        }
        Ok(())
    })
}

/// All paths over which an origin's transactions have reached this node: the provider's uid, and the replication origin
/// that tracks the progress. Excludes the paths for retried transactions, whose positions do not indicate progress.
pub(crate) fn paths_of(node: NodeId) -> Result<Vec<(String, Origin)>, spi::Error> {
    Spi::connect(|client| {
        let rows = client.select(
            "SELECT node_uid::text, roident::int FROM ha.origin_ids \
              WHERE node_id = $1 AND ordinal >= 0 AND lane < $2",
            None,
            &[i32::from(node.get()).into(), FIRST_RETRY_PATH_ID.into()],
        )?;
        rows.map(|row| {
            Ok((
                row.get::<String>(1)?.unwrap_or_default(),
                Origin(row.get::<i32>(2)?.unwrap_or_default() as u16),
            ))
        })
        .collect()
    })
}

/// The origin of rows copied from a node, created and mapped if this is the first time. It identifies their source but
/// tracks no progress, so one serves all nodes with this id. In a transaction.
pub(crate) fn ensure_for_copies(node: NodeId, node_uid: &str) -> Result<Option<Origin>, spi::Error> {
    lock_to_map()?;
    let kind = OriginKind::Copy;
    let database = further_database();
    let name = OriginName { node, kind, database }.to_string();
    if let Some(origin) = Origin::find(&name) {
        return Ok(Some(origin));
    }
    let Some(origin) = Origin::create(&name) else {
        return Ok(None);
    };
    map(origin, node, COPIES, node_uid, 0)?;
    Ok(Some(origin))
}

/// Rewinds a node's origin to the start of its new slot. If the node was restored to an earlier state, its new commits
/// have positions that would otherwise count as applied. True if the origin was ahead.
pub(crate) fn rewind_progress(node_uid: &str, slot_lsn: u64) -> Result<bool, crate::pg::spi::Error> {
    let rewound = crate::pg::spi::read(
        "SELECT pg_catalog.pg_replication_origin_advance(o.roname, '0/0'::pg_lsn + $2::numeric)::text \
           FROM ha.origin_ids i JOIN pg_catalog.pg_replication_origin o ON o.roident = i.roident \
          WHERE i.node_uid = $1::uuid AND i.lane = 0 AND i.ordinal >= 0 \
            AND pg_catalog.pg_replication_origin_progress(o.roname, false) > '0/0'::pg_lsn + $2::numeric",
        &[node_uid.into(), slot_lsn.cast_signed().into()],
        |_| Ok(()),
    )?;
    Ok(!rewound.is_empty())
}

/// How many of the server's replication origins are mapped. Each takes a shared memory entry once it has been used.
pub(crate) fn count() -> Result<usize, crate::pg::spi::Error> {
    let count = crate::pg::spi::read_one("SELECT count(*) FROM ha.origin_ids", &[], |row| row.get::<i64>(1))?;
    Ok(count
        .and_then(|count| usize::try_from(count).ok())
        .unwrap_or_default())
}

/// The ordinal of the origins of copies.
const COPIES: i32 = -1;

fn map(origin: Origin, node: NodeId, ordinal: i32, node_uid: &str, path_id: i32) -> Result<(), spi::Error> {
    Spi::connect_mut(|client| {
        client.update(
            "INSERT INTO ha.origin_ids (roident, node_id, ordinal, node_uid, lane) \
             VALUES ($1::oid, $2, $3, $4::uuid, $5)",
            None,
            &[
                i32::from(origin.0).into(),
                i32::from(node.get()).into(),
                ordinal.into(),
                node_uid.into(),
                path_id.into(),
            ],
        )?;
        Ok::<(), spi::Error>(())
    })
}
