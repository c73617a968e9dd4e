//! The way back: the new group is retired, and only then does the old one's retirement end.
//!
//! Each host starts its old server again. The group accepts writes once those are a majority.

use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use pg_ha_backup_policy::succession::RETURN_MARK;

use super::super::UpgradeOptions;
use super::super::problem::Check;
use super::description::Description;
use super::journal::{Journal, Workspace};
use super::layout::{self, Side};
use super::members::{self, Contact, Members};
use super::plan::{self, Answer, BackStep, Clearance, Position, Role, Step};
use super::preparation::OldMember;
use super::{clone, founding, pg_upgrade};
use crate::cluster::connection::Connection;
use crate::host::raft_log;
use crate::host::server::Server;
use crate::host::service;
use crate::terminal::error::{Error, Result};
use crate::terminal::poll::Poll;
use crate::terminal::{interrupt, output};

/// How long the new group may be without a primary, as during a failover.
const NEW_PRIMARY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the old group may take to have a primary again.
const OLD_PRIMARY_TIMEOUT: Duration = Duration::from_secs(60);
const SHOWN_TABLES: usize = 10;

/// `--back` on a host whose old server is in place, and has no journal.
pub(super) fn without_journal(data: &Path, options: &UpgradeOptions) -> Result<bool> {
    let old = OldMember::open(data, options.dry_run)?;
    let mut members = Members::new(&old.identity, &old.description.members);
    if old.description.retirement.is_none() {
        say!(
            "No upgrade is under way: the group runs PostgreSQL {}.",
            old.server.programs.major
        );
        return Ok(true);
    }
    // No upgrade can be running on the primary's host while this command does.
    let position = (old.role == Role::Primary).then_some(Position {
        role: old.role,
        link: false,
        step: Step::Start,
        back: None,
    });
    if retire_new_group(&mut members, position, None, options)? {
        let server = (old.role != Role::Witness).then_some(&old.server);
        end_retirement(&mut members, server, &old.description)?;
    }
    Ok(true)
}

pub(super) fn run(workspace: &Workspace, journal: &mut Journal, options: &UpgradeOptions) -> Result<bool> {
    let mut known = journal.description.members.clone();
    // The new group may have gained members.
    if let Ok(state) = raft_log::read(&journal.layout.state(Side::New)) {
        let mut added = Description::of(&state).members;
        added.retain(|member| known.iter().all(|other| other.name != member.name));
        known.extend(added);
    }
    let mut members = Members::new(&journal.identity, &known);
    if journal.position.back.is_none() {
        require_old_data(journal)?;
        let has_data = journal.position.role != Role::Witness && journal.layout.is_enabled(Side::New);
        let server = has_data.then(|| journal.layout.new.server());
        if !retire_new_group(&mut members, Some(journal.position), server.as_ref(), options)? {
            return Ok(true);
        }
    } else if options.dry_run {
        say!(
            "would go on with the return to PostgreSQL {}",
            journal.layout.old.major
        );
        return Ok(true);
    }
    return_to_old(workspace, journal, &mut members)
}

fn require_old_data(journal: &Journal) -> Result<()> {
    let (position, old) = (journal.position, &journal.layout.old);
    let kept = Side::Old.kept(&old.data);
    let detail = if position.may_have_served() && !kept.exists() {
        format!("\"{}\" has been removed.", kept.display())
    } else if !position.is_old_whole()
        && journal
            .description
            .standbys(&journal.identity.name)
            .next()
            .is_none()
    {
        "The new server has run on the files that --link shares with the old one, and the group has no standby.".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(format!("cannot go back to PostgreSQL {}", old.major))
        .detail(detail)
        .hint("Restore a backup of the old version with \"pg_ha restore\"."))
}

