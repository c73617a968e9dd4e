//! `pg_ha standby`: a physical standby, from a base backup or adopted.

use std::path::Path;

use pg_ha_host::base_backup::{self, SILENCE_TIMEOUT};
use pg_ha_model::Conninfo;

use crate::cluster::certificates::CertificateKind;
use crate::cluster::connection::{self, Connection};
use crate::cluster::sites::GroupView;
use crate::cluster::{citus, node, release, residency};
use crate::host::directory::{self, NewDirectory};
use crate::host::raft_log;
use crate::host::server::Server;
use crate::host::{hba, programs, settings};
use crate::setup::checksums;
use crate::setup::destination::{self, Destination};
use crate::setup::from_backup::Repository;
use crate::setup::local::Local;
use crate::setup::member;
use crate::setup::options::MemberOptions;
use crate::setup::preflight;
use crate::setup::source::{self, Source};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output::{self, Progress};

#[derive(Debug, clap::Args)]
pub(crate) struct StandbyOptions {
    #[command(flatten)]
    pub(crate) member: MemberOptions,
    /// Preference in a failover, from 0 (never) to 1000 [default: 100]
    #[arg(long, value_parser = clap::value_parser!(u16).range(..=1000))]
    priority: Option<u16>,
    /// Take the data from the group's newest backup and its WAL archive, instead of from the primary
    #[arg(long)]
    from_backup: bool,
    /// A standby for reports: it has no vote, confirms no commits, and only its own read port leads to it
    #[arg(long)]
    reporting: bool,
    /// Do not ask before the standby takes private data to another region
    #[arg(short, long)]
    yes: bool,
}

pub(crate) fn run(options: &StandbyOptions) -> Result<()> {
    let common = &options.member.server;
    let destination = Destination::inspect(common)?;
    if destination.is_member {
        report_ignored(&destination, options);
        return member::resume(&destination, &options.member);
    }
    let mut source = Source::open(&options.member.from)?;
    source.require_region(common.region.as_deref())?;
    if let Some(server) = &destination.server {
        require_standby_of(server, &source)?;
    }
    let repository = options.from_backup.then(|| Repository::of(&source)).transpose()?;
    let inherited = source.settings(false)?;
    let mut local = Local::plan(
        common,
        destination,
        &source.database,
        Some(&source.defaults()),
        Some(source.major),
        inherited,
    )?;
    local.is_failover_only = crate::setup::failover_only::is_on(source.connection())?;
    if local.destination.server.is_some() {
        // It inherits no settings, and would pause its replay with fewer locks than `init` has given the primary.
        let name = settings::LOCKS;
        let value = source
            .connection()
            .value("SELECT current_setting($1)", &[&name])?;
        local.locks = value.and_then(|value| Some((name, value.parse().ok()?)));
    }
    if citus::owner(source.connection())?.is_some() && source.session.is_sharded {
        citus::require_installed(&local.programs)?;
    }
    let registered = source.check_newcomer(&local, true)?;
    check_host(&local, &source, options)?;
    confirm_private_data(&source, options)?;
    let rules = source.admit(&local)?;
    // The archive has the WAL that follows a backup.
    let copies = local.destination.server.is_none() && repository.is_none() && !common.dry_run;
    let slot = copies.then(|| retain_wal(source.connection()));
    let upstream = Upstream::find(&source, common.region.as_deref())?;
    if let Some(relay) = upstream.relay.as_ref().filter(|_| copies) {
        // This slot ends with its session.
        retain_wal(relay);
    }
    let what = match &repository {
        Some(repository) => format!("unpack the newest backup of {}", repository.location),
        None => format!("take a base backup of \"{}\"", upstream.name),
    };
    let fill = |directory: &mut NewDirectory| {
        match &repository {
            Some(repository) => {
                require_replication(&local, &source, &upstream)?;
                repository.unpack(&local, &source, directory)?;
            }
            None => base_backup(&local, &source, &upstream, directory)?,
        }
        if repository.is_none() && upstream.relay.is_some() {
            source.copy_auto_conf(&directory.staging(), &[])?;
        }
        make_standby(&source, &directory.staging())
    };
    local.prepare(&what, fill, |text| hba::of_further_member(text, &rules))?;
    source.share_passwords(&local)?;
    // Only now: a backup that fails leaves no member behind, whose slot would retain WAL.
    if registered {
        source.readmit(&local)?;
    } else {
        common.step(
            &format!(
                "add standby \"{}\" to group \"{}\"",
                common.name, source.session.group
            ),
            || {
                let (dsn, priority) = (
                    source.dsn_of(&local)?,
                    options.priority.unwrap_or(100).to_string(),
                );
                let sql = "SELECT ha.standby_create($1, $2, $3, $4)";
                source
                    .connection()
                    .execute(sql, &[&common.name, &dsn, &priority, &common.region])
            },
        )?;
    }
    if options.reporting {
        common.step("make it a reporting standby", || {
            let sql = release::with_consent(source.connection(), "ha.node_set", "$1, 'reporting', 'on'")?;
            source.connection().execute(&sql, &[&common.name])
        })?;
    }
    checksums::match_primary(&local, source.connection())?;
    local.start()?;
    common.step("wait until it streams", || {
        member::wait_for_member(&mut source.session, &local.server()?, &common.name)
    })?;
    if common.dry_run {
        return Ok(());
    }
    // It has ended with its session if the primary has changed.
    let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
                WHERE slot_name = $1 AND active_pid = pg_backend_pid()";
    source.connection().execute(sql, &[&slot.flatten()])?;
    member::show_group(&source.session)?;
    member::require_no_lack(source.connection(), &common.name)
}

