//! `pg_ha database`: the further databases of a cluster. The same command continues after an interruption.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::SeqCst;

use pg_ha_join::terms::Wish;
use pg_ha_model::text::shell_word;
use serde_json::{Value, json};

use crate::cluster::connection::Connection;
use crate::cluster::link::rotation;
use crate::cluster::node::Node;
use crate::cluster::release;
use crate::cluster::session::Session;
use crate::cluster::target::Target;
use crate::cluster::terms::{Standing, TermOptions};
use crate::cluster::{access_rules, dormancy, roles, shard, superuser};
use crate::host::password;
use crate::setup::join;
use crate::setup::options::parse_object_name;
use crate::terminal::error::{Error, Result};
use crate::terminal::{interrupt, outcome, output};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum DatabaseAction {
    /// Replicate a database on all groups, and create it where it is missing
    Add {
        /// The database
        #[arg(value_parser = parse_object_name)]
        name: String,
        /// The application's login role, which owns a new database [default: the database's name]
        #[arg(long, value_name = "ROLE", value_parser = parse_object_name)]
        owner: Option<String>,
        #[command(flatten)]
        terms: TermOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Stop replicating a database; each group keeps its copy
    Remove {
        /// The database
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        /// Go on although the connected group's copy may lack rows
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show the databases of all groups
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
}

impl DatabaseAction {
    pub(crate) fn target(&self) -> &Target {
        let (DatabaseAction::Add { target, .. }
        | DatabaseAction::Remove { target, .. }
        | DatabaseAction::List { target, .. }) = self;
        target
    }
}

pub(crate) fn run(session: &Session, action: &DatabaseAction) -> Result<()> {
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    match action {
        DatabaseAction::Add {
            name, owner, terms, ..
        } => {
            let hint = "It has one database. Use a schema in it, or another cluster.";
            shard::refuse(session, "replicate further databases", hint)?;
            add(session, name, owner.as_deref(), terms)
        }
        DatabaseAction::Remove { name, yes, force, .. } => {
            shard::refuse(
                session,
                "remove a database",
                "It has only one, which all groups need.",
            )?;
            remove(session, name, *yes, *force)
        }
        DatabaseAction::List { json, .. } => list(session, *json),
    }
}

/// A superuser's session with the primary of a group, in the same database.
fn primary_of(session: &Session, group: &str) -> Result<Session> {
    let primary = session.move_to_group(group).and_then(Session::into_primary).map_err(|error| {
        Error::new(format!("could not reach the primary of group \"{group}\""))
            .hint("The command needs every group. Remove one that is gone for good with \"pg_ha part --group --force\".")
            .unless_locked_out(error)
    })?;
    superuser::require(&primary.connection)?;
    Ok(primary)
}

/// What a group has of a database.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Presence {
    Replicated,
    Filled,
    Empty,
    Joining,
    Missing,
}

impl Presence {
    /// The rank of a group in this state. The group with the lowest rank is the source for the others.
    fn rank(self) -> u8 {
        match self {
            Presence::Replicated => 0,
            Presence::Filled => 1,
            Presence::Empty | Presence::Missing => 2,
            Presence::Joining => 3,
        }
    }
}

fn presence(primary: &Connection, name: &str) -> Result<Presence> {
    if !roles::has_database(primary, name)? {
        return Ok(Presence::Missing);
    }
    let database = primary.in_database(name)?;
    if roles::is_node(&database)? {
        let is_joining = database.exists("SELECT FROM ha.join_state WHERE state <> 'ready'", &[])?;
        return Ok(if is_joining {
            Presence::Joining
        } else {
            Presence::Replicated
        });
    }
    let objects = "SELECT FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'S', 'f') \
                      AND relnamespace IS DISTINCT FROM to_regnamespace('ha') AND relpersistence <> 't'";
    Ok(if database.exists(objects, &[])? {
        Presence::Filled
    } else {
        Presence::Empty
    })
}

/// Fails unless a group can replicate this database with so many other groups.
fn check(primary: &Session, name: &str, other_groups: usize) -> Result<()> {
    let connection = &primary.connection;
    if primary.databases().iter().any(|known| known == name) {
        return Ok(());
    }
    release::require_catalog(connection)?;
    if connection.exists(
        "SELECT FROM pg_database WHERE datname = $1 AND datistemplate",
        &[&name],
    )? {
        return Err(Error::new(format!("cannot replicate database \"{name}\": it is a template"))
            .detail("Workers stay connected to a replicated database, so CREATE DATABASE could no longer copy it."));
    }
    connection.execute("SELECT ha.database_check($1)", &[&other_groups.to_string()])
}

/// The wish for a database that is added. Unless it has a level already, it gets that of the first database.
fn wish_for(source: &Session, presence: Presence, name: &str, terms: &TermOptions) -> Result<Wish> {
    let mut wish = terms.wish();
    let has_own = presence == Presence::Replicated
        && Standing::read(&source.connection.in_database(name)?)?
            .level()
            .is_some();
    if wish.consistency.is_none() && !has_own {
        wish.consistency = Standing::read(&source.connection)?.level();
    }
    Ok(wish)
}

/// Copies a database that is a node on `origin` to these groups. With none, it only gets its level.
fn copy(origin: &Connection, groups: &[&Session], wish: &Wish) -> Result<()> {
    let standing = Standing::read(origin)?;
    for group in groups {
        standing.check(origin, wish, group.connection.major())?;
    }
    for group in groups {
        output::step(&format!("- copy it to group \"{}\"", group.group));
        join::join_database(&group.connection, origin, wish)?;
    }
    match &wish.consistency {
        Some(level) if groups.is_empty() && standing.level().as_ref() != Some(level) => {
            outcome::set_changed(true);
            origin.cancelable(|origin| origin.execute("SELECT ha.set_consistency($1)", &[level]))
        }
        _ => Ok(()),
    }
}

/// Replicates a database of a restored server again.
pub(crate) fn add_restored(session: &Session, name: &str) -> Result<()> {
    add(session, name, None, &TermOptions::default())
}

fn add(session: &Session, name: &str, owner: Option<&str>, terms: &TermOptions) -> Result<()> {
    rotation::require_finished(session, "add a database")?;
    let primaries = session
        .groups()
        .into_iter()
        .map(|group| primary_of(session, group));
    let primaries = primaries.collect::<Result<Vec<_>>>()?;
    for primary in &primaries {
        let checked = check(primary, name, primaries.len() - 1);
        checked.map_err(|error| error.within(&format!("group \"{}\"", primary.group)))?;
    }
    outcome::set_changed(access_rules::admit_database(session, name)?);
    let mut sites = Vec::new();
    for primary in &primaries {
        let major = "SELECT current_setting('server_version_num')::int / 10000";
        let major = primary
            .connection
            .value(major, &[])?
            .and_then(|major| major.parse::<u32>().ok());
        sites.push((
            presence(&primary.connection, name)?,
            major.unwrap_or_default(),
            primary,
        ));
    }
    // A schema can be copied only to the same or a newer version.
    sites.sort_by_key(|(presence, major, _)| (presence.rank(), *major, *presence));
    let [(presence, major, source), others @ ..] = &sites[..] else {
        return Ok(());
    };
    let is_older =
        |(presence, theirs, _): &&(Presence, u32, _)| *presence != Presence::Replicated && theirs < major;
    if let Some((_, theirs, other)) = others.iter().find(is_older) {
        return Err(Error::new(format!(
            "cannot copy database \"{name}\" to an older PostgreSQL version"
        ))
        .detail(format!(
            "It is on group \"{}\" with PostgreSQL {major}, and group \"{}\" runs {theirs}.",
            source.group, other.group
        ))
        .hint("Finish the major upgrade first, or move the database to the older group with pg_dump."));
    }
    if let Some((_, _, other)) = others.iter().find(|(presence, ..)| *presence == Presence::Filled) {
        return Err(Error::new(format!(
            "database \"{name}\" is not empty on group \"{}\"",
            other.group
        ))
        .detail(format!(
            "Group \"{}\" has it too, and the others copy it from one group.",
            source.group
        ))
        .hint("If that group has lost its state directory, call ha.rejoin() in the database there. Otherwise drop or rename it on all groups but the one whose contents you want."));
    }
    let wish = wish_for(source, *presence, name, terms)?;
    interrupt::RESUMABLE.store(true, SeqCst);
    if sites.iter().any(|site| site.0 != Presence::Replicated) {
        outcome::set_changed(true);
    }
    if *presence == Presence::Missing {
        output::step(&format!(
            "- create database \"{name}\" on group \"{}\"",
            source.group
        ));
        create(source, name, owner.unwrap_or(name))?;
    }
    let origin = source.connection.in_database(name)?;
    if !roles::is_node(&origin)? {
        output::step(&format!("- replicate it on group \"{}\"", source.group));
        let [node, dsn] = join::prepare_database(&source.connection, &origin)?;
        origin.cancelable(|origin| dormancy::create_cluster(origin, &node, &dsn, None))?;
    }
    let lacking = others
        .iter()
        .filter(|(presence, ..)| *presence != Presence::Replicated);
    copy(
        &origin,
        &Vec::from_iter(lacking.map(|(_, _, other)| *other)),
        &wish,
    )?;
    for primary in &primaries {
        let hint = "Create it with ha.sub_create(), and run \"pg_ha repair\". Or remove the database, keep one copy, and add it again.";
        require_subscriptions(
            &primary.connection.in_database(name)?,
            &primary.group,
            &session.groups(),
            hint,
        )?;
    }
    say!(
        "Database \"{name}\" is replicated on {}.",
        group_list(session.groups())
    );
    Ok(())
}

/// The node of a group that the connected database subscribes to.
fn provider_in(connection: &Connection, group: &str) -> Result<Option<String>> {
    let sql = "SELECT provider_node FROM ha.status_subscriptions JOIN ha.nodes ON node_name = provider_node \
                WHERE group_name = $1";
    connection.value(sql, &[&group])
}

/// Fails unless the connected database, which is on group `own`, subscribes to each other one of `groups`.
fn require_subscriptions(connection: &Connection, own: &str, groups: &[&str], hint: &str) -> Result<()> {
    for group in groups.iter().filter(|group| **group != own) {
        if provider_in(connection, group)?.is_none() {
            let name = connection.database();
            return Err(Error::new(format!(
                "database \"{name}\" on group \"{own}\" has no subscription to group \"{group}\""
            ))
            .detail("It may lack rows that were written there.")
            .hint(hint));
        }
    }
    Ok(())
}

fn group_list(groups: Vec<&str>) -> String {
    let noun = if groups.len() == 1 { "group" } else { "groups" };
    format!("{noun} {}", groups.join(", "))
}

/// Creates a database and its owner. The role is created in the first database, from which it reaches the other groups.
fn create(primary: &Session, name: &str, owner: &str) -> Result<()> {
    let connection = &primary.connection;
    if !roles::exists(connection, owner)? {
        // It is saved before it is set, so an interruption cannot leave one that nobody knows.
        let password = password::generate()?;
        save_password(primary, owner, &password)?;
        roles::put(
            connection,
            owner,
            "",
            Some(&connection.verifier(owner, &password)?),
        )?;
        output::step(&format!(
            "  the password of role \"{owner}\" is in {}",
            password::file().display()
        ));
    }
    roles::create_database(connection, name, owner, "")
}

/// Saves an owner's password for each server and its router, and for the primary's router ports on any host.
fn save_password(primary: &Session, owner: &str, password: &str) -> Result<()> {
    let mut entries = Vec::new();
    for node in primary.nodes.iter().filter(|node| !node.is_witness) {
        let mut ports = router_ports(primary, node).to_vec();
        if node.name == primary.name {
            password::save_for_routers(&ports, owner, password)?;
        }
        ports.push(node.port().to_owned());
        entries.extend(ports.into_iter().map(|port| password::Entry {
            host: node.host().to_owned(),
            port,
            role: owner.to_owned(),
            password: password.to_owned(),
        }));
    }
    password::save(&entries)
}

/// The ports of a node's router. For a node that does not answer, the default ones.
fn router_ports(primary: &Session, node: &Node) -> [String; 2] {
    let session = primary.move_to(node).ok();
    let server_port: u32 = node.port().parse().unwrap_or_default();
    [("ha.router_port", 1000), ("ha.router_read_port", 1001)].map(|(setting, distance)| {
        let sql = "SELECT nullif(current_setting($1), '0')";
        let chosen = session
            .as_ref()
            .and_then(|session| session.connection.value(sql, &[&setting]).ok()?);
        chosen.unwrap_or_else(|| (server_port + distance).to_string())
    })
}

fn remove(session: &Session, name: &str, yes: bool, force: bool) -> Result<()> {
    if name == session.connection.database() {
        return Err(Error::new(format!(
            "cannot remove database \"{name}\": it is the first database"
        ))
        .detail("The members of each group connect to each other in it.")
        .hint("To take a whole group out of the cluster, use \"pg_ha part --group\"."));
    }
    let mut sites: Vec<Session> = Vec::new();
    for group in session.groups() {
        let primary = primary_of(session, group)?;
        if primary.databases().iter().any(|known| known == name) {
            sites.push(primary.in_database(name)?);
        }
    }
    // The database may have peers that the first one has not.
    let known: BTreeSet<String> = sites
        .iter()
        .flat_map(Session::groups)
        .map(str::to_owned)
        .collect();
    for group in known
        .iter()
        .filter(|group| !session.groups().contains(&group.as_str()))
    {
        let knows = sites.iter().find(|site| site.groups().contains(&group.as_str()));
        sites.extend(knows.map(|site| primary_of(site, group)).transpose()?);
    }
    if sites.is_empty() {
        if !roles::has_database(&session.connection, name)? {
            return Err(Error::new(format!("database \"{name}\" does not exist")));
        }
        output::unchanged(&format!("Database \"{name}\" is not replicated."));
        return Ok(());
    }
    for kept in sites.iter().filter(|site| site.group == session.group && !force) {
        let hint = "Connect to the group whose copy you will keep, or pass --force.";
        require_subscriptions(&kept.connection, &kept.group, &kept.groups(), hint)?;
    }
    let consequence =
        format!("The groups' copies of database \"{name}\" will no longer get each other's changes.");
    output::confirm(&consequence, yes)?;
    interrupt::RESUMABLE.store(true, SeqCst);
    // The connected group goes last, and so takes writes all the time.
    while let Some(site) = sites.pop() {
        output::step(&format!("- stop replicating it on group \"{}\"", site.group));
        leave(&site, &sites)?;
    }
    say!(
        "Database \"{name}\" is no longer replicated. Each group keeps its copy; to replicate it again, drop all but one \
         and run: pg_ha database add {}",
        shell_word(name)
    );
    Ok(())
}

/// Takes a group out of a database's cluster, with what the others have committed so far, and drops its node.
fn leave(site: &Session, others: &[Session]) -> Result<()> {
    let connection = &site.connection;
    superuser::require(connection)?;
    let has_peers = "SELECT FROM ha.nodes WHERE group_name <> $1";
    if !connection.exists("SELECT WHERE ha.node_join_cancel()", &[])?
        && connection.exists(has_peers, &[&site.group])?
    {
        for other in others {
            let marker = other.connection.value("SELECT ha.sync_event()", &[])?;
            let provider = provider_in(connection, &other.group)?;
            let sql = "SELECT WHERE ha.wait_for_sync_event($1, $2, '10 s')";
            if provider.is_none() || !connection.exists(sql, &[&provider, &marker])? {
                output::warn(&format!("it lacks the last changes of group \"{}\"", other.group));
            }
        }
        connection.cancelable(|connection| connection.execute("SELECT ha.node_part($1)", &[&site.group]))?;
    }
    connection.execute("SELECT ha.node_accept_writes()", &[])?;
    connection.execute(
        "SELECT ha.node_drop(node_name) FROM ha.nodes WHERE node_name = $1",
        &[&site.name],
    )
}

fn list(session: &Session, json: bool) -> Result<()> {
    let mut databases: BTreeMap<(bool, String), Vec<(&str, Value)>> = BTreeMap::new();
    for group in session.groups() {
        let primary = session.move_to_group(group).and_then(Session::into_primary);
        match primary.and_then(|primary| {
            primary
                .connection
                .objects("SELECT * FROM ha.status_databases", &[])
        }) {
            Ok(rows) => {
                for row in rows
                    .into_iter()
                    .filter(|row| row["replicated"] == true || row["database"] != "postgres")
                {
                    let key = (row["is_first"] != true, output::text(&row["database"]));
                    databases.entry(key).or_default().push((group, row));
                }
            }
            Err(error) if group == session.group => return Err(error),
            Err(error) => output::warn(&format!("could not ask group \"{group}\": {}", error.message)),
        }
    }
    let rows = databases.iter().map(|((is_further, name), copies)| {
        let groups = |is_wanted: fn(&Value) -> bool| {
            let groups: Vec<&str> = copies.iter().filter(|(_, row)| is_wanted(row)).map(|(group, _)| *group).collect();
            if json { json!(groups) } else { json!(groups.join(", ")) }
        };
        json!({
            "database": name,
            "is_first": if json { json!(!is_further) } else { json!((!is_further).then_some("yes")) },
            "replicated_on": groups(|row| row["replicated"] == true),
            "local_on": groups(|row| row["replicated"] != true),
            "stopped_on": groups(|row| {
                row["replicated"] == true && (row["supervisor_pid"].is_null() || row["stopped_subscriptions"] != 0)
            }),
        })
    });
    let columns = [
        ("database", "Database"),
        ("is_first", "First"),
        ("replicated_on", "Replicated on"),
        ("local_on", "Local on"),
        ("stopped_on", "STOPPED ON"),
    ];
    output::print_rows(&rows.collect::<Vec<_>>(), json, &columns, "There is no database.");
    Ok(())
}
