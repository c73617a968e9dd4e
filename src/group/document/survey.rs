//! What the primary asks of each member for the document: what it has of its own, whether it could take a change, and to
//! give up what a file lacks. The primary answers itself in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_config::access::{Rule, file};
use pg_ha_config::plan::Stray;
use pg_ha_config::scope;
use pg_ha_config::survey::{Definition, Own, Source, Survey};
use pg_ha_model::auto_conf;
use pg_ha_model::parameter::masked;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::group::{access, membership, parameters, restart};
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::exchange::Topic;
use crate::node::peer::handshake::invalid;
use crate::pg::error::{Report, SqlResult};
use crate::pg::libpq::InterruptMode;
use crate::pg::{config, encoding, latch, server, spi};
use crate::shmem::mailbox::request::{self, MemberInfo};

const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// Changes that a member is to check. It makes none of them.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) parameters: Vec<(String, Option<String>)>,
    /// The group's new rules.
    pub(crate) rules: Option<Vec<Rule>>,
    /// Its own lines that are to go.
    pub(crate) lines: Vec<Rule>,
    /// The replicated ones, which a witness does not know.
    pub(crate) databases: Vec<String>,
}

#[derive(Serialize, Deserialize)]
enum Question {
    Own,
    /// The answer is a refusal's message and detail, or null.
    Try(Proposal),
    Prune(Vec<Stray>),
}

/// Answers [`Topic::Configuration`].
pub(crate) fn respond(question: Value) -> SqlResult<Value> {
    let question = serde_json::from_value(question).map_err(|error| invalid("question", &error))?;
    answer(&question)
}

fn answer(question: &Question) -> SqlResult<Value> {
    Ok(match question {
        Question::Own => json!(own()?),
        Question::Try(proposal) => {
            let refusal = try_here(proposal).err();
            json!(refusal.map(|it| (
                it.message().to_owned(),
                it.detail_text().unwrap_or_default().to_owned()
            )))
        }
        Question::Prune(strays) => prune_here(strays).map(|()| json!(true))?,
    })
}

fn ask<Answer: DeserializeOwned>(member: &MemberInfo, question: &Question) -> SqlResult<Answer> {
    if member.is_local {
        return serde_json::from_value(answer(question)?).map_err(|error| invalid("answer", &error));
    }
    let mut peer = Peer::connect(&member.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    Topic::Configuration.ask(&mut peer, question)
}

fn is_running(member: &MemberInfo) -> bool {
    member.is_local || member.responds
}

fn own_values() -> SqlResult<BTreeMap<String, (String, Source)>> {
    let major = server::version_number() / 10_000;
    let of_file = |(name, value): (String, String)| {
        let is_usual = scope::is_usual(&name, &value, major);
        (name, (value, if is_usual { Source::SetUp } else { Source::File }))
    };
    let mut values = BTreeMap::from_iter(
        config::read_files_without_auto_conf()
            .values
            .into_iter()
            .map(of_file),
    );
    // The controller records a name before it writes its line, and forgets it after it has removed the line.
    let mut managed = parameters::managed_names();
    let text = parameters::auto_conf_text();
    let altered = text
        .lines()
        .map(auto_conf::assignment)
        .filter(|(name, _)| !name.is_empty());
    values.extend(altered.map(|(name, value)| (name, (value, Source::AlterSystem))));
    let sql = "SELECT pg_catalog.lower(name), pg_catalog.current_setting(name) FROM pg_catalog.pg_settings \
                WHERE source = 'command line'";
    let pair = |row: &spi::Row<'_>| Ok((row.get::<String>(1)?, row.get::<String>(2)?));
    values.extend(spi::read(sql, &[], pair)?.into_iter().map(of_file));
    managed.extend(parameters::managed_names());
    values.retain(|name, _| !name.is_empty() && !managed.contains(name));
    for (name, (value, _)) in &mut values {
        *value = masked(name, value);
    }
    Ok(values)
}

/// The file and the line of each rule, in the server's order. From PostgreSQL 16 on, one file can include others.
fn rule_places() -> SqlResult<Vec<(PathBuf, usize)>> {
    let sql = "SELECT pg_catalog.to_jsonb(r) ->> 'file_name', line_number \
                 FROM pg_catalog.pg_hba_file_rules() WITH ORDINALITY r WHERE line_number IS NOT NULL ORDER BY ordinality";
    let rows = spi::read(sql, &[], columns!(Option<String>, i32))?;
    let place = |(file, number): (Option<String>, i32)| {
        let path = file.map_or_else(access::path, |file| encoding::os_string(&file).into());
        (path, number.unsigned_abs() as usize)
    };
    Ok(rows.into_iter().map(place).collect())
}

fn read_rules(path: &Path) -> SqlResult<String> {
    let context = format!("could not read \"{}\"", path.display());
    encoding::read_file(path).map_err(|error| Report::io(error).prefixed(&context))
}

fn own_lines() -> SqlResult<Vec<(Rule, bool)>> {
    let places = rule_places()?;
    let mut found = BTreeMap::new();
    for path in BTreeSet::from_iter(places.iter().map(|(path, _)| path)) {
        let text = read_rules(path)?;
        for (line, rule) in file::owners(&text) {
            found.insert((path.clone(), line.number), (rule.masked(), false));
        }
        for line in file::lines(&text) {
            found.extend(
                line.marked_rule()
                    .map(|rule| ((path.clone(), line.number), (rule.masked(), true))),
            );
        }
    }
    Ok(places
        .iter()
        .filter_map(|place| found.get(place).cloned())
        .collect())
}

fn own() -> SqlResult<Own> {
    let is_witness = membership::load()?.is_some_and(|member| member.witness.is_some());
    Ok(Own {
        is_witness,
        values: if is_witness {
            BTreeMap::new()
        } else {
            own_values()?
        },
        local: parameters::local_names(&parameters::auto_conf_text()),
        unapplied: parameters::unapplied()
            .into_keys()
            .filter(|_| !is_witness)
            .collect(),
        lines: own_lines()?,
    })
}

fn try_here(proposal: &Proposal) -> SqlResult<()> {
    let changes = proposal
        .parameters
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_deref()));
    parameters::try_changes(&Vec::from_iter(changes))?;
    if proposal.rules.is_none() && proposal.lines.is_empty() {
        return Ok(());
    }
    access::check::on_member(proposal.rules.as_deref(), &proposal.lines, &proposal.databases)
}

