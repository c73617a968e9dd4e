//! The preparation of a host: what is looked up, built and tried while its old server runs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use pg_ha_backup_policy::config::is_own_command;
use pg_ha_backup_policy::succession;
use pg_ha_model::group::MemberKind;
use pg_ha_model::{parameter, record};

use super::super::group::Group;
use super::super::problem::{self, Check, Problem};
use super::super::rehearsal::Rehearsal;
use super::super::{UpgradeOptions, privileges};
use super::description::{self, Description};
use super::journal::{self, Identity, Journal, Workspace};
use super::layout::{self, Layout, Place, Side};
use super::members::{self, Members};
use super::plan::{Position, Role, Step};
use super::readiness::Needs;
use super::{configuration, founding, obstacles, pg_upgrade};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::superuser;
use crate::host::last_start::LastStart;
use crate::host::programs::Programs;
use crate::host::raft_log;
use crate::host::server::Server;
use crate::host::settings;
use crate::setup::{backups, destination};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// A member that has not begun the upgrade.
pub(super) struct OldMember {
    pub(super) server: Server,
    pub(super) session: Session,
    pub(super) identity: Identity,
    pub(super) role: Role,
    pub(super) description: Description,
}

impl OldMember {
    /// Starts the server if need be, except in a dry run.
    pub(super) fn open(data: &Path, dry_run: bool) -> Result<OldMember> {
        let bindir = LastStart::read(data).bindir.filter(|bindir| bindir.exists());
        let server = Server::open(data, bindir.as_deref())?;
        obstacles::of_server(&server)?;
        if dry_run && !server.is_running() {
            return Err(Error::new("the server is not running"));
        }
        layout::start(&server)?;
        let database = server.setting("ha.database").filter(|name| !name.is_empty());
        let mut connection = members::connect_locally(&server, database.as_deref().unwrap_or("postgres"))?;
        let state_directory = server.state_directory();
        let state = raft_log::read(&state_directory)?;
        let read = |file: &str, field: &str| {
            let bytes = std::fs::read(state_directory.join(file)).ok()?;
            let value: serde_json::Value = serde_json::from_slice(record::unseal(&bytes).ok()?).ok()?;
            value[field].as_str().map(str::to_owned)
        };
        if let Some(first) = read("identity", "database").filter(|_| database.is_none()) {
            connection = members::connect_locally(&server, &first)?;
        }
        let session = destination::local_session(&server, connection)?;
        let own = state.members.values().find(|member| member.name == session.name);
        let role = match own.map(|own| (own.kind, state.confirmed() == Some(own.id.node))) {
            Some((MemberKind::Witness, _)) => Role::Witness,
            Some((_, true)) => Role::Primary,
            _ => Role::Standby,
        };
        let number = read("member", "system_identifier").and_then(|text| text.parse::<u64>().ok());
        let number = number.ok_or_else(|| Error::new("could not read the server's membership"))?;
        Ok(OldMember {
            identity: Identity {
                name: session.name.clone(),
                database: session.connection.database(),
                superuser: session.connection.user(),
                system_identifier: number.cast_signed().to_string(),
            },
            description: Description::read(&state_directory, &session.connection)?,
            role,
            server,
            session,
        })
    }

    fn layout(&self, programs: &Programs) -> Result<Layout> {
        let (server, data) = (&self.server, &self.server.data_directory);
        let wal = data.join("pg_wal");
        let old = Place {
            bindir: server.programs.bindir.clone(),
            major: server.programs.major,
            data: data.clone(),
            state: server.state_directory(),
            wal: wal.canonicalize().ok().filter(|_| wal.is_symlink()),
            debian: server.debian.as_ref().map(|cluster| cluster.name.clone()),
        };
        let is_named = server
            .setting("ha.state_directory")
            .is_some_and(|path| !path.is_empty());
        Ok(Layout {
            new: old.successor(programs, is_named),
            tablespaces: layout::tablespaces(data)?,
            old,
        })
    }
}

/// How the checks of a host have ended.
pub(super) enum Prepared {
    /// The host is ready for its first change.
    Ready(Box<Journal>),
    /// A dry run has found nothing.
    WouldPass,
    /// The problems have been printed.
    Refused,
}

