//! Tablespace locations. A standby shuts down if it cannot replay `CREATE TABLESPACE`, so the primary first asks each
//! member about the directory, with the key `tablespace` of `ha.node_exchange()`.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::rejoin::pgdata;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::exchange::Topic;
use crate::node::peer::handshake::invalid;
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::{random, server};
use crate::shmem::mailbox::request::{self, MemberInfo};

#[derive(Serialize, Deserialize)]
struct Question {
    /// As bytes, because the databases at the two ends may have different encodings.
    location: Vec<u8>,
    /// Names the [`Marker`].
    token: u64,
}

#[derive(Serialize, Deserialize)]
struct Answer {
    /// Why the member could not use the directory.
    obstacle: Option<String>,
}

/// An empty file, removed when dropped. A member that finds the primary's shares the directory with it.
struct Marker(PathBuf);

impl Question {
    fn path(&self) -> &Path {
        Path::new(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(
            &self.location,
        ))
    }

    fn mark(&self) -> io::Result<Marker> {
        let path = self.path().join(format!(".pg_ha_{:016x}", self.token));
        File::create_new(&path).map(|_| Marker(path))
    }

    /// Fails if this server could not, or should not, replay the creation.
    fn try_here(&self) -> io::Result<()> {
        let (location, data) = (self.path(), server::data_directory());
        // PostgreSQL changes the directory's mode, which only its owner may do.
        if fs::metadata(location)?.uid() != fs::metadata(&data)?.uid() {
            return Err(io::Error::other("it does not belong to the server's user"));
        }
        self.mark().map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => io::Error::other("it is the same directory as the primary's"),
            _ => error,
        })?;
        // The standby may have yet to replay the drop of an earlier tablespace there.
        let own = pgdata::tablespaces(&data).unwrap_or_default();
        let is_own = own.iter().any(|tablespace| tablespace.location == location);
        if !is_own && location.join(pgdata::version_directory()).exists() {
            return Err(io::Error::other("it is in use as a tablespace"));
        }
        Ok(())
    }
}

impl Drop for Marker {
    fn drop(&mut self) {
        // PostgreSQL ignores a file that stays.
        let _ = fs::remove_file(&self.0);
    }
}

/// Answers [`Topic::Tablespace`].
pub(crate) fn respond(asked: &Value) -> SqlResult<Value> {
    let question = Question::deserialize(asked).map_err(|error| invalid("request", &error))?;
    let obstacle = question.try_here().err().map(|error| error.to_string());
    Ok(json!(Answer { obstacle }))
}

/// Fails if a standby could not use `location`. Warns of those that cannot be asked.
pub(crate) fn require_on_members(location: &[u8]) -> SqlResult<()> {
    if server::in_recovery() || !crate::shmem::is_group_of_several() {
        return Ok(());
    }
    let question = Question {
        location: location.to_vec(),
        token: random::number(),
    };
    let path = question.path();
    // PostgreSQL rejects these itself, or keeps the tablespace in the data directory.
    if !path.is_absolute() || !path.is_dir() {
        return Ok(());
    }
    let members = request::members()?;
    if members.iter().any(|member| member.is_local && member.is_witness) {
        return Ok(());
    }
    let _marker = question.mark();
    let shown = path.display();
    let mut obstacles = Vec::new();
    for member in members
        .iter()
        .filter(|member| !member.is_local && !member.is_witness)
    {
        let name = &member.name;
        let unasked = format!("could not check directory \"{shown}\" on member \"{name}\"");
        let answer = member.responds.then(|| ask(member, &question)).transpose();
        let answer = answer.map_err(|report| {
            report
                .prefixed(&unasked)
                .more_hint("Try again when it is running.")
        })?;
        match answer {
            Some(Answer { obstacle }) => {
                obstacles.extend(obstacle.map(|obstacle| format!("On member \"{name}\": {obstacle}.")));
            }
            None => report!(ERRCODE_WARNING, unasked)
                .detail("The member does not respond.")
                .hint("Create the directory there. Without it, the member shuts down when it replays this statement.")
                .warn(),
        }
    }
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "directory \"{shown}\" cannot hold a tablespace on every member"
    )
    .detail(obstacles.join(" "))
    .hint("Give each member an empty directory of its own at this path, owned by the server's user."))
}

fn ask(member: &MemberInfo, question: &Question) -> SqlResult<Answer> {
    let mut peer = Peer::connect(&member.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    Topic::Tablespace.ask(&mut peer, question)
}
