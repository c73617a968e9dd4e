//! The verdict on a router's client, by the server's own `pg_hba.conf`, roles and databases.
//!
//! A pooled backend has logged in once, for some other client. So each check that the server makes at a login is made
//! here for every client, with the server's messages and in its order.
#![allow(unsafe_code)]

mod catalog;
mod hba;
pub(crate) mod sessions;

use std::ffi::{CStr, CString};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::Millis;
use pg_ha_router_api::login::{
    CONSOLE_DATABASE, ConsoleAccess, LocalRoute, LoginQuestion, LoginVerdict, Method, Refusal, Secret,
};

use self::catalog::{Role, RowTooLarge};
use self::hba::Rule;
pub(crate) use self::hba::register;
use crate::group::superusers;
use crate::pg::error::SqlResult;
use crate::pg::{self, access_changes, bgworker, server};

/// For how many microseconds the router may use a verdict again. No commit tells of a change of the machine's addresses,
/// on which `samehost` and `samenet` depend.
const REUSE_FOR: Millis = Millis(10_000);
const DIRECT_HINT: &str = "Connect to the server's own port.";

fn refusal(code: &str, message: String) -> Refusal {
    Refusal {
        code: code.to_owned(),
        message,
        hint: String::new(),
    }
}

fn with_hint(refusal: Refusal, hint: &str) -> Refusal {
    Refusal {
        hint: hint.to_owned(),
        ..refusal
    }
}

impl From<RowTooLarge> for Refusal {
    fn from(_: RowTooLarge) -> Refusal {
        let message = "the router cannot check this login, because its role has an oversized catalog row";
        with_hint(refusal("0A000", message.to_owned()), DIRECT_HINT)
    }
}

/// Reads the rules again if the configuration was reloaded since the last call.
pub(crate) fn reload() {
    static HANDLED: AtomicU64 = AtomicU64::new(0);
    // At the start the agent has the postmaster's rules. The files may have been edited since those were loaded.
    if HANDLED.swap(bgworker::reloads(), Relaxed) != bgworker::reloads() {
        // Until the router has the new configuration, its logins must wait for this process.
        access_changes::begin();
        access_changes::end();
        hba::reload();
    }
}

/// Decides how a client must authenticate, and whether it may go on afterwards. Called outside a transaction.
pub(crate) fn decide(question: &LoginQuestion) -> LoginVerdict {
    // Replay counts no changes. Asked first, because a promotion may follow the reads.
    let reusable_until = (!server::in_recovery()).then(|| pg::unix_time(pg::now() + REUSE_FOR.micros()));
    // SAFETY: in the transaction that is started for it.
    bgworker::in_transaction(|| unsafe { examine(question, reusable_until) })
        .unwrap_or_else(|error| {
            Err(refusal(
                "XX000",
                format!("could not check the login: {}", error.describe()),
            ))
        })
        .unwrap_or_else(|refusal| verdict(Method::Reject(refusal)))
}

/// The checks of superusers for a client of the server's own port, unless that comes through the Unix socket.
///
/// # Safety
/// In the hook that follows an authentication, with its port.
pub(crate) unsafe fn check_superuser(port: *mut pgrx::pg_sys::Port, is_authenticated: bool) -> SqlResult<()> {
    // SAFETY: the caller's promise.
    let name = || unsafe { hba::network_role(port) };
    superusers::check_login(|| name().map(|name| name.to_string_lossy().into_owned()))?;
    let Some(name) = (is_authenticated && superusers::is_delayed())
        .then(name)
        .flatten()
    else {
        return Ok(());
    };
    // SAFETY: the server authenticates in a transaction.
    match unsafe { catalog::role(&name) } {
        Ok(Some(role)) if role.is_superuser => {
            superusers::check_delayed_login(&name.to_string_lossy(), &role.password)
        }
        _ => Ok(()),
    }
}

