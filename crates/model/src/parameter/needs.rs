//! What the members need of their parameters in order to start and to reach each other. A group that has lost this has no
//! quorum to undo the change.

use std::collections::BTreeMap;

use crate::Conninfo;

/// Values of parameters as `postgres -C` prints them. One that the server lacks is absent.
pub type Values = BTreeMap<String, String>;

const DEFAULT_CIPHERS: &str = "HIGH:MEDIUM:+3DES:!aNULL";
/// What libpq offers with OpenSSL's defaults.
const CLIENT_GROUPS: &[&str] = &[
    "prime256v1",
    "secp384r1",
    "secp521r1",
    "X25519",
    "X448",
    "P-256",
    "P-384",
    "P-521",
];
const CLIENT_TLS13_CIPHERS: &[&str] = &[
    "TLS_AES_256_GCM_SHA384",
    "TLS_AES_128_GCM_SHA256",
    "TLS_CHACHA20_POLY1305_SHA256",
];
const CONNECTION_LIMITS: [&str; 3] = [
    "max_connections",
    "superuser_reserved_connections",
    "reserved_connections",
];

/// The facts about a member and its group that the requirements depend on.
#[derive(Clone, Default)]
pub struct Needs {
    /// The members of the group.
    pub members: usize,
    /// This server's replication slots.
    pub slots: usize,
    /// Its replication origins.
    pub origins: usize,
    /// Its prepared transactions.
    pub prepared: usize,
    /// The background workers that pg_ha and PostgreSQL keep running.
    pub workers: usize,
    /// The connection strings of the members.
    pub dsns: Vec<Conninfo>,
    /// A member rejects the others if they connect without TLS.
    pub rejects_clear_text: bool,
    /// The members verify each other's server certificates against a root of the administrator's.
    pub verifies_servers: bool,
    /// The members may be logging in with client certificates.
    pub verifies_clients: bool,
}

/// A requirement on one parameter.
enum Requirement {
    /// It may not change from this value.
    Keep(&'static str),
    /// It may not be lowered below this number.
    AtLeast(usize),
    /// So many connections must be left beside the reserved ones, which the nodes' role cannot use.
    FreeConnections(usize),
    /// A timeout in milliseconds that is off, or at least a second.
    Timeout,
    /// The list must name pg_ha.
    NamesLibrary,
    /// The server opens this file after the point at which a trial start ends.
    PlainFileName,
    /// The list must have one of these.
    OneOf(&'static [&'static str]),
    /// The members must have a version of TLS in common.
    CommonProtocol,
    /// They must have a cipher in common.
    CommonCipher,
    /// Only a connection between two members could show whether another value works.
    Unchanged,
}

/// Whether a list of libraries has pg_ha.
pub fn names_pg_ha(list: &str) -> bool {
    list.split(',').any(|library| {
        let file = library.trim().trim_matches('"').rsplit('/').next();
        matches!(file, Some("pg_ha" | "pg_ha.so"))
    })
}

impl Needs {
    /// Whether the members cannot connect to each other without TLS.
    pub fn requires_tls(&self) -> bool {
        let insists = |dsn: &Conninfo| {
            matches!(dsn.get("sslmode"), Some("require" | "verify-ca" | "verify-full"))
                || dsn.get("channel_binding") == Some("require")
                || dsn.get("sslrootcert") == Some("system")
        };
        self.rejects_clear_text || self.dsns.iter().any(insists)
    }

    fn requirement(&self, name: &str) -> Option<Requirement> {
        let slots = self.slots.max(self.members);
        Some(match name {
            "output_plugin_libraries" | "shared_preload_libraries" => Requirement::NamesLibrary,
            "wal_level" => Requirement::Keep("logical"),
            "full_page_writes" | "hot_standby" | "track_commit_timestamp" | "wal_log_hints" => {
                Requirement::Keep("on")
            }
            // It changes the name of every role that logs in.
            "db_user_namespace" => Requirement::Keep("off"),
            // The router would still show the certificate of ssl_cert_file, and members verify that one.
            "ssl_sni" => Requirement::Keep("off"),
            "pre_auth_delay" | "post_auth_delay" => Requirement::Keep("0"),
            // Each other member has a session, and a rewind or a base backup takes more.
            _ if CONNECTION_LIMITS.contains(&name) => Requirement::FreeConnections(self.members + 5),
            "max_wal_senders" => Requirement::AtLeast(slots + 1),
            // A server that cannot restore its slots, origins or prepared transactions does not start. Before
            // PostgreSQL 18 one parameter limits the first two.
            "max_replication_slots" => Requirement::AtLeast(slots.max(self.origins)),
            "max_active_replication_origins" => Requirement::AtLeast(self.origins),
            "max_prepared_transactions" => Requirement::AtLeast(self.prepared),
            // The controller, the supervisor, PostgreSQL's launcher, and one more.
            "max_worker_processes" => Requirement::AtLeast(self.workers.max(4)),
            "wal_receiver_status_interval" => Requirement::AtLeast(1),
            "tcp_user_timeout" | "wal_receiver_timeout" | "wal_sender_timeout" => Requirement::Timeout,
            "log_filename" => Requirement::PlainFileName,
            _ if !self.requires_tls() => return None,
            "ssl" => Requirement::Keep("on"),
            "ssl_min_protocol_version" | "ssl_max_protocol_version" => Requirement::CommonProtocol,
            "ssl_ciphers" => Requirement::CommonCipher,
            "ssl_ecdh_curve" | "ssl_groups" => Requirement::OneOf(CLIENT_GROUPS),
            "ssl_tls13_ciphers" => Requirement::OneOf(CLIENT_TLS13_CIPHERS),
            "ssl_cert_file" if self.verifies_servers => Requirement::Unchanged,
            "ssl_ca_file" | "ssl_crl_file" | "ssl_crl_dir" if self.verifies_clients => Requirement::Unchanged,
            _ => return None,
        })
    }

