//! Fills: running `archive_command` for the segments of a gap. A standby has no archiver, so a thread does it, which calls
//! nothing of PostgreSQL.

use std::io;
use std::thread::JoinHandle;

use pg_ha_failover::slots::archive::{Presence, TimelineHistory, WalFile, command};

use super::probe::{self, Probe};
use crate::pg::{server, thread};

/// Starts a fill. Its result has the files before the first that could not be archived.
pub(crate) fn start(files: Vec<WalFile>, history: &TimelineHistory) -> io::Result<JoinHandle<Vec<WalFile>>> {
    let setting = |name| server::setting(name).filter(|value| !value.is_empty());
    let archive_command = setting("archive_command").filter(|_| setting("archive_library").is_none());
    let probe = Probe::new("pg_wal/pg_ha_fill_probe", None, history);
    let data = server::data_directory();
    let size = history.segment_size;
    thread::spawn(move || {
        let is_archived = |file: &WalFile| {
            let name = file.name(size);
            let send = |text: &String| {
                probe::succeeds(&command::expand(text, &name, &format!("pg_wal/{name}")), &data)
            };
            probe.run(&[*file]) == [(*file, Presence::Archived)] || archive_command.as_ref().is_some_and(send)
        };
        files.into_iter().take_while(is_archived).collect()
    })
}
