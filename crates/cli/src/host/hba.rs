//! The lines of `pg_hba.conf` that admit the cluster's networks.
//!
//! Each network has two lines for each replicated database. The link role's is at the top of the file, so that no other rule hides it. The
//! clients' is at the bottom, so that it overrides no rule of the administrator. A comment marks both.

mod network;

use std::collections::BTreeSet;

use pg_ha_model::sql::quote_identifier;

pub(crate) use self::network::{Network, first_networks, list, missing};
use super::machine;

pub(crate) const LINK_ROLE: &str = "ha_link";
const MARK: &str = "# pg_ha";
const SCRAM: &str = "scram-sha-256";

fn marked(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .filter(|line| line.starts_with("host") && line.trim_end().ends_with(MARK))
}

/// The database that a marked line names first.
fn database_of(line: &str) -> Option<String> {
    // No quote follows the name.
    let (_, rest) = line.split_once('"')?;
    Some(rest.rsplit_once("\",")?.0.replace("\"\"", "\""))
}

fn databases_in(text: &str) -> BTreeSet<String> {
    marked(text).filter_map(database_of).collect()
}

fn networks_of<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<Network> {
    // From the right, because the database's name may contain spaces.
    let fields = lines.filter_map(|line| {
        line.split_whitespace()
            .rev()
            .find_map(|field| Network::parse(field).ok())
    });
    missing(&[], &fields.collect::<Vec<_>>())
}

/// The networks that a file admits with marked lines.
pub(crate) fn networks_in(text: &str) -> Vec<Network> {
    networks_of(marked(text))
}

/// The networks that the link role needs, given the text of all members' files: those that it has in any of them, and
/// for each further member its network there, or else its address alone.
pub(crate) fn link_networks(texts: &str, members: &[Network]) -> Vec<Network> {
    let mut networks = networks_of(marked(texts).filter(|line| is_link_line(line)));
    let known = networks_in(texts);
    for member in missing(&networks, members) {
        let around = known.iter().find(|network| network.contains(member));
        networks.push(around.copied().unwrap_or(member));
    }
    missing(&[], &networks)
}

/// How a cluster's lines are written.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Style {
    /// The link role's lines are `hostssl`.
    pub(crate) requires_tls: bool,
    /// The clients' lines have the method `md5`, which still uses SCRAM for every role that has such a password.
    pub(crate) admits_md5: bool,
}

impl Style {
    pub(crate) fn of(text: &str) -> Style {
        let has_md5 = |line: &str| !is_link_line(line) && line.trim_end().ends_with(&format!(" md5  {MARK}"));
        Style {
            requires_tls: requires_tls(text),
            admits_md5: marked(text).any(has_md5),
        }
    }

    /// The style of a file. For a kind of line that it has lost, that is this one.
    pub(crate) fn unless_shown_by(self, text: &str) -> Style {
        let own = Style::of(text);
        let has = |is_link| marked(text).any(|line| is_link_line(line) == is_link);
        Style {
            requires_tls: if has(true) { own } else { self }.requires_tls,
            admits_md5: if has(false) { own } else { self }.admits_md5,
        }
    }
}

/// The lines for the top and for the bottom of the file: for the link role's networks, and for the clients'.
pub(crate) fn lines(database: &str, [link, clients]: [&[Network]; 2], style: Style) -> [String; 2] {
    let link_type = if style.requires_tls { "hostssl" } else { "host" };
    let client_method = if style.admits_md5 { "md5" } else { SCRAM };
    // A router reaches the other members with its client's login. The command finds ha.database through "postgres".
    let kinds = [
        (link_type, "replication", LINK_ROLE, link, SCRAM),
        ("host", "postgres", "all", clients, client_method),
    ];
    kinds.map(|(kind, other, role, networks, method)| {
        let databases = format!("{},{other}", quote_identifier(database));
        let line = |network| format!("{kind}  {databases}  {role}  {network}  {method}  {MARK}\n");
        networks.iter().map(line).collect()
    })
}

fn concatenated(all: impl Iterator<Item = [String; 2]>) -> [String; 2] {
    all.fold(
        Default::default(),
        |[top, bottom]: [String; 2], [more_top, more_bottom]| [top + &more_top, bottom + &more_bottom],
    )
}

/// The lines of new networks for all of a file's databases, and those of all networks for a new database. One line that the
/// administrator has removed from a pair stays away.
pub(crate) fn missing_lines(text: &str, database: &str, networks: &[Network], style: Style) -> [String; 2] {
    let (present, mut databases) = (networks_in(text), databases_in(text));
    let new = missing(&present, networks);
    let is_new = databases.insert(database.to_owned());
    concatenated(databases.iter().map(|name| match is_new && name == database {
        true => lines(name, [&[&present[..], &new].concat(); 2], style),
        false => lines(name, [&new; 2], style),
    }))
}

