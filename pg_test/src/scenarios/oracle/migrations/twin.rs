//! A twin session: one role logged in on a node and on the plain server, which run each statement with equal outcomes.

use anyhow::{Context, Result, ensure};
use postgres::{Client, Config, NoTls, SimpleQueryMessage};

use crate::harness::node::Node;
use crate::scenarios::oracle::pair::DATABASE;
use crate::scenarios::oracle::refusals;

#[derive(Debug)]
enum Answer {
    /// The rows and the row count of each statement.
    Done(Vec<String>),
    Failed {
        sqlstate: String,
        message: String,
    },
}

/// What both servers have made of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Done,
    Failed,
    /// The node has refused it, and the plain server has run a failing statement instead.
    Refused,
}

pub(super) struct Twin {
    node: Client,
    plain: Client,
    /// The other node applies nothing, so a statement that needs it times out.
    is_alone: bool,
}

impl Twin {
    pub(super) fn connect(node: &Node, plain: &Node, role: &str) -> Result<Self> {
        let connect = |node: &Node| {
            Config::new()
                .host_path(&node.directory)
                .port(node.port)
                .user(role)
                .dbname(DATABASE)
                .options("-c statement_timeout=120s")
                .connect(NoTls)
                .with_context(|| format!("connecting to {} as {role}", node.name))
        };
        Ok(Self {
            node: connect(node)?,
            plain: connect(plain)?,
            is_alone: false,
        })
    }

    /// From now on a statement that must wait for the other node fails soon, and counts as refused.
    pub(super) fn go_on_alone(&mut self) -> Result<()> {
        self.is_alone = true;
        Ok(self.node.batch_execute("SET ha.ddl_lock_timeout = '200ms'")?)
    }

    /// The first column of a query on the plain server alone.
    pub(super) fn look_up(&mut self, query: &str) -> Result<Vec<String>> {
        let messages = self.plain.simple_query(query).with_context(|| query.to_owned())?;
        let first = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };
        Ok(messages.iter().filter_map(first).collect())
    }

    /// Fails unless the outcomes are equal, or the node's is a refusal from the list.
    pub(super) fn run(&mut self, statement: &str) -> Result<Outcome> {
        let found = ask(&mut self.node, statement)?;
        let is_refused = match &found {
            Answer::Failed { sqlstate, .. } if self.is_alone && sqlstate == "55P03" => true,
            Answer::Failed { sqlstate, message } if refusals::is_refusal(statement, message) => {
                ensure!(
                    refusals::is_listed(statement, message)
                        && (sqlstate == "0A000" || !message.starts_with(refusals::PREFIX)),
                    "[refusal not listed] {sqlstate}: {message}"
                );
                true
            }
            _ => false,
        };
        if is_refused {
            let instead = if statement == "COMMIT" {
                "ROLLBACK"
            } else {
                "SELECT 1 / 0"
            };
            ask(&mut self.plain, instead)?;
            return Ok(Outcome::Refused);
        }
        // With several groups that write, a table stays logged.
        let logged = statement
            .replace("CREATE UNLOGGED", "CREATE")
            .replace("SET UNLOGGED", "SET LOGGED");
        match (found, ask(&mut self.plain, &logged)?) {
            (Answer::Done(found), Answer::Done(expected)) if found == expected => Ok(Outcome::Done),
            (
                Answer::Failed { sqlstate: found, .. },
                Answer::Failed {
                    sqlstate: expected, ..
                },
            ) if found == expected || is_of_row(&found) && is_of_row(&expected) => Ok(Outcome::Failed),
            (found, expected) => {
                bail_rows!("[outcome differs]\nthe node:  {found:?}\nthe plain server:  {expected:?}")
            }
        }
    }
}

/// Whether a single row causes the error. Which of several such errors comes first depends on the order of the rows.
fn is_of_row(sqlstate: &str) -> bool {
    ["22", "23", "P0001", "42501"]
        .iter()
        .any(|class| sqlstate.starts_with(class))
}

fn ask(client: &mut Client, statement: &str) -> Result<Answer> {
    let show = |message: &SimpleQueryMessage| match message {
        SimpleQueryMessage::Row(row) => Some(format!(
            "{:?}",
            Vec::from_iter((0..row.len()).map(|at| row.get(at)))
        )),
        SimpleQueryMessage::CommandComplete(count) => Some(format!("{count} rows")),
        _ => None,
    };
    match client.simple_query(statement) {
        Ok(messages) => Ok(Answer::Done(messages.iter().filter_map(show).collect())),
        Err(error) => match error.as_db_error() {
            Some(error) => Ok(Answer::Failed {
                sqlstate: error.code().code().to_owned(),
                message: error.message().to_owned(),
            }),
            None => Err(error.into()),
        },
    }
}
