//! The lines of `pg_hba.conf` that admit the cluster's networks.
//!
//! Each network has two lines for each replicated database. The link role's is at the top of the file, so that no other rule hides it. The
//! clients' is at the bottom, so that it overrides no rule of the administrator. A comment marks both.
//!
//! In a cluster with TLS both are `hostssl`, except the clients' line for loopback. A network whose clients may do without
//! TLS has a third line, `hostnossl`.
//!
//! The administrator may narrow these lines, or put rules before them. New lines keep both.

mod network;
pub(crate) mod rule;
pub(crate) mod substitute;

use std::collections::BTreeSet;

pub(crate) use pg_ha_model::access::LINK_ROLE;
use pg_ha_model::access::{self, HostLine, MARK};
use pg_ha_model::sql::quote_identifier;

pub(crate) use self::network::{Network, first_networks, list, missing};
use self::rule::Rule;
use super::machine;
use crate::terminal::error::{Error, Result};

const WITHOUT_TLS: &str = "hostnossl";
const SCRAM: &str = "scram-sha-256";

fn is_marked(rule: &Rule) -> bool {
    rule.kind.starts_with("host") && rule.last_line.trim_end().ends_with(MARK)
}

fn is_link(rule: &Rule) -> bool {
    is_marked(rule) && rule.users == LINK_ROLE
}

/// Whether it is a clients' line that `--no-tls` has added.
fn is_exception(rule: &Rule) -> bool {
    rule.kind == WITHOUT_TLS && !is_link(rule) && !rule.rejects()
}

fn marked(text: &str) -> impl Iterator<Item = Rule> {
    rule::all(text).into_iter().filter(is_marked)
}

/// The database that a marked line names first.
fn database_of(rule: &Rule) -> Option<String> {
    // No quote follows the name.
    let (name, _) = rule.databases.strip_prefix('"')?.rsplit_once('"')?;
    Some(name.replace("\"\"", "\""))
}

fn databases_in(text: &str) -> BTreeSet<String> {
    marked(text).filter_map(|rule| database_of(&rule)).collect()
}

fn networks_of(rules: impl Iterator<Item = Rule>) -> Vec<Network> {
    missing(&[], &rules.filter_map(|rule| rule.network()).collect::<Vec<_>>())
}

/// The networks that a file admits with marked lines.
pub(crate) fn networks_in(text: &str) -> Vec<Network> {
    networks_of(marked(text).filter(|rule| !rule.rejects()))
}

/// The networks whose clients may do without TLS.
pub(crate) fn networks_without_tls(text: &str) -> Vec<Network> {
    networks_of(marked(text).filter(is_exception))
}

/// The networks that the link role needs, given the text of all members' files: those that it has in any of them, and
/// for each further member its network there, or else its address alone.
pub(crate) fn link_networks(texts: &str, members: &[Network]) -> Vec<Network> {
    let mut networks = networks_of(marked(texts).filter(|rule| is_link(rule) && !rule.rejects()));
    let known = networks_in(texts);
    for member in missing(&networks, members) {
        let around = known.iter().find(|network| network.contains(member));
        networks.push(around.copied().unwrap_or(member));
    }
    missing(&[], &networks)
}

/// What one kind of marked line has besides its databases and its network.
#[derive(Debug, Clone)]
struct Form {
    kind: String,
    users: String,
    /// Whether the clients' line names the database `postgres` too.
    has_postgres: bool,
    /// With its options.
    method: String,
}

impl Form {
    fn line(&self, kind: &str, databases: &str, network: Network) -> String {
        format!(
            "{kind}  {databases}  {}  {network}  {}  {MARK}\n",
            self.users, self.method
        )
    }

    fn plain(kind: &str, users: &str) -> Form {
        Form {
            kind: kind.to_owned(),
            users: users.to_owned(),
            has_postgres: true,
            method: SCRAM.to_owned(),
        }
    }

