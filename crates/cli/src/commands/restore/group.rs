//! `pg_ha restore --group`: takes the whole group back in time. `docs/internals/group-restore.md` describes the steps.
//!
//! The group's log decides between finishing and canceling. The journal only tells a second run that it continues the
//! first, and must not go back in time again.

mod member;
mod program;
mod report;
mod survey;

use std::fs::File;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pg_ha_backup_policy::group_restore::{
    COPY, Choice, Departure, Position, Prepared, Present, READY_FILE, Standing, Step, Work,
};
use pg_ha_model::group::RestoreStage;
use serde::{Deserialize, Serialize};

use self::member::{Member, attempt};
use self::program::Program;
use crate::cluster::link::rotation;
use crate::cluster::session::Session;
use crate::host::directory;
use crate::host::server::Server;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::poll::Poll;
use crate::terminal::{interrupt, outcome, output};

/// How long the primary gets to have its WAL archived. That leaves time for a failover.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same if the owner has given that WAL up.
const FORCED_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The seconds of one wait for a segment, after which another member may be the primary.
const WAIT_SLICE: u64 = 2;
/// How long the restored member gets to become the primary, once its server is back.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(180);

/// What the user has asked for.
pub(super) struct Request {
    pub(super) choice: Choice,
    pub(super) is_dry_run: bool,
    pub(super) is_confirmed: bool,
    /// The present history need not stay restorable.
    pub(super) is_forced: bool,
}

#[derive(Serialize, Deserialize)]
struct Journal {
    choice: Choice,
    /// The number of the attempt.
    number: u32,
    prepared: Prepared,
    /// A time that selects the abandoned history, once the copy is ready.
    undo_at: Option<i64>,
    /// The physical slots that the restore drops.
    #[serde(default)]
    slots: Vec<String>,
}

struct Restore {
    member: Member,
    program: Program,
    request: Request,
    journal_path: PathBuf,
    /// The log may have been asked to finish the attempt, so the copy must stay until it has canceled it.
    may_be_finished: bool,
}

fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_micros() as i64)
}

/// None while another command has it.
fn lock(server: &Server) -> Result<Option<File>> {
    let path = server.state_directory().join("restore.lock");
    let file = File::create(&path).context(|| format!("could not create \"{}\"", path.display()))?;
    // A command that was killed takes a moment to end.
    Poll::within(Duration::from_secs(1))
        .until(|| Ok(file.try_lock().ok()))
        .map(|locked| locked.map(|()| file))
}

fn journal_path(server: &Server) -> PathBuf {
    server.state_directory().join("restore-command")
}

fn was_canceled() -> Error {
    Error::new("the restore was canceled, or another has taken its place")
        .detail("The group has kept its data.")
}

/// Ends the attempt that is under way, on whichever member.
pub(super) fn cancel(server: Server) -> Result<()> {
    let (mut member, _) = Member::open(server)?;
    let before = member.standing()?;
    let last = attempt(&before);
    if last.number == 0 {
        return Err(Error::new("no restore of the group is under way"));
    }
    outcome::set_changed(last.is_open());
    let standing = member.take(Step::Cancel(last.number))?;
    if !standing.has_succeeded {
        return Err(Error::new("cannot cancel the restore")
            .detail("It is finished, or another has begun.")
            .hint("To undo a restore, restore the group to a time just before it."));
    }
    if let Some(_lock) = lock(&member.server)?.filter(|_| !standing.is_unconfirmed) {
        Program::of(&member.server, &standing).run::<()>(Work::Discard)?;
        let _usually_absent = std::fs::remove_file(journal_path(&member.server));
    }
    say!("The restore is canceled, and the group goes on with its present data.");
    Ok(())
}

