//! The import rules. In `src/` each subject names the subjects that it may use, and everything else is an error. In the
//! command, its import, the backup program, replicated DDL, the failover policy, the proxy and its sessions each module
//! may use those that come before it.

use super::source_text::mask;

/// The subjects that every feature may use.
const BASE: &[&str] = &["pg", "guc", "shmem", "node"];
const CATALOG: &str = "logical::catalog";
const CLOCK: &str = "logical::clock";
const SEQUENCE: &str = "logical::sequence";
const LARGE_OBJECT: &str = "logical::large_object";
const DORMANCY: &str = "logical::dormancy";
const APPLY: &str = "logical::apply";
const REPSET: &str = "logical::repset";
const CONFLICT: &str = "logical::conflict";
const RULES: &str = "logical::conflict_rules";
const WAIT: &str = "logical::wait";
const LINK: &str = "logical::group_link";
const SUBSCRIPTION: &str = "logical::subscription";
const FEATURES: &[&str] = &[
    "backup",
    "group",
    "logical",
    "migration",
    "router",
    "shard",
    "status",
    "topology",
];

/// A subject, and the modules that it may import besides itself. The longest subject that contains a file applies to it.
const ALLOWED: &[(&str, &[&[&str]])] = &[
    ("pg", &[]),
    ("guc", &[&["pg"]]),
    ("shmem", &[&["pg", "guc"]]),
    ("node", &[&["pg", "guc", "shmem"]]),
    ("group", &[BASE]),
    ("router", &[BASE, &["group"]]),
    ("backup", &[BASE, &["group"]]),
    (CATALOG, &[BASE]),
    (CLOCK, &[BASE]),
    ("logical::lag_control", &[BASE]),
    (CONFLICT, &[BASE, &[CATALOG]]),
    (SEQUENCE, &[BASE, &[CATALOG, CLOCK]]),
    (LARGE_OBJECT, &[BASE, &[CATALOG, SEQUENCE]]),
    ("logical::schema_diff", &[BASE, &[CATALOG]]),
    (WAIT, &[BASE, &[CATALOG]]),
    (LINK, &[BASE, &[CATALOG]]),
    (
        "logical::ddl",
        &[BASE, &[CATALOG, LINK, WAIT, "logical::conflict::unknown_keys"]],
    ),
    (
        DORMANCY,
        &[BASE, &[CATALOG, SEQUENCE, LARGE_OBJECT, "logical::ddl"]],
    ),
    (
        "logical::consistency",
        &[
            BASE,
            &[CATALOG, LINK, WAIT, DORMANCY, "logical::ddl", "group::fence"],
        ],
    ),
    ("migration", &[BASE, &[CATALOG, "group", "logical::ddl"]]),
    (
        "logical::output",
        &[
            BASE,
            &[
                CATALOG,
                "group::consumers",
                "group::fence",
                "group::slot_sync::wait",
            ],
        ],
    ),
    ("logical::receiver", &[BASE, &[CATALOG]]),
    (
        APPLY,
        &[
            BASE,
            &[
                CATALOG,
                CLOCK,
                CONFLICT,
                SEQUENCE,
                "logical::ddl",
                "logical::receiver",
                "group::fence",
            ],
        ],
    ),
    (
        "logical::apply::exec",
        &[BASE, &[CATALOG, CLOCK, CONFLICT, SEQUENCE, "group::fence"]],
    ),
    ("logical::capture", &[BASE, &[CATALOG, CONFLICT, APPLY]]),
    (
        "logical::tablesync",
        &[BASE, &[CATALOG, WAIT, CLOCK, CONFLICT, APPLY]],
    ),
    (
        "logical::supervisor",
        &[
            BASE,
            &[CATALOG, CLOCK, CONFLICT, "group::databases", "router::monitor"],
            &["group::access", "group::superusers", "migration"],
            &["backup::findings", "group::survey"],
        ],
    ),
    ("logical::compare", &[BASE, &[CATALOG, CONFLICT, APPLY]]),
    (
        "logical::cluster_ddl",
        &[
            BASE,
            &[
                CATALOG,
                SEQUENCE,
                DORMANCY,
                "logical::ddl",
                "logical::schema_diff",
            ],
        ],
    ),
    (REPSET, &[BASE, &[CATALOG, "logical::ddl"]]),
    (RULES, &[BASE, &[CATALOG, DORMANCY, REPSET, "logical::ddl"]]),
    (
        SUBSCRIPTION,
        &[
            BASE,
            &[CATALOG, DORMANCY, APPLY, RULES, REPSET, WAIT],
            &["logical::output", "logical::supervisor", "logical::tablesync"],
        ],
    ),
    (
        "logical::residency",
        &[
            BASE,
            &[CATALOG, REPSET, "logical::ddl", "logical::subscription::native"],
        ],
    ),
    ("status", &[BASE, &["group"]]),
    (
        "topology",
        &[
            BASE,
            &[CATALOG, SEQUENCE, DORMANCY, SUBSCRIPTION],
            &["group", "router", "status", "logical::ddl"],
        ],
    ),
    (
        "logical::join",
        &[
            BASE,
            &[
                CATALOG,
                CLOCK,
                SEQUENCE,
                LARGE_OBJECT,
                DORMANCY,
                REPSET,
                SUBSCRIPTION,
                WAIT,
            ],
            &["logical::capture", "logical::compare", "logical::tablesync"],
            &["logical::consistency", "logical::ddl"],
            &["group::clients", "group::fence", "router", "topology"],
        ],
    ),
    ("shard", &[BASE, &["group", "router"]]),
    ("configuration", &[BASE, &["backup", "group", "topology"]]),
    ("doctor", &[BASE, FEATURES]),
    ("api", &[BASE, FEATURES, &["configuration", "doctor"]]),
    ("hooks", &[BASE, FEATURES]),
    ("workers", &[BASE, FEATURES, &["doctor"]]),
    ("init", &[BASE, FEATURES, &["hooks", "workers"]]),
];

