//! `pg_ha part`: removes a member from its group, or a group from the cluster.
//!
//! The node's role decides which, not `--force` or the member that the user is connected to. The name of a standby or
//! witness never stands for its group.

use pg_ha_model::text::shell_word;

use crate::cluster::session::Session;
use crate::cluster::sites::GroupView;
use crate::cluster::{operations, residency, shard};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Args)]
pub(crate) struct PartOptions {
    /// The node; with --group also the name of a group
    node: String,
    /// Remove the node's whole group, whatever the node's role is
    #[arg(long)]
    group: bool,
    /// Remove a group even if it does not answer; this can lose its last changes
    #[arg(long)]
    force: bool,
    /// Succeed without a change if there is no such node or group
    #[arg(long)]
    if_exists: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub(crate) fn run(session: Session, options: &PartOptions) -> Result<()> {
    let name = options.node.as_str();
    // A call in SQL may have removed it from the first database alone.
    let has_group = |database: &Session| database.groups().contains(&name);
    if options.group && (has_group(&session) || session.in_further_databases()?.iter().any(has_group)) {
        return remove_group(session, name, options);
    }
    // A witness knows no nodes.
    if options.if_exists && !session.nodes.is_empty() && session.node(name).is_err() {
        report_absent(name);
        return Ok(());
    }
    let group = session.node(name)?.group.clone();
    if options.group {
        return remove_group(session, &group, options);
    }
    if group == session.group {
        let primary = session.into_primary()?;
        return if primary.name == name {
            remove_group(primary, &group, options)
        } else {
            remove_member(&primary, options)
        };
    }
    // Only the node's own group knows for sure who its primary is.
    match session.move_to_group(&group).and_then(Session::into_primary) {
        Ok(primary) if primary.name == name => remove_group(session, &group, options),
        Ok(primary) => remove_member(&primary, options),
        Err(error) if session.is_sharded => {
            Err(error.within(&format!("could not reach the primary of group \"{group}\"")))
        }
        Err(error) => {
            let session = session.into_primary()?;
            let was_primary = "SELECT FROM ha.status WHERE node_name = $1 AND role = 'primary'";
            let is_alone = session.nodes.iter().filter(|node| node.group == group).count() == 1;
            if is_alone || options.force && session.connection.exists(was_primary, &[&name])? {
                return remove_group(session, &group, options);
            }
            Err(Error::new(format!("could not reach the primary of group \"{group}\""))
                .hint(format!(
                    "Only that primary can remove a member. If the whole group is gone for good, run: pg_ha part --group \
                     --force {}",
                    shell_word(&group)
                ))
                .unless_locked_out(error))
        }
    }
}

fn remove_group(session: Session, group: &str, options: &PartOptions) -> Result<()> {
    let hint = format!(
        "To remove its primary alone, run \"pg_ha switchover\" first. A shard group leaves with: pg_ha shard remove {}",
        shell_word(group)
    );
    shard::refuse(&session, &format!("part group \"{group}\""), &hint)?;
    if session.nodes.iter().all(|node| node.group == group) {
        return Err(
            Error::new(format!("cannot remove group \"{group}\": it is the only group"))
                .hint("To remove its primary alone, run \"pg_ha switchover\" first."),
        );
    }
    let session = session.into_primary()?;
    let lost = if options.force {
        "Its changes that no other group has received are lost, and it can never return."
    } else {
        "It will take no more writes."
    };
    if residency::has_rules(&session)? {
        output::warn(&format!(
            "no other group has the private data of group \"{group}\"; keep its files or backups"
        ));
    }
    // The first database goes last, so that the command can be repeated.
    let mut further = session.in_further_databases()?;
    further.retain(|database| database.groups().len() > 1 && database.groups().contains(&group));
    for database in further.iter().chain([&session]) {
        require_no_quarantine(database, group)?;
    }
    let mut consequence = format!("The whole group \"{group}\" will leave the cluster. {lost}");
    if options.force && session.group != group && session.move_to_group(group).is_ok() {
        consequence += " It is still running: if this group is the one that has fallen behind, remove this one from there.";
    }
    output::confirm(&consequence, options.yes)?;
    let mut left = Vec::new();
    for database in further.iter().chain([&session]) {
        let (sql, force) = ("SELECT ha.node_part($1, $2)", options.force.to_string());
        let parted = database
            .connection
            .cancelable(|connection| connection.execute(sql, &[&group, &force]));
        if parted.is_err() && !left.is_empty() {
            output::warn(&output::printable(&format!(
                "group \"{group}\" has left only these databases: {}; run the command again for the others",
                left.join(", ")
            )));
        }
        left.push(database.connection.database());
        parted.map_err(|error| {
            if further.is_empty() {
                error
            } else {
                error.within(&format!("database \"{}\"", database.connection.database()))
            }
        })?;
    }
    say!("Group \"{group}\" has left the cluster. Its files are still there.");
    let has_clients = "SELECT FROM ha.status_move WHERE moved_to = $1";
    if session.connection.exists(has_clients, &[&group])? {
        output::warn("it had this group's clients; to take them back, run \"pg_ha upgrade --abandon\"");
    }
    if session.groups().len() == 2 {
        say!(
            "One group is left. To make its tables and sequences plain again, run there in each database: SELECT ha.cluster_dissolve()"
        );
    }
    Ok(())
}

/// `ha.node_part()` refuses that too, but only when the group has left the databases before this one.
fn require_no_quarantine(database: &Session, group: &str) -> Result<()> {
    let sql = "SELECT FROM ha.status_subscriptions JOIN ha.nodes ON node_name = provider_node \
                WHERE group_name = $1 AND exceptions > 0";
    if !database.connection.exists(sql, &[&group])? {
        return Ok(());
    }
    let name = database.connection.database();
    Err(Error::new(format!(
        "database \"{name}\" has changes of group \"{group}\" in quarantine"
    ))
    .detail("They could no longer be applied after the part.")
    .hint("Resolve them with ha.exception_retry() or ha.exception_discard(), and run this command again."))
}

fn remove_member(primary: &Session, options: &PartOptions) -> Result<()> {
    let name = &options.node;
    // The member that was asked first may not have heard of the removal yet.
    if options.if_exists && primary.node(name).is_err() {
        report_absent(name);
        return Ok(());
    }
    let loss = match GroupView::read(&primary.connection)?.member(name) {
        Some(member) if member.is_left_behind && member.has_data() => {
            " A forced promotion has left it behind, so it may have commits that the primary lacks: see \
             ha.lost_commits there first."
        }
        _ => "",
    };
    output::confirm(
        &format!(
            "Node \"{name}\" will be removed from group \"{}\".{loss}",
            primary.group
        ),
        options.yes,
    )?;
    operations::drop_member(&primary.connection, name)?;
    say!("Node \"{name}\" was removed. Stop its server; its files are still there.");
    Ok(())
}

fn report_absent(name: &str) {
    output::unchanged(&format!("\"{name}\" is not in the cluster."));
}
