//! `pg_ha restore --group --name`: when every member is lost, restores the backup on an empty host, and founds a group of one
//! that goes on in the same repository.
//!
//! The restore leaves a file in the data directory, by which a second run finds that it only has to go on.

mod inheritance;

use std::path::Path;
use std::process::Command;

use pg_ha_backup_policy::group_restore::{FOUNDING_FILE, Founding};

use self::inheritance::Inheritance;
use super::{RestoreOptions, await_restore, holds_server, restore_command};
use crate::cluster::local_login::LocalLogin;
use crate::cluster::operations;
use crate::cluster::session::Session;
use crate::host::server::Server;
use crate::host::{directory, programs};
use crate::setup::destination;
use crate::setup::options::ServerOptions;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::{outcome, output};

/// The other subcommands that make a restored server a member.
pub(crate) struct Setup {
    /// Takes the first database, and whether the schema mode is manual.
    pub(crate) init: fn(ServerOptions, &str, bool) -> Result<()>,
    pub(crate) add_database: fn(&Session, &str) -> Result<()>,
}

fn read_founding(data: &Path) -> Option<Founding> {
    let is_complete = data.join("PG_VERSION").exists();
    let json = std::fs::read(data.join(FOUNDING_FILE))
        .ok()
        .filter(|_| is_complete)?;
    serde_json::from_slice(&json).ok()
}

pub(crate) fn run(options: &RestoreOptions, mut server: ServerOptions, setup: &Setup) -> Result<()> {
    let data = directory::absolute(&options.data_directory)?;
    if read_founding(&data).is_none() && !restore(options, &data)? {
        return Ok(());
    }
    let founding =
        read_founding(&data).ok_or_else(|| Error::new("the restore has left no description of the group"))?;
    let Some((first, further)) = founding.databases.split_first() else {
        return Err(Error::new("the restored server has no replicated database"));
    };
    if options.dry_run {
        say!(
            "would make the restored server in \"{}\" the first member",
            data.display()
        );
        return Ok(());
    }
    // The WAL stays from the server's first start on, until the backups are configured.
    server.settings.push(("archive_mode".to_owned(), "on".to_owned()));
    server.settings.extend(founding.settings.clone());
    let mut inheritance = Inheritance::of(&founding);
    inheritance.prepare(&Server::open(&data, options.bindir.as_deref())?)?;
    (setup.init)(server, first, founding.is_schema_manual)?;
    let server = Server::open(&data, options.bindir.as_deref())?;
    let session = destination::local_session(&server, server.connect(first)?)?;
    for name in further {
        (setup.add_database)(&session, name)?;
    }
    if inheritance.apply(&session)? {
        operations::restart_own_group(session)?;
    }
    inheritance.take_repository_over(&server, &server.connect(first)?)?;
    let file = data.join(FOUNDING_FILE);
    std::fs::remove_file(&file).context(|| format!("could not remove \"{}\"", file.display()))?;
    outcome::set_changed(true);
    say!(
        "\nThe group is restored, with a new authority and a new password for its nodes. It has none of the former replication \
         slots, and its subscriptions are disabled. Add its standbys, and then restart each \"pg_ha router\"."
    );
    Ok(())
}

/// Returns false after a dry run.
fn restore(options: &RestoreOptions, data: &Path) -> Result<bool> {
    if holds_server(data) {
        return Err(
            Error::new(format!("\"{}\" holds a server already", data.display()))
                .hint("To take a running group back in time, leave --name out."),
        );
    }
    let mut command = restore_command(options, data)?;
    let consequence = format!(
        "A new group takes the backups in \"{}\" over, and the former one can no longer write any there. Go on only if all \
         its members are gone.",
        options.from.as_deref().unwrap_or_default()
    );
    if options.dry_run {
        let mut list = Command::new(command.get_program());
        list.arg("list")
            .args(options.from.iter().map(|from| format!("--from={from}")));
        list.args(options.driver.iter().map(|driver| format!("--driver={driver}")));
        if programs::run(&mut list)? == "[]" {
            return Err(Error::new("the repository has no finished backup"));
        }
        say!("{consequence}\nNothing was changed.");
        return Ok(false);
    }
    output::confirm(&consequence, options.yes)?;
    await_restore(command.args(["--found-group", "--no-start"])).map(|()| true)
}