/// The command's layers from the bottom, each with its modules in order. A folder counts as one module.
const COMMAND_LAYERS: &[(&str, &[&str])] = &[
    (
        "terminal",
        &[
            "error",
            "interrupt",
            "outcome",
            "output",
            "poll",
            "report",
            "stall",
        ],
    ),
    (
        "host",
        &[
            "machine",
            "rights",
            "directory",
            "configuration_file",
            "container",
            "programs",
            "debian",
            "backup_program",
            "password",
            "settings",
            "hba",
            "last_start",
            "raft_log",
            "systemd",
            "server",
            "service",
        ],
    ),
    (
        "cluster",
        &[
            "session_settings",
            "binding",
            "connection",
            "superuser",
            "target",
            "node",
            "release",
            "report",
            "shard_directory",
            "session",
            "watch",
            "local_login",
            "citus",
            "roles",
            "dormancy",
            "terms",
            "dump",
            "residency",
            "certificates",
            "access",
            "access_rules",
            "configuration",
            "applied_files",
            "shard_addresses",
            "sites",
            "site_change",
            "operations",
            "planned_stop",
            "shard",
            "primary",
            "link",
            "status",
            "stopped_member",
        ],
    ),
    (
        "setup",
        &[
            "options",
            "address",
            "decision",
            "adoption",
            "destination",
            "local",
            "scratch",
            "preflight",
            "document",
            "checksums",
            "unused",
            "roll_call",
            "backups",
            "source",
            "failover_only",
            "from_backup",
            "member",
            "join",
            "sharded",
        ],
    ),
];

/// The subcommands that are programs of their own, beside the layers.
const PROGRAMS: [&str; 4] = ["import", "run", "up", "upgrade"];

/// The stages of an import from the bottom, each with its modules in order.
const IMPORT_LAYERS: &[&str] = &[
    // What all stages share.
    "sql jobs entries record group options",
    "roles::settings roles::renames roles::access roles::rights roles::passwords roles",
    "source::login source source::seal source::selection source::tables source::reopening source::publication \
     source::lockout",
    "copy::staleness copy::schema copy::deferred copy::keys copy::server_log copy::stream copy::discard copy::views \
     copy::remainder copy::small_tables copy::model copy::rehearsal copy::realign copy::database copy",
    "checks::role_names checks::existing checks::members checks::survey checks",
    // What the options ask for.
    "status start cancel cutover::early cutover::pause cutover::opening cutover::finish cutover",
];

