//! The document: all that is a group's, as TOML.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};

use pg_ha_model::conninfo::MASK;
use pg_ha_model::parameter::masked;
use serde::{Deserialize, Serialize};

use crate::access::Rule;
use crate::layout::{self, Layout};
use crate::settings;

/// The value of a schedule that is none.
pub const NO_SCHEDULE: &str = "off";

/// The names in `[backup]`, with their defaults.
pub const BACKUP_OPTIONS: [(&str, Option<&str>); 6] = [
    ("driver", Some("directory")),
    ("key_file", None),
    ("location", None),
    ("retention", Some("7 days")),
    ("schedule", Some("@daily")),
    ("verify_schedule", Some("@weekly")),
];

/// The options of a member, with their defaults. A witness has only a region.
pub const MEMBER_OPTIONS: [(&str, &str); 7] = [
    ("nofailover", "off"),
    ("noloadbalance", "off"),
    ("nosync", "off"),
    ("priority", "100"),
    (REGION, ""),
    ("reporting", "off"),
    ("weight", "100"),
];
pub const REGION: &str = "region";

/// Names a value. Ordered as in a document.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Key {
    Group(String),
    Parameter(String),
    Backup(String),
    Member {
        member: String,
        option: String,
    },
    /// A parameter in which one member differs from the group.
    MemberParameter {
        member: String,
        name: String,
    },
}

impl Key {
    /// The key for what a user has typed. The section can be left out.
    pub fn parse(text: &str) -> Key {
        let name = text.trim();
        let lower = name.to_ascii_lowercase();
        let member = |member: &str, option: &str| Key::Member {
            member: member.to_owned(),
            option: option.to_ascii_lowercase(),
        };
        let is_option = |option: &str| MEMBER_OPTIONS.iter().any(|(name, _)| *name == option);
        match name.split_once('.') {
            Some(("group", rest)) => Key::Group(rest.to_ascii_lowercase()),
            Some(("parameters", rest)) => Key::Parameter(rest.to_ascii_lowercase()),
            Some(("backup", rest)) => Key::Backup(rest.to_ascii_lowercase()),
            Some(("members", rest)) if let Some((member, name)) = rest.split_once(".parameters.") => {
                Key::MemberParameter {
                    member: member.to_owned(),
                    name: name.to_ascii_lowercase(),
                }
            }
            Some(("members", rest)) => {
                let (name, option) = rest.rsplit_once('.').unwrap_or((rest, ""));
                member(name, option)
            }
            Some((name, option)) if is_option(option) => member(name, option),
            _ if settings::defaults().contains_key(lower.as_str()) || lower == layout::NETWORKS => {
                Key::Group(lower)
            }
            _ if BACKUP_OPTIONS.iter().any(|(name, _)| *name == lower) => Key::Backup(lower),
            _ => Key::Parameter(lower),
        }
    }

    fn section(&self) -> String {
        match self {
            Key::Group(_) => "group".to_owned(),
            Key::Parameter(_) => "parameters".to_owned(),
            Key::Backup(_) => "backup".to_owned(),
            Key::Member { member, .. } => format!("members.{}", bare(member)),
            Key::MemberParameter { member, .. } => format!("members.{}.parameters", bare(member)),
        }
    }

    /// Orders the sections, with a member's parameters behind its options.
    fn rank(&self) -> (u8, String, bool) {
        match self {
            Key::Group(_) => (0, String::new(), false),
            Key::Parameter(_) => (1, String::new(), false),
            Key::Backup(_) => (2, String::new(), false),
            Key::Member { member, .. } => (3, member.clone(), false),
            Key::MemberParameter { member, .. } => (3, member.clone(), true),
        }
    }

    pub fn is_parameter(&self) -> bool {
        matches!(self, Key::Parameter(_) | Key::MemberParameter { .. })
    }

