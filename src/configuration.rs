//! The plan for a configuration file: every check that can be made before the first change, and the changes in their order.
//! The caller makes them, with the function of each store, or else as a [`Step`].

use std::path::Path;
use std::time::Duration;

use pg_ha_backup_policy::config::Driver;
use pg_ha_config::access::nodes::Resolved;
use pg_ha_config::document::{Document, Key, NO_SCHEDULE, REGION};
use pg_ha_config::plan::{self, Change, Plan, Problem, Step, Stray, Wanted, location_key};
use pg_ha_config::survey::Survey;
use pg_ha_config::value;
use pg_ha_model::conninfo::MASK;
use pg_ha_model::{NodeId, Release};
use pgrx::datum::Interval;

use crate::backup::{awaited, commands as backups};
use crate::group::document::survey::{self, Proposal};
use crate::group::{access, backup_launcher, changes, document, parameters};
use crate::node::local::{reject_in_recovery, require_local_node};
use crate::node::release::catalog_release;
use crate::pg::error::{Report, SqlResult};
use crate::pg::wal::files::archiver;
use crate::pg::{parameter, spi, subxact};
use crate::shmem::mailbox::request;
use crate::topology::{commands, options};

/// How long an interval counts as a retention.
type Length = fn(Interval) -> Duration;

fn invalid(message: impl Into<String>) -> Report {
    report!(ERRCODE_INVALID_PARAMETER_VALUE, message.into())
}

fn at(line: Option<usize>, report: Report) -> Report {
    match line {
        Some(line) => report.prefixed(&format!("line {line}")),
        None => report,
    }
}

/// The value itself, or the group's spelling if that means the same.
fn parameter_value(key: &Key, given: &str, present: Option<&str>) -> SqlResult<String> {
    let name = key.name();
    if given.contains(MASK) {
        return Err(invalid(format!("the value of parameter \"{name}\" is masked"))
            .hint("Write the secret itself, or leave the parameter out."));
    }
    match key {
        Key::MemberParameter { .. } => parameters::validate_for_member(name, given)?,
        _ => parameters::validate(name, given)?,
    }
    let sql =
        "SELECT vartype, coalesce(unit, '') FROM pg_catalog.pg_settings WHERE pg_catalog.lower(name) = $1";
    let found = spi::read_one(sql, &[name.into()], columns!(String, String))?;
    let (kind, unit) = found.unwrap_or_default();
    Ok(present
        .filter(|present| value::are_same(&kind, &unit, present, given))
        .unwrap_or(given)
        .to_owned())
}

fn retention(given: &str, length: Length) -> SqlResult<String> {
    let hint = "Write how far back restores must be able to go, such as \"14 days\".";
    // An interval would take it for seconds.
    if given.parse::<f64>().is_ok() {
        return Err(invalid(format!("retention {given} has no unit")).hint(hint));
    }
    let interval = spi::read_one("SELECT $1::interval", &[given.into()], |row| {
        row.get::<Interval>(1)
    })?;
    let micros = interval.and_then(|interval| i64::try_from(length(interval).as_micros()).ok());
    let micros = micros.filter(|micros| *micros > 0);
    micros
        .map(value::interval)
        .ok_or_else(|| invalid("retention must be positive and finite").hint(hint))
}

