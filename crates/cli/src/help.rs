//! What `--help` has beyond the options' descriptions: its width, the examples, and the headings of the subcommands.

use std::io::{self, Write};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory, FromArgMatches};
use pg_ha_model::conninfo::pasted;

use crate::arguments::Arguments;
use crate::terminal::outcome;

const WIDTH: usize = 100;

const OVERVIEW: &str = "Examples:
  pg_ha init    -D data --name n1 --host db1.example.com --dbname shop
  pg_ha standby -D data --name n2 --from db1.example.com
  pg_ha status

Exit status: 0 done; 1 failed, or something was found; 2 wrong usage.";

/// The headings of `pg_ha --help`, each with its subcommands.
const SECTIONS: [(&str, &[&str]); 7] = [
    (
        "Set up",
        &[
            "up",
            "init",
            "standby",
            "witness",
            "join",
            "run",
            "import",
            "uninstall",
        ],
    ),
    (
        "Start and stop",
        &["start", "stop", "restart", "service", "router"],
    ),
    (
        "Inspect",
        &["status", "doctor", "clients", "events", "history", "help"],
    ),
    (
        "Operate a group",
        &[
            "config",
            "switchover",
            "promote",
            "pause",
            "resume",
            "reinit",
            "rejoin",
            "part",
            "upgrade",
        ],
    ),
    ("Several groups", &["database", "diff", "repair", "shard"]),
    ("Back up and restore", &["backup", "restore", "restore-point"]),
    ("Access and encryption", &["allow", "tls", "rotate-password"]),
];

/// A subcommand shows the examples that begin with its name.
const EXAMPLES: &[&str] = &[
    "pg_ha up group.toml --password-file /root/postgres.password",
    "pg_ha up group.toml --prune --dry-run",
    "pg_ha init -D /var/lib/postgresql/15/main --name n1 --host db1.example.com --dbname shop",
    "pg_ha standby -D /var/lib/postgresql/15/main --name n2 --from db1.example.com",
    "pg_ha witness -D /var/lib/postgresql/15/main --name w --from db1.example.com",
    "pg_ha join -D /srv/pg/us1 --name us1 --region us --from db1.example.com --consistency synchronous",
    "pg_ha run --name pg1 --peers pg1,pg2,pg3",
    "pg_ha import --from 'host=old.example.com user=admin' --dry-run",
    "pg_ha import --from 'host=old.example.com user=admin' --rename-role postgres=owner",
    "pg_ha import --status",
    "pg_ha import --finish",
    "pg_ha uninstall --replication-role replicator",
    "pg_ha start -D /var/lib/postgresql/15/main",
    "pg_ha stop -D /var/lib/postgresql/15/main --planned",
    "pg_ha restart",
    "pg_ha restart n2",
    "pg_ha service -D /var/lib/postgresql/15/main",
    "pg_ha router --from db1,db2,db3",
    "pg_ha status",
    "pg_ha status --watch -d 'host=db1,db2,db3 user=postgres'",
    "pg_ha doctor --host db1.example.com",
    "pg_ha clients",
    "pg_ha events --since yesterday",
    "pg_ha history",
    "pg_ha switchover n2 --dry-run",
    "pg_ha switchover n2",
    "pg_ha promote n2 --force --dry-run",
    "pg_ha pause",
    "pg_ha resume",
    "pg_ha reinit n3",
    "pg_ha rejoin n1",
    "pg_ha part n3",
    "pg_ha part --group us1",
    "pg_ha upgrade -h db1 --dry-run",
    "pg_ha upgrade --in-place -D /var/lib/postgresql/15/main --bindir /usr/lib/postgresql/18/bin",
    "pg_ha upgrade --in-place -D /var/lib/postgresql/15/main --finish",
    "pg_ha database add wiki",
    "pg_ha database remove wiki",
    "pg_ha database list",
    "pg_ha diff orders --max-rate 50MB",
    "pg_ha repair orders --source n1 --dry-run",
    "pg_ha shard add -D /var/lib/postgresql/15/main --name a1 --from db1.example.com",
    "pg_ha shard rebalance",
    "pg_ha shard remove a1",
    "pg_ha backup",
    "pg_ha backup list",
    "pg_ha backup list --from /mnt/backup/shop",
    "pg_ha backup verify",
    "pg_ha restore -D /srv/pg/restored --from /mnt/backup/shop --target-time '2026-03-01 14:05+01'",
    "pg_ha restore-point before_migration",
    "pg_ha allow 10.2.0.0/16",
    "pg_ha allow 10.3.0.7 --database shop --role report",
    "pg_ha allow --list",
    "pg_ha allow --remove 10.2.0.0/16",
    "pg_ha config show",
    "pg_ha config set work_mem 32MB",
    "pg_ha config set members.n3.priority 50",
    "pg_ha config apply group.toml --dry-run",
    "pg_ha tls enable",
    "pg_ha tls renew",
    "pg_ha tls status",
    "pg_ha tls root",
    "pg_ha rotate-password",
];

