//! The Raft log of a member on this machine, read without its server.

use std::path::Path;

use pg_ha_consensus::{Consensus, Options, Record};
use pg_ha_model::group::{GroupState, MemberId};
use pg_ha_model::{NodeId, record};

use crate::terminal::error::{Error, Result};

/// What a member's Raft log has committed. Its server need not run, and a witness knows its members only from there.
pub(crate) fn read(state_directory: &Path) -> Result<GroupState> {
    let path = state_directory.join("consensus");
    let file = std::fs::read(&path).unwrap_or_default();
    let payloads = record::decode_all(&file).0.into_iter();
    let records = payloads
        .map(Record::decode)
        .collect::<std::result::Result<_, _>>();
    // No member has this id, so the reader stands for no election.
    let reader = MemberId {
        node: NodeId::MIN,
        incarnation: u32::MAX,
    };
    let started = records
        .ok()
        .and_then(|records| Consensus::start(reader, Options::default(), records).ok());
    started
        .and_then(|(consensus, _)| consensus.state().cloned())
        .ok_or_else(|| {
            Error::new(format!(
                "could not read the group's state from \"{}\"",
                path.display()
            ))
            .hint("The server must be a member of a group. See \"pg_ha doctor\".")
        })
}