pub(super) fn run(workspace: &Workspace, data: &Path, options: &UpgradeOptions) -> Result<Prepared> {
    let programs = new_programs(options)?;
    let old = OldMember::open(data, options.dry_run)?;
    let journal = plan(&old, &programs, options)?;
    obstacles::of_releases(workspace, &journal.layout.new, &old.session.connection)?;
    require_turn(&old, &journal, options)?;
    let mut problems = of_standbys(&old, &programs)?;
    if old.role == Role::Primary {
        problems.extend(of_primary(&old, &journal)?);
    }
    options.print(&problems);
    let failed = options.failed(&problems).join(",");
    if !failed.is_empty() {
        say!("\nNothing was changed. Put this right and run the command again, or add --force={failed}.");
        return Ok(Prepared::Refused);
    }
    workspace.save(&journal)?;
    match try_new_server(workspace, &old, &journal, options) {
        Ok(()) if !options.dry_run => Ok(Prepared::Ready(Box::new(journal))),
        outcome => {
            journal.layout.stop(Side::New)?;
            workspace.end(&journal, Side::New)?;
            outcome?;
            say!(
                "This member can be upgraded to PostgreSQL {}. Nothing was changed.",
                programs.major
            );
            Ok(Prepared::WouldPass)
        }
    }
}

fn new_programs(options: &UpgradeOptions) -> Result<Programs> {
    let Some(bindir) = options.bindir.as_deref() else {
        return Err(Error::new(
            "--in-place needs --bindir with the new version's programs",
        ));
    };
    Programs::find(Some(bindir), None)
}

/// The checks that can come before an earlier attempt's server is removed.
pub(super) fn check_programs(workspace: &Workspace, data: &Path, options: &UpgradeOptions) -> Result<()> {
    let programs = new_programs(options)?;
    let old = OldMember::open(data, options.dry_run)?;
    obstacles::of_releases(workspace, &old.layout(&programs)?.new, &old.session.connection)
}

fn plan(old: &OldMember, programs: &Programs, options: &UpgradeOptions) -> Result<Journal> {
    let (connection, is_primary) = (&old.session.connection, old.role == Role::Primary);
    if is_primary {
        obstacles::of_group(&old.session, &raft_log::read(&old.server.state_directory())?)?;
    }
    let (layout, own) = (old.layout(programs)?, &options.in_place);
    obstacles::of_layout(&layout, connection)?;
    let link = own.link && is_primary;
    if !link {
        obstacles::of_space(&layout, connection)?;
    }
    if let Some((name, _)) = own
        .settings
        .iter()
        .find(|(name, _)| parameter::excluded(name).is_some())
    {
        return Err(
            Error::new(format!("cannot set parameter \"{name}\" for the group"))
                .hint("Change it in each member's configuration."),
        );
    }
    Ok(Journal {
        format: journal::FORMAT,
        position: Position {
            role: old.role,
            link,
            step: Step::Check,
            back: None,
        },
        layout,
        identity: old.identity.clone(),
        description: old.description.clone(),
        databases: old.session.databases(),
        owner: connection
            .value("SELECT pg_get_userbyid(10)", &[])?
            .unwrap_or_default(),
        initdb: pg_upgrade::initdb_options(connection, programs.major)?,
        parameters: BTreeMap::from_iter(own.settings.iter().filter(|_| is_primary).cloned()),
        backup_to: if is_primary {
            backup_location(old, programs.major, own.backup_to.as_deref())?
        } else {
            None
        },
        unarchived: Vec::new(),
        session_options: pg_upgrade::session_options(connection)?,
        skips_sync: connection.exists("SELECT WHERE NOT current_setting('fsync')::boolean", &[])?,
    })
}

fn backup_location(old: &OldMember, major: u32, given: Option<&str>) -> Result<Option<String>> {
    let Some(config) = &old.description.backups else {
        return match given {
            None => Ok(None),
            Some(_) => Err(
                Error::new("cannot use --backup-to, because the group has no backups")
                    .hint("Call ha.backup_configure() after the upgrade."),
            ),
        };
    };
    let mut repository = config.repository.clone();
    repository.location = match given {
        Some(given) if Path::new(given) != Path::new(&repository.location) => given.to_owned(),
        None if description::is_directory(&repository) => {
            succession::after_upgrade(&repository.location, major, |path| Path::new(path).exists())
        }
        _ => {
            return Err(Error::new("the new version's backups need a location of their own")
                .detail(format!("Those of the old one are in \"{}\", and stay there.", repository.location))
                .hint("Prepare another one on each member, such as a second file with a new stanza, and name it with --backup-to."));
        }
    };
    if description::is_directory(&repository) {
        let location = crate::host::directory::absolute(&PathBuf::from(&repository.location))?;
        backups::check(&location, &old.server.data_directory)?;
        repository.location = location.display().to_string();
    }
    obstacles::of_backup_location(&repository, &old.server.programs)?;
    Ok(Some(repository.location))
}

