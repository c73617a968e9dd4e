//! The way forward: this host's steps from the old version to the new one. Each can be repeated.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use pg_ha_backup_policy::succession::UPGRADE_MARK;

use pg_ha_model::text::shell_word;

use super::description::Description;
use super::journal::{Journal, Workspace};
use super::layout::{self, Side};
use super::members::{self, Contact, Members};
use super::plan::{Answer, Role, Step};
use super::{clone, configuration, founding, obstacles, pg_upgrade};
use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::host::{directory, service, settings};
use crate::setup::{backups, destination, member};
use crate::terminal::error::{Error, Result};
use crate::terminal::poll::Poll;
use crate::terminal::{interrupt, output};

/// How long writes stop for a standby that does not confirm the retirement. That is enough for a restart of its server.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(30);

/// Goes on after an interruption. Meanwhile the host may have rebooted, and another may have gone back.
pub(super) fn resume(workspace: &Workspace, journal: &mut Journal) -> Result<()> {
    let mut members = Members::new(&journal.identity, &journal.description.members);
    let mut contacts = members.ask_others();
    if journal.position.step > Step::Start {
        let server = journal.layout.new.server();
        layout::start(&server)?;
        members::connect_locally(&server, &journal.identity.database)?;
        contacts.push(members.ask_own((journal.position.role != Role::Witness).then_some(&server)));
    }
    // A standby may not have heard of the retirement yet.
    if journal.position.step != Step::Retire {
        members::refuse_after_return(&contacts)?;
    }
    run(workspace, journal)
}

pub(super) fn run(workspace: &Workspace, journal: &mut Journal) -> Result<()> {
    interrupt::RESUMABLE.store(true, SeqCst);
    let is_fresh = journal.position.step == Step::Check;
    let mut members = Members::new(&journal.identity, &journal.description.members);
    while journal.position.step != Step::Done {
        match journal.position.step {
            Step::Check | Step::Done | Step::Finish => {}
            Step::Retire => retire(journal, &mut members)?,
            Step::Clone => clone_primary(journal, &mut members)?,
            Step::Stop => stop(workspace, journal)?,
            Step::Upgrade => upgrade(workspace, journal, is_fresh)?,
            Step::Found => {
                output::step("- found the new group");
                founding::run(workspace, journal)?;
            }
            Step::Start => start(journal)?,
            Step::Join => join(journal, &mut members)?,
            Step::Backups => configure_backups(journal)?,
            Step::Analyze => analyze(journal)?,
        }
        journal.position.step = journal.position.next();
        workspace.save(journal)?;
    }
    report(workspace, journal)
}

/// Whether this host's old server is the primary of a retired group. It is started if need be.
pub(super) fn has_retired(journal: &Journal) -> Result<bool> {
    let server = journal.layout.start(Side::Old)?;
    let connection = members::connect_locally(&server, &journal.identity.database)?;
    connection.exists(
        "SELECT WHERE ha.retirement() IS NOT NULL AND NOT pg_is_in_recovery()",
        &[],
    )
}

fn retire(journal: &mut Journal, members: &mut Members) -> Result<()> {
    let (server, [old, new]) = (
        journal.layout.old.server(),
        [&journal.layout.old, &journal.layout.new],
    );
    let connection = members::connect_locally(&server, &journal.identity.database)?;
    // The shutdown then has little to write.
    connection.execute("CHECKPOINT", &[])?;
    output::step("- retire the old group; writes stop");
    let sql = "SELECT ha.set_retirement(format('its upgrade from PostgreSQL %s to %s began on node \"%s\" at %s', \
                                               $1::text, $2::text, $3::text, now())) WHERE ha.retirement() IS NULL";
    connection.execute(
        sql,
        &[
            &old.major.to_string(),
            &new.major.to_string(),
            &journal.identity.name,
        ],
    )?;
    // A restore then knows that the old backups are not the end.
    connection.execute("SELECT pg_create_restore_point($1)", &[&UPGRADE_MARK])?;
    // Only now can nothing change any more.
    let description = Description::read(&old.state, &connection)?;
    let session = destination::local_session(&server, connection)?;
    obstacles::of_replication(&session)?;
    (journal.description, journal.databases) = (description, session.databases());
    *members = Members::new(&journal.identity, &journal.description.members);

    let end = session
        .connection
        .value("SELECT pg_current_wal_flush_lsn()", &[])?;
    let sql = "SELECT WHERE greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) >= $1::pg_lsn";
    let is_ready = |contact: &Contact| {
        let has_all = |standby: &Connection| standby.exists(sql, &[&end]).unwrap_or(false);
        contact.answer == Answer::Old { is_retired: true } && contact.connection.as_ref().is_ok_and(has_all)
    };
    let mut late = Vec::new();
    let all = Poll::within(STANDBY_TIMEOUT)
        .showing("the standbys to have all WAL")
        .until(|| {
            late = members.ask_others();
            late.retain(|contact| !is_ready(contact));
            Ok(late.is_empty().then_some(()))
        })?;
    all.ok_or_else(|| {
        Error::new("not every standby has the retirement and all WAL").detail(members::describe(&late))
    })
}

fn clone_primary(journal: &mut Journal, members: &mut Members) -> Result<()> {
    let (member, primary) = members.new_primary()?;
    output::step(&format!("- take a base backup of \"{}\"", member.name));
    clone::run(journal, Side::New, &member, &primary)?;
    directory::write_file(&journal.layout.data(Side::New).join("standby.signal"), "")?;
    // The group's other parameters come when the server has joined. These must be right from its start.
    let sql = "SELECT name, setting FROM pg_file_settings JOIN ha.parameters USING (name) \
                WHERE sourcefile LIKE '%/postgresql.auto.conf' ORDER BY seqno";
    for row in primary.query(sql, &[])?.iter() {
        let (name, value) = (row.text("name"), row.text("setting"));
        if settings::is_of_archive(name) {
            journal.parameters.insert(name.to_owned(), value.to_owned());
        }
    }
    Ok(())
}

