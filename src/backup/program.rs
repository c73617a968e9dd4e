//! A run of the program `pg_ha_backup`, as a child of a session or of the backup worker.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use pg_ha_backup_policy::config::{self, BINDIR_VARIABLE, Driver, PROGRAM, Repository, STATE_VARIABLE};
use pg_ha_backup_policy::group_restore::OWNER_ENTRY;
use pg_ha_backup_policy::job::{Action, Member, Message, Outcome, OwnWal, Request};
use pg_ha_model::uid;

use super::archive;
use crate::node::entries;
use crate::node::peer::connection::parse_dsn;
use crate::node::{catalog, identity, release, state_dir};
use crate::pg::error::SqlResult;
use crate::pg::subprocess::{self, ChildGuard};
use crate::pg::{latch, server, wal};
use crate::shmem::databases;

/// The time that the program has to end its own children. A shutdown waits for it.
const GRACE: Duration = Duration::from_secs(1);
/// How long the program may take to read a configuration file.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Messages are cut to this length, since they become part of group entries.
const MAX_MESSAGE_BYTES: usize = 700;

/// The settings that name files which a restored server needs. With the TLS key, a reader of backups could pose as this server.
const FILE_SETTINGS: [&str; 7] = [
    "config_file",
    "hba_file",
    "ident_file",
    "ssl_cert_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_dh_params_file",
];

/// Publishes the directories that `archive_command` refers to, and confines a restore's isolated server. Called in a postmaster
/// that starts.
pub(crate) fn publish_environment() {
    let program = server::own_program();
    subprocess::set_environment(BINDIR_VARIABLE, program.parent().unwrap_or(&program));
    subprocess::set_environment(STATE_VARIABLE, &state_dir::directory());
    // Only the isolated server of a restore is started with this variable.
    if let Some(directory) = std::env::var_os(config::TABLESPACES_VARIABLE) {
        subprocess::set_environment(config::CONFINED_VARIABLE, directory.as_ref());
        wal::tablespace_redo::relocate(directory.into());
    }
}

/// The connection string of the local node, and the uid of the node that created its group.
pub(crate) struct LocalNode {
    name: String,
    dsn: String,
    group: String,
    /// For a repository that the group does not use yet.
    pub(crate) own_wal: Option<OwnWal>,
    /// The repositories that it does use, at a location that is configured again.
    pub(crate) known_repos: Vec<u32>,
    /// See [`Member::spares_backups`].
    pub(crate) spares_backups: bool,
    pub(crate) has_own_archiver: bool,
    /// See [`Member::public_key`].
    pub(crate) public_key: Option<String>,
    pub(crate) drops_key: bool,
}

impl LocalNode {
    /// Needs a transaction in a replicated database.
    pub(crate) fn read() -> SqlResult<LocalNode> {
        let identity = identity::current()?;
        let origin = catalog::by_id(identity.as_ref().map_or(0, |identity| identity.group_id))?;
        match catalog::local(identity.as_ref())?.zip(origin) {
            Some((local, origin)) => Ok(LocalNode {
                name: local.node_name,
                dsn: local.dsn,
                // As in the first database: the salt cancels itself out.
                group: entries::get(OWNER_ENTRY).unwrap_or_else(|| {
                    uid::salted(
                        &origin.node_uid,
                        databases::own_registration().map_or(0, |further| further.salt),
                    )
                }),
                own_wal: None,
                known_repos: Vec::new(),
                spares_backups: false,
                has_own_archiver: false,
                public_key: None,
                drops_key: false,
            }),
            None => Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "this member is not in the catalog of nodes"
            )),
        }
    }
}

/// The program, while it runs. Dropping this value ends it.
pub(crate) struct Run {
    child: ChildGuard,
    /// Its standard output, in a file without a name.
    output: File,
}

/// The repositories that this member's files give a location, or why they cannot be read. Needs a transaction.
pub(crate) fn own_repos(location: &Repository) -> Result<Vec<u32>, String> {
    match ask(location, Action::ListRepos, LIST_TIMEOUT) {
        Some(Outcome::Repos(repos)) => Ok(repos),
        Some(Outcome::Failed { message, .. } | Outcome::Prevented(message)) => Err(message),
        _ => Err(format!("could not read it within {} s", LIST_TIMEOUT.as_secs())),
    }
}

/// Why this member could not archive to a location, if that shows within `limit`. Needs a transaction.
pub(crate) fn reach(location: &Repository, limit: Duration) -> Option<String> {
    match ask(location, Action::Reach, limit)? {
        Outcome::Failed { message, .. } => Some(message),
        _ => None,
    }
}

