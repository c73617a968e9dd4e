//! The values of a document that a member needs before its group can be asked for a plan.

use pg_ha_backup_policy::schedule::Schedule;
use pg_ha_config::document::{Document, Key, NO_SCHEDULE};
use pg_ha_config::plan::{self, Item, Wanted, location_key};
use pg_ha_model::group::{GroupSettings, SettingError};
use pg_ha_model::parameter;

use super::options::parse_object_name;
use super::preflight;
use crate::cluster::configuration;
use crate::cluster::connection::Connection;
use crate::host::programs::{self, Programs};
use crate::host::settings::Settings;
use crate::host::{backup_program, machine};
use crate::terminal::error::{Context, Error, Result};

/// The methods of `pg_hba.conf` for other hosts, in any supported version.
const METHODS: &str = "trust reject scram-sha-256 md5 password gss sspi ident ldap radius cert pam bsd oauth";

/// The units of PostgreSQL's intervals up to a year.
const INTERVAL_WORDS: &str = "s sec secs second seconds m min mins minute minutes h hr hrs hour hours d day days w week weeks \
                              mon mons month months y yr yrs year years ms millisecond milliseconds us microsecond microseconds";

/// A new server's lines of `postgresql.auto.conf`. A name without a value has none.
pub(crate) type Parameters = Vec<(String, Option<String>)>;

pub(crate) fn value<'a>(wanted: &'a Wanted, key: &Key) -> Option<&'a str> {
    wanted.value_of(key).map(str::trim)
}

fn option_key(member: &str, option: &str) -> Key {
    Key::Member {
        member: member.to_owned(),
        option: option.to_owned(),
    }
}

pub(crate) fn option<'a>(wanted: &'a Wanted, member: &str, name: &str) -> Option<&'a str> {
    value(wanted, &option_key(member, name))
}

pub(crate) fn is_reporting(wanted: &Wanted, member: &str) -> bool {
    option(wanted, member, "reporting").and_then(pg_ha_config::value::boolean) == Some(true)
}

pub(crate) fn database(wanted: &Wanted) -> &str {
    wanted.layout.database.as_ref().map_or("postgres", |it| &it.value)
}

/// The backups' location, if their driver is `directory`.
pub(crate) fn backup_directory(wanted: &Wanted) -> Option<&str> {
    value(wanted, &location_key()).filter(|_| backup_driver(wanted) == "directory")
}

fn backup_driver(wanted: &Wanted) -> &str {
    value(wanted, &Key::Backup("driver".to_owned())).unwrap_or("directory")
}

/// Whether the backups need `archive_mode`, and the file leaves it to them.
pub(crate) fn implies_archive_mode(wanted: &Wanted) -> bool {
    let mode = Key::Parameter("archive_mode".to_owned());
    value(wanted, &location_key()).is_some() && value(wanted, &mode).is_none()
}

/// The parameters with which a member with data starts. It has none of another member's own.
pub(crate) fn parameters(wanted: &Wanted, own: &str) -> Parameters {
    let mut all = std::collections::BTreeMap::new();
    let mut own_values = Vec::new();
    for item in &wanted.items {
        match &item.key {
            Key::Parameter(name) => _ = all.insert(name.clone(), item.value.clone()),
            Key::MemberParameter { member, name } if member == own => {
                own_values.push((name.clone(), item.value.clone()));
            }
            Key::MemberParameter { name, .. } => _ = all.entry(name.clone()).or_default(),
            _ => {}
        }
    }
    all.extend(own_values);
    all.into_iter().collect()
}

/// Makes the parameters with which a new member has started the group's. For a file's plan they are in effect already, and
/// would stay the member's own.
pub(crate) fn store_parameters(primary: &Connection, file: &Wanted) -> Result<()> {
    let mut values = Wanted::default();
    let is_parameter = |item: &&Item| matches!(item.key, Key::Parameter(_) | Key::MemberParameter { .. });
    values
        .items
        .extend(file.items.iter().filter(is_parameter).cloned());
    configuration::carry_out(primary, &configuration::plan(primary, &values)?)
}

/// A standby does not start with lower limits than its primary has.
pub(crate) fn raise_limits(parameters: &mut Parameters, primary: &Connection) -> Result<()> {
    let limits = parameters.iter_mut();
    for (name, value) in limits.filter(|(name, _)| preflight::LIMITS.contains(&name.as_str())) {
        let sql = "SELECT greatest(current_setting($1)::bigint, $2::numeric)";
        *value = primary.value(sql, &[&*name, &*value])?;
    }
    Ok(())
}

fn at(line: Option<usize>, message: &str) -> Error {
    Error::new(format!("line {}: {message}", line.unwrap_or(1)))
}

/// Why the group would refuse a value other than a parameter's, in a sentence.
fn slip(key: &Key, given: &str) -> Option<String> {
    let why = match (key, key.name()) {
        (Key::Group(name), _) => match GroupSettings::default().with(name, given) {
            // These depend on other values, or are stored in another way.
            Err(error @ (SettingError::Unreadable { .. } | SettingError::OutOfRange { .. }))
                if name.starts_with("sync_") && name != "sync_strict" =>
            {
                error.to_string()
            }
            _ => return None,
        },
        (Key::Backup(_), "schedule" | "verify_schedule") if !["", NO_SCHEDULE].contains(&given) => {
            given.parse::<Schedule>().err()?.to_string()
        }
        (Key::Backup(_), "retention") if given.parse::<f64>().is_ok() => "it has no unit".to_owned(),
        (Key::Backup(_), "retention") if !given.starts_with('P') => {
            let mut words = given.split(|letter: char| !letter.is_alphabetic());
            let is_unit = |word: &str| INTERVAL_WORDS.split(' ').any(|it| it.eq_ignore_ascii_case(word));
            let unknown = words.find(|word| !word.is_empty() && !is_unit(word))?;
            format!("\"{unknown}\" is no unit of time, such as days or weeks")
        }
        (Key::Member { .. }, "priority" | "weight")
            if !given.parse().is_ok_and(|number: u32| number <= 1000) =>
        {
            "it is no integer from 0 to 1000".to_owned()
        }
        (Key::Member { .. }, _)
            if key.default_value().is_some_and(|it| it == "off")
                && pg_ha_config::value::boolean(given).is_none() =>
        {
            "it is neither true nor false".to_owned()
        }
        _ => return None,
    };
    Some(format!("\"{given}\": {why}."))
}

