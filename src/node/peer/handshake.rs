//! The node handshake through `ha.node_exchange`. Nodes exchange the nodes that they know, so that ids and names stay
//! unique, as well as the addresses of a group's members and which of them is primary.
//!
//! The caller first asks with an empty list, which changes nothing, checks the answer against what it knows itself,
//! and only then sends its own list; a conflict seen by either side thus leaves both as they were. Every call is one
//! short transaction on the callee, made while the caller holds no lock on its own catalog: two nodes that subscribe
//! to each other at the same time cannot wait for one another.

use pg_ha_model::Release;
use pg_ha_model::sql::quote_literal;
use pg_ha_model::{Epoch, uid};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::connection::Peer;
use crate::guc;
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::{identity, passwords};
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::libpq::FirstValue;
use crate::pg::{server, wal, xact};
use crate::shmem::{self, fence, layout};

/// The version of what is exchanged.
pub(crate) const FORMAT: u32 = 1;

/// The logical message by which subscribers learn that the members of their provider's group have changed: all of them.
pub(crate) const MEMBERS_MESSAGE: &str = "pg_ha.members";

/// The caller's request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) format: u32,
    /// The calling node's uid: what it says about itself and the members of its group replaces what was known.
    #[serde(default)]
    pub(crate) from: Option<String>,
    #[serde(default)]
    pub(crate) nodes: Vec<Node>,
    /// Uids of nodes that an earlier call added and that must be removed, because the caller aborted.
    #[serde(default)]
    pub(crate) forget: Vec<String>,
    /// The version of the caller's library. Empty if the caller is no node.
    #[serde(default)]
    pub(crate) version: String,
}

/// Whether a server is the current source of its group's changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WriterStatus {
    pub(crate) accepts_writes: bool,
    /// The generation and epoch as known to this server; zero if not known yet.
    pub(crate) generation: u32,
    pub(crate) epoch: u64,
    /// The timeline history of its WAL, as text; see [`pg_ha_replication::apply::timeline_history::TimelineHistory`].
    pub(crate) lineage: String,
}

impl WriterStatus {
    /// The status of this server.
    pub(crate) fn here() -> WriterStatus {
        let open = |area: &layout::Area| fence::closed(&area.fence).is_none();
        let area = shmem::area();
        let (generation, epoch) = area.map_or((0, 0), |area| {
            area.group.read(|group| (group.generation, group.epoch))
        });
        WriterStatus {
            accepts_writes: !server::in_recovery() && area.is_some_and(open),
            generation,
            epoch,
            lineage: wal::history().to_string(),
        }
    }

    pub(crate) fn current_epoch(&self) -> Epoch {
        Epoch {
            generation: self.generation,
            number: self.epoch,
        }
    }
}

/// The callee's response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Response {
    pub(crate) format: u32,
    /// Never read. [`Release::PREVIOUS`] requires these two.
    #[serde(default)]
    pub(crate) protocol_min: u16,
    #[serde(default)]
    pub(crate) protocol_max: u16,
    /// The version of its catalog. Its library is at least as new.
    pub(crate) extension_version: String,
    pub(crate) server_version_num: u32,
    pub(crate) encoding: String,
    /// The answering node, if there is one.
    pub(crate) node: Option<Node>,
    /// The node that bootstrapped its group. Its id is the origin of the group's changes.
    #[serde(default)]
    pub(crate) origin: Option<i32>,
    #[serde(default)]
    pub(crate) standing: Option<WriterStatus>,
    pub(crate) nodes: Vec<Node>,
    /// Uids of the nodes that this call added.
    pub(crate) added: Vec<String>,
    /// See [`catalog::parted`].
    #[serde(default)]
    pub(crate) parted: Vec<String>,
    /// The name of the answering database, unless it is its server's first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) further_database: Option<String>,
}

impl Response {
    /// The node that bootstrapped the responding node's group.
    pub(crate) fn bootstrap_node(&self) -> Option<&Node> {
        let origin = self.origin?;
        self.nodes.iter().find(|node| node.node_id == origin)
    }

