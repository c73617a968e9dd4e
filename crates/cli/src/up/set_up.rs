//! The way from an empty host to a member: it waits for the others, and then founds the group or follows it.

use std::cell::LazyCell;
use std::time::{Duration, Instant};

use super::apply::{self, Purpose};
use super::decision::{self, Data, Founder, Host, SetUp};
use super::job::Job;
use super::{peers, place, record};
use crate::cluster::configuration;
use crate::cluster::session::Session;
use crate::host::{password, service};
use crate::setup::address::Address;
use crate::setup::decision::{Decision, Stage, reports};
use crate::setup::destination::Destination;
use crate::setup::document;
use crate::setup::member;
use crate::setup::options::{MemberOptions, ServerOptions};
use crate::setup::roll_call::Listener;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;
use crate::terminal::poll::Poll;

/// How often a waiting host says why, unless the reason changes.
const REMINDER: Duration = Duration::from_secs(30);
/// How often a set-up begins that a restart or a failover of the group has cut short.
const ATTEMPTS: u32 = 3;

fn look(job: &Job<'_>) -> Result<Host> {
    let unfinished: Option<SetUp> = job.record.get(record::UNFINISHED)?;
    Ok(Host {
        data: job.place.look(unfinished.is_some())?,
        unfinished,
        promise: job.record.get(record::PROMISE)?,
        caller: None,
        has_listened: false,
    })
}

/// Makes this host a running member. Returns whether that has changed anything, or in a dry run would.
pub(super) fn become_member(job: &Job<'_>) -> Result<bool> {
    let mut attempt = 1;
    loop {
        match try_once(job) {
            Err(error) if error.is_transient() && attempt < ATTEMPTS => {
                output::warn(&format!("trying again after: {}", error.message));
                attempt += 1;
            }
            result => return result.map(|has_changed| has_changed || attempt > 1),
        }
    }
}

fn try_once(job: &Job<'_>) -> Result<bool> {
    let host = look(job)?;
    if decision::stage(&host)? == Stage::Member {
        return resume(job, host.unfinished);
    }
    let password = job.password.as_deref().ok_or_else(|| {
        Error::new("a host that is no member yet needs the superuser's password")
            .hint("Write it into a file, the same on all hosts, and name that with --password-file.")
    })?;
    if host.data == Data::Nothing {
        place::refuse_other_machine(&job.roster.own)?;
    }
    match wait(job, &host, password)? {
        Some(member) => follow(job, &host, &member, password)?,
        None if job.roster.is_founder() => found(job, &host)?,
        None => say!(
            "would wait for the group, and join it as \"{}\"",
            job.roster.own.name
        ),
    }
    Ok(true)
}

/// Starts a member that is down, and ends its set-up if that was interrupted.
fn resume(job: &Job<'_>, unfinished: Option<SetUp>) -> Result<bool> {
    let options = job.server_options();
    let destination = Destination::inspect(&options)?;
    let Some(server) = &destination.server else {
        return Ok(false);
    };
    let is_down = !server.is_running();
    if !is_down && unfinished.is_none() {
        return Ok(false);
    }
    // If all members are down, only their start can tell whether the file is old.
    if let Ok(primary) = job.primary() {
        job.refuse_old_file(&primary)?;
    }
    if unfinished == Some(SetUp::Founding) {
        (job.steps.init)(options, document::database(&job.wanted), job.password.clone())?;
    } else {
        if is_down {
            options.step("start the server", || service::start(server))?;
        }
        if !options.dry_run {
            member::await_return(server)?;
        }
    }
    if !job.options.dry_run {
        job.record.end_set_up()?;
    }
    Ok(true)
}

fn own_token(job: &Job<'_>) -> Result<Founder> {
    let token = match job.record.get(record::TOKEN)? {
        Some(token) => token,
        None => {
            let token = password::generate()?;
            job.record.set(record::TOKEN, &token)?;
            token
        }
    };
    let name = job.roster.own.name.clone();
    Ok(Founder { name, token })
}

/// Waits for the decision. Returns the member to follow, or `None` to found. A dry run asks nobody for a promise, and
/// returns `None` if it finds no group.
fn wait(job: &Job<'_>, at_start: &Host, password: &str) -> Result<Option<Address>> {
    let roster = &job.roster;
    let keys = LazyCell::new(|| peers::keys(roster, password));
    let mut listener: Option<Listener> = None;
    let mut is_checked = false;
    let mut said: Option<(String, Instant)> = None;
    let mut poll = Poll::of_retries(job.options.timeout());
    loop {
        let mut answers = peers::look_for_group(roster, password);
        let has_group = reports(&answers).next().is_some();
        let hearing = listener.as_ref().map(|listener| &listener.hearing);
        let host = Host {
            promise: job.record.get(record::PROMISE)?,
            has_listened: hearing.is_some_and(|it| it.has_lasted()) || at_start.data == Data::Server,
            caller: hearing.and_then(|it| it.caller().cloned()),
            ..at_start.clone()
        };
        if !has_group && !std::mem::replace(&mut is_checked, true) {
            document::check(
                &job.wanted,
                &roster.founder().name,
                &roster.own.name,
                &job.place.programs,
            )?;
        }
        if !has_group && !job.options.dry_run && decision::asks(&host, roster) {
            answers = peers::ask(roster, &keys, &own_token(job)?, &answers);
        }
        let why = match decision::decide(&host, roster, &answers) {
            Decision::Follow(member) => return Ok(Some(member)),
            Decision::CreateGroup | Decision::Start => return Ok(None),
            Decision::Refuse(error) => return Err(error),
            Decision::Wait(_) if job.options.dry_run && !has_group => return Ok(None),
            Decision::Wait(why) => why,
        };
        if listener.is_none() && !has_group && host.data == Data::Nothing {
            let unused = job.place.server()?;
            listener = Some(peers::listen(
                roster,
                &host,
                &job.record,
                password,
                unused.as_ref(),
            )?);
        }
        if said
            .as_ref()
            .is_none_or(|(last, at)| *last != why || at.elapsed() > REMINDER)
        {
            output::step(&format!("waiting, because {why}"));
            said = Some((why.clone(), Instant::now()));
        }
        if !poll.goes_on() {
            return Err(gave_up(job, &host, &why));
        }
    }
}

