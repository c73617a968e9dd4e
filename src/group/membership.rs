//! The membership and the Raft log of this server: the files `member` and `consensus` of the state directory. Neither
//! may be copied with the data: a base backup or a rewind must not carry one member's vote to another.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::PathBuf;

use pg_ha_model::NodeId;
use pg_ha_model::group::MemberId;
use pg_ha_model::record::{self, ReadEnd};
use serde::{Deserialize, Serialize};

use super::rejoin::REWIND_SLOT;
use crate::node::state_dir::{
    Error, directory, ensure_directory, private_file, remove, sync_directory, write,
};
use crate::node::state_dir::{read_json, write_json};
use crate::pg::server;
use crate::shmem::fence::{self, ClosedReason};
use crate::shmem::layout;

/// The version of the file's content.
const FORMAT: u32 = 1;

/// The content of `member`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    format: u32,
    /// The group's random id.
    pub(crate) group: u64,
    node_id: u32,
    incarnation: u32,
    pub(crate) node_name: String,
    /// The system identifier of the group's data.
    pub(crate) system_identifier: String,
    /// The group has more than this member: the server starts fenced until a quorum confirms it.
    pub(crate) several: bool,
    /// On a witness: its own system identifier, since its data are not the group's.
    #[serde(default)]
    pub(crate) witness: Option<String>,
    /// The member's uid in the catalog; empty on the member that bootstrapped the group.
    #[serde(default)]
    pub(crate) node_uid: String,
    /// From the invitation.
    #[serde(default)]
    pub(crate) group_name: String,
    /// Set if the member is of a stale generation: the message with which the new generation rejected it.
    #[serde(default)]
    pub(crate) left_behind: Option<String>,
    /// The highest generation and timeline that such a member has heard of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) superseded_by: Option<(u32, u32)>,
}

impl Membership {
    pub(crate) fn new(group: u64, me: MemberId, node_name: String, system_identifier: String) -> Membership {
        Membership {
            format: FORMAT,
            group,
            node_id: u32::from(me.node.get()),
            incarnation: me.incarnation,
            node_name,
            system_identifier,
            several: false,
            witness: None,
            node_uid: String::new(),
            group_name: String::new(),
            left_behind: None,
            superseded_by: None,
        }
    }

    /// This member in the incarnation with which it starts a generation.
    pub(crate) fn as_founder(&self, id: MemberId) -> Membership {
        Membership {
            incarnation: id.incarnation,
            left_behind: None,
            superseded_by: None,
            ..self.clone()
        }
    }

    /// Whether this membership belongs to the server with this system identifier.
    pub(crate) fn belongs_to(&self, system_identifier: &str) -> bool {
        self.witness.as_deref().unwrap_or(&self.system_identifier) == system_identifier
    }

    pub(crate) fn me(&self) -> Option<MemberId> {
        let node = NodeId::new(self.node_id).ok()?;
        (self.incarnation > 0).then_some(MemberId {
            node,
            incarnation: self.incarnation,
        })
    }
}

fn member_path() -> PathBuf {
    directory().join("member")
}

fn log_path() -> PathBuf {
    directory().join("consensus")
}

/// Reads this server's membership, if it has one.
pub(crate) fn load() -> Result<Option<Membership>, Error> {
    let found: Option<Membership> = read_json(&member_path())?;
    match found {
        Some(found) if found.format != FORMAT || found.me().is_none() => Err(Error::Damaged {
            path: member_path(),
            reason: "its format is unknown".to_owned(),
        }),
        found => Ok(found),
    }
}

/// Stores the membership durably.
pub(crate) fn save(membership: &Membership) -> Result<(), Error> {
    ensure_directory()?;
    write_json(&member_path(), membership)
}

/// Closes the fence of a member that has peers, until its group confirms it, and of a server whose membership cannot be
/// read. Called while shared memory is initialized.
pub(crate) fn fence_at_start(fence: &layout::Fence) {
    match load() {
        Ok(Some(membership)) if membership.several && membership.witness.is_none() => {
            fence::close(fence, ClosedReason::Starting);
        }
        Ok(None) if is_orphaned_primary() => fence::close(fence, ClosedReason::NotAMember),
        Ok(_) => {}
        Err(_) => fence::close(fence, ClosedReason::NotAMember),
    }
}

