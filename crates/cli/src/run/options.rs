//! The options of `pg_ha run`, and the member that they describe together with the environment.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_backup_policy::schedule::Schedule;
use pg_ha_join::terms::{LEVELS, UNLOGGED_CHOICES};
use pg_ha_model::conninfo::pasted::{self, Bare};
use pg_ha_model::conninfo::{Conninfo, Protection};

use super::document::{self, ConfigFile};
use super::member::{
    self, Address, Backups, Founding, LONE_HOST, Login, Member, Restore, Role, list, parse_port,
};
use super::{access, command, configuration, sites};
use crate::cluster::connection;
use crate::cluster::terms::TermOptions;
use crate::host::hba::{LINK_ROLE, Network};
use crate::host::settings::{self, Settings};
use crate::host::{backup_program, machine};
use crate::setup::options::{parse_host, parse_node_name, parse_object_name, parse_region};
use crate::terminal::error::{Context, Error, Result};

#[derive(Debug, Default, clap::Args)]
#[command(
    after_help = "POSTGRES_PASSWORD is required. It, POSTGRES_USER, POSTGRES_DB, POSTGRES_INITDB_ARGS and their \
                  _FILE forms are those of Docker's postgres image."
)]
pub(crate) struct RunOptions {
    /// Data directory [env: PGDATA]
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data_directory: Option<String>,
    /// Name of the node [env: PG_HA_NAME] [default: the host name up to its first dot]
    #[arg(long)]
    name: Option<String>,
    /// The group's configuration, as "pg_ha config show" prints it [env: PG_HA_CONFIG]
    #[arg(long, value_name = "FILE")]
    config: Option<String>,
    /// HOST[:PORT] of all members, separated by commas; the first founds the group [env: PG_HA_PEERS]
    #[arg(long, value_name = "LIST")]
    peers: Option<String>,
    /// Name by which the others reach this member [env: PG_HA_HOST] [default: the peer that begins with --name]
    #[arg(short, long)]
    host: Option<String>,
    /// Server port; the router, HTTP and the probes take this port plus 1000 to 1003 [env: PG_HA_PORT] [default: 5432]
    #[arg(short, long)]
    port: Option<String>,
    /// data or witness [env: PG_HA_ROLE] [default: data]
    #[arg(long)]
    role: Option<String>,
    /// A PostgreSQL setting for this start; can be repeated [env: PG_HA_SETTINGS, one a line]
    #[arg(short = 'c', long = "set", value_name = "NAME=VALUE")]
    settings: Vec<String>,
    /// Location of the WAL archive and the backups, which all members share [env: PG_HA_BACKUP_TO]
    #[arg(long, value_name = "LOCATION")]
    backup_to: Option<String>,
    /// directory, pgbackrest or command [env: PG_HA_BACKUP_DRIVER] [default: directory]
    #[arg(long, value_name = "DRIVER")]
    backup_driver: Option<String>,
    /// When to take backups, in cron's syntax and UTC [env: PG_HA_BACKUP_SCHEDULE] [default: as before, at first @daily]
    #[arg(long, value_name = "CRON")]
    backup_schedule: Option<String>,
    /// How far back a restore can go [env: PG_HA_BACKUP_RETENTION] [default: as before, at first 7 days]
    #[arg(long, value_name = "INTERVAL")]
    backup_retention: Option<String>,
    /// Found the group from the backups at this location [env: PG_HA_RESTORE_FROM]
    #[arg(long, value_name = "LOCATION")]
    restore_from: Option<String>,
    /// Restore to this time, such as "2026-03-01 14:05:00+01" [env: PG_HA_RESTORE_TIME] [default: the archive's end]
    #[arg(long, value_name = "TIME")]
    restore_time: Option<String>,
    /// Driver of that location [env: PG_HA_RESTORE_DRIVER] [default: recognized from the location]
    #[arg(long, value_name = "DRIVER")]
    restore_driver: Option<String>,
    /// File with the secret keys of that location [env: PG_HA_RESTORE_KEY_FILE]
    #[arg(long, value_name = "FILE")]
    restore_key_file: Option<String>,
    /// true: moved or copied volumes become a group of their own [env: PG_HA_DETACH] [default: false]
    #[arg(long, value_name = "BOOLEAN", num_args = 0..=1, default_missing_value = "true")]
    detach: Option<String>,
    /// Login role that owns the database; its password is PG_HA_OWNER_PASSWORD [env: PG_HA_OWNER]
    #[arg(long, value_name = "ROLE")]
    owner: Option<String>,
    /// Found the group as a writable region of this member's cluster [env: PG_HA_JOIN]
    #[arg(long, value_name = "DSN")]
    join: Option<String>,
    /// The consistency level of a new cluster, or of its first join [env: PG_HA_CONSISTENCY]
    #[arg(long, value_name = "LEVEL")]
    consistency: Option<String>,
    /// What a first join does with unlogged tables: logged or local [env: PG_HA_UNLOGGED]
    #[arg(long, value_name = "CHOICE")]
    unlogged: Option<String>,
    /// on: found the group as the coordinator of a sharded cluster [env: PG_HA_SHARDED] [default: off]
    #[arg(long, value_name = "BOOLEAN", num_args = 0..=1, default_missing_value = "on")]
    sharded: Option<String>,
    /// Found the group as a shard group of this member's cluster [env: PG_HA_SHARD_OF]
    #[arg(long, value_name = "DSN")]
    shard_of: Option<String>,
    /// Region of the node [env: PG_HA_REGION]
    #[arg(long)]
    region: Option<String>,
    /// HOST[:PORT] of members at another site, whose group the peers join [env: PG_HA_STANDBY_OF]
    #[arg(long, value_name = "LIST")]
    standby_of: Option<String>,
    /// The group's failover_scope: group or region [env: PG_HA_FAILOVER_SCOPE]
    #[arg(long, value_name = "SCOPE")]
    failover_scope: Option<String>,
    /// The group's sync_region: any or other [env: PG_HA_SYNC_REGION]
    #[arg(long, value_name = "WHICH")]
    sync_region: Option<String>,
    /// Networks that may log in with a password, separated by commas [env: PG_HA_ALLOW] [default: all]
    #[arg(long, value_name = "LIST")]
    allow: Option<String>,
    /// Rules for the top of pg_hba.conf, one a line [env: PG_HA_HBA]
    #[arg(long, value_name = "RULES")]
    hba: Option<String>,
    /// Scripts for a new cluster [env: PG_HA_INIT_DIRECTORY] [default: /docker-entrypoint-initdb.d]
    #[arg(long, value_name = "DIR")]
    init_directory: Option<String>,
    /// How long a stopping member still takes new clients [env: PG_HA_STOP_DELAY] [default: 0]
    #[arg(long, value_name = "SECONDS")]
    stop_delay: Option<String>,
    /// How long the router's clients, and then the handover, may take [env: PG_HA_STOP_TIMEOUT] [default: 20]
    #[arg(long, value_name = "SECONDS")]
    stop_timeout: Option<String>,
    /// Directory of PostgreSQL's programs [env: PG_HA_BINDIR] [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    bindir: Option<String>,
    /// Only ask whether the member that runs here is ready
    #[arg(long, conflicts_with = "prune")]
    pub(super) check: bool,
    /// Only remove the members that are not among the peers from the group
    #[arg(long)]
    pub(super) prune: bool,
    /// With --prune, remove no members but these [env: PG_HA_LEAVING]
    #[arg(long, value_name = "LIST", requires = "prune")]
    leaving: Option<String>,
    /// Only ask whether the peers keep their majority while these members restart, one at a time and in this order
    #[arg(long, value_name = "LIST", conflicts_with_all = ["check", "prune"])]
    check_restart: Option<String>,
    /// "postgres" with settings as -c NAME=VALUE or --NAME=VALUE, or another program to run in place of the member
    #[arg(trailing_var_arg = true, conflicts_with_all = ["check", "prune", "check_restart"])]
    pub(super) command: Vec<String>,
}

