//! The check that both primaries run with the same settings. A join copies them once, and no stream follows them.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::parameter::{self, Excluded};
use pg_ha_model::preload;
use pg_ha_model::sql::quote_literal;

use super::group::Group;
use super::problem::{Check, Problem};
use crate::host::settings;
use crate::terminal::error::Result;

#[derive(Default)]
struct Setting {
    /// What a session gets whose role and database set nothing.
    effective: Option<String>,
    /// The text in the configuration files, if it is in force.
    written: Option<String>,
    is_configured: bool,
    /// It comes from `--set`, or from the command's own choice for this server.
    is_chosen: bool,
    is_altered: bool,
}

fn read(group: &Group) -> Result<BTreeMap<String, Setting>> {
    let rows = group.primary.query(include_str!("settings.sql"), &[])?;
    let all = rows.iter().filter(|row| is_shared(row.text("name"))).map(|row| {
        // A join moves pg_ha within this list.
        let normalized = match row.text("name") {
            "shared_preload_libraries" => preload::with_pg_ha,
            _ => str::to_owned,
        };
        let setting = Setting {
            effective: row.get("effective").map(normalized),
            written: row.get("written").map(str::to_owned),
            is_configured: row.text("is_configured") == "t",
            is_chosen: row.text("file").ends_with(settings::FILE),
            is_altered: row.text("file").ends_with("postgresql.auto.conf"),
        };
        (row.text("name").to_owned(), setting)
    });
    Ok(all.collect())
}

/// Whether a setting should be equal in two groups, on whichever machines they run.
fn is_shared(name: &str) -> bool {
    matches!(parameter::excluded(name), None | Some(Excluded::Unverifiable))
        && !settings::is_of_archive(name)
        && !name.ends_with("_file")
        && name != "ha.tls_names"
}

/// Returns the differences that nobody has asked for, and prints the others.
pub(super) fn compare(from: &Group, to: &Group) -> Result<Vec<Problem>> {
    let (ours, theirs, unset) = (read(from)?, read(to)?, Setting::default());
    let parameters = |group: &Group| group.list("SELECT name FROM ha.parameters", &[]);
    let (of_our_group, of_their_group) = (parameters(from)?, parameters(to)?);
    let (mut problems, mut expected) = (Vec::new(), Vec::new());
    for name in ours.keys().chain(theirs.keys()).collect::<BTreeSet<_>>() {
        let [here, there] = [&ours, &theirs].map(|all| all.get(name).unwrap_or(&unset));
        let [was, is] = [here, there].map(|setting| match &setting.effective {
            Some(value) => format!("'{}'", parameter::masked(name, value).replace('\'', "''")),
            None => "NULL".to_owned(),
        });
        let is_equal = here.effective == there.effective
            || here.written.is_some() && here.written == there.written
            || !(here.is_configured || there.is_configured);
        let is_in_both = name.contains('.') || here.effective.is_some() && there.effective.is_some();
        let found = if !is_in_both {
            let is_lost = here.is_altered && there.effective.is_none();
            expected.extend(is_lost.then(|| format!("{name} does not exist")));
            continue;
        } else if !is_equal && there.is_chosen && !here.is_altered {
            expected.push(format!("{name} is {is}, not {was}"));
            continue;
        } else if !is_equal {
            format!(
                "{name} is {was} in group \"{}\", but {is} in group \"{}\"",
                from.name, to.name
            )
        } else if of_our_group.contains(name) && !of_their_group.contains(name) {
            if from.major == to.major {
                expected.push(format!("{name} is not in ha.parameters"));
                continue;
            }
            format!("{name} is in ha.parameters only in group \"{}\"", from.name)
        } else {
            continue;
        };
        let advice = match parameter::excluded(name) {
            None => format!(
                "On group \"{}\", with a restart if the setting needs one: SELECT ha.parameter_set({}, {was});",
                to.name,
                quote_literal(name).trim_start_matches('E')
            ),
            Some(_) => format!(
                "Set it with ALTER SYSTEM on each member of group \"{}\".",
                to.name
            ),
        };
        problems.push(Check::Settings.problem(found, &advice));
    }
    let what = format!("Group \"{}\" has settings of its own", to.name);
    if let Some(note) =
        Check::Settings.problem_with(&what, &expected, "They come from its version or its set-up.")
    {
        note.print_note();
    }
    Ok(problems)
}
