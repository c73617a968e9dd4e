//! The detachment of a copied data directory: it replays its own WAL in isolation, and ends up as a restored backup does.
//! It can be repeated after an interruption.

use std::path::PathBuf;

use clap::Args;
use fs_err as fs;

use super::{configuration, separate};
use crate::error::Result;
use crate::progress::Progress;
use crate::recovery::server::{Control, Server};
use crate::{files, process};

#[derive(Args)]
pub(crate) struct Options {
    /// The data directory of a stopped primary or standby
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data: PathBuf,
    /// The newest timeline of which it has WAL
    #[arg(long)]
    timeline: u32,
    #[arg(long)]
    port: u16,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let (data, progress) = (&options.data, Progress::new(false));
    process::catch_signals()?;
    // The slots are those of the original's standbys and subscribers.
    files::empty(&data.join("pg_replslot"))?;
    // Unlike a crash recovery, this follows a change of timeline, and begins one that the original does not share.
    fs::write(data.join("recovery.signal"), "")?;
    files::remove(&data.join("standby.signal"))?;
    let recovery = [
        ("restore_command", "exit 1".to_owned()),
        ("recovery_target_timeline", options.timeline.to_string()),
    ];
    let log = files::with_suffix(data, ".log");
    let server = Server::start(data, None, &log, &Control::read(data)?, &recovery, || ())?;
    separate(&server, &progress)?;
    server.stop()?;
    configuration::rewrite(data, options.port, &progress)
}
