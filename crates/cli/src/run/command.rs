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

/// The words of a text as a shell splits them, with quotes and backslashes. Nothing is expanded.
pub(super) fn words(text: &str) -> std::result::Result<Vec<String>, &'static str> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let literal = match (character, quote) {
            (_, None) if character.is_whitespace() => {
                words.extend(word.take());
                continue;
            }
            ('\'' | '"', _) if quote.is_none_or(|open| open == character) => {
                quote = quote.xor(Some(character));
                None
            }
            ('\\', None) if characters.next_if_eq(&'\n').is_some() => continue,
            ('\\', None) => characters.next(),
            ('\\', Some('"')) => characters.next_if(|next| "\"\\$`".contains(*next)).or(Some('\\')),
            _ => Some(character),
        };
        word.get_or_insert_default().extend(literal);
    }
    words.extend(word);
    quote.map_or(Ok(words), |_| Err("a quote is not closed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_split_as_by_a_shell() {
        let text = r#" --locale='en_US.UTF-8'  -E "UTF8" -c 'a=b "c"' '' x\ y "\"$z\n" "#;
        assert_eq!(
            words(text).unwrap(),
            [
                "--locale=en_US.UTF-8",
                "-E",
                "UTF8",
                "-c",
                "a=b \"c\"",
                "",
                "x y",
                "\"$z\\n"
            ]
        );
        assert!(words("it's").is_err());
    }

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