/// The layers of the backup program from the bottom, each with its modules in order. A module includes those of its
/// children that are not named.
const BACKUP_LAYERS: &[&str] = &[
    "error progress room process files config_files keys evidence",
    // A repository, through any driver.
    "owner store timeline claim survey expire",
    "driver::signs driver::command driver::directory driver::pgbackrest driver",
    // What the subcommands do.
    "locate choice recovery verify unpack restore job main",
];

const DDL: &str = "logical::ddl";

/// The parts of replicated DDL from the bottom, each with its modules in order. The first part is what the others share,
/// and begins with the items of `mod.rs`.
const DDL_LAYERS: &[(&str, &str)] = &[
    (
        "",
        "privileged refusal ON_EACH_NODE local_identity freeze_lost \
         context settings versions privileges observed address temporary targets statement \
         waits protocol links frame transaction traits requirements roles sets private bookkeeping copied_indexes names divergence",
    ),
    (
        "replay::",
        "freezer environment jobs index obstacles rerun entry local_views trial lost skip",
    ),
    ("serving::", "commit_check freeze requests"),
    (
        "origin::",
        "freeze trial lock entries rules unsupported uncaptured unlogged replica_triggers shared_objects extension expressions \
         foreign rows effects reparse repeated locked deferred prepare rebuilds capture",
    ),
];

/// The layers of `crates/failover` from the bottom, each with its modules in order. A module includes those of its
/// children that are not named.
const FAILOVER_LAYERS: &[&str] = &[
    // Rules and values that know no view.
    "health state_table lease adaptive_lease start_delay retirement strictness sync_set clone_detection stream_owner \
     recovery_commands profile scrub drain warming diverged_wal wal_space rejoin slots takeover::message stop::protocol message",
    // Observations, and the view that holds them.
    "slots::bridge progress blocked_port announcements impairment event fence candidate view",
    // Questions about the view.
    "outbox readiness switchover handover lost_state force_promote commits turn restart pacing port_check slots::rewind rejoin::source",
    // Tasks.
    "slots::sync relay replay restore rejoin::nearby returning takeover stale_data renewal regions damage stop heartbeat primary leader",
    "controller",
    // The loop, and the requests that sessions make of it.
    "packet queues member request::reply request::goal request::plan request::consent request::force request::pending request",
];

/// The layers of the router's proxy from the bottom, each with its modules in order. `client` and `standalone` come after
/// their children.
const PROXY_LAYERS: &[&str] = &[
    // Sockets and data.
    "connection certificate server_tls dial backlog peer cancel backend clear_password counts pool mail",
    "shared",
    // What runs on threads that may block.
    "admission authority opener cancel_request directory other_group shared_listener statistics stalls",
    // The two authorities.
    "agent standalone::fault standalone::identity standalone::state standalone::check_connection standalone::watch \
     standalone::login standalone",
    // What runs in an event loop.
    "context client::checkout client::phase client::subscription client::answered_begin \
     client::footprint client::connected client::hold client::queue \
     client::loss client::outcome client::attachment client::cancellation client::welcome client::notifications \
     client::recheck client::eviction client::deferral client::report client",
    "console login acceptor event_loop",
];

/// The layers of a router's session from the bottom, each with its modules in order.
const SESSION_LAYERS: &[&str] = &[
    // Messages and statements.
    "flow outline message harmless shape type_oids mentions portals registry names",
    // What is known of a backend, and what it owes.
    "copies tags link crashes queue outcome_query",
    // The parts of a session.
    "transaction begin outstanding statements aliases listening standby",
    // The session, and what becomes of it after a loss.
    "state replies requests unattached second_attempt recovery refusal",
];

