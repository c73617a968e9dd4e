//! `pg_ha start`: starts a server on this machine.

use std::path::PathBuf;

use pg_ha_model::text::shell_word;

use crate::host::server::Server;
use crate::host::systemd::drop_in;
use crate::host::systemd::split::{self, UserOption};
use crate::host::{machine, service};
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

#[derive(Debug, clap::Args)]
pub(crate) struct LocalServer {
    /// Data directory
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data_directory: PathBuf,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
    #[command(flatten)]
    user: UserOption,
}

pub(crate) fn start(options: &LocalServer, foreground: bool) -> Result<()> {
    if foreground {
        options.user.drop_root()?;
    } else {
        options.user.split()?;
    }
    let server = Server::open(&options.data_directory, options.bindir.as_deref())?;
    if foreground {
        return Err(server.exec());
    }
    server.wait_for_transition()?;
    if server.is_running() {
        output::unchanged("The server is running already.");
        return Ok(());
    }
    match drop_in::of(&server.data_directory).filter(|_| machine::runs_systemd()) {
        Some(unit) if split::has_root() => service::start_unit(&server, &unit.name),
        Some(unit) => Err(Error::new(format!("the server belongs to {}", unit.name))
            .detail("Outside its unit, nothing would restart it or stop it as planned.")
            .hint(format!("Run: sudo systemctl start {}", shell_word(&unit.name)))),
        None => server.start(),
    }
}