/// Reads the command line, or exits with the help or a usage error.
pub(crate) fn arguments_or_exit() -> Arguments {
    with_sections(definition())
        .try_get_matches()
        .inspect(outcome::read_options)
        .and_then(|matches| Arguments::from_arg_matches(&matches))
        .unwrap_or_else(|error| exit(&without_secrets(error)))
}

/// clap quotes an argument that it does not expect, which may be a connection string or a part of one.
fn without_secrets(mut error: clap::Error) -> clap::Error {
    for kind in [
        ContextKind::InvalidArg,
        ContextKind::InvalidValue,
        ContextKind::InvalidSubcommand,
    ] {
        let Some(ContextValue::String(text)) = error.get(kind) else {
            continue;
        };
        let shown = pasted::shown(text).to_owned();
        // The other errors name our own option there.
        let is_users = kind != ContextKind::InvalidArg || error.kind() == ErrorKind::UnknownArgument;
        if is_users && shown != *text {
            error.insert(kind, ContextValue::String(shown));
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// The command line with its examples.
pub(crate) fn definition() -> Command {
    Arguments::command()
        .after_help(OVERVIEW)
        .mut_subcommands(outcome::with_option)
        .mut_subcommands(|subcommand| with_examples(subcommand, "pg_ha"))
}

fn with_examples(command: Command, parent: &str) -> Command {
    if command.is_hide_set() {
        return command;
    }
    let path = format!("{parent} {}", command.get_name());
    let note = command.get_after_help().map(|note| format!("{note}\n\n"));
    let text = format!(
        "{}Examples:\n  {}",
        note.unwrap_or_default(),
        examples_of(&path).join("\n  ")
    );
    command
        .after_help(text)
        .mut_subcommands(|subcommand| with_examples(subcommand, &path))
}

/// The examples of a subcommand such as `pg_ha tls`, with those of its own subcommands.
fn examples_of(path: &str) -> Vec<&'static str> {
    let prefix = format!("{path} ");
    let mut examples = EXAMPLES.to_vec();
    examples.retain(|example| *example == path || example.starts_with(&prefix));
    examples
}

/// Divides clap's one list of subcommands into [`SECTIONS`].
fn with_sections(command: Command) -> Command {
    let plain = command.clone().render_help().to_string();
    let Some((before, rest)) = plain.split_once("Commands:\n") else {
        return command;
    };
    let Some((list, after)) = rest.split_once("\n\n") else {
        return command;
    };
    let sections = SECTIONS.map(|(heading, names)| {
        let lines: Vec<&str> = names.iter().filter_map(|name| line_of(list, name)).collect();
        format!("{heading}:\n{}\n\n", lines.join("\n"))
    });
    command.override_help(format!("{before}{}{after}", sections.concat()))
}

fn line_of<'a>(list: &'a str, name: &str) -> Option<&'a str> {
    list.lines()
        .find(|line| line.split_whitespace().next() == Some(name))
}

