//! The key file of encrypted backups. Each member has its own copy, and the group records only the public key.

use std::time::Duration;

use pg_ha_backup_policy::config::{Driver, Repository, shown_key};
use pg_ha_backup_policy::job::{Action, Outcome};
use serde::Deserialize;
use serde_json::{Value, json};

use super::program;
use crate::node::catalog;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::exchange::Topic;
use crate::node::peer::handshake::invalid;
use crate::pg::error::{SqlResult, sentence};
use crate::pg::libpq::InterruptMode;
use crate::shmem::{self, mailbox::request};

const MAX_PATH_BYTES: usize = 512;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The public keys of a member's key file, or why it cannot be used.
type Answer = Result<Vec<String>, String>;

/// Reads this member's copy. Needs a transaction.
fn own(repository: &Repository) -> Answer {
    match program::ask(repository, Action::ListKeys, READ_TIMEOUT) {
        Some(Outcome::Keys(keys)) => Ok(keys),
        Some(Outcome::Failed { message, .. } | Outcome::Prevented(message)) => Err(message),
        _ => Err(format!(
            "could not read the key file within {} s",
            READ_TIMEOUT.as_secs()
        )),
    }
}

fn problem(answer: Answer, public_key: &str) -> Option<String> {
    match answer {
        Ok(keys) if keys.iter().any(|key| key == public_key) => None,
        Ok(_) => Some(format!("the key file lacks the key {}", shown_key(public_key))),
        Err(reason) => Some(reason),
    }
}

/// Why this member could not decrypt with a key. Needs a transaction.
pub(crate) fn own_problem(repository: &Repository, public_key: &str) -> Option<String> {
    problem(own(repository), public_key)
}

/// Answers [`Topic::BackupKeys`].
pub(crate) fn respond(question: &Value) -> SqlResult<Value> {
    let repository = Repository::deserialize(question).map_err(|error| invalid("request", &error))?;
    // Another driver would run the location as a program.
    validate(
        repository.driver,
        repository.key_file.as_deref().unwrap_or_default(),
    )?;
    Ok(json!(own(&repository)))
}

/// The checks that need no file.
pub(crate) fn validate(driver: Driver, path: &str) -> SqlResult<()> {
    let invalid = |message: &str| report!(ERRCODE_INVALID_PARAMETER_VALUE, message.to_owned());
    if driver != Driver::Directory {
        return Err(invalid("only the driver directory takes a key file")
            .detail(format!("The driver {} has its tool's encryption.", driver.name()))
            .hint("Pass key_file => NULL, and put the key into the tool's configuration."));
    }
    // The text is not repeated: it may be the key itself.
    if !path.starts_with('/') || path.len() > MAX_PATH_BYTES || path.contains(char::is_control) {
        return Err(invalid("invalid key file")
            .detail(format!(
                "It is not an absolute path of at most {MAX_PATH_BYTES} bytes."
            ))
            .hint("Pass the path of a file that age-keygen has made, not its content."));
    }
    Ok(())
}

/// The first key of the primary's file, which every member that can take backups must have. Only an updated catalog lets
/// a user name the file, so no member has a program that takes an encrypted WAL file for one that is not archived.
pub(super) fn agree(repository: &Repository) -> SqlResult<String> {
    let refused = |detail: String| {
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot encrypt the backups"
        )
        .detail(detail)
    };
    let hint = "Give each member the same file of age-keygen, outside the data directory and the location, and readable by \
                the server's user.";
    let keys = own(repository).map_err(|reason| refused(sentence(&reason)).hint(hint))?;
    let public_key = keys.into_iter().next().unwrap_or_default();
    let members = if shmem::is_group_of_several() {
        request::members()?
    } else {
        Vec::new()
    };
    let nodes = catalog::all()?;
    let mut problems = Vec::new();
    for member in members
        .iter()
        .filter(|member| !member.is_local && !member.is_witness)
    {
        if nodes
            .iter()
            .any(|node| node.node_name == member.name && node.options["reporting"] == true)
        {
            continue;
        }
        let ask = || {
            let mut peer = Peer::connect(&member.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
            Topic::BackupKeys.ask::<Answer>(&mut peer, repository)
        };
        let answer = match member.responds.then(ask) {
            Some(answer) => answer.unwrap_or_else(|report| Err(report.message().to_owned())),
            None => Err("it does not respond".to_owned()),
        };
        problems
            .extend(problem(answer, &public_key).map(|it| format!("On member \"{}\": {it}.", member.name)));
    }
    if problems.is_empty() {
        Ok(public_key)
    } else {
        Err(refused(problems.join(" ")).hint(hint))
    }
}