fn gave_up(job: &Job<'_>, host: &Host, why: &str) -> Error {
    let seconds = job.options.timeout().as_secs();
    let error = Error::new(format!("could not found or join the group within {seconds} s"));
    let error = error.detail(format!("This host has waited, because {why}."));
    let again = "Run this command on all hosts at once, with the same file and password.";
    if let Some(caller) = &host.caller {
        return error.hint(format!(
            "A running group has this member, and has called from {caller}. Give this host that group's file and password, \
             or remove the member there with \"pg_ha part\"."
        ));
    }
    let bond = match (host.unfinished, &host.promise) {
        (Some(SetUp::Following), _) if host.data == Data::Nothing => record::UNFINISHED,
        (_, Some(_)) => record::PROMISE,
        _ => return error.hint(again),
    };
    error.hint(format!(
        "{again} If the group that this host was to join is gone for good, remove \"{}\" first.",
        job.record.path(bond).display()
    ))
}

/// Clears the place, and notes the set-up. False in a dry run that cannot go on, since Debian's default server is there.
fn begin(job: &Job<'_>, host: &Host, set_up: SetUp) -> Result<bool> {
    let has_default = host.data == Data::Nothing && job.place.server()?.is_some();
    if job.options.dry_run {
        if has_default {
            say!(
                "would move Debian's unused server aside, and set up \"{}\"",
                job.roster.own.name
            );
        }
        return Ok(!has_default);
    }
    if has_default {
        job.place.move_default_aside()?;
    }
    job.record.set(record::UNFINISHED, &set_up).map(|()| true)
}

fn end(job: &Job<'_>) -> Result<()> {
    if job.options.dry_run {
        return Ok(());
    }
    job.record.end_set_up()
}

fn found(job: &Job<'_>, host: &Host) -> Result<()> {
    let wanted = &job.wanted;
    document::require_unused_backups(wanted, &job.place.programs)?;
    if job.options.dry_run {
        say!("would found the group, if all other hosts answer that they are empty");
    }
    if !begin(job, host, SetUp::Founding)? {
        return Ok(());
    }
    let archive_mode = ("archive_mode".to_owned(), "on".to_owned());
    let options = ServerOptions {
        allow: wanted
            .layout
            .networks
            .clone()
            .map(|it| it.value)
            .unwrap_or_default(),
        settings: Vec::from_iter(document::implies_archive_mode(wanted).then_some(archive_mode)),
        parameters: document::parameters(wanted, &job.roster.own.name),
        ..job.server_options()
    };
    (job.steps.init)(options, document::database(wanted), job.password.clone())?;
    job.has_founded.set(true);
    end(job)
}

fn follow(job: &Job<'_>, host: &Host, member: &Address, password: &str) -> Result<()> {
    let own = &job.roster.own;
    let from = peers::login(member, password)?;
    let open = || job.retry(|| peers::primary_of(Session::open(&from)?));
    // The session keeps other hosts from restarting the group until this member streams.
    let primary = apply::take_turn(job, Purpose::SetUp, open)?;
    job.refuse_old_file(&primary)?;
    // A slip in the file must leave no new member.
    let plan = configuration::plan(&primary.connection, &job.wanted)?;
    if job.options.dry_run {
        (job.steps.print_differences)(&plan);
    }
    let mut server = job.server_options();
    if !own.is_witness {
        server.parameters = document::parameters(&job.wanted, &own.name);
        document::raise_limits(&mut server.parameters, &primary.connection)?;
    }
    if !begin(job, host, SetUp::Following)? {
        return Ok(());
    }
    let options = MemberOptions {
        server,
        from: from.to_conninfo(),
    };
    if own.is_witness {
        (job.steps.witness)(&options)?;
    } else {
        let priority = document::option(&job.wanted, &own.name, "priority").and_then(|it| it.parse().ok());
        let is_reporting = document::is_reporting(&job.wanted, &own.name);
        (job.steps.standby)(options, priority, is_reporting, job.options.yes)?;
    }
    end(job)
}