/// Makes a standby for `pg_ha up`.
pub(crate) fn follow(member: MemberOptions, priority: Option<u16>, reporting: bool, yes: bool) -> Result<()> {
    run(&StandbyOptions {
        member,
        priority,
        from_backup: false,
        reporting,
        yes,
    })
}

/// Names the options that an existing member does not have.
fn report_ignored(destination: &Destination, options: &StandbyOptions) {
    let server = destination.server.as_ref();
    let Some(state) = server.and_then(|server| raft_log::read(&server.state_directory()).ok()) else {
        return;
    };
    for own in state
        .members
        .values()
        .filter(|it| it.name == options.member.server.name)
    {
        if options
            .priority
            .is_some_and(|priority| u32::from(priority) != own.priority)
        {
            output::step("--priority is ignored; use \"pg_ha config set\".");
        }
        if options.reporting && !state.is_reporting(own.id.node) {
            output::step("--reporting is ignored; use \"pg_ha config set\".");
        }
    }
}

/// The member from which the standby copies: the primary, or in a remote region the relay.
struct Upstream {
    name: String,
    /// How other nodes reach it, with the link role's password.
    link: Conninfo,
    relay: Option<Connection>,
    /// It is in another region, and can compress the copy.
    compresses: bool,
}

impl Upstream {
    fn find(source: &Source, region: Option<&str>) -> Result<Upstream> {
        let group = GroupView::read(source.connection())?;
        let Some(relay) = region.and_then(|region| group.relay_of(region)) else {
            let primary = group
                .members
                .iter()
                .find(|member| member.name == source.node.name);
            let has_lz4 = "SELECT FROM pg_settings WHERE name = 'wal_compression' AND 'lz4' = ANY (enumvals)";
            return Ok(Upstream {
                compresses: primary.is_some_and(|it| it.region != region.unwrap_or_default())
                    && source.connection().exists(has_lz4, &[])?,
                name: source.node.name.clone(),
                link: source.link.clone(),
                relay: None,
            });
        };
        let session = &source.session;
        let connection = session.login.connect(session.node(&relay.name)?);
        Ok(Upstream {
            name: relay.name.clone(),
            compresses: false,
            link: node::link(source.connection(), &relay.name)?,
            relay: Some(connection.map_err(|error| error.within(&format!("relay \"{}\"", relay.name)))?),
        })
    }
}

/// Residency rules do not hold within a group.
fn confirm_private_data(source: &Source, options: &StandbyOptions) -> Result<()> {
    let common = &options.member.server;
    let Some(region) = &common.region else {
        return Ok(());
    };
    let is_new_region = "SELECT FROM ha.nodes WHERE group_name = $1 AND kind NOT IN ('former', 'witness') HAVING bool_and(region <> $2)";
    let group = &source.session.group;
    // A further database that admits no login must not keep a standby from being added.
    if !source.connection().exists(is_new_region, &[group, region])?
        || !residency::has_rules(&source.session).unwrap_or(false)
    {
        return Ok(());
    }
    let consequence =
        format!("The standby would take the private data of group \"{group}\" to region \"{region}\".");
    if common.dry_run {
        say!("{consequence}");
        return Ok(());
    }
    output::confirm(&consequence, options.yes)
}

/// Creates a temporary slot, and returns its name. Until the standby has its own, any checkpoint, such as that of
/// another base backup, could remove the WAL that it needs. Without a free slot it runs the risk of a second copy.
fn retain_wal(server: &Connection) -> Option<String> {
    let sql = "SELECT slot_name FROM pg_create_physical_replication_slot('new_standby_' || pg_backend_pid(), true, true)";
    server.value(sql, &[]).ok().flatten()
}

