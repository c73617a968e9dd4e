//! The rules of a `pg_hba.conf`, and whether they let a router log in for the clients that they admit.
//!
//! Groups, patterns and host names are not resolved. Whatever may match counts as a way in, so a finding is certain.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A row of `pg_hba_file_rules`.
#[derive(Debug, Clone, Default)]
pub struct Rule {
    /// Its line in the file.
    pub line: i32,
    /// `local`, `host`, `hostssl` and so on.
    pub kind: String,
    /// Its databases, without `replication`.
    pub databases: Vec<String>,
    /// Its roles, without those that are no application's.
    pub users: Vec<String>,
    /// An address, a host name or a keyword.
    pub address: String,
    /// The mask of an address.
    pub netmask: String,
    /// Its method.
    pub method: String,
    /// It has the option `clientcert`.
    pub needs_certificate: bool,
}

/// The ways by which routers reach a server.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ways {
    /// The server has TLS.
    pub has_tls: bool,
    /// It listens on a loopback address, which its own router then uses.
    pub listens_on_loopback: bool,
    /// Its group has other members.
    pub has_other_members: bool,
    /// They run on this machine.
    pub are_members_local: bool,
}

/// Why the clients of a rule cannot log in through a router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The router does not support its method.
    Method,
    /// No rule admits the server's own router with what those clients give it.
    OwnRouter,
    /// None admits the other members' routers.
    OtherRouters,
}

/// Where a connection comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source<'a> {
    Socket,
    /// An address and its mask.
    Network(IpAddr, IpAddr),
    /// `all`, another keyword, or a host name.
    Named(&'a str),
}

const LOOPBACK: [Source<'static>; 2] = [
    Source::Network(IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V4(Ipv4Addr::BROADCAST)),
    Source::Network(
        IpAddr::V6(Ipv6Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)),
    ),
];

impl Source<'_> {
    /// Whether it certainly includes all of the other.
    fn covers(self, other: Source<'_>) -> bool {
        let bits = |address: IpAddr| match address {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        };
        match (self, other) {
            (Source::Network(base, mask), Source::Network(address, narrower)) => {
                base.is_ipv4() == address.is_ipv4()
                    && bits(mask) & !bits(narrower) == 0
                    && (bits(base) ^ bits(address)) & bits(mask) == 0
            }
            (Source::Named("all"), _) => other != Source::Socket,
            _ => self == other,
        }
    }

    fn is_everywhere(self) -> bool {
        self == Source::Named("all") || matches!(self, Source::Network(_, mask) if mask.is_unspecified())
    }

    fn is_loopback(self) -> bool {
        self == Source::Named("localhost") || matches!(self, Source::Network(base, _) if base.is_loopback())
    }
}

/// A database and a role, as a rule names them.
type Names<'a> = (&'a str, &'a str);

fn may_match(list: &[String], name: &str) -> bool {
    let is_open = |name: &str| {
        name.starts_with(['+', '/', '@']) || ["all", "sameuser", "samerole", "samegroup"].contains(&name)
    };
    list.iter()
        .any(|listed| listed == name || is_open(listed) || is_open(name))
}

impl Rule {
    fn source(&self) -> Source<'_> {
        match (self.address.parse(), self.netmask.parse()) {
            _ if self.kind == "local" => Source::Socket,
            (Ok(address), Ok(mask)) => Source::Network(address, mask),
            _ => Source::Named(&self.address),
        }
    }

    fn takes(&self, tls: bool) -> bool {
        match self.kind.as_str() {
            "hostssl" => tls,
            "hostnossl" | "local" => !tls,
            kind => kind != "hostgssenc",
        }
    }

    /// Whether it admits a router whose client has logged in by this method.
    fn admits_router(&self, client_method: &str) -> bool {
        !self.needs_certificate
            && match self.method.as_str() {
                "trust" => true,
                "md5" | "scram-sha-256" => ["md5", "scram-sha-256", "password"].contains(&client_method),
                "password" | "ldap" | "radius" | "pam" => {
                    ["password", "ldap", "radius"].contains(&client_method)
                }
                _ => false,
            }
    }
}

struct File<'a> {
    rules: &'a [Rule],
    ways: Ways,
}

impl File<'_> {
    /// Whether such a connection can get as far as the rule with this index.
    fn reaches(&self, index: usize, source: Source<'_>, (database, user): Names<'_>) -> bool {
        let has = |list: &[String], name: &str| list.iter().any(|listed| listed == name || listed == "all");
        [false, self.ways.has_tls].into_iter().any(|tls| {
            let is_first = |earlier: &Rule| {
                earlier.takes(tls)
                    && has(&earlier.databases, database)
                    && has(&earlier.users, user)
                    && earlier.source().covers(source)
            };
            self.rules[index].takes(tls) && !self.rules[..index].iter().any(is_first)
        })
    }

    fn obstacle(&self, method: &str, names: Names<'_>) -> Option<Obstacle> {
        if ![
            "trust",
            "cert",
            "password",
            "md5",
            "scram-sha-256",
            "ldap",
            "radius",
        ]
        .contains(&method)
        {
            return Some(Obstacle::Method);
        }
        let ways_in = || {
            self.rules.iter().enumerate().filter(|(_, rule)| {
                rule.admits_router(method)
                    && may_match(&rule.databases, names.0)
                    && may_match(&rule.users, names.1)
            })
        };
        let is_own = |(index, rule): &(usize, &Rule)| match rule.source() {
            source @ Source::Network(..) if self.ways.listens_on_loopback => LOOPBACK
                .into_iter()
                .any(|own| source.covers(own) && self.reaches(*index, own, names)),
            source => self.reaches(*index, source, names),
        };
        // The server checks a directory's password on a TCP connection with the same method.
        let checks_password = |(_, rule): &(usize, &Rule)| {
            !["ldap", "radius"].contains(&method)
                || (rule.method == method && rule.source() != Source::Socket)
        };
        let is_members = |(index, rule): (usize, &Rule)| {
            let source = rule.source();
            source != Source::Socket
                && (self.ways.are_members_local || !source.is_loopback())
                && self.reaches(index, source, names)
        };
        if !ways_in().any(|way| checks_password(&way) && is_own(&way)) {
            Some(Obstacle::OwnRouter)
        } else {
            (self.ways.has_other_members && !ways_in().any(is_members)).then_some(Obstacle::OtherRouters)
        }
    }

    /// None if the rule admits no client over TCP. Otherwise what stops all of its clients, if anything does.
    fn outcome(&self, index: usize) -> Option<Result<(), Obstacle>> {
        let rule = &self.rules[index];
        if rule.method == "reject" || rule.source() == Source::Socket {
            return None;
        }
        let mut outcome = None;
        for database in &rule.databases {
            for user in &rule.users {
                if self.reaches(index, rule.source(), (database, user)) {
                    match self.obstacle(&rule.method, (database, user)) {
                        None => return Some(Ok(())),
                        Some(obstacle) => outcome = Some(Err(obstacle)),
                    }
                }
            }
        }
        outcome
    }
}

