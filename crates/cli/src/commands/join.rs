//! `pg_ha join`: a new writable group, with a copy of the replicated databases.

use pg_ha_join::terms::Wish;
use pg_ha_model::text::shell_word;

use crate::cluster::connection::Connection;
use crate::cluster::link::rotation;
use crate::cluster::local_login::LocalLogin;
use crate::cluster::session::Session;
use crate::cluster::terms::{Standing, TermOptions};
use crate::cluster::{dormancy, roles, shard, superuser};
use crate::host::programs::Programs;
use crate::setup::destination::Destination;
use crate::setup::local::Local;
use crate::setup::options::{MemberOptions, ServerOptions};
use crate::setup::source::{self, Source};
use crate::setup::{failover_only, join, member, preflight};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Args)]
pub(crate) struct JoinOptions {
    #[command(flatten)]
    pub(crate) member: MemberOptions,
    #[command(flatten)]
    terms: TermOptions,
}

/// `rehearse` tries the join on a scratch server, for a dry run.
pub(crate) fn run(
    JoinOptions {
        member: options,
        terms,
    }: &JoinOptions,
    rehearse: fn(&Session, &Programs, &ServerOptions) -> Result<()>,
) -> Result<()> {
    let common = &options.server;
    let destination = Destination::inspect(common)?;
    if destination.is_member {
        destination.resume_member(common, |server, connection| {
            common.step("wait until the join is complete", || {
                join::wait_for_join(&connection)
            })?;
            match Source::open(&options.from) {
                Ok(source) => {
                    if !common.dry_run {
                        adopt_parameters(&source, &connection)?;
                    }
                    join_further_databases(options, terms, &source, || {
                        server.connect(&connection.database())
                    })?
                }
                Err(error) => output::warn(&format!(
                    "could not ask the cluster for further databases: {}",
                    error.message
                )),
            }
            member::show(server, connection)
        })?;
        return Ok(());
    }
    let source = Source::open(&options.from)?;
    let hint = "Add a group with \"pg_ha shard add\", or a member with \"pg_ha standby\".";
    shard::refuse(&source.session, "join a multi-master group", hint)?;
    rotation::require_finished(&source.session, "join")?;
    check_terms(
        terms,
        &source,
        join::programs(common, &destination, &source)?.major,
    )?;
    for name in source.session.databases() {
        let explanation = dormancy::explain_join(&source.connection().in_database(&name)?, common.dry_run)?;
        match explanation.trim_end() {
            "" => {}
            text if common.dry_run => say!("{text}\n"),
            text => output::step(text),
        }
    }
    let inherited = source.settings_of_new_group()?;
    let (local, _) = join::create_server(options, destination, &source, inherited)?;
    if common.dry_run {
        foresee_refusals(&source, &local)?;
        rehearse(&source.session, &local.programs, common)?;
    }
    let source = failover_only::end(options, source)?;
    common.step(
        &format!("join through \"{}\" and copy the database", source.node.name),
        || {
            let connection = local.server()?.connect(&source.database)?;
            superuser::require(&connection)?;
            let (existing, own) = (source.link.to_conninfo(), source.dsn_of(&local)?);
            if !roles::is_node(&connection)? {
                let node = [existing.as_str(), &common.name, &own];
                join::begin(&connection, node, common.region.as_deref(), &terms.wish())?;
            }
            join::wait_for_join(&connection)?;
            adopt_parameters(&source, &connection)
        },
    )?;
    join_further_databases(options, terms, &source, || {
        local.server()?.connect(&source.database)
    })?;
    if common.dry_run {
        return Ok(());
    }
    let server = local.server()?;
    member::show(&server, server.connect(&source.database)?)?;
    source
        .session
        .databases()
        .iter()
        .try_for_each(|name| require_no_difference(&server.connect(name)?))
}

/// Fails if the join's comparison has found rows that differ from the source's.
fn require_no_difference(connection: &Connection) -> Result<()> {
    let tables = connection.column(
        "SELECT DISTINCT relation::text FROM ha.comparisons WHERE differences > 0",
        &[],
    )?;
    if tables.is_empty() {
        return Ok(());
    }
    Err(Error::new(format!(
        "the node has joined, but its copy of database \"{}\" differs",
        connection.database()
    ))
    .detail(format!("This concerns {}.", pg_ha_join::checks::some_of(&tables)))
    .hint("See \"pg_ha diff\" and \"pg_ha repair\"."))
}

