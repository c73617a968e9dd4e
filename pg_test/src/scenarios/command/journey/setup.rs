//! The set-up that every journey begins with, and the hosts that come and go later.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result};
use testkit::account::POSTGRES;
use testkit::booted_host::BootedHost;
use testkit::command::{run, trimmed_output};

use super::super::machines::Machines;
use super::super::package_hosts::{DEBIAN, PackageHosts, share_17};
use super::application::{self, Application};
use super::consumer::{self, Consumer};
use super::deployment::{APPLICATION, Database, Deployment, Group, Member, OLD, Role, TIMEOUT};
use super::step::Variant;
use super::{checks, manual, operations};
use crate::runner::scenario::Stage;
use crate::workload::all_types;

/// Two groups of three, a peer, the application's host, and two more, so that a new host has a new address.
const HOSTS: usize = 10;
const BACKUPS: &str = "/mnt/backup";

/// Small buffers and little WAL keep the steps short.
const SETTINGS: &str = "
shared_preload_libraries = 'pg_stat_statements, pg_cron, pgaudit'
cron.database_name = 'shop'
cron.use_background_workers = on
pgaudit.log = 'ddl'
shared_buffers = 16MB
max_wal_size = 32MB
min_wal_size = 32MB
";
const EXTENSIONS: &str = "
    CREATE EXTENSION pg_stat_statements; CREATE EXTENSION pg_cron; CREATE EXTENSION pgaudit;
    CREATE TABLE ticks (at timestamptz PRIMARY KEY DEFAULT clock_timestamp());
    SELECT cron.schedule('tick', '* * * * *', 'INSERT INTO ticks DEFAULT VALUES')";

pub(super) fn address(host: usize) -> String {
    format!("10.1.0.{}", 10 + host)
}

/// Gives a host that is off the shared storage, the new version, and this machine's pg_cron and pgaudit. It loses apt's
/// lists of packages, which take most of an installation's time.
fn equip(host: &mut BootedHost, backups: &Path) -> Result<()> {
    host.share_writable(backups, Path::new(BACKUPS));
    share_17(host)?;
    let script = format!(
        "for name in pg_cron pgaudit; do
             cp --parents /usr/lib/postgresql/{OLD}/lib/$name.so /usr/share/postgresql/{OLD}/extension/$name* \"$0\"
         done
         rm \"$0\"/var/lib/apt/lists/*_*"
    );
    run(Command::new("sh").args(["-ec", &script]).arg(host.path("/"))).map(drop)
}

impl<'a> Deployment<'a> {
    /// One whose hosts are all off.
    pub(super) fn new(stage: &'a Stage, variant: Variant, transcript: File) -> Result<Self> {
        let addresses = Vec::from_iter((1..=HOSTS).map(address));
        let addresses = Vec::from_iter(addresses.iter().map(String::as_str));
        let hosts = PackageHosts::unbooted(stage, DEBIAN, &addresses)?;
        let members = (1..=3).map(|host| Member {
            host,
            name: format!("n{host}"),
            role: match (host, variant) {
                (3, Variant::Witness) => Role::Witness,
                _ => Role::Candidate,
            },
        });
        Ok(Self {
            stage,
            variant,
            application: Application::new(hosts.switch.namespace(APPLICATION)?),
            hosts,
            spare: (1..=HOSTS).collect(),
            packages: "packages",
            password: String::new(),
            group: Group {
                major: OLD,
                members: members.collect(),
                backups: format!("{BACKUPS}/shop"),
            },
            peer: None,
            upgrade: None,
            serial: 0,
            databases: BTreeMap::new(),
            point_of_return: Default::default(),
            consumer: Consumer::default(),
            transcript,
            started: Instant::now(),
        })
    }

    pub(super) fn set_up(&mut self) -> Result<()> {
        self.boot(APPLICATION)?;
        self.install_packages(&self.group.hosts())?;
        self.create_group()?;
        self.follow(manual::RUN_ROUTER, &[APPLICATION], &[])?;
        self.run(1, POSTGRES, "pg_ha database add wiki")?;
        self.sql(1, "shop", EXTENSIONS)?;
        for name in ["shop", "wiki"] {
            let digest = self.create_tables(1, name)?;
            let password = self.hosts.password(name).context("no password was generated")?;
            self.serve(name, password, digest)?;
        }
        consumer::set_up(self)?;
        if self.variant == Variant::Peer {
            operations::join(self)?;
        }
        Ok(())
    }