pub(super) fn run(server: Server, request: Request) -> Result<()> {
    let (mut member, session) = Member::open(server)?;
    let _lock = lock(&member.server)?.ok_or_else(|| {
        Error::new("another \"pg_ha restore --group\" is running on this member")
            .hint("Wait for it, or end it with --cancel.")
    })?;
    let standing = member.standing()?;
    let mut restore = Restore {
        program: Program::of(&member.server, &standing),
        journal_path: journal_path(&member.server),
        may_be_finished: false,
        member,
        request,
    };
    let mut journal = match restore.interrupted(&standing)? {
        Some(journal) => {
            restore.may_be_finished = true;
            journal
        }
        None => {
            require_possible(&session, &standing, &restore.request)?;
            drop(session);
            if restore.request.is_dry_run {
                return restore.rehearse(&standing);
            }
            restore.begin(&standing)?
        }
    };
    interrupt::RESUMABLE.store(true, SeqCst);
    if let Err(error) = restore.finish(&mut journal) {
        restore.give_up(journal.number, error)?;
    }
    restore.await_primary()?;
    report::outcome(
        &mut restore.member,
        &journal.prepared,
        journal.undo_at,
        &journal.slots,
    );
    let path = &restore.journal_path;
    std::fs::remove_file(path).context(|| format!("could not remove \"{}\"", path.display()))
}

fn require_possible(session: &Session, standing: &Standing, request: &Request) -> Result<()> {
    let refusal = Error::new("cannot restore the group");
    if session.is_sharded {
        return Err(refusal
            .detail("It is part of a sharded cluster, whose groups must go back together.")
            .hint("See \"Backup and restore of a sharded cluster\" in the manual."));
    }
    let further = session.in_further_databases()?;
    if further
        .iter()
        .chain([session])
        .any(|session| session.groups().len() > 1)
    {
        return Err(refusal
            .detail("The cluster has other writable groups, which would keep the later changes.")
            .hint("See \"Restoring with several writable groups\" in the manual."));
    }
    if let Some((detail, hint)) = &standing.obstacle {
        return Err(refusal.detail(detail).hint(hint));
    }
    if let Some(name) = &standing.restoring_member {
        return Err(refusal
            .detail(format!(
                "Another restore, on member \"{name}\", has stopped its writes."
            ))
            .hint("Run that command again there, or end it with --cancel."));
    }
    rotation::require_finished(session, "restore the group")?;
    let choice = &request.choice;
    if choice.target_time.is_none()
        && choice.target_lsn.is_none()
        && choice.target_name.is_none()
        && !request.is_forced
    {
        return Err(Error::new("a restore of a running group needs a target")
            .hint("Pass --target-time, --target-lsn or --target-name."));
    }
    if standing.repository.is_none() && choice.from.is_none() {
        return Err(refusal
            .detail("It has no backups.")
            .hint("Name a location with --from."));
    }
    // The question comes after the copy, which may take hours.
    let can_ask = request.is_dry_run || std::io::stdin().is_terminal();
    output::confirm(
        "All commits after the target would leave the group. --dry-run shows more.",
        request.is_confirmed || can_ask,
    )
}

impl Restore {
    /// The journal of an earlier run with this target, if that has stopped the group's writes or has got further.
    fn interrupted(&self, standing: &Standing) -> Result<Option<Journal>> {
        let stored = std::fs::read(&self.journal_path).ok();
        let journal = stored.and_then(|bytes| serde_json::from_slice::<Journal>(&bytes).ok());
        let last = attempt(standing);
        let is_own = matches!(last.stage, RestoreStage::Stopping { node, .. } if node.get() == standing.node);
        Ok(journal.filter(|journal| {
            let is_current = is_own && last.number == journal.number
                || standing.restored == Some(journal.prepared.timeline);
            is_current && journal.choice == self.request.choice && !self.request.is_dry_run
        }))
    }

    fn save(&self, journal: &Journal) -> Result<()> {
        let json = serde_json::to_vec(journal).context(|| "could not write the journal".to_owned())?;
        directory::write_file(&self.journal_path, json)
    }

    /// Restores the copy, shows what would happen, and removes it.
    fn rehearse(&mut self, standing: &Standing) -> Result<()> {
        let described = self.prepare(standing).and_then(|prepared| {
            let slots = survey::run(&mut self.member, &prepared)?;
            report::consequences(&mut self.member, &prepared, &slots)
        });
        let discarded = self.program.run::<()>(Work::Discard);
        say!("{}\nNothing was changed.", described?);
        discarded
    }

    /// Restores the copy while the group serves, asks, and stops the group's writes.
    fn begin(&mut self, standing: &Standing) -> Result<Journal> {
        let number = attempt(standing).number + 1;
        if !self.member.take(Step::Prepare(number))?.has_succeeded {
            return Err(Error::new("another restore of the group has just begun"));
        }
        let begun = self
            .prepare(standing)
            .and_then(|prepared| self.stop_writes(number, prepared));
        begun.or_else(|error| {
            self.give_up(number, error.clone())?;
            Err(error)
        })
    }