/// Ends the process as clap would, but prints a help within [`WIDTH`].
fn exit(error: &clap::Error) -> ! {
    let text = wrap(&error.to_string());
    // A reader that has left, such as `head`, is no failure.
    let _ = match error.kind() {
        ErrorKind::DisplayHelp => io::stdout().write_all(text.as_bytes()),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => io::stderr().write_all(text.as_bytes()),
        _ => error.exit(),
    };
    std::process::exit(error.exit_code())
}

/// Continues a long line below its last column. clap's `wrap_help` would add four crates to ask for the terminal's size.
fn wrap(text: &str) -> String {
    let mut wrapped = String::new();
    for line in text.lines().map(str::trim_end) {
        let column = line.rfind("  ").map_or(0, |gap| gap + 2);
        let (names, description) = line.split_at(column);
        wrapped.push_str(names);
        let mut width = column;
        for word in description.split(' ') {
            if width > column && width + 1 + word.len() > WIDTH {
                wrapped.push('\n');
                wrapped.push_str(&" ".repeat(column));
                width = column;
            }
            if width > column {
                wrapped.push(' ');
                width += 1;
            }
            wrapped.push_str(word);
            width += word.len();
        }
        wrapped.push('\n');
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a command such as `pg_ha tls` prints for `--help`.
    fn help_of(path: &str) -> String {
        let words = path.split(' ').chain(["--help"]);
        let error = with_sections(definition())
            .try_get_matches_from(words)
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::DisplayHelp, "{path}");
        wrap(&error.to_string())
    }

    /// The visible subcommands of all levels.
    fn paths_below(command: &Command, parent: &str) -> Vec<String> {
        let mut paths = Vec::new();
        for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            let path = format!("{parent} {}", subcommand.get_name());
            paths.extend(paths_below(subcommand, &path));
            paths.push(path);
        }
        paths
    }

    #[test]
    fn the_overview_has_headings_and_every_line_once() {
        let plain = wrap(&definition().render_help().to_string());
        let help = help_of("pg_ha");
        for line in plain.lines().filter(|line| !["", "Commands:"].contains(line)) {
            assert_eq!(help.lines().filter(|other| *other == line).count(), 1, "{line}");
        }
        assert!(help.contains("Set up:\n  up "), "{help}");
    }

    #[test]
    fn a_long_description_continues_in_its_column() {
        let first = format!("  -a, --all  {} end", "x".repeat(WIDTH - 17));
        assert_eq!(
            wrap(&format!("Options:\n\n{first} of it\n")),
            format!("Options:\n\n{first}\n             of it\n")
        );
    }

    #[test]
    fn each_help_fits_the_width() {
        let mut paths = paths_below(&definition(), "pg_ha");
        paths.push("pg_ha".to_owned());
        for path in paths {
            for line in help_of(&path).lines() {
                assert!(line.chars().count() <= WIDTH, "{path}: {line}");
            }
        }
    }

    #[test]
    fn each_subcommand_shows_its_examples_unwrapped() {
        for path in paths_below(&definition(), "pg_ha") {
            let help = help_of(&path);
            let examples = examples_of(&path);
            assert!(!examples.is_empty(), "{path} has no example");
            for example in examples {
                assert!(help.lines().any(|line| line.trim() == example), "{help}");
            }
        }
    }

    #[test]
    fn each_example_parses() {
        let overview = OVERVIEW.lines().filter_map(|line| line.strip_prefix("  "));
        for example in EXAMPLES.iter().copied().chain(overview) {
            let words = shlex::split(example).unwrap();
            if let Err(error) = definition().try_get_matches_from(words) {
                panic!("{example}: {error}");
            }
        }
    }
}
