//! A rule: one line of `pg_hba.conf`, split into fields as the server does.

use core::net::IpAddr;
use std::fmt;

use pg_ha_model::access::{LINK_ROLE, is_loopback};
use pg_ha_model::conninfo::MASK;
use pg_ha_model::sql::quote_identifier;
use serde::{Deserialize, Serialize};

use super::Network;

const KINDS: [&str; 5] = ["host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];
/// Words that stand for themselves only in quotes.
const KEYWORDS: [&str; 5] = ["all", "replication", "sameuser", "samerole", "samegroup"];
const SECRET_OPTIONS: [&str; 2] = ["ldapbindpasswd", "radiussecrets"];

/// The fields have the syntax of the file, without the quotes that change nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    pub kind: String,
    pub databases: String,
    pub roles: String,
    /// Empty for `local`.
    pub address: String,
    pub method: String,
    pub options: String,
}

/// The items of a field that is a list.
pub fn items(field: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    field.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

fn is_plain(name: &str) -> bool {
    !name.is_empty()
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !KEYWORDS.contains(&name)
}

/// The name of a database or a role as an item.
pub fn quoted_name(name: &str) -> String {
    if is_plain(name) {
        name.to_owned()
    } else {
        quote_identifier(name)
    }
}

/// The name for which an item stands. None for a keyword, a group, a file and a pattern.
pub(super) fn name_of(item: &str) -> Option<String> {
    let name = match item.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(inner) => inner.replace("\"\"", "\""),
        None if KEYWORDS.contains(&item) || item.starts_with(['+', '@']) => return None,
        None => item.to_owned(),
    };
    (!name.starts_with('/')).then_some(name)
}

fn names(field: &str, name: &str) -> bool {
    items(field).any(|item| name_of(item).as_deref() == Some(name))
}

/// Only the server knows what a group, a file or a pattern stands for.
fn may_share_item(one: &str, other: &str) -> bool {
    let is_open = |field| items(field).any(|item| item != "replication" && name_of(item).is_none());
    is_open(one)
        || is_open(other)
        || items(one).any(|item| items(other).any(|it| name_of(it) == name_of(item)))
}

fn without_needless_quotes(field: &str) -> String {
    let mut list: Vec<String> = Vec::new();
    for item in items(field) {
        let item = name_of(item)
            .filter(|name| is_plain(name))
            .unwrap_or_else(|| item.to_owned());
        if !list.contains(&item) {
            list.push(item);
        }
    }
    list.join(",")
}

/// The fields of a line, up to its comment. A list may have spaces after its commas.
pub(super) fn fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut is_quoted = false;
    for c in line.chars() {
        is_quoted ^= c == '"';
        match c {
            '#' if !is_quoted => break,
            ' ' | '\t' | '\r' if !is_quoted => {
                if !field.is_empty() && !field.ends_with(',') {
                    fields.push(std::mem::take(&mut field));
                }
            }
            _ => field.push(c),
        }
    }
    fields.extend((!field.is_empty()).then_some(field));
    fields
}

/// The fields of a user's text, unless it would reach beyond its place in the line.
fn contained_fields(text: &str) -> Option<Vec<String>> {
    let mut found = fields(&format!("{text} end"));
    let is_contained =
        found.pop()? == "end" && !text.contains(char::is_control) && !text.trim_end().ends_with('\\');
    is_contained.then_some(found)
}

fn one_field(what: &str, text: &str) -> Result<String, String> {
    match contained_fields(text).as_deref() {
        Some([field]) if items(field).all(|item| !item.is_empty()) => Ok(field.clone()),
        _ => Err(format!(
            "invalid {what} {text:?}: it must be one field of pg_hba.conf, with double quotes around a name that has spaces"
        )),
    }
}

/// An address with its mask in CIDR notation, if the mask has such a form.
fn with_mask(address: IpAddr, mask: &str) -> Option<Network> {
    let prefix = ipnet::ip_mask_to_prefix(mask.parse().ok()?).ok()?;
    Network::around(address, prefix.into())
}

impl Rule {
    /// The rule that a line has. Whether the server accepts it is the server's matter.
    pub fn of_line(line: &str) -> Option<Rule> {
        let fields = fields(line);
        let [kind, databases, roles, rest @ ..] = &fields[..] else {
            return None;
        };
        let first = rest.first()?;
        let (address, rest) = match first.parse::<IpAddr>() {
            _ if kind == "local" => (String::new(), rest),
            Ok(address) => {
                let mask = rest.get(1)?;
                let network = with_mask(address, mask).map(|network| network.to_string());
                (network.unwrap_or_else(|| format!("{first} {mask}")), &rest[2..])
            }
            Err(_) => {
                let network = Network::parse(first).map(|network| network.to_string());
                (network.unwrap_or_else(|_| first.clone()), &rest[1..])
            }
        };
        let (method, options) = rest.split_first()?;
        Some(Rule {
            kind: kind.clone(),
            databases: without_needless_quotes(databases),
            roles: without_needless_quotes(roles),
            address,
            method: method.clone(),
            options: options.join(" "),
        })
    }

