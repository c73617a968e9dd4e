//! `pg_ha config`: the group's configuration as one document.

use std::convert::Infallible;
use std::io::Read;

use pg_ha_config::document::Key;
use pg_ha_config::plan::{Plan, RuleChange, Wanted};
use pg_ha_model::report::Kind;

use crate::cluster::configuration::{self, file};
use crate::cluster::report;
use crate::cluster::session::Session;
use crate::cluster::target::Target;
use crate::host::hba::Rule;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigAction {
    /// Print the group's configuration as TOML, without secrets
    Show(Target),
    /// Change one group setting, parameter, option of the backups or option of a member
    Set {
        /// A name such as sync_count, work_mem, backup.retention or members.n3.priority
        name: String,
        /// The new value
        #[arg(required_unless_present = "reset", allow_negative_numbers = true)]
        value: Option<String>,
        /// Return to the default
        #[arg(long, conflicts_with = "value")]
        reset: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Make the group's configuration that of a file
    Apply {
        /// A file such as "pg_ha config show" prints, or - for the standard input
        #[arg(value_parser = Input::read)]
        file: Input,
        /// Return what the file omits to its default
        #[arg(long)]
        prune: bool,
        #[command(flatten)]
        options: ChangeOptions,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct ChangeOptions {
    /// Print the differences, change nothing, and exit with 1 if there are any
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask before a change that gives up data
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

/// A file, read before root becomes the server's user.
#[derive(Debug, Clone)]
pub(crate) struct Input {
    name: String,
    text: Result<String>,
}

impl Input {
    pub(crate) fn read(name: &str) -> std::result::Result<Input, Infallible> {
        let bytes = if name == "-" {
            let mut bytes = Vec::new();
            std::io::stdin().read_to_end(&mut bytes).map(|_| bytes)
        } else {
            std::fs::read(name)
        };
        let bytes = bytes.map_err(|error| Error::new(format!("could not read \"{name}\": {error}")));
        Ok(Input {
            name: name.to_owned(),
            text: bytes.and_then(|bytes| file::decode(&bytes)),
        })
    }

    pub(crate) fn wanted(&self) -> Result<Wanted> {
        let wanted = file::parse(&self.text.clone()?)?;
        // As after a "show" that has failed. Pruning would turn everything off.
        if wanted.is_empty() {
            return Err(Error::new(format!("\"{}\" has no setting", self.name)));
        }
        Ok(wanted)
    }
}

impl ConfigAction {
    pub(crate) fn target(&self) -> &Target {
        match self {
            ConfigAction::Show(target) => target,
            ConfigAction::Set { options, .. } | ConfigAction::Apply { options, .. } => &options.target,
        }
    }
}

/// Returns false if a dry run has found differences.
pub(crate) fn run(session: impl Fn() -> Result<Session>, action: &ConfigAction) -> Result<bool> {
    match action {
        ConfigAction::Show(_) => show(&session()?).map(|()| true),
        ConfigAction::Set {
            name, value, options, ..
        } => {
            let primary = session()?.into_primary()?;
            let wanted = file::of_value(key_of(&primary, name)?, value.clone())?;
            let plan = configuration::plan(&primary.connection, &wanted)?;
            if let Some(name) = plan.strangers.first() {
                return Err(Error::new(format!(
                    "group \"{}\" has no member \"{name}\"",
                    primary.group
                )));
            }
            change(&primary, &plan, options)
        }
        ConfigAction::Apply { file, prune, options } => {
            let wanted = Wanted {
                prunes: *prune,
                ..file.wanted()?
            };
            let primary = session()?.into_primary()?;
            change(
                &primary,
                &configuration::plan(&primary.connection, &wanted)?,
                options,
            )
        }
    }
}

/// The key for a name that a user has typed. The server takes any name with a dot for a custom setting, also a slip.
fn key_of(primary: &Session, typed: &str) -> Result<Key> {
    let (key, name) = (Key::parse(typed), typed.trim().to_ascii_lowercase());
    let Some((prefix, _)) = name.split_once('.') else {
        return Ok(key);
    };
    let stranger = match &key {
        Key::Member { member, .. } if prefix != "members" && primary.node(member).is_err() => Some(member),
        Key::Parameter(_) if prefix != "parameters" => None,
        _ => return Ok(key),
    };
    let sql = "SELECT WHERE current_setting($1, true) IS NOT NULL OR EXISTS (SELECT FROM ha.parameters WHERE name = $1) \
                         OR EXISTS (SELECT FROM pg_settings WHERE starts_with(lower(name), $2 || '.'))";
    if primary.connection.exists(sql, &[&name, &prefix])? {
        return Ok(Key::Parameter(name));
    }
    let members = stranger.map(|member| format!(" The group has no member \"{member}\" either."));
    Err(Error::new(format!("unrecognized name \"{}\"", typed.trim()))
        .detail(format!(
            "No section and no loaded extension is named \"{prefix}\".{}",
            members.unwrap_or_default()
        ))
        .hint(format!(
            "The sections are group, parameters, backup and members. For a custom setting, write parameters.{name}."
        )))
}

/// A standby's catalog may lag, so the primary is asked if it answers.
fn show(session: &Session) -> Result<()> {
    let sql = "SELECT node_name FROM ha.status \
                WHERE role = 'primary' AND state = 'running' AND group_name = $1 AND NOT is_local";
    let name = session.connection.value(sql, &[&session.group])?;
    // On a witness this fails, with the reason.
    session.node(&session.name)?;
    let primary = name.and_then(|name| session.move_to(session.node(&name).ok()?).ok());
    let document = configuration::complete_document(&primary.as_ref().unwrap_or(session).connection)?;
    say!("{}", document.trim_end());
    Ok(())
}

fn print_rules(change: &RuleChange) {
    let from = change.from.as_deref().unwrap_or_default();
    let to = Vec::from_iter(change.to.iter().map(Rule::masked));
    let removed = from.iter().filter(|rule| !to.contains(rule));
    removed.for_each(|rule| say!("access: - {rule}"));
    let added = to.iter().filter(|rule| !from.contains(rule));
    added.for_each(|rule| say!("access: + {rule}"));
    if change.from.is_none() {
        say!("access: these replace each member's lines that end in \"# pg_ha\"");
    } else if from == to {
        say!("access: a secret changes");
    } else if !from
        .iter()
        .filter(|rule| to.contains(rule))
        .eq(to.iter().filter(|rule| from.contains(rule)))
    {
        say!("access: the order of the rules changes");
    }
}

pub(crate) fn print_differences(plan: &Plan) {
    for change in &plan.changes {
        let to = change.to.as_ref().map(|to| change.key.shown(to));
        let [from, to] = [&change.from, &to].map(|value| value.as_deref().unwrap_or("(not set)"));
        let note = if change.needs_restart {
            ", after a restart"
        } else {
            ""
        };
        say!("{}: {from} -> {to}{note}", change.key);
    }
    plan.rules.iter().for_each(print_rules);
    for (member, strays) in &plan.strays {
        strays.iter().for_each(|stray| say!("{member}: - {stray}"));
    }
    plan.mismatches.iter().for_each(|line| say!("{line}"));
    if !plan.spared.is_empty() {
        say!("These stay, and count as differences only for a file that has its members' hosts:");
        plan.spared.iter().for_each(|line| say!("  {line}"));
    }
    for name in &plan.strangers {
        say!("members.{name}: left out, because the group has no such member");
    }
}

const BACKUPS_WAIT: &str =
    "The backups begin by themselves after the restart for archive_mode. Run: pg_ha restart";

/// The real run waits a while for the majority, and then fails.
fn require_majority(primary: &Session) -> Result<()> {
    let verdict = report::read(&primary.connection)?.map(|report| report.verdict);
    match verdict.filter(|verdict| verdict.kind == Some(Kind::NoMajority)) {
        Some(verdict) => Err(Error::new("the configuration could not be changed now")
            .detail(verdict.summary)
            .hint(verdict.advice.unwrap_or_default())),
        None => Ok(()),
    }
}

fn change(primary: &Session, plan: &Plan, options: &ChangeOptions) -> Result<bool> {
    if options.dry_run {
        plan.notes.iter().for_each(|line| say!("{line}"));
    }
    print_differences(plan);
    if plan.is_empty() {
        output::unchanged(if plan.backup_awaits_restart {
            BACKUPS_WAIT
        } else if plan.spared.is_empty() && plan.mismatches.is_empty() {
            "Nothing to change."
        } else {
            "The file changes none of this."
        });
        return Ok(!options.dry_run || !plan.leaves_differences());
    }
    if options.dry_run {
        plan.losses.iter().for_each(|loss| say!("{loss}"));
        return require_majority(primary).map(|()| false);
    }
    if !plan.losses.is_empty() {
        output::confirm(&plan.losses.join("\n"), options.yes)?;
    }
    configuration::carry_out(&primary.connection, plan)?;
    // A group of Release::PREVIOUS does not wait for them.
    if plan.backup_awaits_restart && !configuration::has_complete_documents(&primary.connection)? {
        return Err(
            Error::new("the backups are not on yet, because archive_mode needs a restart")
                .detail("All other changes are made.")
                .hint("Run \"pg_ha restart\", and then this command again."),
        );
    }
    if plan.backup_awaits_restart {
        say!("Done. {BACKUPS_WAIT}");
    } else if plan.needs_restart() {
        say!("Done. For the changes that need a restart, run: pg_ha restart");
    } else {
        say!("Done.");
    }
    Ok(true)
}