/// Finds the slips that need no server to be found, before a group is founded with them.
pub(crate) fn check(wanted: &Wanted, founder: &str, own: &str, programs: &Programs) -> Result<()> {
    if let Some(database) = &wanted.layout.database {
        parse_object_name(&database.value).map_err(|why| at(database.line, &why))?;
    }
    if is_reporting(wanted, founder) {
        let line = wanted.line_of(&option_key(founder, "reporting"));
        return Err(at(
            line,
            "the member that founds the group cannot be a reporting standby",
        )
        .hint("Give it a name that does not sort first."));
    }
    let items = Wanted {
        items: wanted.items.clone(),
        ..Wanted::default()
    };
    plan::plan(&Document::default(), &items).map_err(|problem| at(problem.line, &problem.message))?;
    for (line, rule) in wanted.rules.iter().flatten() {
        let method = rule.checked().map_err(|why| at(*line, &why))?.method;
        if !METHODS.split(' ').any(|known| known == method) {
            return Err(
                at(*line, &format!("invalid method \"{method}\"")).hint("The usual one is scram-sha-256.")
            );
        }
    }
    for item in &wanted.items {
        if let Some(why) = item
            .value
            .as_deref()
            .and_then(|given| slip(&item.key, given.trim()))
        {
            return Err(at(item.line, &format!("invalid value for {}", item.key)).detail(why));
        }
        let (Key::Parameter(name) | Key::MemberParameter { name, .. }) = &item.key else {
            continue;
        };
        // The plan has checked the names of the members' own.
        let is_groups = matches!(item.key, Key::Parameter(_));
        let given = item.value.as_deref().unwrap_or_default();
        if name.starts_with("include") || is_groups && parameter::excluded_value(name, given).is_some() {
            return Err(at(
                item.line,
                &format!("parameter \"{name}\" cannot be set for the group"),
            ));
        }
        // Another member's value may name a locale that only its host has.
        if matches!(&item.key, Key::MemberParameter { member, .. } if member != own) {
            continue;
        }
        let mut setting = Settings::default();
        setting.set(name, given);
        preflight::try_settings(programs, &setting).map_err(|error| {
            at(item.line, &format!("invalid parameter \"{name}\""))
                .detail(error.detail.unwrap_or(error.message))
        })?;
    }
    Ok(())
}

/// Fails unless the file's backup location is there and unused. A lost group must not be replaced by an empty one.
pub(crate) fn require_unused_backups(wanted: &Wanted, programs: &Programs) -> Result<()> {
    let Some(location) = value(wanted, &location_key()) else {
        return Ok(());
    };
    let driver = backup_driver(wanted);
    let path = std::path::Path::new(location);
    if driver == "directory" && !(path.is_absolute() && path.is_dir() && machine::is_writable(path)) {
        let message =
            format!("backup location \"{location}\" is not a directory that this user can write to");
        return Err(at(wanted.line_of(&location_key()), &message)
            .detail("It may hold the backups of a lost group, so no new one is founded without it.")
            .hint("Create or mount it on every member, writable by the server's user."));
    }
    let mut command = backup_program::of(programs);
    let answer = programs::run(command.args(["is-used", "--", driver, location]));
    let answer = answer.map_err(|error| error.detail.unwrap_or(error.message));
    if answer
        .map_err(Error::new)
        .context(|| format!("could not read backup location \"{location}\""))?
        == "false"
    {
        return Ok(());
    }
    Err(Error::new("cannot found a group, because the backup location belongs to another")
        .detail(format!("No member has data, and \"{location}\" is not empty."))
        .hint(
            "To get that group back, use \"pg_ha restore\": with --group while members of it run, else with --name. For a \
             new, empty group, name another location.",
        ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::configuration::file;

    #[test]
    fn a_member_starts_with_its_own_parameters_and_none_of_another() {
        let text = "[members.a.parameters]\nwork_mem = '1MB'\njit = 'off'\n[parameters]\nwork_mem = '2MB'";
        let of = |member| format!("{:?}", parameters(&file::parse(text).unwrap(), member));
        assert_eq!(of("a"), r#"[("jit", Some("off")), ("work_mem", Some("1MB"))]"#);
        assert_eq!(of("b"), r#"[("jit", None), ("work_mem", Some("2MB"))]"#);
    }

    #[test]
    fn slips_are_found_without_a_server() {
        for (name, good, bad) in [
            ("backup.schedule", "@daily", "daily"),
            ("backup.retention", "14 days", "14"),
            ("backup.retention", "1 Week 2d", "14 dys"),
            ("members.n1.nosync", "yes", "ja"),
            ("group.sync_policy", "quorum", "qourum"),
            ("members.n1.priority", "1000", "1001"),
        ] {
            let key = Key::parse(name);
            assert_eq!(
                (slip(&key, good), slip(&key, bad).is_some()),
                (None, true),
                "{name}"
            );
        }
    }
}