/// A rule whose clients cannot log in through routers, if no client can, or if it is a `cert` rule for all roles and
/// addresses. Other such rules may be meant for the server's own port.
pub fn dead_end(rules: &[Rule], ways: Ways) -> Option<(&Rule, Obstacle)> {
    let (file, mut first, mut works) = (File { rules, ways }, None, false);
    for (index, rule) in rules.iter().enumerate() {
        let is_general = rule.method == "cert"
            && rule.source().is_everywhere()
            && rule.users.iter().any(|user| user == "all");
        if works && !is_general {
            continue;
        }
        match file.outcome(index) {
            Some(Err(obstacle)) if is_general => return Some((rule, obstacle)),
            Some(Err(obstacle)) => _ = first.get_or_insert((rule, obstacle)),
            Some(Ok(())) => works = true,
            None => {}
        }
    }
    first.filter(|_| !works)
}

#[cfg(test)]
mod tests {
    use super::Obstacle::{Method, OtherRouters, OwnRouter};
    use super::*;

    /// Lines are `kind database role address method`, with `-` as the address of a socket.
    fn examine(has_other_members: bool, file: &str) -> Option<(i32, Obstacle)> {
        let rule = |(text, line): (&str, i32)| {
            let words: Vec<&str> = text.split_whitespace().collect();
            let (address, prefix) = words[3].split_once('/').unwrap_or((words[3], ""));
            let mask =
                |prefix: u32| Ipv4Addr::from_bits(!u32::MAX.checked_shr(prefix).unwrap_or(0)).to_string();
            Rule {
                line,
                kind: words[0].to_owned(),
                databases: vec![words[1].to_owned()],
                users: vec![words[2].to_owned()],
                address: address.to_owned(),
                netmask: prefix.parse().map(mask).unwrap_or_default(),
                method: words[4].to_owned(),
                needs_certificate: words.len() > 5,
            }
        };
        let rules: Vec<Rule> = file.split(';').zip(1..).map(rule).collect();
        let ways = Ways {
            has_tls: true,
            listens_on_loopback: true,
            has_other_members,
            are_members_local: false,
        };
        dead_end(&rules, ways).map(|(rule, obstacle)| (rule.line, obstacle))
    }

    #[test]
    fn a_file_is_named_if_the_router_has_no_way_in() {
        for (file, wanted) in [
            ("local all all - peer; hostssl all all all cert", (2, OwnRouter)),
            (
                "hostssl all all 0.0.0.0/0 cert; host shop all 127.0.0.1/32 md5",
                (1, OwnRouter),
            ),
            ("hostssl all all all scram-sha-256 clientcert", (1, OwnRouter)),
            (
                "hostssl all app all cert; hostssl all app 127.0.0.1/32 trust",
                (1, OwnRouter),
            ),
            ("host all all 10.0.0.0/8 scram-sha-256", (1, OwnRouter)),
            (
                "host all all 127.0.0.0/8 reject; host all all 0.0.0.0/0 md5",
                (2, OwnRouter),
            ),
            (
                "local all all - trust; host all all 10.0.0.0/8 ldap",
                (2, OwnRouter),
            ),
            (
                "local all all - trust; hostssl all all all cert",
                (2, OtherRouters),
            ),
            ("host all all 127.0.0.1/32 md5", (1, OtherRouters)),
            ("host all all all gss; host all app 10.0.0.0/8 md5", (1, Method)),
        ] {
            assert_eq!(examine(true, file), Some(wanted), "{file}");
        }
    }

    #[test]
    fn a_file_with_a_way_in_is_not_named() {
        for (has_other_members, file) in [
            (true, "host all all all scram-sha-256"),
            (true, "host all all all ldap"),
            (true, "local all all - peer"),
            (
                true,
                "host all +admins all gss; hostssl all ann all cert; host all all all md5",
            ),
            (
                true,
                "local all app - trust; host shop app 10.0.0.0/24 trust; hostssl all all all cert",
            ),
            (
                true,
                "local all all - md5; hostnossl all all all reject; host all all 10.0.0.0/8 md5",
            ),
            (false, "local all all - trust; hostssl all all all cert"),
            (false, "host all all 127.0.0.1/32 md5"),
        ] {
            assert_eq!(examine(has_other_members, file), None, "{file}");
        }
    }
}