    /// The strictest type, roles and method among these lines. A method that checks nothing does not spread.
    fn strictest(rules: impl Iterator<Item = Rule>) -> Option<Form> {
        let rules: Vec<Rule> = rules.filter(|rule| !rule.rejects()).collect();
        let by_kind = |rule: &&Rule| (rule.kind == "hostssl", rule.kind != "host");
        let methods = rules.iter().map(|rule| rule.method.as_str());
        let method = methods
            .filter(|method| !["trust", "ident", "password"].contains(method))
            .max_by_key(|method| {
                let checks_name = method.starts_with("cert") || method.contains("verify-full");
                let is_other = !["md5", SCRAM].contains(method);
                (
                    checks_name,
                    method.contains("clientcert"),
                    is_other,
                    !method.starts_with("md5"),
                )
            });
        Some(Form {
            kind: rules.iter().max_by_key(by_kind)?.kind.clone(),
            users: rules.iter().max_by_key(|rule| rule.users != "all")?.users.clone(),
            has_postgres: rules.iter().all(|rule| rule.names_database("postgres")),
            method: method.unwrap_or(SCRAM).to_owned(),
        })
    }
}

/// How a cluster's lines are written.
#[derive(Debug, Clone)]
pub(crate) struct Style {
    link: Form,
    /// Its type is that for loopback.
    clients: Form,
    /// The type of the clients' lines for other hosts, if there are any.
    remote_kind: Option<String>,
}

impl Style {
    /// The style of lines that nobody has changed.
    pub(crate) fn new(requires_tls: bool) -> Style {
        Style {
            link: Form::plain(if requires_tls { "hostssl" } else { "host" }, LINK_ROLE),
            clients: Form::plain("host", "all"),
            remote_kind: None,
        }
    }

    /// The style of a file. For a kind of line that it has lost, that is this one.
    pub(crate) fn unless_shown_by(&self, text: &str) -> Style {
        let of_clients = || marked(text).filter(|rule| !is_link(rule) && !is_exception(rule));
        let kind = |wanted| {
            let is_alike = |rule: &Rule| rule.network().is_some_and(Network::is_loopback) == wanted;
            Form::strictest(of_clients().filter(is_alike)).map(|form| form.kind)
        };
        Style {
            link: Form::strictest(marked(text).filter(is_link)).unwrap_or_else(|| self.link.clone()),
            clients: Form {
                kind: kind(true).unwrap_or_else(|| self.clients.kind.clone()),
                ..Form::strictest(of_clients()).unwrap_or_else(|| self.clients.clone())
            },
            remote_kind: kind(false).or_else(|| self.remote_kind.clone()),
        }
    }

    /// The first network beyond loopback must use TLS if the nodes must.
    fn client_kind(&self, is_loopback: bool) -> &str {
        // Options such as `clientcert` are valid only with TLS.
        if self.needs_certificate() {
            "hostssl"
        } else if is_loopback || self.clients.kind != "host" {
            &self.clients.kind
        } else {
            self.remote_kind.as_ref().unwrap_or(&self.link.kind)
        }
    }

    fn needs_certificate(&self) -> bool {
        self.clients.method.starts_with("cert") || self.clients.method.contains("clientcert")
    }

    fn client_line(&self, kind: &str, database: &str, network: Network) -> String {
        // A router reaches the other members with its client's login. The command finds ha.database through "postgres".
        let other = if self.clients.has_postgres {
            ",postgres"
        } else {
            ""
        };
        self.clients
            .line(kind, &(quote_identifier(database) + other), network)
    }
}

/// Lines for a file, each with its newline.
#[derive(Debug, Default)]
pub(crate) struct Additions {
    pub(crate) top: String,
    /// A line of the file, and what follows its first occurrence.
    pub(crate) after: Vec<(String, String)>,
    pub(crate) bottom: String,
}

impl Additions {
    /// All the new lines.
    pub(crate) fn text(&self) -> String {
        let within: String = self.after.iter().map(|(_, lines)| lines.as_str()).collect();
        [&*self.top, &within, &self.bottom].concat()
    }

