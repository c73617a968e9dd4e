//! A stopped member: the local server that a command was meant for, when that takes no connections. Its files say why,
//! and who else could answer.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pg_ha_model::Conninfo;
use pg_ha_model::group::MemberKind;

use super::connection::{self, Connection};
use super::node::Node;
use crate::host::server::Server;
use crate::host::systemd::drop_in;
use crate::host::{debian, machine, password, raft_log};
use crate::terminal::error::{Error, Result};
use crate::terminal::output::{self, printable};

/// Where Debian's servers and others have their sockets by default.
const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// What has answered a command that only reads.
pub(crate) enum Answered<T> {
    AsAsked(T),
    ByAnother(T),
}

/// Runs `read` with these parameters. If they lead to a member on this machine that is down, says why, and runs it with
/// those of another member.
pub(crate) fn ask_any<T>(
    parameters: &Conninfo,
    read: impl Fn(&Conninfo) -> Result<T>,
) -> Result<Answered<T>> {
    let error = match read(parameters) {
        Ok(value) => return Ok(Answered::AsAsked(value)),
        Err(error) => error,
    };
    let Some(server) = find(parameters) else {
        return Err(error);
    };
    let state = if server.is_running() {
        "takes no connections"
    } else {
        "is down"
    };
    output::step(&format!(
        "The server in \"{}\" {state}.",
        server.data_directory.display()
    ));
    match (server.last_words(), drop_in::of(&server.data_directory)) {
        (Some(line), _) => output::step(&format!("{}: {}", server.log().display(), printable(&line))),
        (None, Some(unit)) => output::step(&format!("Its log: journalctl --unit {}", unit.name)),
        (None, None) => {}
    }
    read(&other_member(&server, parameters)?).map(Answered::ByAnother)
}

fn given(parameters: &Conninfo, keyword: &str, variable: &str) -> Option<String> {
    let value = parameters.get(keyword).map(str::to_owned);
    value.or_else(|| std::env::var(variable).ok())
}

/// This user's member with the wanted port, if it takes no sessions.
fn find(parameters: &Conninfo) -> Option<Server> {
    let host = given(parameters, "host", "PGHOST").unwrap_or_default();
    if !(host.is_empty() || host.starts_with('/') || machine::is_loopback(&host)) {
        return None;
    }
    let port = given(parameters, "port", "PGPORT").unwrap_or_else(|| "5432".to_owned());
    // A server that has crashed leaves its lock file, whose second line is the data directory.
    let named_by_lock = |sockets: &str| {
        let lock = std::fs::read_to_string(Path::new(sockets).join(format!(".s.PGSQL.{port}.lock"))).ok()?;
        lock.lines().nth(1).map(PathBuf::from)
    };
    let units = drop_in::installed().into_iter();
    let directories = (std::env::var_os("PGDATA").map(PathBuf::from).into_iter())
        .chain(units.map(|unit| unit.drop_in.data_directory.into()))
        .chain(debian::data_directories())
        .chain(
            [host.as_str()]
                .into_iter()
                .chain(SOCKET_DIRECTORIES)
                .filter_map(named_by_lock),
        );
    directories
        .filter(|directory| {
            directory
                .metadata()
                .is_ok_and(|found| found.uid() == machine::user_id())
        })
        .filter_map(|directory| Server::locate(&directory, None).ok())
        .filter(|server| server.state_directory().join("member").exists())
        // A configuration that has an error names no port.
        .filter(|server| server.port().is_none_or(|own| own.to_string() == port))
        .find(|server| !(server.is_running() && server.takes_sessions()))
}

/// The parameters of the first other member that takes this user's login, beginning with the last known primary.
fn other_member(server: &Server, parameters: &Conninfo) -> Result<Conninfo> {
    let state = raft_log::read(&server.state_directory())?;
    let mut members: Vec<_> = state
        .members
        .values()
        .filter(|it| it.kind == MemberKind::Data)
        .collect();
    members.sort_by_key(|member| state.primary() != Some(member.id.node));
    let nodes = members.iter().map(|member| Node {
        name: member.name.clone(),
        group: String::new(),
        is_witness: false,
        dsn: Conninfo::parse(&member.dsn).unwrap_or_default(),
    });
    let nodes: Vec<Node> = nodes.collect();
    let user = given(parameters, "user", "PGUSER").unwrap_or_else(|| machine::account().name);
    // All members share their roles, and the password file may name only this one.
    let mut saved = nodes
        .iter()
        .flat_map(|node| password::saved_for(node.host(), node.port()));
    let saved = saved.find(|entry| entry.role == user).map(|entry| entry.password);
    let password = given(parameters, "password", "PGPASSWORD").or(saved);
    let own = server.setting("ha.node_name");
    let mut failures = Vec::new();
    for node in nodes.iter().filter(|node| Some(&node.name) != own.as_ref()) {
        let mut settings = vec![
            ("host", node.host()),
            ("hostaddr", node.dsn.get("hostaddr").unwrap_or_default()),
            ("port", node.port()),
            ("user", &user),
            (
                "connect_timeout",
                parameters.get("connect_timeout").unwrap_or("3"),
            ),
        ];
        settings.extend(node.dsn.get("dbname").map(|name| ("dbname", name)));
        settings.extend(password.as_deref().map(|password| ("password", password)));
        let other = connection::with(parameters, &settings)?;
        match Connection::open(&other) {
            Ok(_) => return Ok(other),
            Err(error) => failures.push(format!("{}: {}", node.name, error.message)),
        }
    }
    Err(Error::new("no other member answers")
        .detail(failures.join("\n"))
        .hint(format!(
            "Start this one: pg_ha start -D {}",
            pg_ha_model::text::shell_word(&server.data_directory.to_string_lossy())
        )))
}