/// Makes sure that the new group accepts no more writes. `own` is this host's new server. False after a dry run.
fn retire_new_group(
    members: &mut Members,
    position: Option<Position>,
    own: Option<&Server>,
    options: &UpgradeOptions,
) -> Result<bool> {
    if let Some(server) = own.filter(|_| !options.dry_run)
        && let Err(error) = layout::start(server)
    {
        output::warn(&error.message);
    }
    let mut contacts = Vec::new();
    let clearance = Poll::within(NEW_PRIMARY_TIMEOUT)
        .showing("the new group")
        .until(|| {
            contacts = members.ask_others();
            let answers = Vec::from_iter(contacts.iter().map(|contact| contact.answer));
            let own_contact = members.ask_own(own);
            let clearance = match plan::clearance(position, own_contact.answer, &answers) {
                // It may be starting.
                Clearance::OnlyServerIsDown if own.is_some_and(Server::is_running) => Clearance::Unknown,
                clearance => clearance,
            };
            contacts.push(own_contact);
            Ok(Some(clearance).filter(|clearance| *clearance != Clearance::Unknown))
        })?;
    let primary = match clearance {
        Some(Clearance::RetireOn(index)) => Some(contacts.swap_remove(index).connection?),
        Some(_) => None,
        None if options.overrides(Check::Members) => None,
        None => {
            return Err(Error::new("cannot go back while the new group may accept writes")
                .detail(members::describe(&contacts))
                .hint(
                    "Run this command on the host where the upgrade began, or when the new group has a primary. If you \
                     have made sure that no server of the new version runs or will start, add --force=members.",
                ));
        }
    };
    let loss = match (&primary, clearance) {
        (Some(primary), _) => Some(describe_loss(primary)?),
        (None, Some(Clearance::Given)) => None,
        _ => Some("Whatever was committed on the new version will be lost.".to_owned()),
    };
    if options.dry_run {
        say!(
            "{}",
            loss.as_deref()
                .unwrap_or("Going back on this host loses nothing more.")
        );
        return Ok(false);
    }
    if let Some(loss) = loss {
        output::confirm(&loss, options.yes)?;
        if options.yes {
            say!("{loss}");
        }
    }
    interrupt::RESUMABLE.store(true, SeqCst);
    if let Some(primary) = primary {
        output::step("- retire the new group; writes stop");
        let reason = "it was given up for the old version of PostgreSQL";
        primary.execute("SELECT ha.set_retirement($1)", &[&reason])?;
    }
    Ok(true)
}

/// Which writes going back loses, as far as the present primary has counted them.
fn describe_loss(primary: &Connection) -> Result<String> {
    let since = primary.value(
        "SELECT date_trunc('second', min(started_at)) FROM ha.history",
        &[],
    )?;
    let sql = "SELECT format('%I.%s: %s inserted, %s updated, %s deleted', current_database(), relid::regclass, \
                             n_tup_ins, n_tup_upd, n_tup_del) AS line FROM pg_stat_user_tables \
                WHERE schemaname <> 'ha' AND n_tup_ins + n_tup_upd + n_tup_del > 0 \
                ORDER BY n_tup_ins + n_tup_upd + n_tup_del DESC";
    let mut lines = Vec::new();
    for name in founding::connectable(primary)? {
        // pg_hba.conf need not admit this host to every database.
        if let Ok(rows) = primary
            .in_database(&name)
            .and_then(|database| database.query(sql, &[]))
        {
            let tables = rows.iter().take(SHOWN_TABLES);
            lines.extend(tables.map(|row| format!("\n  {}", output::printable(row.text("line")))));
        }
    }
    let counted = if lines.is_empty() {
        "The command cannot tell which rows have changed: the primary's statistics lack what was written on another member, \
         before a crash, or in the last seconds."
    } else {
        "The primary's statistics show these rows, among others:"
    };
    Ok(format!(
        "Every commit since {} will be lost. {counted}{}",
        since.unwrap_or_default(),
        lines.concat()
    ))
}

