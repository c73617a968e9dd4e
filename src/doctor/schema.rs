//! Checks of what an application on several writable groups needs: safe sequences, replicated tables and equal schemas.

mod privileges;

use pg_ha_model::{NodeId, slot_name};
use pg_ha_replication::interleave::CROWDED_PERCENT;

use crate::logical::catalog::{dormancy, schema_mode, subscriptions};
use crate::logical::schema_diff::{self, Aspect};
use crate::logical::sequence;
use crate::node::catalog::{self, Node};
use crate::node::peer::connection::Peer;
use crate::node::peer::groups;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::{spi, subxact};

/// Most objects that a finding names.
const SHOWN: usize = 10;

/// The checks of a primary. With one writer, local sequences and tables and a different schema are ordinary choices.
pub(super) fn checks(with_connections: bool) -> SqlResult<Vec<Check>> {
    if !sequence::is_installed() {
        return Ok(Vec::new());
    }
    let mut checks = Vec::from_iter(privileges::check()?);
    checks.extend(super::residency::derived_relations()?);
    let (is_automatic, writers) = (schema_mode::is_automatic(), other_writers()?);
    if is_automatic && dormancy::state() == dormancy::State::Awake || !writers.is_empty() {
        checks.extend([local_keys()?, tables_in_no_set()?]);
    }
    for node in writers.iter().filter(|_| with_connections) {
        // Other checks report a group that cannot be reached.
        if let Ok(found) = against(node, is_automatic) {
            checks.extend(found);
        }
    }
    Ok(checks)
}

/// The checks of a primary that keep each sequence locked until the transaction ends.
pub(super) fn sequence_checks() -> SqlResult<Vec<Check>> {
    if sequence::is_installed() {
        Ok(vec![room()?, misplaced()?])
    } else {
        Ok(Vec::new())
    }
}

/// The groups that this one both receives changes from and sends changes to.
fn other_writers() -> SqlResult<Vec<Node>> {
    let (subscriptions, slots) = (subscriptions::all()?, catalog::provider_slots()?);
    let writes = |node: &Node| {
        let prefix = NodeId::try_from(node.node_id).map(slot_name::prefix);
        subscriptions
            .iter()
            .any(|known| known.provider_node_id == node.node_id)
            && prefix.is_ok_and(|prefix| slots.iter().any(|(slot, _)| slot.starts_with(&prefix)))
    };
    Ok(groups::others()?.into_iter().filter(writes).collect())
}

fn texts(query: &str) -> SqlResult<Vec<String>> {
    Ok(subxact::run_and_unlock(|| {
        spi::read(query, &[], |row| row.get(1))
    })?)
}

/// A check that passes if nothing was found.
pub(super) fn none_of(
    name: impl Into<String>,
    found: &[String],
    wanted: &str,
    hint: impl Into<String>,
) -> Check {
    let listed = match found.split_at_checked(SHOWN) {
        _ if found.is_empty() => "none".to_owned(),
        Some((first, rest)) if !rest.is_empty() => format!("{}; and {} more", first.join("; "), rest.len()),
        _ => found.join("; "),
    };
    Check::new(name, found.is_empty(), listed, wanted, hint)
}

fn room() -> SqlResult<Check> {
    let found = texts(&format!(
        "SELECT format('%s has used %s%%', relation, percent_used) FROM ha.status_sequences \
          WHERE kind = 'interleaved' AND percent_used >= {CROWDED_PERCENT} ORDER BY percent_used DESC, 1"
    ))?;
    Ok(none_of(
        "sequences: room",
        &found,
        &format!("no interleaved sequence that has used {CROWDED_PERCENT}% of its range"),
        "Inserts on this group fail when it is used up. Widen the column with ALTER TABLE ... ALTER COLUMN ... TYPE \
         bigint, and the sequence with ALTER SEQUENCE ... AS bigint.",
    ))
}

fn misplaced() -> SqlResult<Check> {
    Ok(none_of(
        "sequences: slot",
        &sequence::misplaced()?,
        "no interleaved sequence that is outside this group's slot",
        "They return values of another group. For each, run: SELECT ha.sequence_set_kind('<sequence>', 'interleaved')",
    ))
}

fn local_keys() -> SqlResult<Check> {
    let found = texts(
        "SELECT DISTINCT format('%s.%I uses %s', c.relation, c.column_name, c.sequence) \
           FROM ha.sequence_columns c JOIN pg_attribute a ON a.attrelid = c.relation AND a.attname = c.column_name \
          WHERE c.sequence NOT IN (SELECT relation FROM ha.sequence_kinds) \
            AND NOT EXISTS (SELECT FROM ha.sequence_slots WHERE stride = 1) \
            AND c.relation IN (SELECT relation FROM ha.tables WHERE replicated) \
            AND EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.relation AND i.indisunique \
                           AND a.attnum = ANY (i.indkey)) \
          ORDER BY 1",
    )?;
    Ok(none_of(
        "sequences: keys",
        &found,
        "no key of a replicated table that is drawn from a local sequence",
        "Groups draw the same values, and one group's row then replaces another's without an error. For each sequence, \
         run on one node: SELECT ha.sequence_set_kind('<sequence>', 'interleaved'). If the groups already use different \
         values, or only one inserts, declare it 'local' instead.",
    ))
}