    /// A file's text with the new lines.
    pub(crate) fn added_to(&self, text: &str) -> String {
        let (mut result, mut seen) = (self.top.clone(), BTreeSet::new());
        for line in text.split_terminator('\n') {
            result.extend([line, "\n"]);
            if seen.insert(line) {
                let following = self.after.iter().filter(|(anchor, _)| anchor == line);
                result.extend(following.map(|(_, lines)| lines.as_str()));
            }
        }
        result + &self.bottom
    }

    /// Adds a database's lines for the link role's networks, and for the clients'.
    fn admit(&mut self, text: &str, database: &str, [link, clients]: [&[Network]; 2], style: &Style) {
        let rules = rule::all(text);
        for &network in link {
            // What stands before the link role's lines, and the role's own rules for a part of the network, still come first.
            let precedes = |rule: &&Rule| {
                is_link(rule)
                    || rule.names_user(LINK_ROLE) && rule.network().is_some_and(|part| network.contains(part))
            };
            let databases = quote_identifier(database) + ",replication";
            let line = style.link.line(&style.link.kind, &databases, network);
            match rules.iter().rfind(precedes) {
                Some(rule) => self.after.push((rule.last_line.clone(), line)),
                None => self.top += &line,
            }
        }
        let lines = clients
            .iter()
            .map(|&network| style.client_line(style.client_kind(network.is_loopback()), database, network));
        self.bottom.extend(lines);
    }

    /// Gives a new database the first one's lines as they are now, and the link role's own rules for that one. Each copy
    /// follows its model.
    fn copy(&mut self, text: &str, database: &str) {
        let first = marked(text)
            .filter(|rule| database_of(rule).is_some())
            .min_by_key(is_link);
        let Some(model) = first.as_ref().and_then(database_of) else {
            return;
        };
        let (old, new) = (quote_identifier(&model), quote_identifier(database));
        for rule in rule::all(text) {
            let line = if is_marked(&rule) && database_of(&rule).as_ref() == Some(&model) {
                let databases = rule.databases.replacen(&old, &new, 1);
                format!("{}  {MARK}\n", rule.text_for(&databases, &rule.users))
            } else if rule.names_user(LINK_ROLE) && rule.names_database(&model) {
                format!("{}\n", rule.text_for(&new, LINK_ROLE))
            } else {
                continue;
            };
            self.after.push((rule.last_line, line));
        }
    }
}

/// The lines of new networks for all of a file's databases, and those of a new database. One line that the administrator has
/// removed from a pair stays away.
pub(crate) fn missing_lines(text: &str, database: &str, networks: &[Network], style: &Style) -> Additions {
    let (mut additions, mut databases) = (Additions::default(), databases_in(text));
    if databases.insert(database.to_owned()) {
        additions.copy(text, database);
    }
    let new = missing(&networks_of(marked(text)), networks);
    for name in &databases {
        additions.admit(text, name, [&new; 2], style);
    }
    additions
}

/// Every single line that a file lacks to admit the link role's and the clients' networks, to its own databases and these.
pub(crate) fn lines_to_admit(
    text: &str,
    databases: Vec<String>,
    [link, clients]: [&[Network]; 2],
    style: &Style,
) -> Additions {
    let databases: BTreeSet<String> = databases_in(text).into_iter().chain(databases).collect();
    let mut additions = Additions::default();
    for name in &databases {
        let lacking = |of_link, wanted| {
            let is_alike = |rule: &Rule| {
                is_link(rule) == of_link && !is_exception(rule) && database_of(rule).as_ref() == Some(name)
            };
            missing(&networks_of(marked(text).filter(is_alike)), wanted)
        };
        additions.admit(
            text,
            name,
            [&lacking(true, link), &lacking(false, clients)],
            style,
        );
    }
    additions
}

/// The lines that a file lacks to admit these networks' clients without TLS, to each of its databases.
pub(crate) fn lines_without_tls(text: &str, networks: &[Network], style: &Style) -> Result<Additions> {
    if style.needs_certificate() && !networks.is_empty() {
        return Err(Error::new(
            "its clients need a certificate, and so TLS; edit pg_hba.conf yourself",
        ));
    }
    let mut additions = Additions::default();
    for name in databases_in(text) {
        let is_alike = |rule: &Rule| is_exception(rule) && database_of(rule).as_ref() == Some(&name);
        for network in missing(&networks_of(marked(text).filter(is_alike)), networks) {
            additions.bottom += &style.client_line(WITHOUT_TLS, &name, network);
        }
    }
    Ok(additions)
}