/// The options with the environment behind them.
pub(super) struct Input<'a> {
    pub(super) options: &'a RunOptions,
    pub(super) environment: &'a dyn Fn(&str) -> Option<String>,
}

impl Input<'_> {
    fn variable(&self, name: &str) -> Option<String> {
        // Kubernetes describes a Service named pg-ha as PG_HA_PORT=tcp://...
        (self.environment)(name)
            .filter(|value| !(value.is_empty() || name == "PG_HA_PORT" && value.starts_with("tcp://")))
    }

    fn text(&self, option: &Option<String>, variable: &str) -> Option<String> {
        option.clone().or_else(|| self.variable(variable))
    }

    fn parsed<T>(
        &self,
        option: &Option<String>,
        variable: &str,
        parse: impl FnOnce(&str) -> std::result::Result<T, String>,
    ) -> Result<Option<T>> {
        let parsed = self.text(option, variable).map(|text| parse(&text)).transpose();
        parsed.map_err(|why| invalid(variable, &why))
    }

    /// A variable, or the contents of the file that its `_FILE` form names.
    fn variable_or_file(&self, name: &str) -> Result<Option<String>> {
        match (self.variable(name), self.variable(&format!("{name}_FILE"))) {
            (Some(_), Some(_)) => Err(Error::new(format!("both {name} and {name}_FILE are set"))),
            (value, None) => Ok(value),
            (None, Some(path)) => member::read_value(Path::new(&path))
                .context(|| format!("could not read {name}_FILE \"{path}\"")),
        }
    }

    /// The document, if one is named. Fails if an option or a variable says what it says.
    pub(super) fn config_file(&self, host_name: &str) -> Result<Option<ConfigFile>> {
        let options = self.options;
        let Some(path) = self.text(&options.config, document::VARIABLE) else {
            return Ok(None);
        };
        let name = self.text(&options.name, "PG_HA_NAME");
        let file = ConfigFile::open(&path, name.as_deref().unwrap_or(first_label(host_name)))?;
        let database_file = self.variable("POSTGRES_DB_FILE");
        for (option, variable) in [
            (&database_file, "POSTGRES_DB"),
            (&options.peers, "PG_HA_PEERS"),
            (&options.host, "PG_HA_HOST"),
            (&options.port, "PG_HA_PORT"),
            (&options.role, "PG_HA_ROLE"),
            (&options.region, "PG_HA_REGION"),
            (&options.allow, "PG_HA_ALLOW"),
            (&options.failover_scope, "PG_HA_FAILOVER_SCOPE"),
            (&options.sync_region, "PG_HA_SYNC_REGION"),
            (&options.backup_to, "PG_HA_BACKUP_TO"),
            (&options.backup_driver, "PG_HA_BACKUP_DRIVER"),
            (&options.backup_schedule, "PG_HA_BACKUP_SCHEDULE"),
            (&options.backup_retention, "PG_HA_BACKUP_RETENTION"),
        ] {
            if file.variables.contains_key(variable) && self.text(option, variable).is_some() {
                return Err(
                    Error::new(format!("both {variable} and {} say the same", document::VARIABLE))
                        .hint(format!("Take it out of the environment, or out of \"{path}\".")),
                );
            }
        }
        Ok(Some(file))
    }

    fn object_name(&self, variable: &str, default: &str) -> Result<String> {
        let name = self.variable_or_file(variable)?;
        parse_object_name(name.as_deref().unwrap_or(default)).map_err(|why| invalid(variable, &why))
    }

    /// The login of a role, unless the variable with its password is unset.
    fn login(&self, name: String, variable: &str) -> Result<Option<Login>> {
        let file = self.variable(&format!("{variable}_FILE")).map(PathBuf::from);
        match self.variable_or_file(variable)? {
            Some(password) if !member::is_valid_password(&password) => {
                Err(invalid(variable, "it cannot contain a line break"))
            }
            password => Ok(password.map(|password| Login::new(name, password, file))),
        }
    }

    pub(super) fn superuser(&self) -> Result<Login> {
        let method = self.variable("POSTGRES_HOST_AUTH_METHOD");
        if method.is_some_and(|method| method != "scram-sha-256") {
            return Err(
                invalid("POSTGRES_HOST_AUTH_METHOD", "only scram-sha-256 is supported")
                    .hint("For other methods, put rules into PG_HA_HBA."),
            );
        }
        let name = self.object_name("POSTGRES_USER", "postgres")?;
        let mut login = self.login(name, "POSTGRES_PASSWORD")?.ok_or_else(|| {
            Error::new("the superuser's password is not set")
                .detail("The members log in to each other with it.")
                .hint("Set POSTGRES_PASSWORD or POSTGRES_PASSWORD_FILE, the same on all members.")
        })?;
        login.waives_binding = self.waives_binding();
        Ok(login)
    }

    /// Invalid values are reported where they are read for their own sake.
    fn waives_binding(&self) -> bool {
        let clusters = [
            self.text(&self.options.join, "PG_HA_JOIN"),
            self.text(&self.options.shard_of, "PG_HA_SHARD_OF"),
        ];
        let mut dsns = clusters.iter().flatten().flat_map(|text| Conninfo::parse(text));
        let settings = self.settings().unwrap_or_default();
        settings.get("ssl").is_some_and(settings::is_off)
            || dsns.any(|dsn| dsn.protection() == Protection::Waived)
    }

    fn owner(&self, superuser: &Login) -> Result<Option<Login>> {
        let name = self.parsed(&self.options.owner, "PG_HA_OWNER", |name| {
            if name == superuser.name || name == LINK_ROLE || name.starts_with("pg_") {
                Err("that role is the superuser, or is reserved".to_owned())
            } else {
                parse_object_name(name)
            }
        })?;
        let owner = self.login(name.clone().unwrap_or_default(), "PG_HA_OWNER_PASSWORD")?;
        if owner.is_some() == name.is_some() {
            Ok(owner)
        } else {
            Err(
                Error::new("only one of PG_HA_OWNER and PG_HA_OWNER_PASSWORD is set")
                    .hint("Set both, or neither. The password can also be in PG_HA_OWNER_PASSWORD_FILE."),
            )
        }
    }

    fn port(&self) -> Result<u16> {
        Ok(self
            .parsed(&self.options.port, "PG_HA_PORT", parse_port)?
            .unwrap_or(5432))
    }

    pub(super) fn peers(&self) -> Result<Vec<Address>> {
        let port = self.port()?;
        let peers = self.parsed(&self.options.peers, "PG_HA_PEERS", |list| addresses(list, port))?;
        Ok(peers.unwrap_or_default())
    }

    /// The members of `--leaving`.
    pub(super) fn leaving(&self) -> Result<Option<Vec<Address>>> {
        let port = self.port()?;
        self.parsed(&self.options.leaving, "PG_HA_LEAVING", |list| {
            addresses(list, port)
        })
    }

    fn standby_of(&self) -> Result<Vec<Address>> {
        let parsed = self.parsed(&self.options.standby_of, "PG_HA_STANDBY_OF", |list| {
            // The text may be a connection string, with a password.
            addresses(list, 5432).map_err(|_| "expected HOST or HOST:PORT, separated by commas".to_owned())
        });
        Ok(parsed?.unwrap_or_default())
    }

    fn site_settings(&self) -> Result<[Option<String>; 2]> {
        let parse = |option, setting: &sites::SiteSetting| {
            let [default, other] = setting.values;
            self.parsed(option, setting.variable, |text| {
                if text == default || text == other {
                    Ok(text.to_owned())
                } else {
                    Err(format!("expected {default} or {other}"))
                }
            })
        };
        let scope = parse(&self.options.failover_scope, &sites::SETTINGS[0])?;
        let sync = parse(&self.options.sync_region, &sites::SETTINGS[1])?;
        if scope.as_deref() == Some("region") && sync.as_deref() == Some("other") {
            return Err(Error::new(
                "PG_HA_FAILOVER_SCOPE=region and PG_HA_SYNC_REGION=other exclude each other",
            )
            .detail("Commits cannot wait for a region that has no votes."));
        }
        Ok([scope, sync])
    }

    /// The members of `--check-restart`.
    pub(super) fn restarted(&self) -> Result<Option<Vec<Address>>> {
        let port = self.port()?;
        let parsed = self
            .options
            .check_restart
            .as_ref()
            .map(|list| addresses(list, port));
        parsed.transpose().map_err(|why| invalid("--check-restart", &why))
    }

    /// Where the member that runs here is reached from its own machine.
    pub(super) fn local_address(&self) -> Result<Address> {
        let host = self.text(&self.options.host, "PG_HA_HOST");
        let host = host.filter(|host| machine::is_loopback(host));
        Ok(Address {
            host: host.unwrap_or_else(|| "127.0.0.1".to_owned()),
            port: self.port()?,
        })
    }

    /// The node's name and address.
    fn identity(&self, host_name: &str) -> Result<(String, Address)> {
        let (peers, port) = (self.peers()?, self.port()?);
        let name = self.parsed(&self.options.name, "PG_HA_NAME", parse_node_name)?;
        // A lone container has another host name whenever it is created again.
        let default_name = if peers.is_empty() { "pg1" } else { host_name };
        let name = name.unwrap_or_else(|| first_label(default_name).to_owned());
        let address = match self.parsed(&self.options.host, "PG_HA_HOST", parse_host)? {
            Some(host) => Address { host, port },
            None if peers.is_empty() => Address {
                host: LONE_HOST.to_owned(),
                port,
            },
            None => {
                let mut named = peers.iter().filter(|peer| {
                    peer.port == port && (peer.host == name || first_label(&peer.host) == name)
                });
                match (named.next(), named.next()) {
                    (Some(own), None) => own.clone(),
                    _ => {
                        return Err(
                            Error::new(format!("could not tell which peer is node \"{name}\""))
                                .detail(format!("The peers are {}.", list(&peers)))
                                .hint("List this member in PG_HA_PEERS under its name, or set PG_HA_HOST."),
                        );
                    }
                }
            }
        };
        Ok((name, address))
    }

    fn settings(&self) -> Result<Settings> {
        let text = self.variable("PG_HA_SETTINGS").unwrap_or_default();
        let mut given: Vec<String> = lines(&text).map(str::to_owned).collect();
        given.extend(self.options.settings.iter().cloned());
        given.extend(command::settings(&self.options.command)?);
        configuration::parse(&given, self.port()?)
    }

    fn restore(&self) -> Result<Option<Restore>> {
        let options = self.options;
        let driver = self.parsed(&options.restore_driver, "PG_HA_RESTORE_DRIVER", parse_driver)?;
        let time = self.parsed(&options.restore_time, "PG_HA_RESTORE_TIME", |text| {
            let parsed = pg_ha_backup_policy::time::parse(text).map(|_| text.to_owned());
            parsed.ok_or_else(|| "expected a time such as 2026-03-01 14:05:00+01".to_owned())
        })?;
        let location = self.parsed(&options.restore_from, "PG_HA_RESTORE_FROM", |location| {
            if location.starts_with('/') || driver.as_deref() == Some("pgbackrest") {
                Ok(location.to_owned())
            } else {
                Err("expected an absolute path, or a stanza with PG_HA_RESTORE_DRIVER=pgbackrest".to_owned())
            }
        })?;
        let key_file = self.parsed(
            &options.restore_key_file,
            "PG_HA_RESTORE_KEY_FILE",
            crate::host::backup_program::parse_key_file,
        )?;
        if location.is_none() && (time.is_some() || driver.is_some() || key_file.is_some()) {
            return Err(Error::new("PG_HA_RESTORE_FROM is not set")
                .detail("The other variables that begin with PG_HA_RESTORE_ need it.")
                .hint("Set it to the location of the backups."));
        }
        Ok(location.map(|location| Restore {
            location,
            driver,
            time,
            key_file,
        }))
    }

    fn backups(&self) -> Result<Option<Backups>> {
        let options = self.options;
        let driver = self.parsed(&options.backup_driver, "PG_HA_BACKUP_DRIVER", parse_driver)?;
        let driver = driver.unwrap_or_else(|| "directory".to_owned());
        let location = self.parsed(&options.backup_to, "PG_HA_BACKUP_TO", |location| {
            if driver != "directory" || location.starts_with('/') {
                Ok(location.to_owned())
            } else {
                Err("expected an absolute path".to_owned())
            }
        })?;
        let schedule = self.text(&options.backup_schedule, "PG_HA_BACKUP_SCHEDULE");
        if let Some(Err(error)) = schedule.as_deref().map(str::parse::<Schedule>) {
            return Err(invalid("PG_HA_BACKUP_SCHEDULE", &error.to_string()));
        }
        Ok(location.map(|location| Backups {
            driver,
            location,
            schedule,
            retention: self.text(&options.backup_retention, "PG_HA_BACKUP_RETENTION"),
        }))
    }

    fn terms(&self) -> Result<TermOptions> {
        let options = self.options;
        Ok(TermOptions {
            consistency: self.parsed(&options.consistency, "PG_HA_CONSISTENCY", |text| {
                parse_among(text, &LEVELS)
            })?,
            unlogged: self.parsed(&options.unlogged, "PG_HA_UNLOGGED", |text| {
                parse_among(text, &UNLOGGED_CHOICES)
            })?,
        })
    }

    fn founding(&self, superuser: &Login) -> Result<Founding> {
        let options = self.options;
        let sharded = self.parsed(&options.sharded, "PG_HA_SHARDED", parse_boolean)?;
        let join = self.cluster(&options.join, "PG_HA_JOIN", superuser)?;
        let shard_of = self.cluster(&options.shard_of, "PG_HA_SHARD_OF", superuser)?;
        match (join, sharded.unwrap_or(false), shard_of) {
            (None, false, None) => Ok(Founding::Cluster),
            (Some(cluster), false, None) => Ok(Founding::Region(cluster)),
            (None, true, None) => Ok(Founding::Coordinator),
            (None, false, Some(cluster)) => Ok(Founding::Shard(cluster)),
            _ => Err(
                Error::new("only one of PG_HA_JOIN, PG_HA_SHARDED and PG_HA_SHARD_OF can be set")
                    .detail("A group is a writable region, the coordinator or a shard group."),
            ),
        }
    }

    /// The way to a member of another group.
    fn cluster(
        &self,
        option: &Option<String>,
        variable: &str,
        superuser: &Login,
    ) -> Result<Option<Conninfo>> {
        self.parsed(option, variable, |text| {
            let mut dsn = if pasted::is_connection_string(text) {
                connection::read(text, Bare::Hosts)
            } else {
                superuser.dsn(&Address::parse(text, 5432)?)
            }
            .map_err(|error| error.message)?;
            if dsn
                .iter()
                .any(|(keyword, _)| pg_ha_model::conninfo::is_secret(keyword))
            {
                return Err("it cannot contain a password; that of POSTGRES_PASSWORD is used".to_owned());
            }
            dsn.set_default("user", &superuser.name)
                .map_err(|error| error.to_string())?;
            Ok(dsn)
        })
    }

    pub(super) fn member(&self, host_name: &str) -> Result<Member> {
        let options = self.options;
        let superuser = self.superuser()?;
        let (name, address) = self.identity(host_name)?;
        let peers = Some(self.peers()?).filter(|peers| !peers.is_empty());
        let peers = peers.unwrap_or_else(|| vec![address.clone()]);
        let founds = peers.first() == Some(&address) && self.standby_of()?.is_empty();
        let role = self.parsed(&options.role, "PG_HA_ROLE", |role| match role {
            "data" => Ok(Role::Data),
            "witness" if founds => {
                Err("a witness cannot be the first peer, which founds the group".to_owned())
            }
            "witness" => Ok(Role::Witness),
            _ => Err("expected data or witness".to_owned()),
        })?;
        let data_directory = self.text(&options.data_directory, "PGDATA");
        let data_directory = data_directory
            .ok_or_else(|| Error::new("no data directory is given").hint("Use -D or PGDATA."))?;
        let allowed = self.parsed(&options.allow, "PG_HA_ALLOW", |list| {
            items(list).map(Network::parse).collect()
        })?;
        let hba_rules = self.parsed(&options.hba, "PG_HA_HBA", |text| {
            lines(text).map(access::parse_rule).collect()
        })?;
        let detaches = self.parsed(&options.detach, "PG_HA_DETACH", parse_boolean)?;
        let seconds = |option, variable, default| -> Result<Duration> {
            let parse = |text: &str| {
                text.parse::<u16>()
                    .map_err(|_| "expected whole seconds".to_owned())
            };
            let seconds = self.parsed(option, variable, parse)?.unwrap_or(default);
            Ok(Duration::from_secs(seconds.into()))
        };
        if self.variable("POSTGRES_INITDB_WALDIR").is_some() {
            return Err(invalid(
                "POSTGRES_INITDB_WALDIR",
                "the WAL must be on the member's volume",
            ));
        }
        let initdb_arguments = self.variable_or_file("POSTGRES_INITDB_ARGS")?.unwrap_or_default();
        let init_directory = self.text(&options.init_directory, "PG_HA_INIT_DIRECTORY");
        let member = Member {
            data_directory: data_directory.into(),
            name,
            address,
            peers,
            role: role.unwrap_or(Role::Data),
            database: self.object_name("POSTGRES_DB", &superuser.name)?,
            initdb_arguments: command::words(&initdb_arguments)
                .map_err(|why| invalid("POSTGRES_INITDB_ARGS", why))?,
            init_directory: init_directory
                .as_deref()
                .unwrap_or("/docker-entrypoint-initdb.d")
                .into(),
            settings: self.settings()?,
            backups: self.backups()?,
            founding: self.founding(&superuser)?,
            terms: self.terms()?,
            region: self.parsed(&options.region, "PG_HA_REGION", parse_region)?,
            standby_of: self.standby_of()?,
            site_settings: self.site_settings()?,
            restore: self.restore()?,
            detaches: detaches.unwrap_or(false),
            allowed,
            hba_rules: hba_rules.unwrap_or_default(),
            owner: self.owner(&superuser)?,
            stop_delay: seconds(&options.stop_delay, "PG_HA_STOP_DELAY", 0)?,
            stop_timeout: seconds(&options.stop_timeout, "PG_HA_STOP_TIMEOUT", 20)?,
            bindir: self.text(&options.bindir, "PG_HA_BINDIR").map(PathBuf::from),
            superuser,
            file: None,
        };
        check_standby_of(&member)?;
        refuse_combinations(&member).map(|()| member)
    }
}