    /// The parameters whose values [`Needs::check`] reads for a change of this one.
    pub fn inputs<'a>(&self, name: &'a str) -> Vec<&'a str> {
        match self.requirement(name) {
            None => Vec::new(),
            Some(Requirement::FreeConnections(_)) => CONNECTION_LIMITS.to_vec(),
            Some(Requirement::CommonProtocol | Requirement::CommonCipher) => vec![
                "ssl_min_protocol_version",
                "ssl_max_protocol_version",
                "ssl_ciphers",
            ],
            Some(_) => vec![name],
        }
    }

    /// Checks the change of a parameter. The error completes "The parameter must".
    pub fn check(&self, name: &str, current: &Values, next: &Values) -> Result<(), String> {
        let (before, after) = (text(current, name), text(next, name));
        let Some(requirement) = self.requirement(name).filter(|_| before != after) else {
            return Ok(());
        };
        let free = |values: &Values| {
            let [all, superusers, others] = CONNECTION_LIMITS.map(|name| number(text(values, name)));
            all.saturating_sub(superusers + others)
        };
        let must = match requirement {
            Requirement::Keep(value) if before == value => format!("stay \"{value}\""),
            Requirement::AtLeast(least) if number(after) < least.min(number(before)) => {
                format!("be at least {least}")
            }
            Requirement::FreeConnections(least) if free(next) < least.min(free(current)) => {
                format!("leave at least {least} of max_connections unreserved")
            }
            Requirement::Timeout if (1..1000).contains(&number(after)) => "be 0, or at least 1s".to_owned(),
            Requirement::NamesLibrary if !names_pg_ha(after) => "include pg_ha".to_owned(),
            Requirement::PlainFileName if after.is_empty() || after.contains('/') => {
                "be a file name without a directory".to_owned()
            }
            Requirement::OneOf(known) if !after.is_empty() && !has_one_of(after, known) => {
                format!("include one of {}", known.join(", "))
            }
            Requirement::CommonProtocol if self.common_protocol(next).is_none() => {
                "allow a version of TLS that the members' connection strings allow".to_owned()
            }
            // `ssl_ciphers` does not apply to TLS 1.3.
            Requirement::CommonProtocol | Requirement::CommonCipher
                if self.common_protocol(next) < Some(3) && text(next, "ssl_ciphers") != DEFAULT_CIPHERS =>
            {
                "leave the members either TLSv1.3 or the default of ssl_ciphers".to_owned()
            }
            Requirement::Unchanged => "change on one member at a time".to_owned(),
            _ => return Ok(()),
        };
        Err(match name {
            _ if !name.starts_with("ssl") => must,
            _ if matches!(requirement, Requirement::Unchanged) => {
                format!("{must}, because the members verify each other's certificates")
            }
            _ => format!("{must}, because the members require TLS of each other"),
        })
    }

    /// The highest minor version of TLS 1 that every member would get with a server that has these values. `None` if one
    /// would get none.
    fn common_protocol(&self, server: &Values) -> Option<usize> {
        let minor = |version: &str| {
            let version = version.to_ascii_lowercase();
            Some(number(version.strip_prefix("tlsv1")?.trim_start_matches('.')))
        };
        let (low, high) = ("ssl_min_protocol_version", "ssl_max_protocol_version");
        let of_clients = |keyword: &str, default: usize| -> Vec<usize> {
            let of_one = |dsn: &Conninfo| dsn.get(keyword).and_then(minor).unwrap_or(default);
            self.dsns.iter().map(of_one).collect()
        };
        let lowest = of_clients(low, 2)
            .into_iter()
            .chain(minor(text(server, low)))
            .max();
        let highest = of_clients(high, 3)
            .into_iter()
            .chain(minor(text(server, high)))
            .min();
        Some(highest.unwrap_or(3)).filter(|highest| *highest >= lowest.unwrap_or(2))
    }
}