/// The file's text with the lines that it lacks.
pub(crate) fn with_networks(text: &str, database: &str, networks: &[Network]) -> String {
    with_networks_like(text, database, networks, "")
}

/// The same in the style of the file `model`, for a kind of line that this one has none of.
pub(crate) fn with_networks_like(text: &str, database: &str, networks: &[Network], model: &str) -> String {
    let style = Style::new(false).unless_shown_by(model).unless_shown_by(text);
    let new = missing(&networks_in(text), networks);
    let text = missing_lines(text, database, networks, &style).added_to(text);
    let mut exceptions = networks_without_tls(model);
    exceptions.retain(|exception| new.iter().any(|network| network.contains(*exception)));
    let exceptions = lines_without_tls(&text, &exceptions, &style);
    exceptions.unwrap_or_default().added_to(&text)
}

/// The file's text with a line for this host's user, who has no password on a new server yet.
pub(crate) fn with_own_user(text: &str) -> String {
    let own = format!(
        "local  all  {}  peer\n",
        quote_identifier(&machine::account().name)
    );
    match text.contains(&own) {
        true => text.to_owned(),
        false => own + text,
    }
}

/// The type that a file's next line for clients on other hosts gets.
pub(crate) fn remote_client_kind(text: &str) -> String {
    let style = Style::new(false).unless_shown_by(text);
    style.client_kind(false).to_owned()
}

/// Who must use TLS.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TlsScope {
    Nodes,
    /// Also clients on other hosts. A container has further lines for them.
    All {
        is_container: bool,
    },
}

/// The lines that must become `hostssl`. One that rejects goes on rejecting without TLS too.
pub(crate) fn lines_needing_tls(text: &str, scope: TlsScope) -> Vec<HostLine<'_>> {
    let mut lines = access::host_lines(text, matches!(scope, TlsScope::All { is_container: true }));
    lines.retain(|line| line.is_link || !line.is_loopback && matches!(scope, TlsScope::All { .. }));
    lines
}

