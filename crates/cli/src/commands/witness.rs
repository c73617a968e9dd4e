//! `pg_ha witness`: a small server that votes, but has no data.

use crate::setup::destination::Destination;
use crate::setup::options::MemberOptions;
use crate::setup::source::Source;
use crate::setup::{join, member};
use crate::terminal::error::Result;

pub(crate) fn run(options: &MemberOptions) -> Result<()> {
    let common = &options.server;
    let destination = Destination::inspect(common)?;
    if destination.is_member {
        return member::resume(&destination, options);
    }
    let mut source = Source::open(&options.from)?;
    source.require_region(common.region.as_deref())?;
    // A witness is small, and has no clients. It needs only what pg_hba.conf relies on.
    let mut inherited = source.settings(true)?;
    inherited.retain(|name| {
        name.starts_with("ssl") || ["fsync", "unix_socket_directories", "ha.http"].contains(&name)
    });
    inherited.set("ha.router", "off");
    inherited.set("shared_buffers", "16MB");
    let (local, registered) = join::create_server(options, destination, &source, inherited)?;
    if registered {
        source.readmit(&local)?;
    } else {
        common.step(
            &format!(
                "add witness \"{}\" to group \"{}\"",
                common.name, source.session.group
            ),
            || {
                let sql = "SELECT ha.witness_create($1, $2, $3)";
                source
                    .connection()
                    .execute(sql, &[&common.name, &source.dsn_of(&local)?, &common.region])
            },
        )?;
    }
    common.step("wait until it votes", || {
        member::wait_for_member(&mut source.session, &local.server()?, &common.name)
    })?;
    if common.dry_run {
        return Ok(());
    }
    member::show_group(&source.session)?;
    let commits_alone = "SELECT FROM ha.status WHERE role <> 'witness' AND group_name = $1 HAVING count(*) = 2 \
                            AND NOT EXISTS (SELECT FROM ha.config WHERE (option, value) = ('sync_strict', 'on'))";
    if source
        .connection()
        .exists(commits_alone, &[&source.session.group])?
    {
        say!(
            "\nWhile one of the two members with data is down, the other commits alone, and only its disk has those commits.\n\
             To have commits wait instead, add a standby, or run: pg_ha config set sync_strict on"
        );
    }
    Ok(())
}