    /// The rule for fields that a user has given. Each stays within its place in the line.
    pub fn checked(&self) -> Result<Rule, String> {
        let kind = self.kind.trim();
        if !KINDS.contains(&kind) {
            return Err(format!(
                "invalid type {kind:?}: the types are {}, since no rule affects the Unix socket",
                KINDS.join(", ")
            ));
        }
        // The text is not repeated: it may have a secret.
        let options = contained_fields(&self.options)
            .ok_or("invalid options: they must be on one line, and have no comment or open quote")?;
        let fields = [
            kind.to_owned(),
            one_field("database", &self.databases)?,
            one_field("role", &self.roles)?,
            Rule::checked_address(&self.address)?,
            one_field("method", &self.method)?,
            options.join(" "),
        ];
        Rule::of_line(&fields.join(" ")).ok_or_else(|| "invalid rule".to_owned())
    }

    /// An address that a user has given, as a rule has it.
    pub fn checked_address(text: &str) -> Result<String, String> {
        let text = text.trim();
        if let Some((address, mask)) = text.split_once(' ')
            && let (Ok(address), Ok(_)) = (address.parse::<IpAddr>(), mask.parse::<IpAddr>())
        {
            return Ok(
                with_mask(address, mask).map_or_else(|| text.to_owned(), |network| network.to_string())
            );
        }
        // The server would take a mistyped address for a host name.
        let is_numeric = text.contains(['/', ':']) || text.chars().all(|c| c.is_ascii_digit() || c == '.');
        match Network::parse(text) {
            Ok(network) => Ok(network.to_string()),
            Err(why) if is_numeric => Err(format!("invalid address {text:?}: {why}")),
            Err(_) => one_field("address", text),
        }
    }

    pub fn rejects(&self) -> bool {
        self.method == "reject"
    }

    /// Whether it is for the nodes' role alone.
    pub fn is_link(&self) -> bool {
        self.roles == LINK_ROLE
    }

    /// Whether it admits clients in clear text only.
    pub fn is_exception(&self) -> bool {
        self.kind == "hostnossl" && !self.is_link() && !self.rejects()
    }

    /// Whether it admits with and without TLS.
    pub fn admits_either_way(&self) -> bool {
        self.kind == "host" && !self.rejects()
    }

    pub fn is_for_loopback(&self) -> bool {
        is_loopback(&self.address)
    }

    pub fn names_role(&self, name: &str) -> bool {
        names(&self.roles, name)
    }

    pub fn names_database(&self, name: &str) -> bool {
        names(&self.databases, name)
    }

    pub fn needs_certificate(&self) -> bool {
        self.method == "cert" || self.options.contains("clientcert")
    }

    /// None for a host name or a keyword.
    pub fn network(&self) -> Option<Network> {
        Network::parse(&self.address).ok()
    }

    /// Whether its address is known to have all of a network.
    pub fn spans(&self, network: Network) -> bool {
        self.address == "all" || self.network().is_some_and(|own| own.contains(network))
    }

    /// Whether it is known to match every connection that the other rule matches.
    pub fn covers(&self, other: &Rule) -> bool {
        let has_all = |own: &str, others: &str| {
            let has = |item: &str| items(own).any(|it| it == item || it == "all" && item != "replication");
            items(others).all(has)
        };
        (self.kind == "host" || self.kind == other.kind)
            && (self.address == other.address
                || self.address == "all"
                || other.network().is_some_and(|network| self.spans(network)))
            && has_all(&self.databases, &other.databases)
            && has_all(&self.roles, &other.roles)
    }

    /// Whether its address is a host's name, or the end of such names.
    pub fn has_host_name(&self) -> bool {
        let is_keyword = ["", "all", "samehost", "samenet"].contains(&self.address.as_str());
        !is_keyword && !self.address.contains([' ', '/'])
    }

    /// False if it is known that no connection matches both rules.
    pub fn may_overlap(&self, other: &Rule) -> bool {
        let kinds = [self.kind.as_str(), other.kind.as_str()];
        !(kinds.contains(&"hostssl") && kinds.contains(&"hostnossl")) && self.may_share_clients(other)
    }

