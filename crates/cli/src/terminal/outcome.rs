//! The outcome of a command that changes something, as one JSON object for a program such as Ansible.
//!
//! With `--json`, that object is all of the standard output. What the command says to people goes to the standard error.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use clap::{Arg, ArgAction, ArgMatches, Command};
use serde_json::{Value, json};

use super::error::Result;

const OPTION: &str = "outcome_json";
/// These never end, or print what was asked for.
const WITHOUT_OUTCOME: [&str; 5] = ["run", "router", "root", "show", "help"];

static IS_WANTED: AtomicBool = AtomicBool::new(false);
static HAS_CHANGED: AtomicBool = AtomicBool::new(true);

/// Gives a subcommand and its own ones the option `--json`, unless they have it for their result.
pub(crate) fn with_option(command: Command) -> Command {
    let has_it = command
        .get_arguments()
        .any(|option| option.get_long() == Some("json"));
    if has_it || command.is_hide_set() || WITHOUT_OUTCOME.contains(&command.get_name()) {
        return command;
    }
    let option = Arg::new(OPTION)
        .long("json")
        .help_heading(None)
        .action(ArgAction::SetTrue)
        .help("Print a JSON object that says whether anything has changed");
    let command = command.mut_subcommands(with_option);
    if command.is_subcommand_required_set() {
        return command;
    }
    command.arg(option)
}

/// Notes what the innermost subcommand was given.
pub(crate) fn read_options(matches: &ArgMatches) {
    if let Some((_, inner)) = matches.subcommand() {
        return read_options(inner);
    }
    let is_set = |id: &str| matches!(matches.try_get_one::<bool>(id), Ok(Some(true)));
    IS_WANTED.store(is_set(OPTION), Relaxed);
    set_changed(!is_set("dry_run"));
}

pub(crate) fn is_wanted() -> bool {
    IS_WANTED.load(Relaxed)
}

/// Leaves the standard output to a command that only prints something. Returns whether that is to be JSON.
pub(crate) fn give_way() -> bool {
    IS_WANTED.swap(false, Relaxed)
}

/// A command counts as having changed something until it says otherwise.
pub(crate) fn set_changed(has_changed: bool) {
    HAS_CHANGED.store(has_changed, Relaxed);
}

/// The object for a command's result. After an error it is not known what has changed.
pub(crate) fn describe(result: &Result<bool>) -> Value {
    match result {
        Ok(is_ok) => json!({"ok": is_ok, "changed": HAS_CHANGED.load(Relaxed)}),
        Err(error) => json!({"ok": false, "changed": null,
                             "error": {"message": error.message, "detail": error.detail, "hint": error.hint}}),
    }
}