/// The violations in one file, as (line index, message). `name` is its path from the repository's root.
pub(super) fn check(name: &str, text: &str) -> Vec<(usize, String)> {
    if let Some(module) = module_of(name, "src/") {
        let (own, paths) = (module.join("::"), paths(&module, text));
        [check_ddl(&own, &paths), check_extension(&own, paths)].concat()
    } else if let Some(module) = module_of(name, "crates/cli/src/") {
        let mut found = check_command(&module.join("::"), paths(&module, text));
        if module.len() > 1 && module[0] == "import" {
            found.extend(check_order(IMPORT_LAYERS, &module, text));
        }
        found
    } else if let Some(module) = module_of(name, "crates/backup/src/") {
        check_ranks(BACKUP_LAYERS, &module.join("::"), paths(&module, text))
    } else if let Some(module) = module_of(name, "crates/failover/src/") {
        check_failover(&module, text)
    } else if let Some(module) =
        module_of(name, "crates/router/src/").filter(|module| module.len() > 1 && module[0] == "proxy")
    {
        check_proxy(&module, text)
    } else if let Some(module) =
        module_of(name, "crates/routing/src/").filter(|module| module.len() > 1 && module[0] == "session")
    {
        check_order(
            SESSION_LAYERS,
            &module,
            text.split("#[cfg(test)]").next().unwrap_or_default(),
        )
    } else {
        Vec::new()
    }
}

/// The place of a path's module in an order. A re-export has none, or that of the module which makes it.
fn rank_in(layers: &[&str], path: &str) -> Option<usize> {
    let modules = layers.iter().flat_map(|layer| layer.split(' '));
    let containing = modules.enumerate().filter(|(_, module)| contains(module, path));
    containing
        .max_by_key(|(_, module)| module.len())
        .map(|(rank, _)| rank)
}

/// A module's imports from later modules of its crate.
fn check_ranks(layers: &[&str], own: &str, paths: Vec<(usize, String)>) -> Vec<(usize, String)> {
    let Some(rank) = rank_in(layers, own) else {
        return without_row(own, paths);
    };
    paths
        .into_iter()
        .filter(|(_, path)| rank_in(layers, path).is_none_or(|other| other > rank))
        .map(|(line, path)| (line, format!("{own} may not import {path}")))
        .collect()
}

/// Tests may import anything. Methods of the view in another file would be a dependency that no import shows.
fn check_failover(module: &[String], text: &str) -> Vec<(usize, String)> {
    if module.last().is_some_and(|name| name == "tests") {
        return Vec::new();
    }
    let own = module.join("::");
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    let mut found = check_ranks(FAILOVER_LAYERS, &own, paths(module, code));
    let owners = [
        ("impl MemberView", "view"),
        ("impl FailoverView", "candidate"),
        ("&mut MemberView", "controller"),
    ];
    let uses = code.lines().enumerate().filter_map(|(line, code)| {
        let (words, owner) = owners
            .iter()
            .find(|(words, owner)| code.contains(words) && !contains(owner, &own))?;
        Some((line, format!("\"{words}\" belongs in {owner}")))
    });
    found.extend(uses);
    found
}

/// The imports of a module's child from its later siblings.
fn check_order(layers: &[&str], module: &[String], text: &str) -> Vec<(usize, String)> {
    let own = module[1..].join("::");
    let Some(rank) = layers
        .iter()
        .flat_map(|layer| layer.split(' '))
        .position(|listed| listed == own)
    else {
        return vec![(0, format!("module {own} has no row in the import rule"))];
    };
    let mut found = Vec::new();
    for (line, path) in paths(module, text) {
        if let Some(inner) = path.strip_prefix(&format!("{}::", module[0]))
            && rank_in(layers, inner).is_none_or(|other| other > rank)
        {
            found.push((line, format!("{own} may not import {inner}")));
        }
    }
    found
}

/// Methods of a client in another file would be a dependency that no import shows.
fn check_proxy(module: &[String], text: &str) -> Vec<(usize, String)> {
    let own = module[1..].join("::");
    let mut found = check_order(PROXY_LAYERS, module, text);
    if !["client", "client::connected"].contains(&own.as_str())
        && let Some(line) = text.lines().position(|line| line.starts_with("impl Client "))
    {
        found.push((line, "\"impl Client\" belongs in client::connected".to_owned()));
    }
    found
}

/// The place of a path's module in the command's order. All subcommands have the same, so none may import another.
fn command_rank(path: &str) -> Option<usize> {
    let path = program_of(path).map_or(path, |_| "commands");
    let modules = COMMAND_LAYERS
        .iter()
        .flat_map(|(layer, modules)| modules.iter().map(move |module| format!("{layer}::{module}")));
    let top = ["commands", "arguments", "help", "main"].map(str::to_owned);
    modules.chain(top).position(|module| contains(&module, path))
}