fn prune_here(strays: &[Stray]) -> SqlResult<()> {
    let (mut resets, mut lines) = (parameters::Changes::new(), Vec::new());
    for stray in strays {
        match stray {
            Stray::Value(name, _) if scope::is_never_pruned(name) => {}
            Stray::Value(name, _) => _ = resets.insert(name.clone(), None),
            Stray::Line(rule) => lines.push(rule.clone()),
        }
    }
    if !resets.is_empty() && !latch::try_poll(LOCK_TIMEOUT, || parameters::write_own(&resets))? {
        let message =
            "could not reset a parameter, because ha.local_parameters lists it or the file stays locked";
        return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, message));
    }
    let places = if lines.is_empty() {
        Vec::new()
    } else {
        rule_places()?
    };
    for path in BTreeSet::from_iter(places.into_iter().map(|(path, _)| path)) {
        let context = format!("could not write \"{}\"", path.display());
        let comment_out = || {
            let old = read_rules(&path)?;
            let new = file::commented_out(&old, &lines);
            let is_done = if new == old {
                Ok(true)
            } else {
                access::replace_file(&path, &old, &new)
            };
            is_done.map_err(|error| Report::io(error).prefixed(&context))
        };
        if !latch::try_poll(LOCK_TIMEOUT, comment_out)? {
            return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, "{context}: it stays locked"));
        }
    }
    restart::reload();
    Ok(())
}

fn definitions() -> SqlResult<BTreeMap<String, Definition>> {
    let sql = "SELECT pg_catalog.lower(name), vartype, coalesce(unit, ''), CASE WHEN source = 'default' THEN setting END \
                 FROM pg_catalog.pg_settings";
    let rows = spi::read(sql, &[], |row| {
        let definition = Definition {
            kind: row.get(2)?,
            unit: row.get(3)?,
            default: row.maybe(4)?,
        };
        Ok((row.get::<String>(1)?, definition))
    })?;
    Ok(rows.into_iter().collect())
}

/// Gives a member the time to take a parameter that has just been set.
fn ask_settled(member: &MemberInfo) -> SqlResult<Own> {
    let mut own = Own::default();
    latch::try_poll(APPLY_TIMEOUT, || -> SqlResult<bool> {
        own = ask(member, &Question::Own)?;
        if !own.unapplied.is_empty() {
            latch::wait(ASK_INTERVAL);
        }
        Ok(own.unapplied.is_empty())
    })?;
    Ok(own)
}

/// Asks all members what they have of their own.
pub(crate) fn take() -> SqlResult<Survey> {
    let mut survey = Survey {
        definitions: definitions()?,
        ..Survey::default()
    };
    for member in request::members()? {
        match is_running(&member).then(|| ask_settled(&member)) {
            Some(Ok(own)) => _ = survey.members.insert(member.name.clone(), own),
            Some(Err(report)) if member.is_local => return Err(report),
            _ => _ = survey.silent.insert(member.name.clone(), !member.is_witness),
        }
        if member.is_local {
            survey.asker = member.name;
        }
    }
    Ok(survey)
}

/// Has a member check changes. One that cannot be asked checks parameters and rules when it gets them.
pub(crate) fn propose(member: &MemberInfo, proposal: Proposal) -> SqlResult<()> {
    let question = Question::Try(proposal);
    let refusal = is_running(member).then(|| ask::<Option<(String, String)>>(member, &question));
    let Some(Ok(Some((message, detail)))) = refusal else {
        return Ok(());
    };
    let report = report!(ERRCODE_INVALID_PARAMETER_VALUE, message);
    let report = if detail.is_empty() {
        report
    } else {
        report.detail(detail)
    };
    Err(report.prefixed(&format!("member \"{}\"", member.name)))
}

/// Has a member reset values of `ALTER SYSTEM`, and make comments of its own lines.
pub(crate) fn prune(member: &MemberInfo, strays: Vec<Stray>) -> SqlResult<()> {
    let pruned = ask::<bool>(member, &Question::Prune(strays));
    pruned
        .map(drop)
        .map_err(|report| report.prefixed(&format!("member \"{}\"", member.name)))
}