fn text<'a>(values: &'a Values, name: &str) -> &'a str {
    values.get(name).map_or("", String::as_str)
}

fn number(text: &str) -> usize {
    text.parse().unwrap_or(0)
}

fn has_one_of(list: &str, known: &[&str]) -> bool {
    list.split(':')
        .any(|item| known.iter().any(|name| name.eq_ignore_ascii_case(item)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn needs(dsn: &str) -> Needs {
        Needs {
            members: 3,
            slots: 5,
            origins: 7,
            prepared: 2,
            workers: 6,
            dsns: vec![Conninfo::parse(dsn).unwrap()],
            ..Needs::default()
        }
    }

    /// Whether `name` may change from `before` to `after`, beside these other values.
    fn allows(needs: &Needs, [name, before, after]: [&str; 3], others: &[(&str, &str)]) -> bool {
        let values = |value| {
            let defaults = [
                ("max_connections", "100"),
                ("superuser_reserved_connections", "3"),
                ("ssl_min_protocol_version", "TLSv1.2"),
                ("ssl_ciphers", DEFAULT_CIPHERS),
            ];
            let all = defaults
                .into_iter()
                .chain(others.iter().copied())
                .chain([(name, value)]);
            all.filter(|(known, _)| needs.inputs(name).contains(known))
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect::<Values>()
        };
        needs.check(name, &values(before), &values(after)).is_ok()
    }

    #[test]
    fn a_change_may_not_take_away_what_a_member_needs() {
        for (change, allowed) in [
            (["wal_level", "logical", "replica"], false),
            (["wal_level", "replica", "logical"], true),
            (["max_replication_slots", "10", "6"], false),
            (["max_replication_slots", "10", "7"], true),
            (["max_prepared_transactions", "10", "0"], false),
            (["max_wal_senders", "2", "3"], true),
            (["max_worker_processes", "8", "5"], false),
            (["max_connections", "100", "10"], false),
            (["max_connections", "100", "11"], true),
            (["superuser_reserved_connections", "3", "95"], false),
            (["shared_preload_libraries", "pg_ha", "pg_hash"], false),
            (
                ["shared_preload_libraries", "pg_ha", "a, \"$libdir/pg_ha\""],
                true,
            ),
            (["wal_sender_timeout", "60000", "5"], false),
            (["wal_sender_timeout", "60000", "0"], true),
            (["pre_auth_delay", "0", "60"], false),
            (["ssl_sni", "off", "on"], false),
            (["log_filename", "a.log", "absent/a.log"], false),
            (["ssl", "on", "off"], true),
        ] {
            assert_eq!(allows(&needs("host=a"), change, &[]), allowed, "{change:?}");
        }
    }

    #[test]
    fn members_that_require_tls_keep_a_handshake() {
        let tls = needs("host=a sslmode=verify-full");
        let (old, ciphers) = (
            [("ssl_max_protocol_version", "TLSv1.2")],
            [("ssl_ciphers", "aDSS")],
        );
        let narrow = ["ssl_ciphers", DEFAULT_CIPHERS, "aDSS"];
        let limit = |version| ["ssl_max_protocol_version", "", version];
        assert!(!allows(&tls, ["ssl", "on", "off"], &[]) && allows(&tls, ["ssl", "off", "on"], &[]));
        assert!(allows(&tls, narrow, &[]) && !allows(&tls, narrow, &old));
        assert!(allows(&tls, limit("TLSv1.2"), &[]) && !allows(&tls, limit("TLSv1.2"), &ciphers));
        assert!(!allows(
            &tls,
            limit("TLSv1.1"),
            &[("ssl_min_protocol_version", "TLSv1")]
        ));
        assert!(!allows(&tls, ["ssl_ecdh_curve", "prime256v1", "secp224r1"], &[]));
        assert!(allows(
            &tls,
            ["ssl_groups", "prime256v1", "brainpoolP256r1:x25519"],
            &[]
        ));

        let raise = ["ssl_min_protocol_version", "TLSv1.2", "TLSv1.3"];
        let old_client = needs("sslmode=require ssl_max_protocol_version=TLSv1.2");
        assert!(allows(&tls, raise, &[]) && !allows(&old_client, raise, &[]));

        let strict = Needs {
            rejects_clear_text: true,
            verifies_servers: true,
            verifies_clients: true,
            ..needs("host=a")
        };
        for name in ["ssl_cert_file", "ssl_ca_file", "ssl_crl_file"] {
            assert!(allows(&tls, [name, "a", "b"], &[]) && !allows(&strict, [name, "a", "b"], &[]));
        }
    }
}
