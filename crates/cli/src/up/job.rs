//! One run of `pg_ha up`: its options, what it has found out at its start, and the way to the group's primary.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use pg_ha_config::plan::{Plan, Wanted};

use super::decision::Roster;
use super::peers;
use super::place::Place;
use super::record::{self, Record};
use crate::cluster::applied_files;
use crate::cluster::connection;
use crate::cluster::local_login::LocalLogin;
use crate::cluster::session::Session;
use crate::host::systemd::split::UserOption;
use crate::setup::document;
use crate::setup::options::{MemberOptions, ServerOptions};
use crate::terminal::error::Cause::{NotAdmitted, PasswordNeeded, Rejected, Unbound};
use crate::terminal::error::{Error, Result};
use crate::terminal::poll::Poll;

#[derive(Debug, clap::Args)]
pub(crate) struct UpOptions {
    /// This host's member in the file [default: the one at an address of this host]
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Data directory [default: that of this host's member, else that of Debian's default cluster]
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    pub(super) data_directory: Option<PathBuf>,
    /// A file with the superuser's password, the same on all hosts; a host that is a member has saved it
    #[arg(long, value_name = "FILE")]
    pub(super) password_file: Option<PathBuf>,
    /// Restart the members that need it, one at a time
    #[arg(long)]
    pub(super) restart: bool,
    /// Return what the file omits to its default
    #[arg(long)]
    pub(super) prune: bool,
    /// Check everything, print what would change, and exit with 1 if anything would
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Do not ask before a change that gives up data
    #[arg(short, long)]
    pub(super) yes: bool,
    /// How long to wait for other hosts
    #[arg(long, value_name = "SECONDS", default_value_t = 300)]
    timeout: u32,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    pub(super) bindir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) user: UserOption,
}

impl UpOptions {
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout.into())
    }
}

/// The work of other subcommands, which no subcommand may import.
pub(crate) struct Steps {
    /// Takes the database and the superuser's password.
    pub(crate) init: fn(ServerOptions, &str, Option<String>) -> Result<()>,
    /// Takes the priority, whether it is for reports, and `--yes`.
    pub(crate) standby: fn(MemberOptions, Option<u16>, bool, bool) -> Result<()>,
    pub(crate) witness: fn(&MemberOptions) -> Result<()>,
    pub(crate) service: fn(&ServerOptions) -> Result<()>,
    pub(crate) print_differences: fn(&Plan),
}

pub(super) struct Job<'a> {
    pub(super) options: &'a UpOptions,
    pub(super) steps: &'a Steps,
    pub(super) wanted: Wanted,
    pub(super) digest: String,
    pub(super) roster: Roster,
    pub(super) place: Place,
    pub(super) record: Record,
    /// A member can do without it while it is the primary.
    pub(super) password: Option<String>,
    /// This run has founded the group.
    pub(super) has_founded: Cell<bool>,
}

impl Job<'_> {
    /// The options that name this host's server to the other subcommands.
    pub(super) fn server_options(&self) -> ServerOptions {
        let own = &self.roster.own;
        let region = document::option(&self.wanted, &own.name, "region");
        ServerOptions {
            data_directory: self.place.path.clone(),
            name: own.name.clone(),
            host: Some(own.address.host.clone()),
            port: Some(own.address.port),
            region: region.filter(|region| !region.is_empty()).map(str::to_owned),
            allow: Vec::new(),
            settings: Vec::new(),
            bindir: Some(self.place.programs.bindir.clone()),
            user: self.options.user.clone(),
            dry_run: self.options.dry_run,
            parameters: Vec::new(),
        }
    }

    pub(super) fn refuse_old_file(&self, primary: &Session) -> Result<()> {
        let seen: Option<String> = self.record.get(record::SEEN)?;
        applied_files::refuse_old(&primary.connection, &self.digest, seen.as_deref())
    }

    fn local_session(&self) -> Result<Session> {
        let server = self.place.server()?.filter(|server| server.is_running());
        let server = server.ok_or_else(|| Error::new("the server is not running"))?;
        let mut parameters = server.parameters("postgres")?;
        if let Some(password) = &self.password {
            parameters = connection::with(&parameters, &[("password", password)])?;
        }
        Session::open(&parameters)
    }

    /// The primary of the group that this host is a member of. The way leads through its own server, or another's.
    pub(super) fn primary(&self) -> Result<Session> {
        let own = self.local_session().and_then(peers::primary_of);
        let Some(password) = self.password.as_ref().filter(|_| own.is_err()) else {
            return own;
        };
        let others = self.roster.others().filter(|entry| !entry.is_witness);
        let mut primaries = others
            .flat_map(|entry| peers::primary_of(Session::open(&peers::login(&entry.address, password)?)?));
        let has_this_host = |primary: &Session| {
            let node = primary.node(&self.roster.own.name);
            node.is_ok_and(|node| {
                node.address()
                    .eq_ignore_ascii_case(&self.roster.own.address.to_string())
            })
        };
        primaries.find(has_this_host).map_or(own, Ok)
    }

    /// Like [`Self::primary`], but waits for a failover, or for the other members to start.
    pub(super) fn await_primary(&self) -> Result<Session> {
        self.retry(|| self.primary())
    }

    /// Tries to reach a primary until the time is over, unless the login is refused.
    pub(super) fn retry(&self, open: impl Fn() -> Result<Session>) -> Result<Session> {
        let mut poll = Poll::of_retries(self.options.timeout()).showing("the group's primary");
        loop {
            match open() {
                Err(error)
                    if !matches!(error.cause, PasswordNeeded | Rejected | NotAdmitted | Unbound)
                        && poll.goes_on() => {}
                result => return result,
            }
        }
    }
}
