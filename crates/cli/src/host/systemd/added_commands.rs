//! The commands that the owner has added to Debian's unit. They run as root, until pg_ha's drop-in sets `User`.

use std::fs;
use std::path::Path;

use super::{drop_in, systemctl};
use crate::terminal::error::{Context, Error, Result};

/// The drop-in replaces these commands, also those of a file that systemd reads before it.
const REPLACED: [&str; 2] = ["ExecStart", "ExecStop"];
/// What may precede the program in a command.
const PREFIXES: [char; 7] = ['"', '@', '-', ':', '+', '!', '|'];

/// One line of a unit's file.
struct Command<'a> {
    setting: &'a str,
    keeps_root: bool,
}

/// The commands in a file, but for those that merely control the cluster, as the package's own do.
fn commands(text: &str) -> impl Iterator<Item = Command<'_>> {
    let assignments = text.lines().filter_map(|line| line.split_once('='));
    assignments.filter_map(|(setting, value)| {
        let setting = setting.trim();
        let value = value.trim();
        let words = value.trim_start_matches(PREFIXES);
        let program = words.split_whitespace().next()?;
        let is_command = setting.starts_with("Exec") && !["ExecPaths", "ExecSearchPath"].contains(&setting);
        (is_command && !Path::new(program).ends_with("pg_ctlcluster")).then(|| Command {
            setting,
            keeps_root: value[..value.len() - words.len()].contains(['+', '!']),
        })
    })
}

/// Fails if the drop-in would take root from such a command, or would replace it. It might then fail or be missed, and the
/// server would not start or not stay stopped.
pub(super) fn check(unit: &str, user: &str) -> Result<()> {
    let has_user = systemctl::property(unit, "User")? == user;
    let is_installed = drop_in::unit_file(unit).exists();
    let fragment = systemctl::property(unit, "FragmentPath")?;
    let drop_ins = systemctl::property(unit, "DropInPaths")?;
    for file in fragment.split_whitespace().chain(drop_ins.split_whitespace()) {
        let name = file.rsplit('/').next().unwrap_or_default();
        if name == drop_in::FILE {
            continue;
        }
        let bytes = fs::read(file).context(|| format!("could not read \"{file}\""))?;
        let is_earlier = file == fragment || name < drop_in::FILE;
        for Command { setting, keeps_root } in commands(&String::from_utf8_lossy(&bytes)) {
            if is_earlier && !is_installed && REPLACED.contains(&setting) {
                return Err(Error::new(format!("cannot give unit {unit} pg_ha's drop-in"))
                    .detail(format!("That would replace the {setting} in \"{file}\"."))
                    .hint(format!(
                        "Move that command to a drop-in whose name sorts after {}, such as override.conf. Then run \
                         \"systemctl daemon-reload\", and this command again.",
                        drop_in::FILE
                    )));
            }
            if !has_user && !keeps_root {
                return Err(Error::new(format!("cannot let unit {unit} run as user \"{user}\""))
                    .detail(format!(
                        "Its {setting} runs as root now, and might fail as that user. It is in \"{file}\"."
                    ))
                    .hint(format!(
                        "Begin that command with \"+\" if it needs root, or else add User={user} beside it. Then run \
                         \"systemctl daemon-reload\", and this command again."
                    )));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_command_is_found_with_its_rights() {
        let text = "[Service]\nExecStart=\nExecStart=-/usr/bin/pg_ctlcluster %i start\n# ExecStop=/bin/a\n\
                    ExecStopPost = -/bin/umount /a+b\nExecReload=-+/bin/a\nExecStop=\"!/bin/a b\"\nExecPaths=/usr\n\
                    ExecStartPre=/bin/sh -c 'a && pg_ctlcluster'\nEnvironment=A=b\n";
        let found = Vec::from_iter(commands(text).map(|command| (command.setting, command.keeps_root)));
        let wanted = [
            ("ExecStopPost", false),
            ("ExecReload", true),
            ("ExecStop", true),
            ("ExecStartPre", false),
        ];
        assert_eq!(found, wanted);
    }
}