    /// The members of the responding node's group.
    pub(crate) fn members(&self) -> Vec<Node> {
        let group = self.node.as_ref().map(|node| &node.group_name);
        let members = self.nodes.iter().filter(|node| Some(&node.group_name) == group);
        members.cloned().collect()
    }
}

/// Calls the function on a peer. Refuses another group whose catalog is outdated.
pub(crate) fn ask(peer: &mut Peer, request: &Request) -> SqlResult<Response> {
    let response = ask_any_catalog(peer, request)?;
    require_catalog(&response)?;
    Ok(response)
}

/// [`ask`] without that refusal.
pub(super) fn ask_any_catalog(peer: &mut Peer, request: &Request) -> SqlResult<Response> {
    let text = serialize_request(request)?;
    let rows = peer.query("SELECT ha.node_exchange($1::jsonb)::text", &[&text])?;
    parse_response(&rows.value().unwrap_or_default())
}

/// The read-only request, as SQL without parameters.
pub(crate) fn probe_sql() -> String {
    let text = serialize_request(&Request::default()).unwrap_or_default();
    format!("SELECT ha.node_exchange({}::jsonb)::text", quote_literal(&text))
}

/// Parses the function's result.
pub(crate) fn parse_response(text: &str) -> SqlResult<Response> {
    serde_json::from_str(text).map_err(|error| invalid("response", &error))
}

/// For all but its stream, another group needs the catalog of [`Release::PREVIOUS`], whatever its library is. A member of
/// this group has this server's catalog, and the controller checks its library.
pub(super) fn require_catalog(response: &Response) -> SqlResult<()> {
    let Some(node) = &response.node else {
        return Ok(());
    };
    let Err(error) = pg_ha_model::require_node_release(&node.node_name, &response.extension_version) else {
        return Ok(());
    };
    if matches!(identity::on_disk(), Ok(Some(own)) if own.group_name == node.group_name) {
        return Ok(());
    }
    Err(Report::from(error)
        .more_detail("That is the version of its catalog.")
        .more_hint(&format!(
            "If its library is of {} already, run ALTER EXTENSION pg_ha UPDATE there instead.",
            Release::PREVIOUS
        )))
}