    fn stop_writes(&mut self, number: u32, prepared: Prepared) -> Result<Journal> {
        let slots = survey::run(&mut self.member, &prepared)?;
        let consequences = report::consequences(&mut self.member, &prepared, &slots)?;
        if self.request.is_confirmed {
            output::step(&consequences);
        }
        output::confirm(&consequences, self.request.is_confirmed)?;
        let journal = Journal {
            choice: self.request.choice.clone(),
            number,
            prepared,
            undo_at: None,
            slots,
        };
        self.save(&journal)?;
        pause_for_test("prepared");
        // The owner may have taken a long time to answer.
        survey::run(&mut self.member, &journal.prepared)?;
        output::step("stopping the group's writes");
        if !self.member.take(Step::Begin(number))?.has_succeeded {
            return Err(was_canceled());
        }
        Ok(journal)
    }

    fn prepare(&mut self, standing: &Standing) -> Result<Prepared> {
        output::step("archiving the primary's latest WAL");
        self.archive_present()?;
        let present = self.member.present()?;
        let work = Work::Prepare {
            choice: self.request.choice.clone(),
            last_timeline: self.member.standing()?.last_timeline,
            present: present.clone(),
        };
        let prepared = self.program.run(work).map_err(|error| {
            if !standing.was_upgraded {
                return error;
            }
            let advice =
                "For a target before the major upgrade, see \"Major upgrades in place\" in the manual.";
            let hint = error.hint.iter().map(String::as_str).chain([advice]);
            let hint = Vec::from_iter(hint).join(" ");
            error.hint(hint)
        })?;
        self.member.written = Some(present);
        Ok(prepared)
    }

    /// Calls `missing` until it names nothing that the archive lacks. Its last answer is an error, unless the owner has given
    /// the present history up. Returns whether the archive is complete.
    fn await_archive(&mut self, missing: impl Fn(&mut Restore) -> Result<Option<String>>) -> Result<bool> {
        let is_forced = self.request.is_forced;
        let timeout = if is_forced {
            FORCED_ARCHIVE_TIMEOUT
        } else {
            ARCHIVE_TIMEOUT
        };
        let mut poll = Poll::within(timeout).showing("the archive");
        let reason = loop {
            match missing(self)? {
                None => return Ok(true),
                Some(reason) if self.program.repository.is_none() || !poll.goes_on() => break reason,
                Some(_) => {}
            }
        };
        if is_forced {
            output::warn(&format!("giving up the commits that are not archived: {reason}"));
            return Ok(false);
        }
        Err(
            Error::new("cannot restore the group, because that could not be undone")
                .detail(format!("The archive may lack acknowledged commits: {reason}."))
                .hint("See \"pg_ha doctor\". To give those commits up, add --force."),
        )
    }

    /// Why the archive does not reach a position.
    fn lack(&self, end: Position, is_thorough: bool) -> Result<Option<String>> {
        let work = Work::AwaitWal {
            end,
            seconds: WAIT_SLICE,
            is_thorough,
        };
        match self.program.run::<Option<String>>(work) {
            Ok(missing) => Ok(missing.map(|name| format!("it does not have \"{name}\""))),
            Err(error) if self.request.is_forced => Ok(Some(error.message)),
            Err(error) => Err(error),
        }
    }

    /// A recovery reaches a time only if a later commit is archived. This also rehearses the wait for the last one.
    fn archive_present(&mut self) -> Result<bool> {
        let mark = std::cell::Cell::new(None::<Position>);
        self.await_archive(|restore| {
            if restore.program.repository.is_none() {
                return Ok(Some("the group has no backups".to_owned()));
            }
            let timeline = restore.member.standing()?.timeline;
            if mark.get().is_none_or(|(marked, _)| marked != timeline) {
                mark.set(restore.member.take(Step::Mark)?.mark);
            }
            match mark.get() {
                Some(mark) => restore.lack(mark, true),
                None => Ok(Some("the group has no primary that accepts commits".to_owned())),
            }
        })
    }