/// Takes this host's steps back. The new group must be unable to write. False if another host must come first.
pub(super) fn return_to_old(
    workspace: &Workspace,
    journal: &mut Journal,
    members: &mut Members,
) -> Result<bool> {
    interrupt::RESUMABLE.store(true, SeqCst);
    if journal.position.back.is_none() && journal.description.retirement.is_none() {
        // The journal has not recorded it if the step that retires the group was interrupted.
        let state = raft_log::read(&journal.layout.state(Side::Old))?;
        journal.description.retirement = Description::of(&state).retirement;
    }
    while journal.position.back != Some(BackStep::Done) {
        let layout = &journal.layout;
        match journal.position.back {
            // The retired server stays up meanwhile, so that the other hosts can see that they may go back.
            None | Some(BackStep::Clone) if !journal.position.is_old_whole() => {
                let contacts = members.ask_others();
                let mut others = members.others.iter().zip(&contacts);
                let source = others.find(|(_, contact)| matches!(contact.answer, Answer::Old { .. }));
                let Some((
                    member,
                    Contact {
                        connection: Ok(source),
                        ..
                    },
                )) = source
                else {
                    say!(
                        "The new group is retired. This host's old data were shared through --link, and no other member \
                         runs PostgreSQL {}.\nRun this command on the other hosts, and then here again.",
                        layout.old.major
                    );
                    return Ok(false);
                };
                if journal.position.back.is_some() {
                    output::step(&format!("- take a base backup of \"{}\"", member.name));
                    clone::run(journal, Side::Old, member, source)?;
                }
            }
            Some(BackStep::Stop) => {
                output::step(&format!("- stop PostgreSQL {}", layout.new.major));
                layout.stop(Side::New)?;
                layout.keep(Side::New)?;
            }
            Some(BackStep::Start) => {
                output::step(&format!(
                    "- start PostgreSQL {} in {}",
                    layout.old.major,
                    layout.old.data.display()
                ));
                if !layout.is_enabled(Side::Old) {
                    // pg_upgrade may have left it running.
                    layout.stop(Side::Old)?;
                    pg_upgrade::restore_control_file(layout)?;
                    layout.put_in_place(Side::Old)?;
                }
                layout.start(Side::Old)?;
            }
            _ => {}
        }
        journal.position.back = Some(journal.position.next_back());
        workspace.save(journal)?;
    }
    let server = journal.layout.old.server();
    layout::start(&server)?;
    members::connect_locally(&server, &journal.identity.database)?;
    say!(
        "Member \"{}\" runs PostgreSQL {} again.",
        journal.identity.name,
        journal.layout.old.major
    );
    service::advise(&server);
    let own = (journal.position.role != Role::Witness).then_some(&server);
    let is_in_service = end_retirement(members, own, &journal.description)?;
    if journal.position.may_have_served() {
        let kept = Side::New.kept(&journal.layout.new.data);
        say!(
            "The new version's data stay in {} until you run this command with --finish.",
            kept.display()
        );
    } else if is_in_service {
        workspace.end(journal, Side::New)?;
    }
    Ok(true)
}

/// Ends the retirement that `description` has, and no later one. False if too few members run the old version for that.
fn end_retirement(members: &mut Members, own: Option<&Server>, description: &Description) -> Result<bool> {
    let mut contacts = vec![members.ask_own(own)];
    contacts.extend(members.ask_others());
    contacts.retain(|contact| matches!(contact.answer, Answer::Old { .. }));
    let old = Vec::from_iter(contacts.into_iter().filter_map(|contact| contact.connection.ok()));
    let is_retired = |member: &Connection| member.exists("SELECT WHERE ha.retirement() IS NOT NULL", &[]);
    let mut has_ended = !old.is_empty();
    if let Some(member) = old.iter().find(|member| is_retired(member).unwrap_or(false)) {
        output::step("- end the retirement of the old group");
        let sql = "SELECT ha.set_retirement(NULL) WHERE ha.retirement() = $1";
        has_ended = match member.execute(sql, &[&description.retirement]) {
            Err(error) if error.is_unanswered() || error.is_interruption() => false,
            Err(error) => return Err(error),
            Ok(()) if is_retired(member)? => {
                return Err(Error::new("the group has been retired for a later upgrade").hint(
                    "Run this command with --finish, which ends the earlier one here, and then with --back.",
                ));
            }
            Ok(()) => true,
        };
    }
    if !has_ended {
        say!(
            "The group accepts no writes until a majority has gone back. Run this command on the other hosts."
        );
        return Ok(false);
    }
    let sql = "SELECT node_name FROM ha.status WHERE role = 'primary' AND state = 'running'";
    let find = || {
        Ok(old
            .iter()
            .find_map(|member| member.value(sql, &[]).ok().flatten()))
    };
    let primary = Poll::within(OLD_PRIMARY_TIMEOUT)
        .showing("the old group's primary")
        .until(find)?;
    for member in &old {
        // Without it, a restore asks for an option until the next backup.
        let sql = "SELECT pg_create_restore_point($1) WHERE NOT pg_is_in_recovery()";
        let _best_effort = member.execute(sql, &[&RETURN_MARK]);
    }
    match primary {
        Some(name) => say!(
            "The group accepts writes on \"{name}\". Run this command on each host that has not gone back."
        ),
        None => say!(
            "The group has no primary yet. Run this command on the other hosts, and see \"pg_ha status\"."
        ),
    }
    Ok(true)
}