fn check_standby_of(member: &Member) -> Result<()> {
    if member.standby_of.is_empty() {
        return Ok(());
    }
    if member.restore.is_some() || member.detaches {
        return Err(
            Error::new("cannot use PG_HA_STANDBY_OF with PG_HA_RESTORE_FROM or PG_HA_DETACH")
                .detail("Those found a group, and the peers are to join that of another site."),
        );
    }
    if member.region.is_none() {
        return Err(
            Error::new("PG_HA_STANDBY_OF needs PG_HA_REGION").hint("Give each site a region of its own.")
        );
    }
    match member
        .standby_of
        .iter()
        .find(|address| member.peers.contains(address))
    {
        Some(peer) => Err(
            invalid("PG_HA_STANDBY_OF", &format!("{peer} is one of the peers"))
                .hint("Name members of the other site."),
        ),
        None => Ok(()),
    }
}

fn parse_among(text: &str, valid: &[&str]) -> std::result::Result<String, String> {
    if valid.contains(&text) {
        return Ok(text.to_owned());
    }
    Err(format!("expected one of {}", valid.join(", ")))
}

fn refuse_combinations(member: &Member) -> Result<()> {
    if member.loads_citus() && member.terms.consistency.is_some() {
        return Err(Error::new("a sharded cluster cannot have PG_HA_CONSISTENCY")
            .detail("It has one writable copy of each row."));
    }
    let (variable, hint) = match member.founding {
        Founding::Cluster => return Ok(()),
        Founding::Region(_) if member.restore.is_some() => {
            return Err(
                Error::new("only one of PG_HA_JOIN and PG_HA_RESTORE_FROM can be set")
                    .detail("A region copies its data from the cluster that it joins.")
                    .hint("Restore one group, and let the others join it."),
            );
        }
        Founding::Region(_) => return Ok(()),
        _ if member.restore.is_some() || member.detaches => (
            if member.detaches {
                "PG_HA_DETACH"
            } else {
                "PG_HA_RESTORE_FROM"
            },
            "Restore all groups to one restore point, with \"pg_ha restore\".",
        ),
        _ if member.owner.is_some() => (
            "PG_HA_OWNER",
            "Create the role on the coordinator, and call ha.shard_set_password().",
        ),
        _ => return Ok(()),
    };
    Err(Error::new(format!("cannot use {variable} in a sharded cluster")).hint(hint))
}