fn serialize_request(request: &Request) -> SqlResult<String> {
    serde_json::to_string(&Request {
        format: FORMAT,
        from: request.from.clone(),
        nodes: request.nodes.clone(),
        forget: request.forget.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
    .map_err(|error| invalid("request", &error))
}

pub(crate) fn invalid(what: &str, error: &serde_json::Error) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid node exchange {what}")
        .detail(sentence(&error.to_string()))
        .hint("This function is called by other nodes. Install the same version of pg_ha on all of them.")
}

/// The catalog changes that merge another node's list of nodes.
#[derive(Debug, Default)]
pub(crate) struct NodeMergePlan {
    insert: Vec<Node>,
    update: Vec<Node>,
    /// Members that have left their group.
    gone: Vec<Node>,
}

impl NodeMergePlan {
    /// Everything is known already.
    pub(crate) fn is_empty(&self) -> bool {
        self.insert.is_empty() && self.update.is_empty() && self.gone.is_empty()
    }

    /// Changes the catalog, which must be locked. Returns the uids of the new nodes.
    pub(crate) fn perform(self) -> SqlResult<Vec<String>> {
        // An id or a name that was released may have been reused.
        for node in &self.gone {
            catalog::delete(node.node_id)?;
        }
        for node in &self.insert {
            catalog::insert(node)?;
            announce(node);
        }
        for node in &self.update {
            catalog::update_settings(node)?;
        }
        if !self.is_empty() {
            xact::after_commit(shmem::catalog_changed);
        }
        Ok(self.insert.into_iter().map(|node| node.node_uid).collect())
    }
}

/// Compares what another node knows with what is known here. Pure. `theirs` says whose knowledge `incoming` is.
pub(crate) fn plan(
    known: &[Node],
    incoming: &[Node],
    from: Option<&str>,
    theirs: &str,
) -> SqlResult<NodeMergePlan> {
    let mut plan = NodeMergePlan::default();
    let group = incoming
        .iter()
        .find(|node| from == Some(node.node_uid.as_str()))
        .map(|node| node.group_name.as_str());
    let is_theirs = |node: &Node| group == Some(node.group_name.as_str());
    let has_left = |node: &&Node| {
        let named = incoming.iter().any(|other| other.node_uid == node.node_uid);
        is_theirs(node) && !node.is_origin() && !named
    };
    plan.gone = known.iter().filter(has_left).cloned().collect();
    for node in incoming {
        if let Some(same) = known.iter().find(|known| known.node_uid == node.node_uid) {
            if same.node_id != node.node_id || same.node_name != node.node_name {
                return Err(duplicate(same, node, "node", &node.node_name, theirs));
            }
            if is_theirs(node) && !same.has_settings_of(&node.clone().revealed()) {
                plan.update.push(node.clone());
            }
            continue;
        }
        let others = || {
            let here = known.iter().filter(|node| !has_left(node));
            here.chain(&plan.insert)
        };
        if others().any(|other| {
            uid::salt_between(&other.node_uid, &node.node_uid).is_some() && other.node_name == node.node_name
        }) {
            return Err(other_database(node, theirs));
        }
        if let Some(other) = others()
            .find(|other| other.group_name == node.group_name && other.is_origin() && node.is_origin())
        {
            return Err(duplicate(other, node, "group name", &node.group_name, theirs));
        }
        if let Some(other) = others().find(|other| other.node_name == node.node_name) {
            return Err(duplicate(other, node, "node name", &node.node_name, theirs));
        }
        if let Some(other) = others().find(|other| other.node_id == node.node_id) {
            return Err(duplicate(
                other,
                node,
                "node id",
                &node.node_id.to_string(),
                theirs,
            ));
        }
        plan.insert.push(node.clone());
    }
    Ok(plan)
}

/// The error for a server that both sides know, but by two of its databases.
fn other_database(node: &Node, theirs: &str) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, "DSN points to another database")
    .detail(format!(
        "This database and that of {theirs} replicate with different databases of node \"{}\".",
        node.node_name
    ))
    .hint("Check dbname in the DSN. If that node has had this database before, remove it first with ha.node_part().")
}

fn duplicate(here: &Node, there: &Node, what: &str, value: &str, theirs: &str) -> Report {
    let describe = |node: &Node| {
        format!(
            "node \"{}\" with id {} (uid {})",
            node.node_name, node.node_id, node.node_uid
        )
    };
    let value = if what == "node id" {
        value.to_owned()
    } else {
        format!("\"{value}\"")
    };
    report!(ERRCODE_DUPLICATE_OBJECT, "{what} {value} is used by two nodes")
    .detail(format!(
        "This node knows {}, but {theirs} knows {}.",
        describe(here),
        describe(there)
    ))
    .hint(
        "IDs and names must be unique among all nodes that know one another. Drop one of the two with \
         ha.node_drop() and create it again with another name (a standby) or with node_id => <a free number>. \
         If one of them no longer exists, run ha.node_drop() on the nodes that still know it.",
    )
}

/// Merges another node's list of nodes, and returns the uids of the new ones. Locks the table.
pub(crate) fn merge(
    incoming: &[Node],
    from: Option<&str>,
    local: &Node,
    theirs: &str,
) -> SqlResult<Vec<String>> {
    catalog::lock()?;
    let known = catalog::all()?;
    // The local node's own row is authoritative.
    let from = from.filter(|uid| *uid != local.node_uid);
    let mut incoming = without_parted(incoming, from)?;
    // Another group may have missed that a member of this one was removed.
    if !incoming
        .iter()
        .any(|node| from == Some(node.node_uid.as_str()) && node.group_name == local.group_name)
    {
        incoming.retain(|node| {
            node.group_name != local.group_name
                || node.is_origin()
                || known.iter().any(|member| member.node_uid == node.node_uid)
        });
    }
    let plan = plan(&known, &incoming, from, theirs)?;
    let total = known.len() + plan.insert.len();
    if total > usize::try_from(guc::max_nodes()).unwrap_or_default() {
        return Err(report!(
            ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "too many nodes for node \"{}\"",
            local.node_name
        )
        .detail(format!(
            "The node would know {total} nodes, but \"ha.max_nodes\" is {}.",
            guc::max_nodes()
        ))
        .hint("Increase \"ha.max_nodes\" on that node and restart it."));
    }
    plan.perform()
}