fn verdict(method: Method) -> LoginVerdict {
    LoginVerdict {
        method,
        secret: Secret::default(),
        mock_seed: Secret(catalog::mock_seed()),
        refusal: None,
        role_id: 0,
        is_connect_unchecked: false,
        role_limit: None,
        database_limit: None,
        pool_limit: crate::guc::router_pool_limit(),
        local_route: LocalRoute::Tls,
        console: None,
        reusable_until: None,
    }
}

/// # Safety
/// In a transaction.
unsafe fn examine(question: &LoginQuestion, reusable_until: Option<i64>) -> Result<LoginVerdict, Refusal> {
    // The names come from zero-terminated strings.
    let [user, database] =
        [&question.user, &question.database].map(|name| CString::new(&name[..]).unwrap_or_default());
    let user_text = user.to_string_lossy();
    // SAFETY: the caller's promise. The role comes first, because the rules would read an oversized row too.
    let (role, rule) = unsafe {
        (
            catalog::role(&user)?,
            hba::find(Some(question.address), &user, &database, question.tls),
        )
    };
    let rule = rule.ok_or_else(|| {
        refusal(
            "F0000",
            "the router could not read the rules of pg_hba.conf".to_owned(),
        )
    })?;
    // SAFETY: the rule's role checks read the catalogs, for which there is a transaction.
    let own_rule = |tls| unsafe { hba::find(Some(question.own_address), &user, &database, tls) };
    let mut verdict = verdict(method(&rule, question, own_rule)?);
    if !rule.has_resolved_name && !matches!(verdict.method, Method::Directory { .. }) {
        let expiry = role
            .as_ref()
            .and_then(|role| role.valid_until)
            .map_or(i64::MAX, pg::unix_time);
        verdict.reusable_until = reusable_until.map(|until| until.min(expiry));
    }
    if rule.checks_name {
        let name = question.certificate.as_ref().and_then(|certificate| {
            if rule.uses_distinguished_name {
                CString::new(&certificate.distinguished_name[..]).ok()
            } else {
                CString::new(&certificate.common_name[..]).ok()
            }
        });
        // SAFETY: the map's role checks read the catalogs, for which there is a transaction.
        if !name.is_some_and(|name| !name.is_empty() && unsafe { rule.maps(&name, &user) }) {
            verdict.refusal = Some(match verdict.method {
                Method::Trust => refusal(
                    "28000",
                    format!("certificate authentication failed for user \"{user_text}\""),
                ),
                _ => refusal(
                    "28P01",
                    format!("password authentication failed for user \"{user_text}\""),
                ),
            });
        }
    }
    let Some(role) = role else {
        verdict
            .refusal
            .get_or_insert(refusal("28000", format!("role \"{user_text}\" does not exist")));
        return Ok(verdict);
    };
    if role.is_superuser
        && superusers::is_delayed()
        && let Err(report) = superusers::check_delayed_login(&user_text, &role.password)
    {
        verdict
            .refusal
            .get_or_insert(refusal("28000", report.message().to_owned()));
    }
    verdict.secret = Secret(role.password.clone());
    verdict.role_id = role.oid.to_u32();
    // SAFETY: these read the catalogs, for which there is a transaction.
    unsafe {
        verdict.local_route = local_route(question, &user, &database, &verdict);
        if verdict.refusal.is_none() {
            verdict.refusal = authorize(&role, &user_text, &database, &mut verdict).err();
        }
    }
    Ok(verdict)
}

