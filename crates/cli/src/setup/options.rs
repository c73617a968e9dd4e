//! The options that the set-up commands share, and the announcement of their steps.

use std::path::PathBuf;
use std::sync::atomic::Ordering::SeqCst;

use crate::host::hba::Network;
use crate::host::settings;
use crate::host::systemd::split::UserOption;
use crate::terminal::error::Result;
use crate::terminal::{interrupt, output};

/// The options that all set-up commands have.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ServerOptions {
    /// Data directory
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    pub(crate) data_directory: PathBuf,
    /// Name of the new node, unique in the cluster
    #[arg(long, value_parser = parse_node_name)]
    pub(crate) name: String,
    /// Name or address by which members and clients reach this server [default: 127.0.0.1 for init, else this
    /// host's address towards --from]
    #[arg(short, long, value_parser = parse_host)]
    pub(crate) host: Option<String>,
    /// Server port; the router and HTTP take this port plus 1000, 1001 and 1002 [default: the existing server's,
    /// else that of --from, else 5432]
    #[arg(short, long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// Region of the new node
    #[arg(long, value_parser = parse_region)]
    pub(crate) region: Option<String>,
    /// Admit members and clients from this network; can be repeated [default for init: the subnet of --host]
    #[arg(long, value_name = "NETWORK", value_parser = Network::parse)]
    pub(crate) allow: Vec<Network>,
    /// A PostgreSQL setting for this server, such as ha.router=session; can be repeated
    #[arg(short = 'c', long = "set", value_name = "NAME=VALUE", value_parser = settings::parse_assignment)]
    pub(crate) settings: Vec<(String, String)>,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    pub(crate) bindir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) user: UserOption,
    /// Check everything and print the steps, but change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// What a new server has, or lacks, in `postgresql.auto.conf` from its first start on. The group keeps its parameters
    /// there, so it needs no restart when it gets the same.
    #[arg(skip)]
    pub(crate) parameters: Vec<(String, Option<String>)>,
}

/// The options of the commands that add a server to a cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct MemberOptions {
    #[command(flatten)]
    pub(crate) server: ServerOptions,
    /// Host name, connection string or URI of a member, as a superuser
    #[arg(long, value_name = "DSN")]
    pub(crate) from: String,
}

impl ServerOptions {
    /// Whether `--set` names this setting.
    pub(crate) fn sets(&self, name: &str) -> bool {
        self.settings.iter().any(|(given, _)| given == name)
    }

    /// The value of one of its `parameters`.
    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        let found = self.parameters.iter().find(|(given, _)| given == name);
        found?.1.as_deref()
    }

    /// Announces a step and performs it, or only prints it in a dry run.
    pub(crate) fn step(&self, what: &str, perform: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.dry_run {
            say!("would {what}");
            return Ok(());
        }
        interrupt::RESUMABLE.store(true, SeqCst);
        crate::terminal::outcome::set_changed(true);
        output::step(&format!("- {what}"));
        perform()
    }
}

pub(crate) fn parse_node_name(name: &str) -> std::result::Result<String, String> {
    pg_ha_model::validate_node_name(name).map_err(|error| error.to_string())?;
    Ok(name.to_owned())
}

pub(crate) fn parse_region(region: &str) -> std::result::Result<String, String> {
    match region.len() {
        ..=256 => Ok(region.to_owned()),
        _ => Err("expected at most 256 bytes".to_owned()),
    }
}

/// The name of a database or role. pg_hba.conf would take a leading slash for a regular expression.
pub(crate) fn parse_object_name(name: &str) -> std::result::Result<String, String> {
    if name.is_empty() || name.len() > 63 || name.starts_with('/') || name.contains(char::is_control) {
        return Err("expected 1 to 63 bytes, without control characters or a leading slash".to_owned());
    }
    Ok(name.to_owned())
}

pub(crate) fn parse_host(host: &str) -> std::result::Result<String, String> {
    let valid = |c: char| c.is_ascii_alphanumeric() || ".-_:".contains(c);
    if host.is_empty() || !host.chars().all(valid) || ["0.0.0.0", "::"].contains(&host) {
        return Err("expected one host name or IP address of this machine".to_owned());
    }
    Ok(host.to_owned())
}