/// The file's text after that change.
pub(crate) fn with_tls(text: &str, scope: TlsScope) -> String {
    let lines = lines_needing_tls(text, scope);
    let change = |(number, line): (usize, &str)| {
        if lines.iter().any(|it| it.number == number) {
            line.replacen("host", "hostssl", 1)
        } else {
            line.to_owned()
        }
    };
    (1..).zip(text.split_inclusive('\n')).map(change).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(texts: &[&str]) -> Vec<Network> {
        texts.iter().map(|text| Network::parse(text).unwrap()).collect()
    }

    #[test]
    fn lines_surround_the_file_and_are_added_once() {
        let wanted = networks(&["10.1.0.0/16", "10.1.2.3"]);
        let text = with_networks("host all all 0.0.0.0/0 reject", "a \"b 1.1.1.1 c", &wanted);
        assert_eq!(
            text,
            "host  \"a \"\"b 1.1.1.1 c\",replication  ha_link  10.1.0.0/16  scram-sha-256  # pg_ha\n\
             host all all 0.0.0.0/0 reject\n\
             host  \"a \"\"b 1.1.1.1 c\",postgres  all  10.1.0.0/16  scram-sha-256  # pg_ha\n"
        );
        assert_eq!(networks_in(&text), networks(&["10.1.0.0/16"]));
        assert_eq!(with_networks(&text, "a \"b 1.1.1.1 c", &wanted), text);
    }

    #[test]
    fn an_older_groups_clients_need_no_tls_from_later_networks_either() {
        let plain = with_networks(
            "host all ha_link ::1/128 trust\n",
            "shop",
            &networks(&["10.1.0.0/16"]),
        );
        let text = with_networks(
            &with_tls(&plain, TlsScope::Nodes),
            "shop",
            &networks(&["10.2.0.0/16"]),
        );
        let types: Vec<&str> = text.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(types, ["hostssl", "hostssl", "host", "host", "host"]);
    }

    const ALL: TlsScope = TlsScope::All { is_container: false };

    /// The type and the network of each of the clients' lines.
    fn client_lines(text: &str) -> String {
        let show = |rule: Rule| format!("{} {}", rule.kind, rule.network().unwrap());
        Vec::from_iter(marked(text).filter(|rule| !is_link(rule)).map(show)).join(", ")
    }

    #[test]
    fn clients_beyond_loopback_must_use_tls_unless_their_network_is_an_exception() {
        let founded = with_tls(&with_networks("", "shop", &networks(&["127.0.0.0/8"])), ALL);
        let text = with_networks(&founded, "shop", &networks(&["10.1.0.0/16", "::1"]));
        let exception = networks(&["10.1.2.0/24"]);
        let style = Style::new(false).unless_shown_by(&text);
        let text = lines_without_tls(&text, &exception, &style)
            .unwrap()
            .added_to(&text);
        assert_eq!(lines_without_tls(&text, &exception, &style).unwrap().text(), "");
        let text = with_networks(&text, "shop", &networks(&["10.2.0.0/16"]));
        assert_eq!(
            client_lines(&text),
            "host 127.0.0.0/8, hostssl 10.1.0.0/16, host ::1/128, hostnossl 10.1.2.0/24, hostssl 10.2.0.0/16"
        );
        assert_eq!(with_tls(&text, ALL), text);
        assert_eq!(with_networks(&text, "wiki", &[]).matches(WITHOUT_TLS).count(), 2);
        assert_eq!(
            client_lines(&with_networks_like("", "shop", &networks_in(&text), &text)),
            "host 127.0.0.0/8, hostssl 10.1.0.0/16, host ::1/128, hostssl 10.2.0.0/16, hostnossl 10.1.2.0/24"
        );
    }

    #[test]
    fn no_exception_gets_past_a_client_certificate() {
        let text = "hostssl  \"shop\"  all  10.1.0.0/16  md5 clientcert=verify-ca  # pg_ha\n";
        let style = Style::new(true).unless_shown_by(text);
        assert!(lines_without_tls(text, &networks(&["10.1.0.1"]), &style).is_err());
    }

    #[test]
    fn a_dropped_line_returns_as_it_was_but_only_when_asked_for() {
        let wanted = networks(&["10.1.0.0/16"]);
        let whole = with_tls(&with_networks("", "shop", &wanted), TlsScope::Nodes)
            .replace("all  10.1.0.0/16  scram-sha-256", "all  10.1.0.0/16  md5");
        let [link, client] = [0, 1].map(|index| format!("{}\n", whole.lines().nth(index).unwrap()));
        assert!(link.starts_with("hostssl") && link.contains(SCRAM) && client.contains("md5"));
        let admit = |text: &str| {
            let style = Style::new(false).unless_shown_by(&whole).unless_shown_by(text);
            lines_to_admit(text, vec!["shop".to_owned()], [&wanted; 2], &style).text()
        };
        assert_eq!([admit(&client), admit(&link)], [&*link, &*client]);
        assert_eq!([admit(""), admit(&whole)], [&*whole, ""]);
        assert_eq!(admit(&whole.replace("  ", " ")), "");
        assert_eq!(with_networks(&link, "shop", &wanted), link);
        assert_eq!(with_networks_like("", "shop", &wanted, &whole), whole);
    }

    #[test]
    fn the_link_role_gets_no_wider_network_than_it_needs() {
        let [narrow, wide] = [networks(&["10.1.0.1"]), networks(&["10.1.0.0/16", "10.9.0.0/16"])];
        let text = lines_to_admit("", vec!["shop".to_owned()], [&narrow, &wide], &Style::new(false)).text();
        assert_eq!(link_networks(&text, &narrow), narrow);
        assert_eq!(
            list(&link_networks(
                &text,
                &networks(&["10.1.0.2", "10.1.0.3", "10.2.0.1"])
            )),
            "10.1.0.1/32, 10.1.0.0/16, 10.2.0.1/32"
        );
    }

    #[test]
    fn every_database_gets_every_network() {
        let text = with_networks("", "shop", &networks(&["10.1.0.0/16"]));
        let text = with_networks(&text, "a\",b", &[]);
        let text = with_networks(&text, "shop", &networks(&["10.2.0.0/16"]));
        for database in ["shop", "a\",b"] {
            for line in with_networks("", database, &networks_in(&text)).lines() {
                assert_eq!(text.matches(line).count(), 1, "{line} in {text}");
            }
        }
        assert_eq!(text.lines().count(), 8);
    }

    /// As an administrator has left it.
    const NARROWED: &str = "\
host  shop,replication  ha_link  10.1.0.5/32  reject
host  \"shop\",replication  ha_link  10.7.0.0/16  reject  # pg_ha
hostssl  \"shop\",replication  ha_link  10.1.0.0/24  scram-sha-256 clientcert=verify-full  # pg_ha
hostssl  \"shop\",replication  ha_link  ::1/128  trust  # pg_ha
host  all  ha_link  10.2.0.9 255.255.255.255  reject
host  all  ha_link  0.0.0.0/0  reject
hostssl  \"shop\",postgres  +staff  10.1.0.0/16  ldap ldapprefix=\"cn=#, \"  # pg_ha
";

    /// The lines that a text has beyond [`NARROWED`], with their numbers.
    fn added(text: &str) -> Vec<(usize, &str)> {
        let is_new = |(_, line): &(usize, &str)| NARROWED.lines().all(|old| old != *line);
        (1..).zip(text.lines()).filter(is_new).collect()
    }

    #[test]
    fn a_new_network_gets_the_strictest_form_and_passes_no_rule_of_the_link_role() {
        let wanted = networks(&["10.2.0.0/16", "10.7.1.0/24"]);
        assert_eq!(
            added(&with_networks(NARROWED, "shop", &wanted)),
            [
                (
                    6,
                    "hostssl  \"shop\",replication  ha_link  10.2.0.0/16  scram-sha-256 clientcert=verify-full  # pg_ha"
                ),
                (
                    9,
                    "hostssl  \"shop\",postgres  +staff  10.2.0.0/16  ldap ldapprefix=\"cn=#, \"  # pg_ha"
                ),
            ]
        );
    }

    #[test]
    fn a_new_network_gets_no_database_that_was_taken_out() {
        let narrowed = with_networks("", "shop", &networks(&["10.1.0.0/16"])).replace(",postgres", "");
        let wider = with_networks(&narrowed, "shop", &networks(&["10.2.0.0/16"]));
        assert!(
            wider.contains("host  \"shop\"  all  10.2.0.0/16") && !wider.contains("postgres"),
            "{wider}"
        );
    }

    #[test]
    fn a_new_database_gets_the_lines_as_they_are_now() {
        assert_eq!(
            added(&with_networks(NARROWED, "wiki", &[])),
            [
                (2, "host  \"wiki\"  ha_link  10.1.0.5/32  reject"),
                (
                    4,
                    "host  \"wiki\",replication  ha_link  10.7.0.0/16  reject  # pg_ha"
                ),
                (
                    6,
                    "hostssl  \"wiki\",replication  ha_link  10.1.0.0/24  scram-sha-256 clientcert=verify-full  # pg_ha"
                ),
                (
                    8,
                    "hostssl  \"wiki\",replication  ha_link  ::1/128  trust  # pg_ha"
                ),
                (
                    12,
                    "hostssl  \"wiki\",postgres  +staff  10.1.0.0/16  ldap ldapprefix=\"cn=#, \"  # pg_ha"
                ),
            ]
        );
    }

    #[test]
    fn a_line_that_rejects_admits_no_network_and_stays_as_it_is() {
        assert_eq!(list(&networks_in(NARROWED)), "10.1.0.0/24, ::1/128, 10.1.0.0/16");
        assert_eq!(list(&link_networks(NARROWED, &[])), "10.1.0.0/24, ::1/128");
        assert_eq!(with_tls(NARROWED, ALL), NARROWED);
    }
}