fn invalid(variable: &str, why: &str) -> Error {
    Error::new(format!("invalid {variable}: {why}"))
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Without empty ones and comments.
fn lines(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#'))
}

fn addresses(list: &str, port: u16) -> std::result::Result<Vec<Address>, String> {
    items(list).map(|item| Address::parse(item, port)).collect()
}

fn parse_boolean(text: &str) -> std::result::Result<bool, String> {
    match text.to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => Ok(true),
        "off" | "false" | "no" | "0" => Ok(false),
        _ => Err("expected on or off".to_owned()),
    }
}

fn parse_driver(name: &str) -> std::result::Result<String, String> {
    if backup_program::DRIVERS.contains(&name) {
        Ok(name.to_owned())
    } else {
        Err("expected directory, pgbackrest or command".to_owned())
    }
}

fn first_label(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The member on host `db-1.example.com` with these variables, a password and a data directory.
    pub(in crate::run) fn member(variables: &[(&str, &str)]) -> Result<Member> {
        let environment = |name: &str| {
            let mut all = variables
                .iter()
                .chain(&[("POSTGRES_PASSWORD", "secret"), ("PGDATA", "/data")]);
            all.find(|(known, _)| *known == name)
                .map(|(_, value)| (*value).to_owned())
        };
        let input = Input {
            options: &RunOptions::default(),
            environment: &environment,
        };
        input.member("db-1.example.com")
    }

    #[test]
    fn a_member_finds_itself_among_its_peers() {
        let found = member(&[("PG_HA_PEERS", "db-0.db, db-1.db,db-10.db,[::1]:5000,fd00::1,")]).unwrap();
        assert_eq!(
            (found.name.as_str(), found.address.host.as_str()),
            ("db-1", "db-1.db")
        );
        assert_eq!(
            list(&found.other_peers()),
            "db-0.db:5432, db-10.db:5432, [::1]:5000, [fd00::1]:5432"
        );
        let alone = member(&[("PG_HA_PEERS", ""), ("PG_HA_PORT", "tcp://10.0.0.1:6432")]).unwrap();
        assert_eq!(
            (alone.name.as_str(), list(&alone.peers).as_str()),
            ("pg1", "localhost:5432")
        );
        assert_eq!(
            (alone.database.as_str(), alone.listen_address()),
            ("postgres", "*")
        );
    }

    #[test]
    fn a_group_is_founded_in_one_way() {
        let loads_citus = |variables: &[(&str, &str)]| member(variables).map(|member| member.loads_citus());
        let (coordinator, shard) = (("PG_HA_SHARDED", "on"), ("PG_HA_SHARD_OF", "db-0.db"));
        assert!(
            loads_citus(&[coordinator]).unwrap() && loads_citus(&[shard, ("PG_HA_SHARDED", "off")]).unwrap()
        );
        assert!(!loads_citus(&[shard, ("PG_HA_PEERS", "db-0,db-1"), ("PG_HA_ROLE", "witness")]).unwrap());
        assert!(
            loads_citus(&[coordinator, shard]).is_err()
                && loads_citus(&[shard, ("PG_HA_JOIN", "eu")]).is_err()
        );
        let restore = ("PG_HA_RESTORE_FROM", "/backups");
        assert!(member(&[restore]).is_ok());
        for other in [coordinator, shard, ("PG_HA_JOIN", "eu")] {
            assert!(member(&[restore, other]).is_err());
        }
    }

    #[test]
    fn bad_input_is_named_and_no_secret_is_shown() {
        for (variable, value, expected) in [
            ("POSTGRES_PASSWORD", "", "password is not set"),
            ("POSTGRES_PASSWORD", "secret\nb", "line break"),
            ("POSTGRES_PASSWORD_FILE", "/x", "both POSTGRES_PASSWORD and"),
            (
                "POSTGRES_USER_FILE",
                "/no/such/file",
                "could not read POSTGRES_USER_FILE",
            ),
            ("POSTGRES_HOST_AUTH_METHOD", "trust", "only scram-sha-256"),
            ("PGDATA", "", "no data directory"),
            ("PG_HA_PEERS", "a,b", "which peer"),
            ("PG_HA_PEERS", "db-1.a,db-1.b", "which peer"),
            ("PG_HA_PEERS", "a b", "not HOST"),
            ("PG_HA_PEERS", "db-1:65000", "expected a port"),
            ("PG_HA_ROLE", "witness", "cannot be the first peer"),
            ("PG_HA_ROLE", "primary", "data or witness"),
            ("PG_HA_SETTINGS", "x.token secret", "expected NAME=VALUE"),
            ("PG_HA_SETTINGS", "wal_level=replica", "needs logical"),
            ("PG_HA_SETTINGS", "port=1", "other options"),
            (
                "PG_HA_JOIN",
                "host=a password=secret",
                "cannot contain a password",
            ),
            (
                "PG_HA_SHARD_OF",
                "host=a password=secret",
                "cannot contain a password",
            ),
            ("PG_HA_SHARDED", "coordinator", "on or off"),
            ("PG_HA_BACKUP_TO", "backups", "absolute path"),
            (
                "PG_HA_BACKUP_SCHEDULE",
                "nightly",
                "invalid PG_HA_BACKUP_SCHEDULE",
            ),
            ("PG_HA_ALLOW", "everyone", "IP address"),
            ("PG_HA_HBA", "local all all reject", "begin with host"),
            ("PG_HA_DETACH", "maybe", "on or off"),
            ("PG_HA_RESTORE_FROM", "backups", "absolute path"),
            ("PG_HA_RESTORE_TIME", "yesterday", "expected a time"),
            (
                "PG_HA_RESTORE_TIME",
                "2026-03-01 14:05:00+01",
                "PG_HA_RESTORE_FROM is not set",
            ),
            ("PG_HA_OWNER", "postgres", "is the superuser"),
            ("PG_HA_OWNER", "app", "only one of PG_HA_OWNER"),
            ("PG_HA_OWNER_PASSWORD", "secret", "only one of PG_HA_OWNER"),
            ("POSTGRES_INITDB_ARGS", "--locale='C", "quote is not closed"),
            ("PG_HA_STANDBY_OF", "east-0", "needs PG_HA_REGION"),
            ("PG_HA_STANDBY_OF", "host=a password=secret", "expected HOST"),
            ("PG_HA_FAILOVER_SCOPE", "site", "group or region"),
            ("PG_HA_SYNC_REGION", "west", "any or other"),
            ("PG_HA_STOP_DELAY", "-1", "whole seconds"),
        ] {
            let message = member(&[(variable, value)]).err().unwrap().to_string();
            assert!(
                message.contains(expected) && !message.contains("secret"),
                "{message}"
            );
        }
    }
}