    /// Its name within its section.
    pub fn name(&self) -> &str {
        let (Key::Group(name)
        | Key::Parameter(name)
        | Key::Backup(name)
        | Key::Member { option: name, .. }
        | Key::MemberParameter { name, .. }) = self;
        name
    }

    /// The value that it has in a new group. None: it has none, or the key is unknown.
    pub fn default_value(&self) -> Option<&'static str> {
        match self {
            Key::Group(name) => settings::defaults().get(name.as_str()).copied(),
            Key::Parameter(_) | Key::MemberParameter { .. } => None,
            Key::Backup(name) => BACKUP_OPTIONS.iter().find(|it| it.0 == name.as_str())?.1,
            Key::Member { option, .. } => Some(MEMBER_OPTIONS.iter().find(|it| it.0 == option.as_str())?.1),
        }
    }

    /// A value as TOML, without its secrets.
    pub fn shown(&self, value: &str) -> String {
        let is_number = value
            .parse::<i64>()
            .is_ok_and(|number| number.to_string() == value);
        match self {
            _ if Document::is_hidden(self, value) => quoted(&masked(self.name(), value)),
            Key::Member { option, .. } if option == REGION => quoted(value),
            Key::Member { .. } if !is_number => (value == "on").to_string(),
            _ if is_number => value.to_owned(),
            _ => quoted(value),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.section(), self.name())
    }
}

fn quoted(text: &str) -> String {
    if text.contains(['"', '\\']) && !text.contains(|c: char| c == '\'' || c.is_control()) {
        return format!("'{text}'");
    }
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            _ if c.is_control() => quoted.push_str(&format!("\\u{:04X}", u32::from(c))),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}

/// A name as a key of TOML.
fn bare(name: &str) -> String {
    if !name.is_empty()
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
    {
        name.to_owned()
    } else {
        quoted(name)
    }
}

/// A group's configuration, with its secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Document {
    pub values: BTreeMap<Key, String>,
    /// The parameters that the backups have set, and that follow from `[backup]`.
    pub implied: BTreeMap<Key, String>,
    /// The group's rules, or else this member's marked lines.
    pub rules: Vec<Rule>,
    /// False while the members' marked lines are not known to be alike.
    pub shares_rules: bool,
    /// The parameters that the group has from `ALTER SYSTEM` on its primary.
    pub altered: BTreeSet<Key>,
    pub layout: Layout,
    /// What stands in the place of a value.
    pub comments: BTreeMap<Key, String>,
    /// Comments before the access rules.
    pub remarks: Vec<String>,
}

impl Document {
    pub fn get(&self, key: &Key) -> Option<&str> {
        self.values.get(key).or(self.implied.get(key)).map(String::as_str)
    }

    pub(crate) fn is_hidden(key: &Key, value: &str) -> bool {
        key.is_parameter() && (masked(key.name(), value) != value || value.contains(MASK))
    }

    pub fn masked_rules(&self) -> Vec<Rule> {
        self.rules.iter().map(Rule::masked).collect()
    }

    /// The layout's keys, with their values as TOML.
    fn layout_values(&self) -> Vec<(Key, String)> {
        let mut values = Vec::new();
        let group = |name: &str| Key::Group(name.to_owned());
        if let Some(database) = &self.layout.database {
            values.push((group(layout::DATABASE), quoted(&database.value)));
        }
        if let Some(networks) = &self.layout.networks {
            let list = Vec::from_iter(networks.value.iter().map(|it| quoted(&it.to_string())));
            values.push((group(layout::NETWORKS), format!("[{}]", list.join(", "))));
        }
        let has_hosts = self.layout.members.values().all(|place| place.host.is_some());
        for (member, place) in &self.layout.members {
            let key = |option: &str| Key::Member {
                member: member.clone(),
                option: option.to_owned(),
            };
            if let Some(host) = place.host.as_ref().filter(|_| has_hosts) {
                values.extend([
                    (key(layout::HOST), quoted(host)),
                    (key(layout::PORT), place.port().to_string()),
                ]);
            }
            values.extend(
                place
                    .is_witness()
                    .then(|| (key(layout::WITNESS), "true".to_owned())),
            );
        }
        values
    }