    /// The same, whether or not a connection has TLS.
    pub(super) fn may_share_clients(&self, other: &Rule) -> bool {
        let networks = self.network().zip(other.network());
        networks.is_none_or(|(own, other)| own.contains(other) || other.contains(own))
            && may_share_item(&self.databases, &other.databases)
            && may_share_item(&self.roles, &other.roles)
    }

    /// The rule as monitoring users may see it.
    pub fn masked(&self) -> Rule {
        let mut options = fields(&self.options);
        for option in &mut options {
            // The server ignores quotes anywhere in a word.
            let name = option.split('=').next().unwrap_or_default().replace('"', "");
            let has_login = name == "ldapurl" && option.contains('@');
            if SECRET_OPTIONS.contains(&name.as_str()) || has_login {
                *option = format!("{name}={MASK}");
            } else if SECRET_OPTIONS.iter().any(|secret| option.contains(secret)) {
                // It is a later item of a list.
                *option = MASK.to_owned();
            }
        }
        Rule {
            options: options.join(" "),
            ..self.clone()
        }
    }

    /// The rule with the secrets that its masks stand for, which one of the `known` rules has.
    pub fn revealed(&self, known: &[Rule]) -> Result<Rule, String> {
        if !self.options.contains(MASK) {
            return Ok(self.clone());
        }
        let same = known.iter().find(|rule| rule.masked() == *self);
        let alike = || known.iter().find(|rule| rule.masked().options == self.options);
        let model = same.or_else(alike).ok_or(
            "the options have a masked secret, and no rule of the group has the same options; write the secret itself",
        )?;
        Ok(Rule {
            options: model.options.clone(),
            ..self.clone()
        })
    }
}

/// Its line, without a comment.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fields = [
            &self.kind,
            &self.databases,
            &self.roles,
            &self.address,
            &self.method,
        ];
        let present = fields.into_iter().filter(|field| !field.is_empty());
        f.write_str(&Vec::from_iter(present.map(String::as_str)).join("  "))?;
        if !self.options.is_empty() {
            write!(f, " {}", self.options)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn rule(line: &str) -> Rule {
        Rule::of_line(line).unwrap()
    }

    #[test]
    fn fields_end_where_the_server_ends_them() {
        for (line, written) in [
            (
                "local \"a\", \"b #c\"\tall peer map=x # d\r",
                "local  a,\"b #c\"  all  peer map=x",
            ),
            (
                "host \"all\" +a 10.1.2.3 255.0.0.0 cert",
                "host  \"all\"  +a  10.0.0.0/8  cert",
            ),
            (
                "host a b 10.0.0.0 255.0.255.0 md5",
                "host  a  b  10.0.0.0 255.0.255.0  md5",
            ),
        ] {
            assert_eq!(rule(line).to_string(), written);
        }
        assert!(rule("host a,\"b \"\"c\" all all md5").names_database("b \"c"));
        assert!(!rule("host all all all md5").names_database("all"));
    }

    #[test]
    fn a_users_field_stays_in_its_place() {
        let plain = rule("host all all all md5");
        for text in ["", "a b", "a,", "a#", "\"a", "a\nhost", "a\\", ",a"] {
            let changed = Rule {
                roles: text.to_owned(),
                ..plain.clone()
            };
            assert!(changed.checked().is_err(), "{text:?}");
        }
        for address in ["10.1.0", "10.0.0.0/33", "10.0.0.0/8 trust", ""] {
            assert!(Rule::checked_address(address).is_err(), "{address:?}");
        }
        assert_eq!(Rule::checked_address(" 10.1.2.3 ").unwrap(), "10.1.2.3/32");
        assert!(rule("local all all peer").checked().is_err());
    }

    #[test]
    fn a_masked_secret_comes_back_only_with_the_same_options() {
        let whole = rule("host a b all ldap ldapserver=one \"ldapbindpasswd=a b\"");
        let masked = whole.masked();
        assert_eq!(masked.options, "ldapserver=one ldapbindpasswd=********");
        let known = [whole];
        assert_eq!(masked.revealed(&known).as_ref(), Ok(&known[0]));
        assert!(
            rule(&masked.to_string().replace("one", "two"))
                .revealed(&known)
                .is_err()
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_checked_rule_is_read_back_from_its_line(
            databases in "[ab\" ,#\\\\]{1,4}", roles in "[ab\" ,+]{1,3}", options in "[a=\" ,#]{0,4}"
        ) {
            let given = Rule { databases, roles, options, ..rule("host all all 10.0.0.0/8 md5") };
            if let Ok(checked) = given.checked() {
                prop_assert_eq!((checked.address.as_str(), checked.method.as_str()), ("10.0.0.0/8", "md5"));
                prop_assert_eq!(Rule::of_line(&format!("{checked}  # pg_ha")), Some(checked));
            }
        }
    }
}