/// Whether a server without a membership is the former primary of a larger group. At postmaster start such a server has
/// become a standby by now; during a crash restart it has not.
fn is_orphaned_primary() -> bool {
    let data = server::data_directory();
    data.join("pg_replslot").join(REWIND_SLOT).exists() && !data.join("standby.signal").exists()
}

fn uids_path() -> PathBuf {
    directory().join("member-uids")
}

/// Stores a member's catalog uid, which every invitation to that member must contain.
pub(crate) fn store_uid(node_id: u32, uid: &str) -> Result<(), Error> {
    ensure_directory()?;
    let mut known: BTreeMap<u32, String> = read_json(&uids_path())?.unwrap_or_default();
    if known.insert(node_id, uid.to_owned()).as_deref() == Some(uid) {
        return Ok(());
    }
    write_json(&uids_path(), &known)
}

/// Forgets a former member's uid. The next member with its id has another, and would take this one from an invitation.
pub(crate) fn forget_uid(node: NodeId) -> Result<(), Error> {
    let mut known: BTreeMap<u32, String> = read_json(&uids_path())?.unwrap_or_default();
    match known.remove(&u32::from(node.get())) {
        Some(_) => write_json(&uids_path(), &known),
        None => Ok(()),
    }
}

/// Forgets all uids, on a server that will not hear of further removals.
pub(crate) fn forget_uids() -> Result<(), Error> {
    remove(&uids_path())
}

/// The stored catalog uid of a member.
pub(crate) fn uid_of(node: NodeId) -> Option<String> {
    let known: BTreeMap<u32, String> = read_json(&uids_path()).ok()??;
    known.get(&u32::from(node.get())).cloned()
}

/// Removes the membership and the Raft log.
pub(crate) fn remove_files() -> Result<(), Error> {
    remove(&member_path())?;
    remove(&log_path())
}

/// Reads the log's records in order, and truncates the remains of an interrupted append.
pub(crate) fn load_log() -> Result<Vec<Vec<u8>>, Error> {
    let path = log_path();
    let content = match fs::read(&path) {
        Ok(content) => content,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(Error::io("read", &path)(error)),
    };
    let (payloads, end) = record::decode_all(&content);
    match end {
        ReadEnd::TornTail { offset } => {
            let file = OpenOptions::new()
                .write(true)
                .open(&path)
                .map_err(Error::io("open", &path))?;
            file.set_len(offset as u64)
                .and_then(|()| file.sync_all())
                .map_err(Error::io("truncate", &path))?;
        }
        ReadEnd::Corrupt { offset, .. } => {
            return Err(Error::Damaged {
                path,
                reason: format!("the record at offset {offset} is corrupt"),
            });
        }
        _ => {}
    }
    Ok(payloads.into_iter().map(<[u8]>::to_vec).collect())
}

/// Appends records durably. `begun`: the log has records already, so the file must exist.
pub(crate) fn append_log(payloads: &[Vec<u8>], begun: bool) -> Result<(), Error> {
    let path = ensure_directory()?.join("consensus");
    let bytes = encoded(&path, payloads)?;
    let is_new = !path.exists();
    if is_new && begun {
        return Err(Error::Damaged {
            path,
            reason: "the file is missing".to_owned(),
        });
    }
    let mut file = private_file()
        .append(true)
        .create(true)
        .open(&path)
        .map_err(Error::io("open", &path))?;
    file.write_all(&bytes)
        .and_then(|()| file.sync_data())
        .map_err(Error::io("write", &path))?;
    if is_new && let Some(parent) = path.parent() {
        sync_directory(parent)?;
    }
    Ok(())
}

/// Replaces the log atomically and durably.
pub(crate) fn replace_log(payloads: &[Vec<u8>]) -> Result<(), Error> {
    let path = ensure_directory()?.join("consensus");
    write(&path, &encoded(&path, payloads)?)
}

fn encoded(path: &std::path::Path, payloads: &[Vec<u8>]) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    for payload in payloads {
        record::encode(payload, &mut bytes).map_err(|reason| Error::Damaged {
            path: path.to_owned(),
            reason: reason.to_string(),
        })?;
    }
    Ok(bytes)
}