fn program_of(path: &str) -> Option<&'static str> {
    PROGRAMS.into_iter().find(|program| contains(program, path))
}

fn check_command(own: &str, paths: Vec<(usize, String)>) -> Vec<(usize, String)> {
    let Some(rank) = command_rank(own) else {
        return without_row(own, paths);
    };
    let depth = if program_of(own).is_some() { 1 } else { 2 };
    let subject = own.split("::").take(depth).collect::<Vec<_>>().join("::");
    paths
        .into_iter()
        .filter(|(_, path)| !contains(&subject, path) && command_rank(path).is_none_or(|other| other >= rank))
        .map(|(line, path)| (line, format!("{subject} may not import {path}")))
        .collect()
}

/// The place of a path's module in the order of replicated DDL. A re-export has none.
fn ddl_rank(path: &str) -> Option<usize> {
    let mut modules = DDL_LAYERS.iter().flat_map(|(layer, modules)| {
        modules
            .split(' ')
            .map(move |module| format!("{DDL}::{layer}{module}"))
    });
    modules.position(|module| contains(&module, path))
}

fn check_ddl(own: &str, paths: &[(usize, String)]) -> Vec<(usize, String)> {
    let inner = paths
        .iter()
        .filter(|(_, path)| contains(DDL, own) && contains(DDL, path));
    let Some(rank) = ddl_rank(own) else {
        return without_row(own, inner.cloned().collect());
    };
    inner
        .filter(|(_, path)| ddl_rank(path).is_none_or(|other| other > rank))
        .map(|(line, path)| (*line, format!("{own} may not import {path}")))
        .collect()
}

/// The violation of a module that no rule names. One that only lists its children needs none.
fn without_row(own: &str, paths: Vec<(usize, String)>) -> Vec<(usize, String)> {
    let message = |(line, _)| (line, format!("module {own} has no row in the import rule"));
    paths.into_iter().take(1).map(message).collect()
}

fn check_extension(own: &str, paths: Vec<(usize, String)>) -> Vec<(usize, String)> {
    let rule = ALLOWED
        .iter()
        .filter(|(subject, _)| contains(subject, own))
        .max_by_key(|(subject, _)| subject.len());
    let Some((subject, allowed)) = rule else {
        return without_row(own, paths);
    };
    paths
        .into_iter()
        .filter(|(_, path)| {
            !contains(subject, path)
                && !allowed
                    .iter()
                    .copied()
                    .flatten()
                    .any(|other| contains(other, path))
        })
        .map(|(line, path)| (line, format!("{subject} may not import {path}")))
        .collect()
}

