//! The steps of a tutorial page, which are its fenced code blocks.
//!
//! | language | meaning |
//! |---|---|
//! | `sh` | commands for the page's one shell |
//! | `sql` | statements below a line such as `-- on n1` or `-- on n1 and n2` |
//! | `text` | what psql prints for the preceding `sql` block, or some lines of what the `sh` block prints |
//!
//! Any other block is an error, so that no step goes untested.

use anyhow::{Context, Result, bail, ensure};

#[derive(Debug)]
pub(super) struct Step {
    /// The line of the opening fence, from 1.
    pub(super) line: usize,
    pub(super) action: Action,
    pub(super) output: Option<String>,
}

#[derive(Debug)]
pub(super) enum Action {
    Shell(String),
    Sql { servers: Vec<String>, text: String },
}

pub(super) fn parse(page: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    let mut results = 0;
    let mut lines = (1..).zip(page.lines());
    while let Some((line, text)) = lines.next() {
        let Some(language) = text.trim_start().strip_prefix("```") else {
            continue;
        };
        let body: Vec<&str> = lines
            .by_ref()
            .map(|(_, text)| text)
            .take_while(|text| text.trim() != "```")
            .collect();
        let action = match language {
            "sh" => Action::Shell(body.join("\n")),
            "sql" => sql(&body).with_context(|| format!("line {line}"))?,
            "text" => {
                let step = steps.last_mut().filter(|step| step.output.is_none());
                step.with_context(|| format!("line {line}: a result must follow a step"))?
                    .output = Some(body.join("\n"));
                results += 1;
                continue;
            }
            other => bail!("line {line}: cannot run a block of language {other:?}"),
        };
        steps.push(Step {
            line,
            action,
            output: None,
        });
    }
    ensure!(results > 0, "the page states no result");
    Ok(steps)
}

fn sql(body: &[&str]) -> Result<Action> {
    let servers = body
        .first()
        .and_then(|line| line.strip_prefix("-- on "))
        .context("an SQL block must begin with a line such as \"-- on n1\"")?;
    Ok(Action::Sql {
        servers: servers.split(" and ").map(str::to_owned).collect(),
        text: body[1..].join("\n"),
    })
}

/// Whether each expected line was printed. Numbers other than 0 may differ, since they are times, positions and counts.
pub(super) fn has_lines(printed: &str, expected: &str) -> bool {
    fn words(line: &str) -> impl Iterator<Item = &str> {
        line.split_whitespace()
            .filter(|word| *word == "0" || !word.starts_with(|first: char| first.is_ascii_digit()))
    }
    expected
        .lines()
        .all(|line| printed.lines().any(|found| words(found).eq(words(line))))
}