fn tables_in_no_set() -> SqlResult<Check> {
    let found = texts(
        "SELECT t.relation::text FROM ha.tables t JOIN pg_class c ON c.oid = t.relation \
          WHERE t.set_name IS NULL AND c.relkind = 'r' AND t.reason = 'in no replication set' ORDER BY 1",
    )?;
    Ok(none_of(
        "tables: in no replication set",
        &found,
        "no table that is in no replication set",
        "Their changes stay on this group. Add each with ha.repset_add_table('default', '<table>'). If a table is meant \
         to be local, call ha.table_set_residency('<table>', 'local'), or add it to a set that no node subscribes to.",
    ))
}

/// A writer of this group that has another provider gets rows that this group never sees, unless they are forwarded.
fn same_providers(name: String, writer: &mut Peer) -> SqlResult<Check> {
    let theirs = writer.query(
        "SELECT DISTINCT group_name::text FROM ha.subscriptions JOIN ha.nodes ON node_name = provider_node ORDER BY 1",
        &[],
    )?;
    let own = subscriptions::all()?;
    let forwards = own.iter().any(|known| !known.forward_origins.is_empty());
    let lacking: Vec<String> = groups::others()?
        .into_iter()
        .filter(|node| !forwards && own.iter().all(|known| known.provider_node_id != node.node_id))
        .filter(|node| {
            theirs
                .iter()
                .flatten()
                .flatten()
                .any(|group| *group == node.group_name)
        })
        .map(|node| format!("no subscription here to group \"{}\"", node.group_name))
        .collect();
    Ok(none_of(
        name,
        &lacking,
        "a subscription to each group that this node subscribes to",
        "This group does not get that group's changes. Subscribe with ha.sub_create(), and then run \"pg_ha repair\" for \
         the rows that it has missed.",
    ))
}

fn against(node: &Node, is_automatic: bool) -> SqlResult<Vec<Check>> {
    let mut peer = groups::connect(node)?.peer;
    let name = |what: &str| format!("node {}: {what}", node.node_name);
    let mut differences = schema_diff::compare(&mut peer, false)?;
    differences
        .retain(|found| found.aspect == Aspect::Structure || is_automatic && found.aspect == Aspect::Access);
    if !is_automatic {
        // Only what sends changes to quarantine: everything else is each node's own business in this mode.
        let tables = texts("SELECT 'table ' || relation FROM ha.tables WHERE replicated")?;
        let is_replicated = |object: Option<&String>| object.is_some_and(|object| tables.contains(object));
        differences.retain(|found| {
            let is_part = found.object.starts_with("column ") || found.object.starts_with("constraint ");
            is_replicated(Some(&found.object)) || is_part && is_replicated(found.parent.as_ref())
        });
    }
    let found: Vec<String> = differences
        .iter()
        .map(|found| format!("{} {}", found.object, found.difference))
        .collect();
    let mut checks = vec![none_of(
        name("schema"),
        &found,
        "no difference",
        format!(
            "Changes that do not fit go to quarantine. The missing DDL may still be on its way, so first let the \
             subscriptions of both groups replicate and catch up. Only if the difference stays, list it with \
             ha.schema_diff({}) and run that DDL on the node that lacks it, after SET ha.replicate_ddl = off.",
            pgrx::spi::quote_literal(&node.node_name)
        ),
    )];
    checks.push(super::residency::against(name("residency"), &mut peer)?);
    if is_automatic {
        checks.push(same_providers(name("providers"), &mut peer)?);
    }
    let interleaves =
        !texts("SELECT kind FROM ha.sequence_kinds WHERE kind = 'interleaved' LIMIT 1")?.is_empty();
    if interleaves && let Some((own, stride)) = sequence::slot_of(None)? {
        let theirs = sequence::slot_of(Some(&mut peer))?;
        checks.push(Check::new(
            name("sequence slot"),
            theirs.is_some_and(|theirs| theirs.0 != own && theirs.1 == stride),
            theirs.map_or("none".to_owned(), |(slot, stride)| format!("{slot} of {stride}")),
            format!("one of {stride} other than {own}"),
            "The two groups draw the same values. Run this for any one interleaved sequence; it corrects all of them: \
             SELECT ha.sequence_set_kind('<sequence>', 'interleaved')",
        ));
    }
    Ok(checks)
}