/// Leaves out the members of parted groups, which another node may still know. Fails if `from` is one of them.
fn without_parted(incoming: &[Node], from: Option<&str>) -> SqlResult<Vec<Node>> {
    let parted = catalog::parted()?;
    let has_parted = |node: &Node| {
        let is_founder =
            |other: &Node| other.group_name == node.group_name && parted.contains(&other.node_uid);
        incoming.iter().any(is_founder)
    };
    let sender = incoming.iter().find(|node| from == Some(node.node_uid.as_str()));
    match sender.filter(|node| has_parted(node)) {
        Some(node) => Err(parted_error(&node.group_name)),
        None => Ok(incoming
            .iter()
            .filter(|node| !has_parted(node))
            .cloned()
            .collect()),
    }
}

/// The refusal of a group that returns after it was parted.
pub(crate) fn parted_error(group: &str) -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "node \"{group}\" was parted from the cluster"
    )
    .detail("It has missed changes, and may have changes that the cluster lacks.")
    .hint("To bring that server back, run ha.node_drop() on it, and ha.node_join() in a new, empty database.")
}

/// The content of a [`MEMBERS_MESSAGE`] for the WAL, which backups and other consumers read.
pub(crate) fn members_message(members: &[Node]) -> SqlResult<String> {
    let mut masked = members.to_vec();
    for member in &mut masked {
        member.dsn = passwords::mask_if_stored(&member.dsn);
    }
    serde_json::to_string(&masked).map_err(|error| invalid("message", &error))
}

/// The content of a [`MEMBERS_MESSAGE`] as a node gets it: with the passwords, as in a handshake.
pub(crate) fn reveal_members_message(content: &[u8]) -> Option<Vec<u8>> {
    let members: Vec<Node> = serde_json::from_slice(content).ok()?;
    serde_json::to_vec(&Vec::from_iter(members.into_iter().map(Node::revealed))).ok()
}

/// Merges the content of a [`MEMBERS_MESSAGE`]. In a transaction.
pub(crate) fn merge_members_message(content: &[u8]) -> SqlResult<()> {
    let members: Vec<Node> = serde_json::from_slice(content).map_err(|error| invalid("message", &error))?;
    merge_group(&members, members.first())
}

/// Merges what a group of the cluster knows; `from` is one of its members. A standby or witness whose id or name is taken
/// is left out, so that the others are still learned. `ha.doctor()` reports it. In a transaction.
pub(crate) fn merge_group(incoming: &[Node], from: Option<&Node>) -> SqlResult<()> {
    let (Some(from), Some(local)) = (from, catalog::local(identity::current()?.as_ref())?) else {
        return Ok(());
    };
    let known = catalog::all()?;
    let is_usable = |node: &&Node| node.is_origin() || rival(&known, node).is_none();
    let usable: Vec<Node> = incoming.iter().filter(is_usable).cloned().collect();
    let sender = usable.iter().find(|node| node.group_name == from.group_name);
    let sender = sender.map(|node| node.node_uid.as_str());
    let theirs = format!("group \"{}\"", from.group_name);
    if plan(&known, &usable, sender, &theirs)?.is_empty() {
        return Ok(());
    }
    merge(&usable, sender, &local, &theirs).map(drop)
}

/// The known node of another group that has this node's id or name.
pub(crate) fn rival<'k>(known: &'k [Node], node: &Node) -> Option<&'k Node> {
    known.iter().find(|other| {
        other.group_name != node.group_name
            && (other.node_id == node.node_id || other.node_name == node.node_name)
    })
}

fn announce(node: &Node) {
    let (id, name) = (node.node_id, node.node_name.clone());
    xact::after_commit(move || {
        events::record(
            "node_known",
            Severity::Info,
            &format!("node \"{name}\" was added to the node catalog"),
            json!({"node_id": id, "node_name": name}),
        );
    });
}