fn contains(module: &str, path: &str) -> bool {
    path.strip_prefix(module)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

fn module_of(name: &str, root: &str) -> Option<Vec<String>> {
    let path = name.strip_prefix(root)?.strip_suffix(".rs")?;
    let segments = path
        .split('/')
        .filter(|segment| !["mod", "lib"].contains(segment));
    Some(segments.map(str::to_owned).collect())
}

/// Words and single punctuation characters, with their line indexes.
fn tokens(lines: &[String]) -> Vec<(usize, &str)> {
    let is_word = |character: char| character.is_alphanumeric() || character == '_';
    let mut tokens = Vec::new();
    for (number, line) in lines.iter().enumerate() {
        let mut rest = line.trim_start();
        while let Some(first) = rest.chars().next() {
            let word = rest.find(|character| !is_word(character)).unwrap_or(rest.len());
            let (token, after) = rest.split_at(word.max(first.len_utf8()));
            tokens.push((number, token));
            rest = after.trim_start();
        }
    }
    tokens
}

/// Every path that starts with `crate` or `super`, made absolute: in `use` trees, in expressions and in macro calls.
fn paths(module: &[String], text: &str) -> Vec<(usize, String)> {
    let masked = mask(text);
    let tokens = tokens(&masked.code);
    let mut module = module.to_vec();
    let mut found = Vec::new();
    let mut rest = tokens.as_slice();
    loop {
        rest = match rest {
            [] => return found,
            // By convention the only inline module is the tests', at the end of the file.
            [(_, "mod"), (_, name), (_, "{"), after @ ..] => {
                module.push((*name).to_owned());
                after
            }
            [(_, "crate" | "super"), (_, ":"), (_, ":"), ..] => tree(module.clone(), rest, &mut found),
            [_, after @ ..] => after,
        };
    }
}

/// Reads one path or `use` tree below `path`, and returns the tokens after it.
fn tree<'a, 'b>(
    mut path: Vec<String>,
    mut rest: &'a [(usize, &'b str)],
    found: &mut Vec<(usize, String)>,
) -> &'a [(usize, &'b str)] {
    while let [(line, token), after @ ..] = rest {
        rest = after;
        match *token {
            "{" => loop {
                rest = match rest {
                    [] => return rest,
                    [(_, "}"), after @ ..] => return after,
                    [(_, ","), after @ ..] | [(_, "as"), _, after @ ..] => after,
                    _ => tree(path.clone(), rest, found),
                };
            },
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" | "*" | "<" => {}
            name => path.push(name.to_owned()),
        }
        if let [(_, ":"), (_, ":"), after @ ..] = rest {
            rest = after;
        } else {
            found.push((*line, path.join("::")));
            break;
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(name: &str, text: &str) -> Vec<String> {
        check(name, text)
            .into_iter()
            .map(|(_, message)| message)
            .collect()
    }

    #[test]
    fn every_spelling_of_an_import_is_resolved() {
        for text in [
            "use crate::api::status;",
            "use crate::{api::status};",
            "use crate::{\n    guc as settings,\n    api::{status::{self}},\n};",
            "use super::super::api::status::*;",
            "fn f() { log!(\"{}\", crate::api::status); }",
        ] {
            assert_eq!(
                messages("src/group/fence.rs", text),
                ["group may not import api::status"],
                "{text}"
            );
        }
    }

    #[test]
    fn allowed_imports_comments_and_tests_pass() {
        let text = "use crate::pg::{self, latch};\nuse super::restart;\n// crate::api\npub(crate) fn f() {}\n\
                    mod tests { use super::*; }";
        assert!(messages("src/group/fence.rs", text).is_empty());
        assert!(messages("src/guc.rs", "mod tests { use super::*; }").is_empty());
        assert!(messages("crates/xtask/src/main.rs", "use crate::api;").is_empty());
    }

    #[test]
    fn the_longest_subject_applies() {
        let text = "use crate::logical::apply::retry;";
        assert!(messages("src/logical/apply/worker.rs", text).is_empty());
        assert_eq!(messages("src/logical/apply/exec/table.rs", text).len(), 1);
    }

    #[test]
    fn a_new_subject_needs_a_row() {
        assert_eq!(
            messages("src/reports/mod.rs", "use crate::pg;"),
            ["module reports has no row in the import rule"]
        );
        assert!(messages("src/logical/mod.rs", "pub(crate) mod apply;").is_empty());
    }

    #[test]
    fn a_module_of_the_command_imports_only_earlier_ones() {
        for (file, path, is_allowed) in [
            ("host/server.rs", "crate::terminal::output", true),
            ("host/server.rs", "super::programs::Programs", true),
            ("host/programs.rs", "super::server::Server", false),
            ("host/programs.rs", "crate::run", false),
            ("cluster/session.rs", "crate::setup::options", false),
            ("run/stop.rs", "super::peers", true),
            ("run/prune.rs", "crate::commands::part", false),
            ("run/prune.rs", "crate::upgrade::group", false),
            ("commands/join.rs", "crate::upgrade::rehearse_join", false),
            ("import/copy/stream.rs", "crate::import::record::Record", true),
            ("import/record.rs", "super::copy::deferred", false),
            ("import/copy/realign.rs", "super::database::Database", false),
            ("commands/witness.rs", "super::standby", false),
            ("commands/init.rs", "crate::setup", false),
            ("arguments.rs", "crate::commands::init", true),
            ("host/unlisted.rs", "crate::terminal::output", false),
        ] {
            let found = messages(&format!("crates/cli/src/{file}"), &format!("use {path};"));
            assert_eq!(found.is_empty(), is_allowed, "{path} in {file}");
        }
    }

    #[test]
    fn a_module_of_replicated_ddl_imports_only_earlier_ones() {
        for (file, path, is_allowed) in [
            ("origin/lock.rs", "super::freeze", true),
            ("origin/freeze.rs", "super::lock", false),
            ("origin/freeze/optimistic.rs", "super::terms", true),
            ("origin/lock.rs", "crate::logical::ddl::replay::lost", true),
            ("replay/lost.rs", "crate::logical::ddl::origin::lock", false),
            ("replay/lost.rs", "crate::logical::ddl::lock", false),
            ("serving/freeze.rs", "crate::logical::ddl::origin::freeze", false),
            ("private.rs", "super::privileged", true),
            ("private.rs", "super::replay::trial", false),
            ("origin/unlisted.rs", "super::lock", false),
        ] {
            let found = messages(&format!("src/logical/ddl/{file}"), &format!("use {path};"));
            assert_eq!(found.is_empty(), is_allowed, "{path} in {file}");
        }
    }

    #[test]
    fn a_module_of_the_failover_policy_imports_only_earlier_ones_and_reads_the_view() {
        for (file, text, is_allowed) in [
            ("takeover.rs", "use crate::view::MemberView;", true),
            ("view.rs", "use crate::takeover::Takeover;", false),
            ("message.rs", "use crate::takeover::message::Answer;", true),
            ("leader.rs", "use crate::Controller;", false),
            ("leader.rs", "#[cfg(test)]\nuse crate::Controller;", true),
            ("relay.rs", "impl MemberView {}", false),
            ("relay.rs", "fn f(view: &mut MemberView) {}", false),
            ("controller/observe.rs", "fn f(view: &mut MemberView) {}", true),
            ("unlisted.rs", "use crate::view::MemberView;", false),
        ] {
            let found = messages(&format!("crates/failover/src/{file}"), text);
            assert_eq!(found.is_empty(), is_allowed, "{text} in {file}");
        }
    }

    #[test]
    fn a_module_of_the_backup_program_imports_only_earlier_ones() {
        for (file, path, is_allowed) in [
            ("driver/directory/base.rs", "crate::store::Order", true),
            ("driver/directory/base.rs", "super::Directory", true),
            ("driver/directory.rs", "super::pgbackrest", false),
            ("driver/command.rs", "super::open", false),
            ("owner.rs", "crate::store::Store", false),
            ("unlisted.rs", "crate::error::Result", false),
        ] {
            let found = messages(&format!("crates/backup/src/{file}"), &format!("use {path};"));
            assert_eq!(found.is_empty(), is_allowed, "{path} in {file}");
        }
    }

    #[test]
    fn a_module_of_the_proxy_imports_only_earlier_ones() {
        for (file, text, is_allowed) in [
            ("shared.rs", "use super::pool::PoolData;", true),
            ("shared.rs", "use crate::host::Host;", true),
            ("shared.rs", "use super::opener;", false),
            ("opener.rs", "use super::standalone::Members;", false),
            ("client/hold.rs", "use super::connected::Client;", true),
            ("client/hold.rs", "use super::Client;", false),
            ("client/hold.rs", "use super::queue;", false),
            ("client/hold.rs", "impl Client {}", false),
            ("client/unlisted.rs", "", false),
        ] {
            let found = messages(&format!("crates/router/src/proxy/{file}"), text);
            assert_eq!(found.is_empty(), is_allowed, "{text} in {file}");
        }
    }

    /// A part of a subject, such as `apply::exec`, counts as that subject.
    #[test]
    fn the_rule_allows_no_cycle() {
        let subjects = || {
            ALLOWED
                .iter()
                .filter(|(subject, _)| !subject.starts_with("logical::apply::"))
        };
        for (index, (subject, allowed)) in subjects().enumerate() {
            for (later, _) in subjects().skip(index + 1) {
                let reaches = |other: &&str| contains(other, later) || contains(later, other);
                assert!(
                    !allowed.iter().copied().flatten().any(reaches),
                    "{subject} may import {later}"
                );
            }
        }
    }
}
