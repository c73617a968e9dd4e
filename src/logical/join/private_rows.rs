//! `ha.share_private_rows`: makes the two groups of a major upgrade *partners*, between which no residency rule holds.
//!
//! Each request commits by itself and can be repeated. The new group sends private data only after its copy: until then its
//! private columns hold defaults, which would replace the old group's values.

use pg_ha_join::request::{PartnerStep, Request};
use pgrx::pg_sys::Oid;

use super::member::GroupConnection;
use super::wait::require_own_transaction;
use super::{contents, part};
use crate::logical::catalog::subscription_tables::{self, ExistingRows, NewTable};
use crate::logical::catalog::{residency, subscriptions};
use crate::node::catalog::{self, Node};
use crate::node::local::require_origin;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{relation, server, spi, xact};
use crate::shmem;

fn refusal(detail: String, hint: &str) -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot take the private rows along"
    )
    .detail(detail)
    .hint(hint)
}

/// Returns false if there is nothing to do.
pub(crate) fn share(name: &str, dry_run: bool) -> SqlResult<bool> {
    require_own_transaction("ha.share_private_rows()")?;
    let (local, nodes) = (require_origin()?, catalog::all()?);
    let is_named = |node: &&Node| {
        node.group_name != local.group_name && (node.node_name == name || node.group_name == name)
    };
    let other = nodes.iter().find(is_named).ok_or_else(|| {
        report!(ERRCODE_UNDEFINED_OBJECT, "no other group has a node \"{name}\"")
            .detail("Nothing was changed.")
            .hint("See ha.nodes for the known nodes.")
    })?;
    if !residency::has_rules() {
        return Ok(false);
    }
    let mut here = GroupConnection::connect(&nodes, &local.group_name)?;
    let mut there = GroupConnection::connect(&nodes, &other.group_name)?;
    let (old, new) = (local.node_id, there.about.group.node_id);
    let request = |group, step| Request::Partner { group, step };
    require_no_other_partner(new)?;
    if there.ask(&request(old, PartnerStep::Check))? {
        return Ok(false);
    }
    require_same_region(&nodes, &local.group_name, &mut there)?;
    if dry_run {
        return Ok(true);
    }
    // A copy that is running has left the private rows out.
    part::wait_for_copies(&mut there, &local.group_name, || Ok(()))?;
    there.ask::<bool>(&request(old, PartnerStep::Receive))?;
    here.ask::<bool>(&request(new, PartnerStep::Send))?;
    there.ask::<bool>(&request(old, PartnerStep::Copy))?;
    part::wait_for_copies(&mut there, &local.group_name, || Ok(()))?;
    there.ask_within::<bool>(
        &request(old, PartnerStep::Refresh),
        std::time::Duration::from_secs(24 * 3600),
    )?;
    there.ask(&request(old, PartnerStep::Send))
}

/// Fails unless the new group may take the old one's private rows. The new group may have data only where the old one
/// has. Without regions, it must have joined through the old one.
fn require_same_region(nodes: &[Node], old: &str, new: &mut GroupConnection) -> SqlResult<()> {
    const HINT: &str =
        "Join the new group through the old one, and give its members the old group's --region.";
    let members = |group: &str| {
        Vec::from_iter(
            nodes
                .iter()
                .filter(|node| node.group_name == group && node.has_data()),
        )
    };
    let (ours, theirs) = (members(old), members(new.name()));
    if let Some(node) = theirs
        .iter()
        .find(|node| ours.iter().all(|own| own.region != node.region))
    {
        return Err(refusal(
            format!(
                "Node \"{}\" is not in the region of group \"{old}\".",
                node.node_name
            ),
            HINT,
        ));
    }
    if theirs.iter().all(|node| node.region.is_none())
        && !new.ask::<bool>(&Request::HasJoinedThrough {
            group: old.to_owned(),
        })?
    {
        return Err(refusal(
            format!(
                "Group \"{}\" has no region, and has not joined through \"{old}\".",
                new.name()
            ),
            HINT,
        ));
    }
    Ok(())
}

fn require_no_other_partner(group: i32) -> SqlResult<()> {
    match residency::partner().filter(|(partner, _)| *partner != group) {
        Some((id, _)) => Err(refusal(
            format!("The group with id {id} shares them already."),
            "Finish that upgrade first.",
        )),
        None => Ok(()),
    }
}

/// The replicated tables that a rule restricts.
fn tables() -> SqlResult<Vec<Oid>> {
    let sql = "SELECT DISTINCT relation::oid FROM ha.replication_set_tables JOIN pg_class c ON c.oid = relation \
                WHERE NOT relispartition AND ha.residency_of(relation, false) <> 'shared'";
    Ok(spi::read(sql, &[], |row| row.get(1))?)
}

fn require_no_own_rows() -> SqlResult<()> {
    for part in tables()?
        .into_iter()
        .flat_map(|table| residency::parts(table, residency::by_rule))
    {
        if let Some(shared) = residency::rows(part.oid.into(), &part.share)
            && residency::count_rows(part.oid.into(), &format!("({shared}) IS NOT TRUE"), 1)? > 0
        {
            return Err(refusal(
                format!(
                    "The new group has private rows of its own in table \"{}\".",
                    relation::label(part.oid.into())
                ),
                "The copy would replace them. Delete them there, or name another group.",
            ));
        }
    }
    Ok(())
}

/// One step towards a partnership with this group. Returns whether that is sent private rows.
pub(super) fn serve(group: i32, step: PartnerStep) -> SqlResult<bool> {
    require_no_other_partner(group)?;
    match step {
        PartnerStep::Check if residency::is_partner(group) => {}
        PartnerStep::Check => require_no_own_rows()?,
        PartnerStep::Receive | PartnerStep::Send => {
            spi::execute("DELETE FROM ha.residency_partners", &[])?;
            let arguments = [group.into(), (step == PartnerStep::Send).into()];
            spi::execute("INSERT INTO ha.residency_partners VALUES ($1, $2)", &arguments)?;
            server::invalidate_all_relations();
        }
        PartnerStep::Copy => {
            let subscription = subscriptions::all()?
                .into_iter()
                .find(|it| it.provider_node_id == group);
            let subscription = subscription.ok_or_else(|| {
                refusal(
                    "The new group does not subscribe to the old one.".to_owned(),
                    "See ha.subscriptions there.",
                )
            })?;
            for (schema, name) in tables()?.into_iter().filter_map(server::relation_name) {
                let table = NewTable {
                    schema,
                    name,
                    expected_rows: 0,
                    expected_bytes: 0,
                };
                subscription_tables::request_copy(subscription.id, &table, ExistingRows::Truncate, None)?;
            }
            xact::after_commit(shmem::catalog_changed);
        }
        PartnerStep::Refresh => refresh()?,
    }
    Ok(residency::partner() == Some((group, true)))
}

/// Refreshes what depends on the private rows. The join has gathered statistics and filled the local materialized views
/// without the private rows.
fn refresh() -> SqlResult<()> {
    let sql = "SELECT oid FROM pg_class WHERE relkind = 'm' AND relispopulated AND ha.residency_of(oid) = 'local' ORDER BY 1";
    for table in [tables()?, spi::read(sql, &[], |row| row.get(1))?].concat() {
        contents::analyze(&[(residency::quoted(table), relation::kind(table) == 'm')])?;
    }
    Ok(())
}
