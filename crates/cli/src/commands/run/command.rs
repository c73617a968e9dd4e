//! The container's command. As in Docker's `postgres` image, `postgres` is the server, and any other program just runs.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::terminal::error::{Error, Result};

/// Replaces this process with the command, unless that asks for the server.
pub(super) fn exec_unless_server(command: &[String]) -> Result<()> {
    let Some((program, arguments)) = command.split_first() else {
        return Ok(());
    };
    let is_question =
        |word: &String| ["-V", "--version", "-?", "--help", "--describe-config"].contains(&word.as_str());
    if program == "postgres" && !arguments.first().is_some_and(is_question) {
        return Ok(());
    }
    let error = Command::new(program).args(arguments).exec();
    Err(Error::new(format!("could not run \"{program}\": {error}")))
}

/// The assignments that follow `postgres`.
pub(super) fn settings(command: &[String]) -> Result<Vec<String>> {
    let mut words = command.iter().skip(1).map(String::as_str);
    let mut all = Vec::new();
    while let Some(word) = words.next() {
        let assignment = match word {
            "-c" => words.next(),
            _ => word.strip_prefix("--").or(word.strip_prefix("-c")),
        };
        let (name, value) = assignment.and_then(|text| text.split_once('=')).ok_or_else(|| {
            // A value may be a secret.
            let shown = word.split('=').next().unwrap_or_default();
            Error::new(format!("invalid argument \"{shown}\" of \"postgres\""))
                .hint("Give settings as -c NAME=VALUE.")
        })?;
        all.push(format!("{}={value}", name.replace('-', "_")));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgres_takes_settings_in_each_form_and_nothing_else() {
        let parsed = |line: &str| settings(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(
            parsed("postgres -c a=1 -cb=-c --work-mem=x-y=z").unwrap(),
            ["a=1", "b=-c", "work_mem=x-y=z"]
        );
        for line in [
            "postgres -c",
            "postgres -N 5",
            "postgres --single",
            "postgres a=secret",
        ] {
            let message = parsed(line).unwrap_err().to_string();
            assert!(
                message.contains("invalid argument") && !message.contains("secret"),
                "{message}"
            );
        }
    }
}