/// `own_rule` gives the rule for the router's own TCP connection, with or without TLS.
fn method(
    rule: &Rule,
    question: &LoginQuestion,
    own_rule: impl Fn(bool) -> Option<Rule>,
) -> Result<Method, Refusal> {
    if rule.needs_certificate && question.certificate.is_none() {
        return Err(refusal(
            "28000",
            "connection requires a valid client certificate".to_owned(),
        ));
    }
    let client = || {
        let [user, database] = [&question.user, &question.database].map(|name| String::from_utf8_lossy(name));
        let encryption = if question.tls {
            "SSL encryption"
        } else {
            "no encryption"
        };
        format!(
            "host \"{}\", user \"{user}\", database \"{database}\", {encryption}",
            question.address
        )
    };
    match rule.method() {
        _ if rule.is_implicit => Err(refusal("28000", format!("no pg_hba.conf entry for {}", client()))),
        "reject" => Err(refusal(
            "28000",
            format!("pg_hba.conf rejects connection for {}", client()),
        )),
        "trust" | "cert" => Ok(Method::Trust),
        "password" => Ok(Method::Password),
        "md5" => Ok(Method::Md5),
        "scram-sha-256" => Ok(Method::Scram),
        // Not PAM, whose modules would judge the router's address in place of the client's.
        name @ ("ldap" | "radius") => {
            let is_alike = |own: Rule| {
                own.method() == name
                    && own
                        .method_with_options()
                        .is_some_and(|own| Some(own) == rule.method_with_options())
            };
            let uses_tls = [false, true]
                .into_iter()
                .find(|tls| own_rule(*tls).is_some_and(is_alike));
            uses_tls.map(|uses_tls| Method::Directory { uses_tls }).ok_or_else(|| {
                let message = format!("the router cannot check a password by \"{name}\"");
                let hint = format!("The rule of pg_hba.conf for this role from {} must have the same method and options.", question.own_address);
                with_hint(refusal("28000", message), &hint)
            })
        }
        other => {
            let message = format!("the router does not support authentication method \"{other}\"");
            Err(with_hint(refusal("28000", message), DIRECT_HINT))
        }
    }
}

/// The checks that follow authentication. Fills in the limits.
///
/// # Safety
/// In a transaction.
unsafe fn authorize(
    role: &Role,
    user: &str,
    database: &CStr,
    verdict: &mut LoginVerdict,
) -> Result<(), Refusal> {
    if !role.can_log_in {
        return Err(refusal(
            "28000",
            format!("role \"{user}\" is not permitted to log in"),
        ));
    }
    let name = database.to_string_lossy();
    let denied = || refusal("42501", format!("permission denied for database \"{name}\""));
    // SAFETY: a catalog lookup in a transaction.
    match unsafe { catalog::database(database, role) } {
        None if database.to_bytes() != CONSOLE_DATABASE => {
            return Err(refusal("3D000", format!("database \"{name}\" does not exist")));
        }
        None if role.is_superuser => verdict.console = Some(ConsoleAccess::Admin),
        None if role.is_monitor => verdict.console = Some(ConsoleAccess::Monitor),
        None => {
            return Err(with_hint(
                denied(),
                "The console is for superusers and members of pg_monitor.",
            ));
        }
        Some(database) if !database.accepts_connections => {
            return Err(refusal(
                "55000",
                format!("database \"{name}\" is not currently accepting connections"),
            ));
        }
        Some(database) if database.admits_role == Some(false) => return Err(denied()),
        Some(_) if role.is_superuser => {}
        Some(database) => {
            (verdict.role_limit, verdict.database_limit) = (role.limit, database.limit);
            verdict.is_connect_unchecked = database.admits_role.is_none();
        }
    }
    Ok(())
}

/// The cheapest connection by which the rules admit the router with what the client is about to prove.
///
/// # Safety
/// In a transaction.
unsafe fn local_route(
    question: &LoginQuestion,
    user: &CStr,
    database: &CStr,
    verdict: &LoginVerdict,
) -> LocalRoute {
    let has_key = matches!(verdict.method, Method::Password | Method::Md5 | Method::Scram);
    let admits = |address| {
        // SAFETY: the rule's role checks read the catalogs, for which there is a transaction.
        unsafe { hba::find(address, user, database, false) }.is_some_and(|rule| match rule.method() {
            "trust" => true,
            "peer" => !rule.has_map() && catalog::is_own_account(user),
            "password" => verdict.method == Method::Password,
            "ldap" | "radius" => matches!(verdict.method, Method::Directory { .. }),
            "md5" => has_key,
            "scram-sha-256" => has_key && verdict.secret.0.starts_with("SCRAM"),
            _ => false,
        })
    };
    if admits(None) {
        LocalRoute::Socket
    } else if admits(Some(question.own_address)) {
        LocalRoute::Plain
    } else {
        LocalRoute::Tls
    }
}