pub(super) fn ask(location: &Repository, action: Action, limit: Duration) -> Option<Outcome> {
    let mut run = match LocalNode::read().and_then(|node| Run::start(location, &node, action)) {
        Ok(run) => run,
        Err(report) => return Some(Outcome::Prevented(report.message().to_owned())),
    };
    let mut outcome = None;
    latch::poll(limit, || {
        if let Some(Message::Done(done)) = run.poll() {
            outcome = Some(done);
        }
        outcome.is_some()
    });
    outcome
}

fn shorten(text: &mut String) {
    *text = text.replace(char::is_control, " ");
    text.truncate(text.floor_char_boundary(MAX_MESSAGE_BYTES));
}

impl Run {
    pub(crate) fn start(repository: &Repository, node: &LocalNode, action: Action) -> SqlResult<Run> {
        let path = server::program(PROGRAM);
        let failed = |error: std::io::Error| {
            report!(ERRCODE_IO_ERROR, "could not run \"{}\": {error}", path.display())
                .hint("The program is part of pg_ha, and must be installed on every member.")
        };
        let (mut command, mut conninfo) = (Command::new(&path), parse_dsn(&node.dsn)?);
        // pgBackRest logs in by itself, and must not get the password of another role.
        let conninfo = match repository.driver {
            Driver::Pgbackrest => String::new(),
            _ => {
                subprocess::prepare_client(&mut conninfo, &mut command).map_err(failed)?;
                conninfo.to_conninfo()
            }
        };
        let sockets = server::setting("unix_socket_directories").unwrap_or_default();
        let socket = sockets
            .split(',')
            .map(|path| path.trim().trim_matches('"'))
            .find(|path| !path.is_empty());
        let file = |name: &&str| {
            Some((
                (*name).to_owned(),
                server::setting(name).filter(|path| !path.is_empty())?,
            ))
        };
        let request = Request {
            repository: repository.clone(),
            member: Member {
                data_directory: server::data_directory().to_string_lossy().into_owned(),
                system_identifier: server::system_identifier(),
                group: node.group.clone(),
                segment_size: wal::segment_size(),
                port: server::setting("port")
                    .and_then(|port| port.parse().ok())
                    .unwrap_or_default(),
                socket_directory: socket.map(|path| match path {
                    _ if path.starts_with('@') => path.to_owned(),
                    _ => server::data_directory().join(path).to_string_lossy().into_owned(),
                }),
                conninfo,
                history: archive::position().history,
                archives_here: archive::feeds(&Repository {
                    repo: None,
                    ..repository.clone()
                }),
                name: node.name.clone(),
                allows_new_format: release::is_group_updated(),
                public_key: node.public_key.clone(),
                drops_key: node.drops_key,
                files: FILE_SETTINGS.iter().filter_map(file).collect(),
                own_wal: node.own_wal,
                known_repos: node.known_repos.clone(),
                spares_backups: node.spares_backups,
                has_own_archiver: node.has_own_archiver,
            },
            action,
        };
        let name = state_dir::ensure_directory()?.join(format!("backup-output-{}", server::process_id()));
        let output = state_dir::private_file()
            .read(true)
            .create(true)
            .truncate(true)
            .open(&name);
        let output = output.and_then(|file| fs::remove_file(&name).map(|()| file));
        let output = output.map_err(state_dir::Error::io("create", &name))?;
        command
            .arg("job")
            .arg(serde_json::to_string(&request).unwrap_or_default());
        command
            .stdin(Stdio::null())
            .stdout(output.try_clone().map_err(failed)?);
        subprocess::kill_on_parent_exit(&mut command);
        let child = ChildGuard::with_grace(command.spawn().map_err(failed)?, GRACE);
        Ok(Run { child, output })
    }

    fn last_message(&self) -> Option<Message> {
        let length = self.output.metadata().ok()?.len();
        let mut tail = vec![0; length.min(1 << 20) as usize];
        let start = length - tail.len() as u64;
        self.output.read_exact_at(&mut tail, start).ok()?;
        tail.rsplit(|byte| *byte == b'\n')
            .find_map(|line| serde_json::from_slice(line).ok())
    }

    /// The program's last progress, or its outcome once it has exited.
    pub(crate) fn poll(&mut self) -> Option<Message> {
        let ended = match self.child.try_wait() {
            Ok(status) => status.map(|status| status.to_string()),
            Err(error) => Some(error.to_string()),
        };
        let mut message = match (ended, self.last_message()) {
            (Some(_), Some(done @ Message::Done(_))) => done,
            (Some(status), _) => Message::Done(Outcome::Prevented(format!(
                "{PROGRAM} ended without a result ({status}); see the server log"
            ))),
            (None, Some(progress @ Message::Progress(_))) => progress,
            (None, _) => return None,
        };
        if let Message::Progress(text)
        | Message::Done(Outcome::Failed { message: text, .. } | Outcome::Prevented(text)) = &mut message
        {
            shorten(text);
        }
        Some(message)
    }
}