    /// The installation page, on a server that has extensions already.
    fn create_group(&mut self) -> Result<()> {
        let language = match self.variant {
            Variant::German => "lc_messages = 'de_DE.UTF-8'\n",
            _ => "",
        };
        let configure = format!(
            "chown postgres: {BACKUPS}
             cat >>/etc/postgresql/{OLD}/main/postgresql.conf <<END{SETTINGS}{language}END
             pg_ctlcluster {OLD} main restart"
        );
        self.run(1, "root", &configure)?;
        let init = format!("--dbname shop --backup-to {}", self.group.backups);
        self.follow(manual::CREATE_GROUP, &[1], &[("--dbname shop", &init)])?;
        self.password = self
            .hosts
            .password(POSTGRES)
            .context("no password was generated")?;
        let standby = "standby -D /var/lib/postgresql/15/main --name n3";
        let third = match self.variant {
            Variant::Witness => standby.replace("standby", "witness"),
            _ => standby.to_owned(),
        };
        self.follow(manual::CREATE_GROUP, &[0, 2, 3], &[(standby, &third)])
            .map(drop)
    }

    /// Creates the application's tables as the database's owner. Returns the digest of the one with all types.
    pub(super) fn create_tables(&self, host: usize, database: &str) -> Result<String> {
        let tables = format!("{} {}", all_types::in_one_table(), application::TABLE);
        self.sql(host, database, &format!("SET ROLE {database}; {tables}"))?;
        trimmed_output(&mut checks::dump(self, host, OLD, database)?)
    }

    /// Starts the database's client behind the application's router.
    pub(super) fn serve(&mut self, name: &'static str, password: String, digest: String) -> Result<()> {
        let client = self
            .application
            .client("host=127.0.0.1 port=6432", name, &password);
        client.await_progress(TIMEOUT)?;
        let database = Database {
            password,
            digest,
            client,
        };
        self.databases.insert(name, database);
        Ok(())
    }

    /// Boots clean hosts, with the package files in root's home.
    pub(super) fn boot(&mut self, count: usize) -> Result<Vec<usize>> {
        let backups = self.stage.install.base.join(self.stage.name).join("backups");
        fs::create_dir_all(&backups)?;
        let hosts = Vec::from_iter(self.spare.drain(..count));
        self.note(&format!("boot {hosts:?}"));
        for &host in &hosts {
            equip(self.hosts.renew(host)?, &backups)?;
            self.hosts.offer(host, self.packages)?;
        }
        self.hosts.power_on(&hosts)?;
        if self.variant == Variant::German {
            let locale = "localedef -i de_DE -f UTF-8 de_DE.UTF-8";
            self.hosts.run_at_once(&hosts, locale)?;
        }
        Ok(hosts)
    }

    fn install_packages(&self, hosts: &[usize]) -> Result<()> {
        for block in manual::INSTALL_PACKAGES.blocks(&[])? {
            self.note(&format!("root@{hosts:?}$ {}", block.script));
            self.hosts.run_at_once(hosts, &block.script)?;
        }
        Ok(())
    }

    /// New hosts with the packages, and without a server.
    pub(super) fn empty_hosts(&mut self, count: usize) -> Result<Vec<usize>> {
        let hosts = self.boot(count)?;
        self.install_packages(&hosts)?;
        self.hosts
            .run_at_once(&hosts, &format!("pg_dropcluster --stop {OLD} main"))?;
        Ok(hosts)
    }

    /// Turns hosts off for good.
    pub(super) fn discard(&mut self, hosts: &[usize]) -> Result<()> {
        self.note(&format!("discard {hosts:?}"));
        self.spare.extend(hosts);
        hosts.iter().try_for_each(|host| self.hosts.cut_power(*host))
    }

    /// A location for backups that no group has used.
    pub(super) fn new_location(&mut self) -> String {
        format!("{BACKUPS}/shop{}", self.next_serial())
    }

    /// Gives the router and the consumer the present members, for their next start.
    pub(super) fn point_clients(&self) -> Result<()> {
        let host = self.hosts.host(APPLICATION)?;
        let members = self.group.addresses();
        fs::write(
            host.path("/etc/pg_ha/router.env"),
            format!("OPTIONS=--from {members}\n"),
        )?;
        Ok(fs::write(host.path(consumer::MEMBERS), members)?)
    }
}
