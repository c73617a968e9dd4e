//! The steps of a tutorial page, which are its fenced code blocks.
//!
//! | language | meaning |
//! |---|---|
//! | `sh` | commands for the page's one shell |
//! | `sql` | statements, each ending a line with `;`, below a line such as `-- on n1` or `-- on n1 and n2` |
//! | `text` | what psql prints for the preceding `sql` block, which must be a single statement |
//!
//! Any other block is an error, so that no step goes untested.

use anyhow::{Context, Result, bail, ensure};

/// Column names, then rows. NULL is an empty string, as in psql.
pub(super) type Table = Vec<Vec<String>>;

#[derive(Debug)]
pub(super) struct Step {
    /// The line of the opening fence, from 1.
    pub(super) line: usize,
    pub(super) action: Action,
}

#[derive(Debug)]
pub(super) enum Action {
    Shell(String),
    Sql {
        servers: Vec<String>,
        statements: Vec<String>,
        expected: Option<Table>,
    },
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
                match steps.last_mut().map(|step| &mut step.action) {
                    Some(Action::Sql {
                        statements,
                        expected: expected @ None,
                        ..
                    }) if statements.len() == 1 => *expected = Some(table(&body)),
                    _ => bail!("line {line}: a result must follow an SQL block of one statement"),
                }
                results += 1;
                continue;
            }
            other => bail!("line {line}: cannot run a block of language {other:?}"),
        };
        steps.push(Step { line, action });
    }
    ensure!(results > 0, "the page states no result");
    Ok(steps)
}

fn sql(body: &[&str]) -> Result<Action> {
    let servers = body
        .first()
        .and_then(|line| line.strip_prefix("-- on "))
        .context("an SQL block must begin with a line such as \"-- on n1\"")?;
    let text = body[1..].join("\n") + "\n";
    ensure!(text.ends_with(";\n"), "an SQL block must end with a semicolon");
    Ok(Action::Sql {
        servers: servers.split(" and ").map(str::to_owned).collect(),
        statements: text.split_terminator(";\n").map(str::to_owned).collect(),
        expected: None,
    })
}

/// Reads psql's aligned format: a header, a rule, and the rows.
fn table(body: &[&str]) -> Table {
    body.iter()
        .filter(|line| !line.starts_with('-'))
        .map(|line| line.split('|').map(|cell| cell.trim().to_owned()).collect())
        .collect()
}
