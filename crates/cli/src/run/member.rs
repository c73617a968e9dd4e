//! The member that `pg_ha run` is to run, as its options and variables declare it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_model::Conninfo;

use super::document::ConfigFile;
use crate::cluster::connection;
use crate::cluster::connection::{Connection, INVALID_PASSWORD};
use crate::cluster::session::Session;
use crate::cluster::terms::TermOptions;
use crate::host::hba::Network;
use crate::host::settings::Settings;
pub(super) use crate::setup::address::{Address, parse_port};
use crate::terminal::error::{Error, Result};

/// The host of a member without peers.
pub(super) const LONE_HOST: &str = "localhost";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Data,
    Witness,
}

/// What the founder makes of the group. A connection string leads to the cluster, and has no password.
pub(super) enum Founding {
    Cluster,
    Region(Conninfo),
    Coordinator,
    Shard(Conninfo),
}

pub(super) struct Backups {
    pub(super) driver: String,
    pub(super) location: String,
    /// Without these two, the group keeps what it has.
    pub(super) schedule: Option<String>,
    pub(super) retention: Option<String>,
}

/// The backup from which a new group starts.
pub(super) struct Restore {
    pub(super) location: String,
    pub(super) driver: Option<String>,
    pub(super) time: Option<String>,
    pub(super) key_file: Option<String>,
}

/// A role and its password.
pub(super) struct Login {
    pub(super) name: String,
    /// As of the start.
    first_password: String,
    file: Option<PathBuf>,
    /// The owner has set the group up without TLS, or has waived channel binding for the cluster that it joins.
    pub(super) waives_binding: bool,
}

/// The value in the file that a `_FILE` variable names. `None` if it is empty.
pub(super) fn read_value(file: &Path) -> std::io::Result<Option<String>> {
    let text = std::fs::read_to_string(file)?;
    Ok(Some(text.trim_end_matches(['\n', '\r']).to_owned()).filter(|text| !text.is_empty()))
}

pub(super) fn is_valid_password(password: &str) -> bool {
    !password.contains(['\n', '\r', '\0'])
}

impl Login {
    pub(super) fn new(name: String, first_password: String, file: Option<PathBuf>) -> Login {
        Login {
            name,
            first_password,
            file,
            waives_binding: false,
        }
    }

    /// The same login with another password.
    pub(super) fn with_password(&self, password: String) -> Login {
        Login {
            waives_binding: self.waives_binding,
            ..Login::new(self.name.clone(), password, None)
        }
    }

    /// The present password. Its file may change while the member runs, as that of a Kubernetes Secret does.
    pub(super) fn password(&self) -> Result<String> {
        let Some(file) = &self.file else {
            return Ok(self.first_password.clone());
        };
        let password = read_value(file).ok().flatten();
        password
            .filter(|password| is_valid_password(password))
            .ok_or_else(|| {
                Error::new(format!("file \"{}\" has no valid password", file.display()))
                    .hint("It must be readable, and have one line.")
            })
    }

    /// For the server at `address`, without the password.
    pub(super) fn dsn(&self, address: &Address) -> Result<Conninfo> {
        let port = address.port.to_string();
        let settings = [
            ("host", address.host.as_str()),
            ("port", &port),
            ("user", &self.name),
            ("dbname", "postgres"),
            ("connect_timeout", "5"),
        ];
        let waiver = self.waives_binding.then_some(pg_ha_model::conninfo::WAIVER);
        connection::with(&Conninfo::default(), &[&settings, waiver.as_slice()].concat())
    }

    fn parameters(&self, address: &Address) -> Result<Conninfo> {
        connection::with(&self.dsn(address)?, &[("password", &self.password()?)])
    }

    pub(super) fn session(&self, address: &Address) -> Result<Session> {
        Session::open(&self.parameters(address)?)
    }

    pub(super) fn has_wrong_password(&self, address: &Address) -> bool {
        self.parameters(address)
            .is_ok_and(|parameters| Connection::is_refused_with(&parameters, INVALID_PASSWORD))
    }

    /// A session with the first of these members that knows the group. A witness does not.
    pub(super) fn group_session(&self, members: &[Address]) -> Result<Session> {
        let mut failure = None;
        for member in members {
            match self.session(member) {
                Ok(session) if !session.nodes.is_empty() => return Ok(session),
                Ok(_) => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or_else(|| Error::new(format!("no peer has data: {}", list(members)))))
    }
}

/// What this process is to run.
pub(super) struct Member {
    pub(super) data_directory: PathBuf,
    pub(super) name: String,
    pub(super) address: Address,
    /// Never empty. The first is the founder.
    pub(super) peers: Vec<Address>,
    pub(super) role: Role,
    pub(super) superuser: Login,
    /// The role that owns the database.
    pub(super) owner: Option<Login>,
    pub(super) database: String,
    pub(super) initdb_arguments: Vec<String>,
    pub(super) init_directory: PathBuf,
    pub(super) settings: Settings,
    pub(super) backups: Option<Backups>,
    pub(super) founding: Founding,
    pub(super) terms: TermOptions,
    pub(super) restore: Option<Restore>,
    /// Copied volumes are to become a group of their own.
    pub(super) detaches: bool,
    pub(super) region: Option<String>,
    /// Members of another site, whose group the peers join instead of founding one.
    pub(super) standby_of: Vec<Address>,
    /// The declared values of the group's settings about sites, in the order of `sites::SETTINGS`.
    pub(super) site_settings: [Option<String>; 2],
    /// `None` admits all.
    pub(super) allowed: Option<Vec<Network>>,
    /// Lines for `pg_hba.conf`.
    pub(super) hba_rules: Vec<String>,
    pub(super) stop_delay: Duration,
    pub(super) stop_timeout: Duration,
    pub(super) bindir: Option<PathBuf>,
    pub(super) file: Option<ConfigFile>,
}

impl Member {
    pub(super) fn other_peers(&self) -> Vec<Address> {
        let others = self.peers.iter().filter(|peer| **peer != self.address);
        others.cloned().collect()
    }

    pub(super) fn founder(&self) -> &Address {
        self.peers.first().unwrap_or(&self.address)
    }

    /// The networks that may log in.
    pub(super) fn networks(&self) -> Vec<Network> {
        self.allowed.clone().unwrap_or_else(all_networks)
    }

    /// Whether its document takes the place of this variable.
    pub(super) fn has_in_file(&self, variable: &str) -> bool {
        self.file
            .as_ref()
            .is_some_and(|file| file.variables.contains_key(variable))
    }

    pub(super) fn loads_citus(&self) -> bool {
        self.role == Role::Data && matches!(self.founding, Founding::Coordinator | Founding::Shard(_))
    }

    /// Members with loopback addresses share a machine, and stay within it.
    pub(super) fn listen_address(&self) -> &str {
        match self.address.host.parse::<std::net::IpAddr>() {
            Ok(address) if address.is_loopback() => &self.address.host,
            _ => "*",
        }
    }
}

pub(super) fn all_networks() -> Vec<Network> {
    ["0.0.0.0/0", "::/0"]
        .into_iter()
        .flat_map(Network::parse)
        .collect()
}

pub(super) fn list(addresses: &[Address]) -> String {
    let texts: Vec<String> = addresses.iter().map(Address::to_string).collect();
    texts.join(", ")
}