/// Validates a value, and spells it as the group does.
fn spelled(key: &Key, given: &str, present: Option<&str>, length: Length) -> SqlResult<String> {
    let trimmed = given.trim();
    Ok(match (key, key.name()) {
        _ if key.is_parameter() => parameter_value(key, given, present)?,
        (Key::Group(name), _) => commands::check_setting(name, trimmed).map(|()| trimmed.to_owned())?,
        (Key::Backup(_), "retention") => retention(trimmed, length)?,
        (Key::Backup(_), "schedule" | "verify_schedule") if trimmed.is_empty() || trimmed == NO_SCHEDULE => {
            NO_SCHEDULE.to_owned()
        }
        (Key::Backup(_), name @ ("schedule" | "verify_schedule")) => {
            backups::validate_schedule(name, Some(trimmed)).map(|()| trimmed.to_owned())?
        }
        (Key::Member { .. }, REGION) => options::region(Some(trimmed.to_owned()))?.unwrap_or_default(),
        (Key::Member { .. }, "priority") => options::parse_priority(given)?.to_string(),
        (Key::Member { .. }, "weight") => options::parse_weight(given)?.to_string(),
        (Key::Member { .. }, _) if key.default_value().is_some() => match value::boolean(given) {
            Some(is_on) => if is_on { "on" } else { "off" }.to_owned(),
            None => {
                return Err(
                    invalid(format!("invalid value \"{given}\" for {key}")).hint("Use true or false.")
                );
            }
        },
        _ => trimmed.to_owned(),
    })
}

/// Checks the repository, and adds `archive_mode` to the plan if the backups need it.
fn check_backups(present: &Document, wanted: &Wanted, plan: &mut Plan) -> SqlResult<()> {
    let driver_key = Key::Backup("driver".to_owned());
    let is_changed = plan
        .changes
        .iter()
        .any(|change| matches!(change.key, Key::Backup(_)));
    let Some(location) = plan.outcome(present, &location_key()).filter(|_| is_changed) else {
        let are_wanted = plan.outcome(present, &location_key()).is_some();
        plan.backup_awaits_restart =
            are_wanted && wanted.is_file && !archiver::is_enabled() && backup_launcher::awaited().is_some();
        return Ok(());
    };
    let driver = plan.outcome(present, &driver_key).unwrap_or_default();
    let line = wanted.line_of(&if Driver::parse(driver).is_some() {
        location_key()
    } else {
        driver_key
    });
    let repository =
        backups::validate_repository(driver, location.to_owned()).map_err(|report| at(line, report))?;
    let key_file = Key::Backup("key_file".to_owned());
    if let Some(path) = plan.outcome(present, &key_file) {
        crate::backup::keys::validate(repository.driver, path)
            .map_err(|report| at(wanted.line_of(&key_file), report))?;
    }
    let is_new = plan.change_of(&location_key()).is_some();
    if is_new && repository.driver == Driver::Directory && !Path::new(location).is_dir() {
        let report = invalid(format!("backup location \"{location}\" is not a directory"));
        return Err(at(
            line,
            report.hint("Create or mount it on every member, writable by the server's user."),
        ));
    }
    plan.backup_awaits_restart = !archiver::is_enabled();
    let key = Key::Parameter("archive_mode".to_owned());
    let is_off = plan
        .outcome(present, &key)
        .is_none_or(|mode| value::boolean(mode) == Some(false));
    if plan.backup_awaits_restart && is_off {
        if let Some(line) = wanted.line_of(&key) {
            return Err(at(
                Some(line),
                invalid("backups require \"archive_mode\" to be on"),
            ));
        }
        plan.changes.retain(|change| change.key != key);
        plan.changes.push(Change {
            from: present.get(&key).map(|from| key.shown(from)),
            key,
            to: Some("on".to_owned()),
            needs_restart: true,
        });
    }
    Ok(())
}

/// Checks that this server would start after all changes of parameters. A refusal names a line that fails alone too.
fn check_parameters(wanted: &Wanted, plan: &mut Plan) -> SqlResult<()> {
    let mut changes = Vec::new();
    for change in &mut plan.changes {
        if change.key.is_parameter() {
            change.needs_restart = parameter::requires_restart(change.key.name());
        }
        if let Key::Parameter(name) = &change.key {
            changes.push((name.as_str(), change.to.as_deref()));
        }
    }
    let Err(report) = parameters::try_changes(&changes) else {
        return Ok(());
    };
    for change in changes.iter().copied() {
        if let Err(report) = parameters::try_changes(&[change]) {
            return Err(at(wanted.line_of(&Key::Parameter(change.0.to_owned())), report));
        }
    }
    Err(report)
}

