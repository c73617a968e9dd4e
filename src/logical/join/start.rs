//! `ha.node_join`: checks a join, reserves the node's name and id on every group, and leaves the rest to the join worker.

use std::collections::BTreeSet;

use pg_ha_join::checks::{self, some_of};
use pg_ha_join::plan;
use pg_ha_join::request::{Applicant, Inventory, Request};
use pg_ha_join::step::Step;
use pg_ha_join::terms::{Term, Wish};

use super::member::{self, GroupConnection, descriptions};
use super::{contents, terms};
use crate::logical::catalog::join_state;
use crate::logical::large_object::storage;
use crate::logical::sequence;
use crate::node::catalog::Node;
use crate::node::local::{local_node, require_origin, require_updated_primary};
use crate::node::peer::connection::{Peer, Purpose, parse_dsn};
use crate::node::peer::{dsn_checks, handshake};
use crate::node::{capacity, group_members};
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::InterruptMode;
use crate::pg::{server, xact};
use crate::topology::further_database;
use crate::topology::node::{self, NewNode};

/// The arguments of `ha.node_join`.
pub(crate) struct NewJoin {
    pub(crate) existing_dsn: String,
    pub(crate) name: String,
    pub(crate) dsn: String,
    pub(crate) region: Option<String>,
    pub(crate) wish: Wish,
}

/// Creates the local node in the first step of a join, and returns its id.
pub(crate) fn node_join(new: NewJoin) -> SqlResult<i32> {
    let NewJoin {
        existing_dsn,
        name,
        dsn,
        region,
        wish,
    } = new;
    parse_dsn(&existing_dsn)?;
    parse_dsn(&dsn)?;
    require_updated_primary("join a cluster")?;
    require_empty()?;
    let identity = further_database::server_identity()?;
    let own_group = identity
        .as_ref()
        .map(|identity| further_database::check(identity, &name))
        .transpose()?;
    dsn_checks::require_local_dsn(&dsn)?;

    let first = first_contact(&existing_dsn)?;
    checks::require_member(&first.about)?;
    let mut nodes = first.response.nodes.clone();
    let mut members = member::discover(&mut nodes, first.name())?;
    drop(first);
    if let Some(own_group) = &own_group {
        require_new_database(own_group, &nodes)?;
    }
    let warnings = check(&mut members, &nodes, &wish)?;
    let wanted_id = match &own_group {
        Some(own_group) => reserve_own_group(&mut members, &nodes, own_group, &dsn).map(|()| None)?,
        None => Some(reserve(&mut members, &nodes, &name, &dsn)?),
    };

    let node_id = node::node_create(NewNode {
        name,
        dsn,
        group_name: None,
        node_id: wanted_id,
        region,
        info: None,
    })?;
    join_state::set_step(require_origin()?.node_id, Step::Queue)?;
    join_state::set_groups(&member::names(&members), &nodes)?;
    terms::store(&wish)?;
    warnings.into_iter().for_each(Report::warn);
    Ok(node_id)
}

fn require_empty() -> SqlResult<()> {
    if let Some(node) = local_node()? {
        return Err(report!(
            ERRCODE_DUPLICATE_OBJECT,
            "this database is already node \"{}\"",
            node.node_name
        )
        .detail("ha.node_join() creates the node itself.")
        .hint("If it is joining, see ha.status_join. Otherwise drop it first with ha.node_drop()."));
    }
    let mut objects = contents::user_objects()?;
    let (_, large_objects) = storage::count_unreplicated()?;
    objects.extend(
        large_objects
            .into_iter()
            .map(|oid| ("large object".to_owned(), oid)),
    );
    if objects.is_empty() {
        return Ok(());
    }
    let names: Vec<String> = objects
        .iter()
        .map(|(kind, name)| format!("{kind} {name}"))
        .collect();
    Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot join a cluster from a database that is not empty")
    .detail(format!("It contains {}.", some_of(&names)))
    .hint("Create a database from template0, and run CREATE EXTENSION pg_ha in it. The join copies the cluster's schema."))
}

/// The primary of the group that the caller named.
fn first_contact(dsn: &str) -> SqlResult<GroupConnection> {
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    if peer
        .query("SELECT FROM pg_catalog.pg_extension WHERE extname = 'pg_ha'", &[])?
        .is_empty()
    {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "{} is not a node",
            peer.name()
        )
        .detail("Extension \"pg_ha\" is not installed in that database.")
        .hint("Check dbname in existing_dsn."));
    }
    dsn_checks::require_role(&mut peer)?;
    GroupConnection::find(dsn, &[], InterruptMode::Interruptible)
}