fn stop(workspace: &Workspace, journal: &mut Journal) -> Result<()> {
    let layout = &journal.layout;
    let kept = Side::Old.kept(&layout.old.data);
    output::step(&format!(
        "- stop PostgreSQL {}, and keep it in {}",
        layout.old.major,
        kept.display()
    ));
    layout.stop(Side::Old)?;
    // pg_upgrade adds more such files, which hold no commit of a client.
    if journal.position.role == Role::Primary {
        journal.unarchived = layout.unarchived()?;
    }
    if !journal.unarchived.is_empty() {
        output::warn("the old server has not archived its last WAL; --finish names the files");
    }
    // Its files may have changed since they were tried.
    configuration::carry_over(workspace, journal)?;
    layout.keep(Side::Old)?;
    layout.put_in_place(Side::New)
}

/// `is_fresh`: this run has made the new cluster, so no earlier `pg_upgrade` has touched it.
fn upgrade(workspace: &Workspace, journal: &Journal, is_fresh: bool) -> Result<()> {
    output::step(if journal.position.link {
        "- run pg_upgrade --link"
    } else {
        "- run pg_upgrade"
    });
    if !is_fresh {
        journal.layout.stop(Side::Old)?;
        journal.layout.stop(Side::New)?;
        pg_upgrade::restore_control_file(&journal.layout)?;
        pg_upgrade::initdb(journal)?;
    }
    pg_upgrade::upgrade(workspace, journal)
}

fn start(journal: &Journal) -> Result<()> {
    let new = &journal.layout.new;
    output::step(&format!(
        "- start PostgreSQL {} in {}",
        new.major,
        new.data.display()
    ));
    let server = journal.layout.start(Side::New)?;
    if journal.position.role != Role::Primary {
        return Ok(());
    }
    founding::open(
        journal,
        &members::connect_locally(&server, &journal.identity.database)?,
    )?;
    let others = journal
        .description
        .members
        .iter()
        .map(|member| member.name.as_str());
    let others = Vec::from_iter(others.filter(|name| *name != journal.identity.name)).join(", ");
    let next = format!("Run the same command on the hosts of: {others}.");
    match (others.is_empty(), journal.description.is_strict()) {
        (true, _) => say!("Writes resume."),
        (false, false) => say!("Writes resume. {next}"),
        (false, true) => {
            say!("Writes resume when the standbys have joined, because sync_strict is on. {next}")
        }
    }
    Ok(())
}

fn join(journal: &Journal, members: &mut Members) -> Result<()> {
    output::step("- join the new group");
    let (server, name) = (journal.layout.new.server(), &journal.identity.name);
    let own = members::connect_locally(&server, &journal.identity.database)?;
    if journal.position.role == Role::Standby && !own.exists("SELECT WHERE pg_is_in_recovery()", &[])? {
        // It has joined, and taken over since.
        return Ok(());
    }
    let (member, primary) = members.new_primary()?;
    let mut all = journal.description.members.iter();
    if let Some(witness) = all.find(|member| member.is_witness && member.name == *name) {
        let sql = "SELECT ha.witness_create($1, $2, nullif($3, '')) \
                    WHERE NOT EXISTS (SELECT FROM ha.nodes WHERE node_name = $1)";
        primary.execute(sql, &[name, &witness.dsn, &witness.region])?;
    }
    member::wait_for_member(
        &mut Session::on(primary, members.parameters(&member)?)?,
        &server,
        name,
    )
}

fn configure_backups(journal: &Journal) -> Result<()> {
    let Some((config, location)) = journal
        .description
        .backups
        .as_ref()
        .zip(journal.backup_to.as_ref())
    else {
        return Ok(());
    };
    let primary = founding::present_primary(&journal.layout.new.server(), &journal.identity.database)?;
    if backups::are_configured(&primary)? {
        return Ok(());
    }
    output::step(&format!("- send the backups to {location}"));
    founding::configure_backups(config, location, &primary).map_err(|error| {
        let advice = error.hint.clone().unwrap_or_default();
        error.hint(format!(
            "The new group runs, without backups. Run this command again, if need be with another --backup-to. {advice}"
        ))
    })
}

fn analyze(journal: &Journal) -> Result<()> {
    // Under sync_strict the founding has done this, since it needs commits.
    if !journal.description.is_strict() {
        output::step("- compute the statistics");
        let primary = founding::present_primary(&journal.layout.new.server(), &journal.identity.database)?;
        founding::analyze(&journal.layout.new.programs(), &primary, false);
    }
    Ok(())
}

fn report(workspace: &Workspace, journal: &Journal) -> Result<()> {
    let (old, new) = (&journal.layout.old, &journal.layout.new);
    say!(
        "Member \"{}\" runs PostgreSQL {}.",
        journal.identity.name,
        new.major
    );
    let script = workspace.path.join("update_extensions.sql");
    if journal.position.role == Role::Primary && script.exists() {
        say!(
            "Some extensions have newer versions. To update them: psql -f {}",
            script.display()
        );
    }
    let command = format!(
        "pg_ha upgrade --in-place -D {}",
        shell_word(&old.data.to_string_lossy())
    );
    say!(
        "  To go back, on each host: {command} --back\n  When you are satisfied, on each host: {command} --finish"
    );
    service::advise(&new.server());
    Ok(())
}