/// The wish for a further database. It keeps a level of its own, and otherwise gets that of the first.
fn further_wish(terms: &TermOptions, first: &Standing, further: &Standing) -> Wish {
    let inherited = terms.consistency.clone().or_else(|| first.level());
    Wish {
        consistency: inherited.filter(|_| further.level().is_none()),
        ..terms.wish()
    }
}

/// Fails unless the owner has made the choices that every database needs.
fn check_terms(terms: &TermOptions, source: &Source, major: u32) -> Result<()> {
    let first = Standing::read(source.connection())?;
    first.check(source.connection(), &terms.wish(), major)?;
    for name in source.session.databases().iter().skip(1) {
        let database = source.connection().in_database(name)?;
        let further = Standing::read(&database)?;
        let checked = further.check(&database, &further_wish(terms, &first, &further), major);
        checked.map_err(|error| error.within(&format!("database \"{name}\"")))?;
    }
    Ok(())
}

/// Finds what `ha.node_join()` would miss on the new server, which a dry run does not create.
fn foresee_refusals(source: &Source, local: &Local<'_>) -> Result<()> {
    for name in source.session.databases() {
        let database = source.connection().in_database(&name)?;
        preflight::require_extensions(&local.programs, &database)?;
        let tablespaces = "SELECT spcname AS name FROM pg_tablespace \
                            WHERE oid IN (SELECT reltablespace FROM pg_class) AND spcname !~ '^pg_' ORDER BY 1";
        for tablespace in database.column(tablespaces, &[])? {
            output::warn(&output::printable(&format!(
                "the join will be refused until the new server has tablespace \"{tablespace}\"; create it there, and \
                 run the command again"
            )));
        }
    }
    Ok(())
}

/// Makes the source's group parameters those of the new group, with the values that its server was set up with.
///
/// Only in a major upgrade: a group parameter overrides `ALTER SYSTEM` and the files, by which a group that runs beside
/// its source may be configured.
fn adopt_parameters(source: &Source, connection: &Connection) -> Result<()> {
    let is_same_version = "SELECT WHERE current_setting('server_version_num')::integer / 10000 = $1::integer";
    if connection.exists(is_same_version, &[&source.major.to_string()])? {
        return Ok(());
    }
    let own = source::settings_of_new_group(connection)?;
    for row in source
        .connection()
        .query("SELECT name FROM ha.parameters", &[])?
        .iter()
    {
        let name = row.text("name");
        let sql =
            "SELECT ha.parameter_set($1, $2) WHERE NOT EXISTS (SELECT FROM ha.parameters WHERE name = $1)";
        if let Some(value) = own.get(name)
            && let Err(error) =
                superuser::require(connection).and_then(|()| connection.execute(sql, &[&name, &value]))
        {
            output::warn(&error.message);
        }
    }
    Ok(())
}

/// Copies the further databases, one after the other: a new slot waits for every running transaction of the server, and
/// a copy is one.
fn join_further_databases(
    options: &MemberOptions,
    terms: &TermOptions,
    source: &Source,
    connect: impl Fn() -> Result<Connection>,
) -> Result<()> {
    let databases = source.session.databases();
    for (index, name) in databases.iter().enumerate().skip(1) {
        let join = || {
            let first = connect()?;
            superuser::require(&first)?;
            let database = source.connection().in_database(name)?;
            let wish = further_wish(
                terms,
                &Standing::read(source.connection())?,
                &Standing::read(&database)?,
            );
            join::join_database(&first, &database, &wish)
        };
        let step = options.server.step(&format!("copy database \"{name}\""), join);
        if let Err(error) = step {
            output::warn(&output::printable(&format!(
                "this server has joined only in these databases: {}; to give up altogether, also run \"pg_ha part --group {}\"",
                databases[..index].join(", "),
                shell_word(&options.server.name)
            )));
            return Err(error.within(&format!("database \"{name}\"")));
        }
    }
    Ok(())
}