/// Refuses a join that could not finish. Returns warnings about what it will leave behind.
fn check(members: &mut [GroupConnection], nodes: &[Node], wish: &Wish) -> SqlResult<Vec<Report>> {
    if let Some(other) = members
        .iter()
        .find(|member| member.response.encoding != server::encoding())
    {
        let theirs = &other.response.encoding;
        return Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot join a cluster from a database with another encoding"
        )
        .detail(format!(
            "Node \"{}\" has {theirs}, and this database has {}.",
            other.name(),
            server::encoding()
        ))
        .hint(format!(
            "Create the database with TEMPLATE template0 ENCODING '{theirs}'."
        )));
    }
    let Some(source) = members.first_mut() else {
        return Ok(Vec::new());
    };
    let mut inventory: Inventory = source.ask(&Request::Inventory)?;
    let settled = terms::check(source, wish);
    let sends_large_objects = settled
        .as_ref()
        .is_ok_and(|terms| terms.contains(&Term::SendLargeObjects))
        && !source.about.choices.has_local_large_objects;
    if sends_large_objects {
        inventory.large_objects = 0;
    }
    let described = descriptions(members);
    let source = described[0];
    checks::require_mesh(&described)?;
    checks::require_room(&capacity::read()?, &described)?;
    checks::require_copyable(&contents::installation()?, source, &inventory)?;
    super::extensions::require_copyable(&inventory)?;
    // In a major upgrade, only one group takes writes.
    if !settled
        .as_ref()
        .is_ok_and(|terms| terms.contains(&Term::DeferLevel))
    {
        checks::require_replicable(&inventory)?;
    }
    let takes_part = |group: &String| {
        described
            .iter()
            .any(|member| member.name() == group || member.is_joining(group))
    };
    let groups = nodes
        .iter()
        .filter(|node| node.is_origin())
        .map(|node| node.group_name.clone());
    let outside: Vec<String> = groups.filter(|group| !takes_part(group)).collect();
    let mut warnings = checks::warnings(&inventory, &plan::sets_of(source, &described), &outside);
    warnings.extend(checks::other_locale(&contents::locale()?, &inventory));
    sequence::check_free_slot(&mut member::peers(members))?;
    // Last, since no choice helps against the refusals above.
    settled?;
    Ok(warnings.into_iter().map(Report::from).collect())
}

/// Reserves the name and a free id on all groups, until the transaction rolls back or the join ends.
fn reserve(members: &mut [GroupConnection], nodes: &[Node], name: &str, dsn: &str) -> SqlResult<i32> {
    let mut taken: BTreeSet<i32> = nodes.iter().map(|node| node.node_id).collect();
    for member in members.iter() {
        // A parted node that returns would take the slots of its successor for its own.
        taken.extend(member.about.parted.iter().map(|parted| parted.group.node_id));
        let others = member.about.joins.iter().filter(|join| join.name != name);
        taken.extend(others.map(|join| join.id));
    }
    let mut reserved = BTreeSet::new();
    while let Some(id) = plan::choose_id(name, &taken) {
        if try_reserve(members, nodes, (name, id), dsn, &mut reserved)? {
            return Ok(id);
        }
        taken.insert(id);
    }
    Err(report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "all node ids are in use"))
}

/// Reserves the name and id for a further database, which has those of the node that created the local group.
fn reserve_own_group(
    members: &mut [GroupConnection],
    nodes: &[Node],
    own_group: &[Node],
    dsn: &str,
) -> SqlResult<()> {
    for origin in own_group.iter().filter(|node| node.is_origin()) {
        let (name, id) = (origin.node_name.as_str(), origin.node_id);
        let mut parted = members.iter().flat_map(|member| &member.about.parted);
        if parted.any(|parted| parted.group.node_id == id && parted.group.node_name != name)
            || !try_reserve(members, nodes, (name, id), dsn, &mut BTreeSet::new())?
        {
            return Err(report!(ERRCODE_DUPLICATE_OBJECT, "node id {id} is already in use")
            .detail(
                "This server has it in all of its databases, and that cluster has given it to another node.",
            )
            .hint("Put the database on another server."));
        }
    }
    Ok(())
}

/// False if a group has given the id to another node. `reserved`: the groups that have a reservation already.
fn try_reserve(
    members: &mut [GroupConnection],
    nodes: &[Node],
    (name, id): (&str, i32),
    dsn: &str,
    reserved: &mut BTreeSet<String>,
) -> SqlResult<bool> {
    let applicant = Applicant {
        name: name.to_owned(),
        id,
        system_identifier: server::system_identifier().to_string(),
        knows_terms: true,
        dsn: Some(dsn.to_owned()),
    };
    let request = Request::Reserve {
        applicant,
        dsn: dsn.to_owned(),
    };
    // Two nodes that want the same name or id then meet on the first group.
    let mut in_order: Vec<&mut GroupConnection> = members.iter_mut().collect();
    in_order.sort_by_key(|member| member.about.group.node_id);
    for member in in_order {
        if !member.ask::<bool>(&request)? {
            return Ok(false);
        }
        if reserved.insert(member.name().to_owned()) {
            let name = name.to_owned();
            tell_on_abort(nodes, member.name(), || true, Request::Release { name });
        }
    }
    Ok(true)
}

/// Refuses a cluster that a further database cannot join: one that has this server already, or another node with the name
/// or id of a member.
fn require_new_database(own_group: &[Node], nodes: &[Node]) -> SqlResult<()> {
    // Any salt stands for the one that the database will get.
    let future = own_group
        .iter()
        .map(|member| group_members::in_further_database(member, None, "", 2));
    handshake::plan(&future.collect::<Vec<_>>(), nodes, None, "the cluster").map(drop)
}

/// Sends a request to a group if the transaction rolls back and `is_due` then.
pub(super) fn tell_on_abort(
    nodes: &[Node],
    group: &str,
    is_due: impl Fn() -> bool + 'static,
    request: Request,
) {
    let (nodes, group) = (nodes.to_vec(), group.to_owned());
    xact::on_abort(move || {
        let tell = || GroupConnection::connect_as(&nodes, &group, InterruptMode::Held)?.send(&request);
        if let Some(Err(error)) = is_due().then(tell) {
            error
                .prefixed(&format!("could not undo the changes on group \"{group}\""))
                .hint("See ha.status_join there, and repeat the call.")
                .warn();
        }
    });
}
