//! `pg_ha shard add`: a shard group from a new server, a Citus worker, a running group or a restored copy.

use std::path::PathBuf;
use std::time::Duration;

use pg_ha_model::text::shell_word;

use crate::cluster::connection::Connection;
use crate::cluster::link::rotation;
use crate::cluster::session::Session;
use crate::cluster::{citus, shard_directory, status};
use crate::setup::destination::Destination;
use crate::setup::options::MemberOptions;
use crate::setup::sharded::restored::{self, Restored};
use crate::setup::sharded::{adoption, first_member, group};
use crate::setup::source::Source;
use crate::setup::{backups, member, sharded};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How long the groups get to open the cluster, or to hear of a new group.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
pub(crate) struct AddOptions {
    #[command(flatten)]
    pub(super) member: MemberOptions,
    /// Archive the WAL and take a daily backup into this directory; each group needs its own
    #[arg(long, value_name = "DIR")]
    backup_to: Option<PathBuf>,
}

pub(crate) fn run(options: &AddOptions) -> Result<()> {
    let common = &options.member.server;
    sharded::check_settings(common)?;
    let destination = Destination::inspect(common)?;
    if let Some(location) = &options.backup_to {
        backups::check(location, &destination.path)?;
    }
    let source = Source::open_coordinator(&options.member.from)?;
    let destination = if destination.has_node(common)? {
        destination
    } else {
        rotation::require_finished(&source.session, "add a group")?;
        first_member::create(common, options.backup_to.is_some(), destination, &source)?;
        Destination::inspect(common)?
    };
    let Some((_, member)) = destination.open_member(common)? else {
        return common.step("add its group to the cluster", || Ok(()));
    };
    let primary = group::open(member)?;
    let copy = Restored::read(&primary.connection)?;
    let is_listed = copy.is_none() && is_listed(&primary, &source)?;
    let primary = match is_listed {
        true if options.backup_to.is_some() => group::configure(common, primary, 0, true)?,
        true => primary,
        false => prepare(options, primary, &source, copy.as_ref())?,
    };
    let is_open = match &copy {
        Some(copy) => attach(options, &primary, &source, copy)?,
        None if is_listed && restored::is_isolated(&source)? => false,
        None => add(options, &primary, &source).map(|()| true)?,
    };
    backups::configure(common, options.backup_to.as_deref(), &primary.connection).inspect_err(|_| {
        output::warn(&format!(
            "group \"{}\" is in the cluster, but takes no backups\n    \
             Correct the error below, and run this command again.",
            primary.group
        ));
    })?;
    if common.dry_run {
        return Ok(());
    }
    if is_open {
        member::show_session(&source.session.reopen()?)?
    } else {
        member::show_session(&primary)?
    }
    say!("\n{}", status::shard_groups_table(source.connection())?);
    say!("\n{}", advice(&primary, &source, is_open)?);
    Ok(())
}

