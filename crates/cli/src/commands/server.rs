//! `pg_ha start` and `pg_ha stop`: a server on this machine.

use std::path::PathBuf;

use crate::host::machine;
use crate::host::server::Server;
use crate::terminal::error::Result;

#[derive(Debug, clap::Args)]
pub(crate) struct LocalServer {
    /// Data directory
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data_directory: PathBuf,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
}

pub(crate) fn start(options: &LocalServer, foreground: bool) -> Result<()> {
    let server = open(options)?;
    if foreground {
        return Err(server.exec());
    }
    server.wait_for_transition()?;
    match server.is_running() {
        true => say!("The server is running already."),
        false => server.start()?,
    }
    Ok(())
}

pub(crate) fn stop(options: &LocalServer) -> Result<()> {
    match open(options)? {
        server if server.is_running() => server.stop()?,
        _ => say!("The server is not running."),
    }
    Ok(())
}

fn open(options: &LocalServer) -> Result<Server> {
    machine::refuse_root()?;
    Server::open(&options.data_directory, options.bindir.as_deref())
}