/// Every single line that a file lacks to admit the link role's and the clients' networks, to its own databases and these.
pub(crate) fn lines_to_admit(
    text: &str,
    databases: Vec<String>,
    [link, clients]: [&[Network]; 2],
    style: Style,
) -> [String; 2] {
    let databases: BTreeSet<String> = databases_in(text).into_iter().chain(databases).collect();
    concatenated(databases.iter().map(|name| {
        let lacking = |is_link, wanted| {
            let is_alike =
                |line: &&str| is_link_line(line) == is_link && database_of(line).as_ref() == Some(name);
            missing(&networks_of(marked(text).filter(is_alike)), wanted)
        };
        lines(name, [&lacking(true, link), &lacking(false, clients)], style)
    }))
}

/// The file's text with the lines that it lacks.
pub(crate) fn with_networks(text: &str, database: &str, networks: &[Network]) -> String {
    let [top, bottom] = missing_lines(text, database, networks, Style::of(text));
    let newline = if text.is_empty() || text.ends_with('\n') {
        ""
    } else {
        "\n"
    };
    format!("{top}{text}{newline}{bottom}")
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

/// Whether the link role's lines require TLS.
fn requires_tls(text: &str) -> bool {
    marked(text).any(|line| line.starts_with("hostssl") && is_link_line(line))
}

fn is_link_line(line: &str) -> bool {
    let words = || line.split_whitespace();
    let mut pairs = words().zip(words().skip(1));
    pairs.any(|(databases, role)| databases.ends_with(",replication") && role == LINK_ROLE)
        && line.trim_end().ends_with(MARK)
}

/// The file's text in which the link role's lines require TLS, or do not.
pub(crate) fn with_tls(text: &str, required: bool) -> String {
    let (from, to) = if required {
        ("host  ", "hostssl  ")
    } else {
        ("hostssl  ", "host  ")
    };
    let change = |line: &str| match line.strip_prefix(from).filter(|_| is_link_line(line)) {
        Some(rest) => format!("{to}{rest}"),
        None => line.to_owned(),
    };
    text.split_inclusive('\n').map(change).collect()
}

/// The file's text in which the clients' lines admit MD5 passwords too.
pub(crate) fn with_md5(text: &str) -> String {
    let change = |line: &str| match line.starts_with("host") && !is_link_line(line) {
        true => line.replace(&format!("  {SCRAM}  {MARK}"), &format!("  md5  {MARK}")),
        false => line.to_owned(),
    };
    text.split_inclusive('\n').map(change).collect()
}

/// The text of a new member's file, in the style of the cluster's file `model`.
pub(crate) fn styled_like(text: &str, model: &str) -> String {
    let style = Style::of(text).unless_shown_by(model);
    let text = with_tls(text, style.requires_tls);
    if style.admits_md5 { with_md5(&text) } else { text }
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
    fn only_the_link_role_must_use_tls_also_from_later_networks() {
        let plain = with_networks(
            "host all ha_link ::1/128 trust\n",
            "shop",
            &networks(&["10.1.0.0/16"]),
        );
        let text = with_networks(&with_tls(&plain, true), "shop", &networks(&["10.2.0.0/16"]));
        let types: Vec<&str> = text.lines().filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(types, ["hostssl", "hostssl", "host", "host", "host"]);
        assert_eq!(with_tls(&with_tls(&plain, true), false), plain);
    }

    #[test]
    fn a_dropped_line_returns_as_it_was_but_only_when_asked_for() {
        let wanted = networks(&["10.1.0.0/16"]);
        let whole = with_md5(&with_tls(&with_networks("", "shop", &wanted), true));
        let [link, client] = [0, 1].map(|index| format!("{}\n", whole.lines().nth(index).unwrap()));
        assert!(link.starts_with("hostssl") && link.contains(SCRAM) && client.contains("md5"));
        let admit = |text: &str| {
            let style = Style::of(&whole).unless_shown_by(text);
            lines_to_admit(text, vec!["shop".to_owned()], [&wanted; 2], style).concat()
        };
        assert_eq!([admit(&client), admit(&link)], [&*link, &*client]);
        assert_eq!([admit(""), admit(&whole)], [&*whole, ""]);
        assert_eq!(admit(&whole.replace("  ", " ")), "");
        assert_eq!(with_networks(&link, "shop", &wanted), link);
        assert_eq!(styled_like(&with_networks("", "shop", &wanted), &whole), whole);
    }

    #[test]
    fn the_link_role_gets_no_wider_network_than_it_needs() {
        let [narrow, wide] = [networks(&["10.1.0.1"]), networks(&["10.1.0.0/16", "10.9.0.0/16"])];
        let text = lines("shop", [&narrow, &wide], Style::default()).concat();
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
            for line in lines(database, [&networks_in(&text); 2], Style::default())
                .concat()
                .lines()
            {
                assert_eq!(text.matches(line).count(), 1, "{line} in {text}");
            }
        }
        assert_eq!(text.lines().count(), 8);
    }
}