/// Whether the coordinator has this very group, from an earlier run.
fn is_listed(group: &Session, source: &Source) -> Result<bool> {
    let own = group.node(&group.name)?;
    for listed in shard_directory::read(source.connection())?
        .iter()
        .filter(|listed| !listed.is_coordinator)
    {
        let nodes = listed.nodes(&own.dsn)?;
        if nodes
            .iter()
            .any(|node| node.name == own.name && node.address() == own.address())
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Checks the group, and gives it what it lacks. Returns a new session with its primary.
fn prepare(
    options: &AddOptions,
    primary: Session,
    source: &Source,
    copy: Option<&Restored>,
) -> Result<Session> {
    let common = &options.member.server;
    restored::check_kind(source, copy)?;
    let own = shard_directory::read(&primary.connection)?;
    if copy.is_none() && !own.is_empty() && !shard_directory::is_isolated(&own) {
        return Err(Error::new(format!(
            "group \"{}\" is part of a sharded cluster already",
            primary.group
        ))
        .hint("Name the data directory of another group, or a new one."));
    }
    adoption::check(&primary, source)?;
    if copy.is_none() {
        first_member::store_own_password(common, source)?;
    }
    adoption::admit(common, &primary, source)?;
    let primary = group::configure(
        common,
        primary,
        group::connections(source)?,
        options.backup_to.is_some(),
    )?;
    adoption::share_secrets(common, &primary, source)?;
    Ok(primary)
}

fn add(options: &AddOptions, primary: &Session, source: &Source) -> Result<()> {
    let what = format!("add group \"{}\" to the cluster", primary.group);
    options.member.server.step(&what, || {
        let coordinator = source.connection();
        let owner = citus::owner(coordinator)?.unwrap_or_else(|| coordinator.user());
        citus::create_extension(&primary.connection, &owner)?;
        let dsn = adoption::link_of(primary)?.to_conninfo();
        coordinator.cancelable(|connection| connection.execute("SELECT ha.shard_group_add($1)", &[&dsn]))?;
        // The next command may be run against this group, and must find the others there.
        await_open(&primary.connection)
    })?;
    // Citus would copy them within the next CREATE TABLE, which deadlocks if that table refers to one.
    options.member.server.step("copy the reference tables to it", || {
        let sql = "SELECT replicate_reference_tables('block_writes')";
        source
            .connection()
            .cancelable(|connection| connection.execute(sql, &[]))
    })
}

/// Attaches a restored copy. Returns whether it was the last, so that the cluster has opened.
fn attach(options: &AddOptions, primary: &Session, source: &Source, copy: &Restored) -> Result<bool> {
    let (common, mut is_last) = (&options.member.server, false);
    common.step(
        &format!("attach it as the copy of group \"{}\"", copy.group),
        || {
            let dsn = adoption::link_of(primary)?.to_conninfo();
            let sql = "SELECT WHERE ha.shard_group_attach($1, $2) = 0";
            is_last = source
                .connection()
                .cancelable(|connection| connection.exists(sql, &[&copy.group, &dsn]))?;
            Ok(())
        },
    )?;
    if is_last {
        common.step("wait until the cluster opens", || await_open(source.connection()))?;
        await_open(&primary.connection)?;
    }
    Ok(is_last)
}

/// Waits until the connected group knows its cluster, and no group of it is isolated.
fn await_open(connection: &Connection) -> Result<()> {
    let mut poll = Poll::within(OPEN_TIMEOUT).showing("the other groups");
    let sql = "SELECT FROM ha.status_shard_groups HAVING bool_and(state <> 'isolated')";
    while !connection.exists(sql, &[])? {
        if !poll.goes_on() {
            let sql =
                "SELECT string_agg(group_name || ': ' || last_error, E'\\n') FROM ha.status_shard_groups";
            return Err(Error::new("the groups have not found each other")
                .detail(connection.value(sql, &[])?.unwrap_or_default())
                .hint(
                    "Check that they can reach each other's --host and --port, then run this command again.",
                ));
        }
    }
    Ok(())
}

fn advice(primary: &Session, source: &Source, is_open: bool) -> Result<String> {
    if !is_open {
        return restored::advice(source.connection());
    }
    let is_unarchived = "SELECT WHERE current_setting('archive_mode') = 'off'";
    if backups::are_configured(source.connection())? && primary.connection.exists(is_unarchived, &[])? {
        output::warn(&format!(
            "the cluster cannot be restored, because group \"{}\" takes no backups\n    \
             Run this command again with --backup-to.",
            primary.group
        ));
    }
    let mut lines = Vec::new();
    if primary.members().count() == 1 {
        let own = primary.node(&primary.name)?;
        let from = shell_word(&format!("host={} port={}", own.host(), own.port()));
        lines.push(format!(
            "Group \"{}\" cannot fail over yet. Add standbys with:\n  pg_ha standby -D DIR --name NAME --from {from}",
            primary.group
        ));
    }
    let is_unused = "SELECT FROM ha.status_shard_groups HAVING sum(shards) > 0 AND sum(shards) FILTER (WHERE group_name = $1) = 0";
    if source.connection().exists(is_unused, &[&primary.group])? {
        lines.push("Move shards to the group with:\n  pg_ha shard rebalance".to_owned());
    }
    lines.insert(
        0,
        format!("Group \"{}\" is a shard group of the cluster.", primary.group),
    );
    Ok(lines.join("\n"))
}