    /// The lines of the sections, in their order.
    fn lines(&self) -> Vec<(Key, String)> {
        let assignment = |key: &Key, value: &str| format!("{} = {value}", bare(key.name()));
        let line = |(key, value): (&Key, &String)| {
            let line = if Document::is_hidden(key, value) {
                format!("# {} is left out, because it may have a secret.", key.name())
            } else {
                assignment(key, &key.shown(value))
            };
            (key.clone(), line)
        };
        let mut values = BTreeMap::from_iter(self.values.iter().map(line));
        values.extend(
            self.comments
                .iter()
                .map(|(key, text)| (key.clone(), format!("# {text}"))),
        );
        let of_layout = self.layout_values().into_iter();
        let mut lines = Vec::from_iter(
            of_layout
                .map(|(key, value)| (key.clone(), assignment(&key, &value)))
                .chain(values),
        );
        lines.sort_by_key(|(key, _)| key.rank());
        lines
    }

    fn write_rules(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        for rule in self.rules.iter().map(Rule::masked) {
            text.push_str("\n[[access]]\n");
            for (name, value) in [
                ("type", &rule.kind),
                ("database", &rule.databases),
                ("role", &rule.roles),
                ("address", &rule.address),
                ("method", &rule.method),
                ("options", &rule.options),
            ] {
                if !value.is_empty() {
                    writeln!(text, "{name} = {}", quoted(value))?;
                }
            }
        }
        if self.shares_rules {
            return f.write_str(&text);
        }
        f.write_str(
            "\n# The group has no access rules yet, because its members' lines in pg_hba.conf are not known to be alike.\n\
             # These are this member's. To give them to all members, remove the # before them and apply the file.\n",
        )?;
        text.lines().try_for_each(|line| writeln!(f, "#{line}"))
    }
}

/// The TOML text, which has no secret.
impl fmt::Display for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut section = String::new();
        for (key, line) in self.lines() {
            if key.section() != section {
                let gap = if section.is_empty() { "" } else { "\n" };
                section = key.section();
                writeln!(f, "{gap}[{section}]")?;
            }
            writeln!(f, "{line}")?;
        }
        if !self.remarks.is_empty() {
            writeln!(f)?;
        }
        for remark in &self.remarks {
            writeln!(f, "# {}", remark.replace(char::is_control, " "))?;
        }
        self.write_rules(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::file::all_rules;

    #[test]
    fn a_name_finds_its_section() {
        for (typed, key) in [
            ("sync_count", "group.sync_count"),
            ("TimeZone", "parameters.timezone"),
            ("ha.tls_names", "parameters.ha.tls_names"),
            ("retention", "backup.retention"),
            ("N3.priority", "members.N3.priority"),
            ("members.n3.nonsense", "members.n3.nonsense"),
        ] {
            assert_eq!(Key::parse(typed).to_string(), key);
        }
    }

    #[test]
    fn a_document_has_no_secret() {
        let values = [
            ("n1.nosync", "off"),
            ("n1.region", "1"),
            ("app.token", "abc"),
            ("app.name", "it's \"a\""),
            ("sync_count", "1"),
        ];
        let document = Document {
            values: values
                .map(|(name, value)| (Key::parse(name), value.to_owned()))
                .into(),
            rules: all_rules("host \"a b\" all all ldap ldapbindpasswd=abc"),
            shares_rules: true,
            ..Document::default()
        };
        let wanted = r#"[group]
sync_count = 1

[parameters]
"app.name" = "it's \"a\""
# app.token is left out, because it may have a secret.

[members.n1]
nosync = false
region = "1"

[[access]]
type = "host"
database = '"a b"'
role = "all"
address = "all"
method = "ldap"
options = "ldapbindpasswd=********"
"#;
        assert_eq!(document.to_string(), wanted);
    }
}