    /// Waits for the last commit to be archived, makes the copy ready, and lets the log decide.
    fn finish(&mut self, journal: &mut Journal) -> Result<()> {
        let (number, timeline) = (journal.number, journal.prepared.timeline);
        if self.member.standing()?.restored == Some(timeline) {
            return Ok(());
        }
        pause_for_test("stopped");
        let ready = self.member.server.data_directory.join(COPY).join(READY_FILE);
        if !ready.exists() {
            let departure = self.await_last_commit(number)?;
            self.update_copy()?;
            let at = now();
            journal.undo_at = departure.end.map(|_| at - 1);
            self.save(journal)?;
            let departure = Departure { at, ..departure };
            self.program.run::<()>(Work::Complete { timeline, departure })?;
        }
        pause_for_test("ready");
        // After the next step there is no way back.
        survey::run(&mut self.member, &journal.prepared)?;
        self.may_be_finished = true;
        if !self.member.take(Step::Finish { number, timeline })?.has_succeeded {
            return Err(was_canceled());
        }
        Ok(())
    }

    fn await_last_commit(&mut self, number: u32) -> Result<Departure> {
        let sealed = std::cell::Cell::new(None::<Position>);
        let is_archived = self.await_archive(|restore| {
            let last = attempt(&restore.member.standing()?);
            if last.number != number || !last.stops_writes() {
                return Err(was_canceled());
            }
            sealed.set(last.sealed().map(|end| (end.timeline.0, end.lsn.0)));
            match sealed.get() {
                Some(end) => restore.lack(end, false),
                None => Ok(Some("the group has no primary".to_owned())),
            }
        })?;
        let end = sealed.get().filter(|_| is_archived);
        if let Some(end) = end {
            self.member.await_replay(end)?;
        }
        Ok(Departure {
            timeline: end.map_or(self.member.standing()?.timeline, |(timeline, _)| timeline),
            end: end.map(|(_, lsn)| lsn),
            at: 0,
        })
    }

    /// A member may have been added, or the password rotated, since the copy was restored.
    fn update_copy(&mut self) -> Result<()> {
        let present: Present = self.member.present()?;
        if self.member.written.as_ref() == Some(&present) {
            return Ok(());
        }
        self.program.run(Work::Update(present))
    }

    /// Cancels the attempt after an error, so that writes go on. Succeeds only if the log has finished it instead.
    fn give_up(&mut self, number: u32, error: Error) -> Result<()> {
        // The member may need the copy's room, if only to write its log.
        let _tried_again = (!self.may_be_finished).then(|| self.program.run::<()>(Work::Discard));
        let Ok(standing) = self.member.cancel(number) else {
            return Err(error.hint(
                "The group's writes may be stopped. Run the command again, or with --cancel on any member's host.",
            ));
        };
        let last = attempt(&standing);
        if last.number == number && last.stage == RestoreStage::Finished {
            return Ok(());
        }
        let _usually_absent = std::fs::remove_file(&self.journal_path);
        if let Err(left) = self.program.run::<()>(Work::Discard) {
            output::warn(&format!("could not remove the restored copy: {}", left.message));
        }
        Err(error)
    }

    fn await_primary(&mut self) -> Result<()> {
        output::step("restarting this member with the restored data");
        pause_for_test("finished");
        let is_confirmed = || Ok((!self.member.standing()?.is_unconfirmed).then_some(()));
        let poll = Poll::within(PROMOTION_TIMEOUT).showing("this member to become the primary");
        let confirmed = poll.until(is_confirmed).and_then(|confirmed| {
            confirmed.ok_or_else(|| Error::new("this member has not become the primary yet"))
        });
        confirmed.map_err(|error| {
            error.hint(
                "The restore is decided, and goes on as soon as this member and a majority run. See \"pg_ha status\". To \
                 wait for it, run the command again.",
            )
        })
    }
}

/// An injection point of the command, in a build with assertions. It pauses as those of the server do.
fn pause_for_test(name: &str) {
    let directory = std::env::var_os("PG_HA_INJECTION_DIRECTORY").filter(|_| cfg!(debug_assertions));
    let Some(directory) = directory.map(PathBuf::from) else {
        return;
    };
    let reached = directory.join(format!("restore_{name}.reached"));
    if std::fs::rename(directory.join(format!("restore_{name}.pause")), &reached).is_ok() {
        let mut poll = Poll::open_ended();
        while reached.exists() {
            poll.pause();
        }
    }
}