/// Fails unless it is this member's turn, and it can log in to the others.
fn require_turn(old: &OldMember, journal: &Journal, options: &UpgradeOptions) -> Result<()> {
    let mut members = Members::new(&old.identity, &old.description.members);
    match (old.role, &old.description.retirement) {
        (Role::Primary, Some(reason)) => Err(Error::new(
            "the group is retired, and this host has no journal of that",
        )
        .detail(format!("The reason is: {reason}."))
        .hint("Run this command with --back first.")),
        (Role::Standby | Role::Witness, Some(_)) => {
            let (_, primary) = members.new_primary()?;
            let sql = "SELECT current_setting('server_version_num')::integer / 10000";
            let (theirs, own) = (
                primary.value(sql, &[])?.unwrap_or_default(),
                journal.layout.new.major,
            );
            let is_fenced = "SELECT WHERE current_setting('transaction_read_only')::boolean";
            if theirs != own.to_string() {
                Err(Error::new(format!(
                    "the new primary runs PostgreSQL {theirs}, and --bindir has {own}"
                )))
            } else if old.role == Role::Witness && primary.exists(is_fenced, &[])? {
                Err(Error::new("the new primary accepts no writes yet").hint("Upgrade the standbys first."))
            } else {
                Ok(())
            }
        }
        (role, None) if role != Role::Primary && !options.dry_run => Err(Error::new(format!(
            "member \"{}\" is not the primary",
            old.identity.name
        ))
        .hint("Run this command on the primary's host first. With --dry-run it checks this host now.")),
        _ => members.ask_others().into_iter().try_for_each(|contact| {
            let place = format!("member \"{}\"", contact.name);
            contact.connection.map(drop).map_err(|error| error.within(&place))
        }),
    }
}

/// The problems of this standby, or on the primary those of all standbys. They would show only after the writes have stopped.
fn of_standbys(old: &OldMember, programs: &Programs) -> Result<Vec<Problem>> {
    let own = &old.session.connection;
    let Some(needs) = Needs::of(own, programs)? else {
        return Ok(Vec::new());
    };
    if old.role != Role::Primary {
        return needs.problems(&old.identity.name, own);
    }
    let mut problems = Vec::new();
    for contact in Members::new(&old.identity, &old.description.members).ask_others() {
        problems.extend(needs.problems(&contact.name, &contact.connection?)?);
    }
    Ok(problems)
}

/// Runs the rehearsal and the primary's other checks that `--force` can override.
fn of_primary(old: &OldMember, journal: &Journal) -> Result<Vec<Problem>> {
    let open = |database: &str| -> Result<Group> {
        let connection = old.session.connection.in_database(database)?;
        Group::on(&old.session.group, connection)
    };
    let (first, mut problems) = (open(&old.identity.database)?, Vec::new());
    let rehearsal = Rehearsal::begin(&first, &journal.layout.new.programs(), &mut problems)?;
    problems.extend(rehearsal.try_database(&first)?);
    for name in journal.databases.iter().skip(1) {
        problems.extend(problem::in_database(
            name.clone(),
            rehearsal.try_database(&open(name)?)?,
        ));
    }
    // A database that is not replicated is upgraded too. The scratch server needs template1 as it is.
    for name in founding::connectable(&first.primary)? {
        if !journal.databases.contains(&name) && name != "template1" {
            let database = first.primary.in_database(&name)?;
            superuser::require(&database)?;
            problems.extend(problem::in_database(name, rehearsal.try_schema(&database)?));
        }
    }
    problems.extend(failing_archiver(&first.primary)?);
    problems.extend(own_archive(&first.primary, journal)?);
    let sql = "SELECT slot_name FROM pg_replication_slots WHERE slot_name !~ '^ha_' AND NOT temporary";
    let advice = "Their tools need new slots, and new base backups.";
    let slots =
        Check::Replication.problem_with("These physical slots are lost", &first.list(sql, &[])?, advice);
    for note in privileges::foresee(&first, rehearsal.major)?
        .into_iter()
        .chain(slots)
    {
        note.print_note();
    }
    report_trusted_roles(&first.primary)?;
    Ok(problems)
}