/// Fails unless the server is a standby of this very cluster. No other is adopted.
fn require_standby_of(server: &Server, source: &Source) -> Result<()> {
    let is_copy = source::is_copy_of(&server.data_directory, source)?;
    if is_copy && server.data_directory.join("standby.signal").exists() {
        return Ok(());
    }
    Err(destination::other_server(server).detail(if is_copy {
        "It holds a copy of the cluster that is not a standby."
    } else {
        "It holds another PostgreSQL server."
    }))
}

/// Fails, before anything is changed or copied, unless this host can run the standby.
fn check_host(local: &Local<'_>, source: &Source, options: &StandbyOptions) -> Result<()> {
    let primary = source.connection();
    if local.destination.server.is_none() {
        preflight::check_space(&local.destination.path, primary, !options.from_backup)?;
    }
    // The copy brings postgresql.auto.conf, which outranks the inherited settings.
    preflight::check(local, &source.settings(true)?)?;
    preflight::check_standby(local, primary)?;
    // The real run keeps a standby that streams, and then asks it what it would lack as the primary.
    if local.options.dry_run && options.priority != Some(0) && !options.reporting {
        let sql = "SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate";
        let names = primary.column(sql, &[])?;
        // A database that admits no login must not keep a standby from being added.
        for database in names.iter().filter_map(|name| primary.in_database(name).ok()) {
            preflight::require_extensions(&local.programs, &database)?;
        }
    }
    Ok(())
}

/// Fails before a backup is unpacked if the standby could not stream afterwards.
fn require_replication(local: &Local<'_>, source: &Source, upstream: &Upstream) -> Result<()> {
    Connection::try_replication(&link_from_here(local, source, upstream)?)
        .map_err(|error| member::rejection(&upstream.name, &error.message))
}

/// The connection string by which the new standby will reach its upstream, for use before its server exists.
fn link_from_here(local: &Local<'_>, source: &Source, upstream: &Upstream) -> Result<Conninfo> {
    let mut link = upstream.link.clone();
    if local.has_authority() && link.get("sslrootcert").is_none() {
        // The data directory has no root certificate yet. This file begins with one.
        let root = local.tls_files().authority_file().display().to_string();
        match source.certificate {
            CertificateKind::Managed => link = connection::with(&link, &[("sslrootcert", &root)])?,
            _ if link.verifies() => link.stop_verifying(),
            _ => {}
        }
    }
    Ok(link)
}

fn base_backup(
    local: &Local<'_>,
    source: &Source,
    upstream: &Upstream,
    directory: &mut NewDirectory,
) -> Result<()> {
    let mut command = local.programs.command("pg_basebackup");
    programs::in_english(&mut command);
    base_backup::copy_from(&mut command, link_from_here(local, source, upstream)?)?;
    command.args(upstream.compresses.then_some("--compress=server-lz4"));
    if local.skips_sync() {
        command.arg("--no-sync");
    }
    command.arg("--pgdata").arg(directory.staging());
    let sql =
        "SELECT location FROM pg_tablespace, pg_tablespace_location(oid) location WHERE location LIKE '/%'";
    for row in source.connection().query(sql, &[])?.iter() {
        let location = row.text("location");
        let staging = directory.claim_tablespace(Path::new(location))?;
        command.arg(base_backup::tablespace_mapping(location, &staging));
    }
    let mut progress = Progress::new("copying");
    let copied = programs::run_unless_silent(&mut command, SILENCE_TIMEOUT, |line| {
        let Some((done, total)) = base_backup::parse_progress(line) else {
            return false;
        };
        let detail = format!("{} of {}", output::bytes(done), output::bytes(total));
        progress.update(Some(100.0 * done as f64 / total.max(1) as f64), &detail);
        true
    })?;
    progress.finish();
    copied.map(drop).ok_or_else(|| {
        let minutes = SILENCE_TIMEOUT.as_secs() / 60;
        Error::new(format!(
            "the base backup of \"{}\" has not advanced for {minutes} minutes",
            upstream.name
        ))
        .hint("Check that server, the network and this host's disk, then run this command again.")
    })
}

/// Removes everything from a copy that describes the primary rather than the data.
fn make_standby(source: &Source, staging: &Path) -> Result<()> {
    let heading = format!(
        "# The settings of node {:?} when this standby was created.\n",
        source.node.name
    );
    directory::write_file(&staging.join("postgresql.conf"), heading)?;
    source.copy_access_files(staging)?;
    // A primary may have its socket in its data directory. The lock file names a process that may exist on this host too.
    let _missing = std::fs::remove_file(staging.join(format!(".s.PGSQL.{}.lock", source.node.port())));
    settings::remove_from_auto_conf(staging, settings::NOT_INHERITED.into_iter())?;
    crate::cluster::configuration::drop_member_parameters(source.connection(), staging)?;
    // The group takes over from here; until then the file marks the directory as a standby's.
    std::fs::write(staging.join("standby.signal"), "").context(|| "could not write standby.signal".to_owned())
}