/// Adds the loss of the group's failover to the plan.
fn check_members(wanted: &Wanted, plan: &mut Plan) -> SqlResult<()> {
    let key = Key::Member {
        member: require_local_node()?.node_name,
        option: "reporting".to_owned(),
    };
    if plan
        .change_of(&key)
        .is_some_and(|change| change.to.as_deref() == Some("on"))
    {
        let report = invalid(format!("cannot set {key}, because that member is the primary"));
        return Err(at(wanted.line_of(&key), report.hint("Switch over first.")));
    }
    let options = plan.changes.iter().filter_map(|change| match &change.key {
        Key::Member { member, option } => Some((member.clone(), option.clone(), change.to.clone()?)),
        _ => None,
    });
    let loss = commands::losses::lost_failover(options.collect())?;
    plan.losses.extend(loss);
    Ok(())
}

fn check_rules(present: &Document, wanted: &Wanted, plan: &Plan) -> SqlResult<()> {
    let Some(change) = &plan.rules else { return Ok(()) };
    access::check::run(&access::complete(&change.to, &present.rules)?).map_err(|refusal| {
        let line = refusal
            .rule
            .and_then(|index| wanted.rules.as_ref()?.get(index)?.0);
        at(line, refusal.report)
    })
}

/// Has each member try what concerns it alone: its parameters, and life without what is pruned.
fn check_on_members(present: &Document, wanted: &Wanted, plan: &mut Plan) -> SqlResult<()> {
    let rules = plan
        .rules
        .as_ref()
        .map(|change| access::complete(&change.to, &present.rules));
    let rules = rules.transpose()?;
    for member in request::members()? {
        let mut proposal = Proposal::default();
        let mut line = None;
        for change in &plan.changes {
            if matches!(&change.key, Key::MemberParameter { member: name, .. } if *name == member.name) {
                let shared = plan.outcome(present, &Key::Parameter(change.key.name().to_owned()));
                let value = change.to.as_deref().or(shared).map(str::to_owned);
                proposal.parameters.push((change.key.name().to_owned(), value));
                line = line.or(wanted.line_of(&change.key));
            }
        }
        for stray in plan.strays.get(&member.name).into_iter().flatten() {
            match stray {
                Stray::Value(name, _) => {
                    plan.strays_need_restart |= parameter::requires_restart(name);
                    proposal.parameters.push((name.clone(), None));
                }
                Stray::Line(rule) => proposal.lines.push(rule.clone()),
            }
        }
        if !proposal.lines.is_empty() {
            (proposal.rules, proposal.databases) = (rules.clone(), access::databases()?);
        }
        if !proposal.parameters.is_empty() || !proposal.lines.is_empty() {
            survey::propose(&member, proposal).map_err(|report| at(line, report))?;
        }
    }
    Ok(())
}

fn refusal(problem: Problem) -> Report {
    at(problem.line, invalid(problem.message))
        .hint("\"pg_ha config show\" prints the names and their values.")
}

/// Gives a file the whole list of rules, or none if the group's stays. Returns whether it has the members' own lines.
fn resolve_rules(present: &Document, survey: &Survey, wanted: &mut Wanted) -> SqlResult<bool> {
    if wanted.rules.is_none() && wanted.layout.networks.is_none() {
        return Ok(false);
    }
    let mut nodes = access::nodes()?;
    if wanted.layout.networks.is_some() {
        let hosts = wanted
            .layout
            .members
            .values()
            .filter_map(|place| place.host.as_deref());
        nodes.addresses = access::check::node_addresses(hosts)?;
    }
    let shared = present.shares_rules.then(|| present.masked_rules());
    let resolved = nodes.resolve(wanted, shared.as_deref(), &survey.rules_in_effect(present));
    let resolved = resolved.map_err(refusal)?;
    let has_own_lines = resolved == Resolved::SameWithOwnLines;
    wanted.rules = match resolved {
        Resolved::List(list) => Some(list),
        Resolved::Same | Resolved::SameWithOwnLines => None,
    };
    Ok(has_own_lines)
}