/// Names the roles that could use the superuser's rights of `pg_upgrade`. The command cannot prevent that.
fn report_trusted_roles(primary: &Connection) -> Result<()> {
    let mut examples = BTreeMap::new();
    for name in founding::connectable(primary)? {
        for row in primary
            .in_database(&name)?
            .query(include_str!("trusted.sql"), &[])?
            .iter()
        {
            let example = format!("{} in database \"{name}\"", row.text("example"));
            examples.entry(row.text("rolname").to_owned()).or_insert(example);
        }
    }
    for (role, example) in examples {
        let found = format!("pg_upgrade may run code of role \"{role}\" as the superuser, such as {example}");
        let advice = "If you do not trust that role, upgrade without --in-place.";
        Check::Privileges.problem(found, advice).print_note();
    }
    Ok(())
}

/// The shutdown archives the rest of the WAL, if the archiver works.
fn failing_archiver(primary: &Connection) -> Result<Option<Problem>> {
    let sql =
        "SELECT FROM pg_stat_archiver, pg_ls_archive_statusdir() WHERE name = last_failed_wal || '.ready'";
    Ok(primary.exists(sql, &[])?.then(|| {
        Check::Settings.problem(
            "The archiver fails, so the old version's backups would lack its last commits".to_owned(),
            "Repair the archive first; see \"pg_ha doctor\".",
        )
    }))
}

/// The two clusters write WAL files of the same names, which must not meet in one archive.
fn own_archive(primary: &Connection, journal: &Journal) -> Result<Option<Problem>> {
    let sql = "SELECT name, setting FROM pg_settings WHERE setting <> '' AND (name = 'restore_command' \
                   OR name IN ('archive_command', 'archive_library') AND current_setting('archive_mode') <> 'off')";
    let rows = primary.query(sql, &[])?;
    let names = rows.iter().filter(|row| !is_own_command(row.text("setting")));
    let names = names.map(|row| row.text("name").to_owned());
    let names = Vec::from_iter(
        names.filter(|name| settings::is_of_archive(name) && !journal.parameters.contains_key(name)),
    );
    Ok(Check::Settings.problem_with(
        "These settings would lead the new version to the old one's WAL archive",
        &names,
        "Give it another archive with --set NAME=VALUE. Override this only if your tool keeps the two apart.",
    ))
}

/// Builds the new server's files, lets `pg_upgrade` check them, and asks before anything stops.
fn try_new_server(
    workspace: &Workspace,
    old: &OldMember,
    journal: &Journal,
    options: &UpgradeOptions,
) -> Result<()> {
    let (connection, new) = (&old.session.connection, &journal.layout.new);
    output::step(&format!("- try the configuration on PostgreSQL {}", new.major));
    configuration::carry_over(workspace, journal)?;
    configuration::check(&journal.layout)?;
    if old.role == Role::Standby {
        return Ok(());
    }
    output::step("- run pg_upgrade --check");
    let link = connection.value(
        "SELECT dsn FROM ha.node_catalog WHERE node_name = $1",
        &[&old.identity.name],
    )?;
    pg_upgrade::write_rules(workspace, connection, link.as_deref())?;
    pg_upgrade::initdb(journal)?;
    pg_upgrade::check(workspace, journal, connection)?;
    obstacles::of_backup_tool(workspace, journal)?;
    if old.role == Role::Primary && !options.dry_run {
        output::confirm(&consequence(journal), options.yes)?;
    }
    Ok(())
}

fn consequence(journal: &Journal) -> String {
    let (description, major) = (&journal.description, journal.layout.new.major);
    let has_standbys = description.standbys(&journal.identity.name).next().is_some();
    let mut text = format!("The group will accept no writes until this server runs PostgreSQL {major}");
    text.push_str(match (has_standbys, description.is_strict()) {
        (true, true) => " and has its standbys again.",
        (true, false) => ", and cannot fail over until the other members do.",
        (false, _) => ".",
    });
    if journal.position.link && !has_standbys {
        text.push_str(" With --link and no standby, only a backup leads back to the old version.");
    }
    text
}