fn is_same_host(one: &str, other: &str) -> bool {
    let resolve = access::check::resolve;
    one.eq_ignore_ascii_case(other) || {
        let addresses = resolve(other);
        resolve(one).iter().any(|address| addresses.contains(address))
    }
}

/// Changes nothing.
pub(crate) fn plan(mut wanted: Wanted, length: Length) -> SqlResult<Plan> {
    reject_in_recovery("plan a change of the configuration")?;
    awaited::await_beginning();
    let mut present = document::read()?;
    present.layout = document::layout()?;
    if let Some((said, is)) = wanted
        .layout
        .database
        .as_ref()
        .zip(present.layout.database.as_ref())
        && said.value != is.value
    {
        let report = invalid(format!(
            "the group's database is \"{}\", not \"{}\"",
            is.value, said.value
        ));
        return Err(at(
            said.line,
            report.hint("It cannot be changed. Is this the file of another group?"),
        ));
    }
    document::imply_tls(&mut present);
    let names_backups = wanted.items.iter().any(|item| matches!(item.key, Key::Backup(_)));
    if names_backups || !wanted.prunes && present.get(&location_key()).is_some() {
        document::imply_backups(&mut present);
    }
    // A member of Release::PREVIOUS would not answer.
    let is_surveyed = wanted.is_file && catalog_release() > Some(Release::PREVIOUS);
    let survey = if is_surveyed {
        survey::take()?
    } else {
        Survey::default()
    };
    let has_own_lines = resolve_rules(&present, &survey, &mut wanted)?;
    let file = wanted.clone();
    let mut in_effect = survey.in_effect(&present, &wanted);
    if names_backups && !archiver::is_enabled() {
        in_effect.remove(&Key::Parameter("archive_mode".to_owned()));
    }
    wanted.items.retain(|item| !in_effect.contains(&item.key));
    for item in &mut wanted.items {
        let now = present.get(&item.key);
        let checked = subxact::run(|| match (&item.value, &item.key) {
            (None, key) if key.is_parameter() && now.is_none() => {
                parameter::validate(key.name(), None).map(|()| None)
            }
            (Some(given), key) if Some(given.as_str()) != now => spelled(key, given, now, length).map(Some),
            (value, _) => Ok(value.clone()),
        });
        let checked = checked.unwrap_or_else(|caught| Err(caught.into()));
        item.value = checked.map_err(|report| at(item.line, report))?;
    }
    let mut plan = plan::plan(&present, &wanted).map_err(refusal)?;
    plan.mismatches = wanted.layout.differences(&present.layout, is_same_host);
    survey.drift(&present, &file, has_own_lines, &mut plan);
    check_backups(&present, &wanted, &mut plan)?;
    check_members(&wanted, &mut plan)?;
    check_rules(&present, &wanted, &plan)?;
    check_parameters(&wanted, &mut plan)?;
    check_on_members(&present, &wanted, &mut plan)?;
    Ok(plan)
}

pub(crate) fn take_step(step: Step) -> SqlResult<()> {
    reject_in_recovery("change the configuration")?;
    let find = |name: &str| -> SqlResult<request::MemberInfo> {
        let found = request::members()?.into_iter().find(|member| member.name == name);
        found.ok_or_else(|| invalid(format!("the group has no member \"{name}\"")))
    };
    match step {
        Step::Set { member, name, value } => {
            let node = NodeId::new(find(&member)?.node_id).map_err(|error| invalid(error.to_string()))?;
            parameters::set_for_member(node, &name, value.as_deref())
        }
        Step::Prune { member, strays } => {
            let list = Vec::from_iter(strays.iter().map(Stray::to_string)).join("; ");
            changes::request(&format!("the pruning of ({list})"), Some(&member));
            survey::prune(&find(&member)?, strays)
        }
        Step::AwaitBackups(options) => awaited::add(options),
    }
}
