//! A configuration file: what its TOML asks for, with the line of each value.

use pg_ha_config::document::Key;
use pg_ha_config::layout::{self, Given, Layout, Place};
use pg_ha_config::plan::{Item, Wanted};
use pg_ha_config::value;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::host::hba::{Network, Rule};
use crate::terminal::error::{Error, Result};

type Value<'a> = Spanned<DeValue<'a>>;

struct Reader<'a> {
    text: &'a str,
}

impl Reader<'_> {
    fn line_at(&self, offset: usize) -> usize {
        1 + self
            .text
            .bytes()
            .take(offset)
            .filter(|byte| *byte == b'\n')
            .count()
    }

    fn line<T>(&self, place: &Spanned<T>) -> usize {
        self.line_at(place.span().start)
    }

    fn error<T>(&self, place: &Spanned<T>, message: &str) -> Error {
        Error::new(format!("line {}: {message}", self.line(place)))
    }

    fn table<'v, 'i>(&self, name: &str, value: &'v Value<'i>) -> Result<&'v DeTable<'i>> {
        let table = value.get_ref().as_table();
        table.ok_or_else(|| self.error(value, &format!("{name} must be a table")))
    }

    /// A value as the SQL functions take it. `separator` goes between the items of an array.
    fn scalar(&self, value: &Value<'_>, separator: &str) -> Result<String> {
        match value.get_ref() {
            DeValue::String(text) if text.contains('\0') => {
                Err(self.error(value, "a value cannot have a zero byte"))
            }
            DeValue::String(text) => Ok(text.to_string()),
            DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
                .map(|number| number.to_string())
                .map_err(|_| self.error(value, "the number is too large")),
            DeValue::Float(number) => Ok(number.as_str().to_owned()),
            DeValue::Boolean(is_on) => Ok(if *is_on { "on" } else { "off" }.to_owned()),
            DeValue::Array(items) => {
                let items = items.iter().map(|item| self.scalar(item, separator));
                Ok(items.collect::<Result<Vec<_>>>()?.join(separator))
            }
            _ => Err(self.error(value, "expected a string, a number, true or false")),
        }
    }

    fn value(&self, key: &Key, value: &Value<'_>) -> Result<String> {
        match value.get_ref().as_array() {
            Some(names) if ["search_path", "temp_tablespaces"].contains(&key.name()) => {
                let names = names.iter().map(|name| self.scalar(name, ", ").map(list_item));
                Ok(names.collect::<Result<Vec<_>>>()?.join(", "))
            }
            _ => self.scalar(value, ", "),
        }
    }

    /// The values of a table. TOML makes a table of a name with a dot, such as `ha.tls_names`.
    fn items(&self, table: &DeTable<'_>, key: &dyn Fn(String) -> Key, items: &mut Vec<Item>) -> Result<()> {
        for (place, value) in table.iter() {
            let name = place.get_ref().to_ascii_lowercase();
            match value.get_ref().as_table() {
                Some(inner) => self.items(inner, &|rest| key(format!("{name}.{rest}")), items)?,
                None => {
                    let key = key(name);
                    items.push(Item {
                        value: Some(self.value(&key, value)?),
                        line: Some(self.line(place)),
                        key,
                    });
                }
            }
        }
        Ok(())
    }

    fn rule(&self, value: &Value<'_>) -> Result<(Option<usize>, Rule)> {
        let mut rule = Rule::default();
        let table = self.table("an access rule", value)?;
        for (name, value) in table.iter() {
            let (field, separator) = match &**name.get_ref() {
                "type" => (&mut rule.kind, " "),
                "database" => (&mut rule.databases, ","),
                "role" => (&mut rule.roles, ","),
                "address" => (&mut rule.address, " "),
                "method" => (&mut rule.method, " "),
                "options" => (&mut rule.options, " "),
                other => {
                    let message = format!("unrecognized name \"{other}\" in an access rule");
                    let hint = "A rule has type, database, role, address, method and options.";
                    return Err(self.error(name, &message).hint(hint));
                }
            };
            *field = self.scalar(value, separator)?;
        }
        for required in ["type", "database", "role", "address", "method"] {
            if table.keys().all(|name| name.get_ref() != required) {
                return Err(self.error(value, &format!("the access rule lacks \"{required}\"")));
            }
        }
        Ok((Some(self.line(value)), rule))
    }

    fn wanted(&self, document: &DeTable<'_>) -> Result<Wanted> {
        let mut wanted = Wanted::default();
        for (place, value) in document.iter() {
            let section = &**place.get_ref();
            let items = &mut wanted.items;
            match section {
                "group" => self.items(self.table(section, value)?, &Key::Group, items)?,
                "parameters" => self.items(self.table(section, value)?, &Key::Parameter, items)?,
                "backup" => self.items(self.table(section, value)?, &Key::Backup, items)?,
                "members" => {
                    for (name, options) in self.table(section, value)?.iter() {
                        let member = name.get_ref().to_string();
                        let place = Place {
                            line: Some(self.line(name)),
                            ..Place::default()
                        };
                        wanted.layout.members.insert(member.clone(), place);
                        let key = |option: String| match option.strip_prefix("parameters.") {
                            Some(name) => Key::MemberParameter {
                                member: member.clone(),
                                name: name.to_owned(),
                            },
                            None => Key::Member {
                                member: member.clone(),
                                option,
                            },
                        };
                        self.items(self.table(&format!("members.{member}"), options)?, &key, items)?;
                    }
                }
                "access" => {
                    let rules = value.get_ref().as_array();
                    let rules = rules
                        .ok_or_else(|| self.error(place, "each access rule must begin with [[access]]"))?;
                    wanted.rules = Some(rules.iter().map(|rule| self.rule(rule)).collect::<Result<_>>()?);
                }
                _ => {
                    let hint = "Each name belongs below [group], [parameters], [backup], [members.NAME] or [[access]].";
                    return Err(self
                        .error(place, &format!("unrecognized section \"{section}\""))
                        .hint(hint));
                }
            }
        }
        wanted.items.sort_by_key(|item| item.line);
        wanted.is_file = true;
        with_layout(wanted)
    }
}

/// Moves those items into the layout that belong there.
fn with_layout(mut wanted: Wanted) -> Result<Wanted> {
    for item in std::mem::take(&mut wanted.items) {
        let is_taken = take(&mut wanted.layout, &item).map_err(|why| at(item.line, &why))?;
        wanted.items.extend((!is_taken).then_some(item));
    }
    check_places(&wanted.layout)?;
    Ok(wanted)
}

/// What a single value asks for. None resets it.
pub(crate) fn of_value(key: Key, value: Option<String>) -> Result<Wanted> {
    let fixed = [layout::DATABASE, layout::HOST, layout::PORT, layout::WITNESS];
    if !key.is_parameter() && fixed.contains(&key.name()) {
        return Err(Error::new(format!("cannot change {key}"))
            .detail("It is chosen when the group or the member is set up."));
    }
    with_layout(Wanted {
        items: vec![Item {
            key,
            value,
            line: None,
        }],
        ..Wanted::default()
    })
}

/// A file's text. Windows may save it as UTF-16, with a mark.
pub(crate) fn decode(bytes: &[u8]) -> Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let text = String::from_utf16(&Vec::from_iter(pairs.iter().copied().map(unit))).ok();
        text.filter(|_| rest.is_empty())
            .ok_or_else(|| Error::new("the file is not valid UTF-16"))
    };
    let invalid = |error: std::str::Utf8Error| {
        let before = bytes.iter().take(error.valid_up_to());
        at(
            Some(1 + before.filter(|byte| **byte == b'\n').count()),
            "a character is not UTF-8",
        )
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        _ => std::str::from_utf8(bytes).map(str::to_owned).map_err(invalid),
    };
    text.map(|text| text.replace("\r\n", "\n"))
        .map_err(|error| error.hint("Save the file as UTF-8."))
}

/// An item of a list of names as `ALTER SYSTEM` would write it.
fn list_item(name: String) -> String {
    let is_plain = name
        .chars()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "_$".contains(c));
    if is_plain && !name.is_empty() || name.starts_with('"') {
        name
    } else {
        pg_ha_model::sql::quote_identifier(&name)
    }
}

fn at(line: Option<usize>, message: &str) -> Error {
    Error::new(line.map_or(message.to_owned(), |line| format!("line {line}: {message}")))
}

/// Puts an item into the layout, if it belongs there. The error is a message.
fn take(layout: &mut Layout, Item { key, value, line }: &Item) -> std::result::Result<bool, String> {
    let (text, line) = (value.as_deref().unwrap_or_default().trim(), *line);
    let invalid = |why: &str| format!("invalid value \"{text}\" for {key}: {why}");
    let was_given = match (key, key.name()) {
        (Key::Group(_), layout::DATABASE) if text.is_empty() || text.len() > 63 => {
            return Err(invalid("a database's name has 1 to 63 bytes"));
        }
        (Key::Group(_), layout::DATABASE) => {
            let value = text.to_owned();
            layout.database.replace(Given { value, line }).is_some()
        }
        (Key::Group(_), layout::NETWORKS) => {
            let networks = text.split(',').map(|network| Network::parse(network.trim()));
            let value = networks.collect::<std::result::Result<Vec<_>, String>>();
            let value = value.map_err(|why| invalid(&why))?;
            layout.networks.replace(Given { value, line }).is_some()
        }
        (Key::Member { member, .. }, name @ (layout::HOST | layout::PORT | layout::WITNESS)) => {
            let place = layout.members.entry(member.clone()).or_default();
            match name {
                layout::HOST if layout::is_host(text) => place.host.replace(text.to_owned()).is_some(),
                layout::HOST => return Err(invalid("expected a host name or an IP address, without a port")),
                layout::PORT => {
                    let port = text.parse().ok().filter(|port| *port != 0);
                    let port = port.ok_or_else(|| invalid("expected a number from 1 to 65535"))?;
                    place.port.replace(port).is_some()
                }
                _ => {
                    let is_witness = value::boolean(text).ok_or_else(|| invalid("expected true or false"))?;
                    place.witness.replace(is_witness).is_some()
                }
            }
        }
        _ => return Ok(false),
    };
    if was_given {
        return Err(format!("{key} is given twice"));
    }
    Ok(true)
}

/// Either no member has a host, or each has an address of its own.
fn check_places(layout: &Layout) -> Result<()> {
    let mut members = Vec::from_iter(layout.members.iter().filter(|_| layout.has_hosts()));
    members.sort_by_key(|(_, place)| place.line);
    let mut taken = std::collections::BTreeMap::new();
    for (name, place) in members {
        let Some(host) = &place.host else {
            return Err(at(place.line, &format!("member \"{name}\" lacks \"host\""))
                .hint("Give each member its host, or none. A misspelled name makes another member."));
        };
        if let Some(other) = taken.insert((host.to_ascii_lowercase(), place.port()), name) {
            let message = format!("member \"{name}\" has the host and the port of member \"{other}\"");
            return Err(at(place.line, &message));
        }
    }
    Ok(())
}

pub(crate) fn parse(text: &str) -> Result<Wanted> {
    let reader = Reader { text };
    // The error's own text would quote the line, which may have a secret.
    let document = DeTable::parse(text).map_err(|error| {
        let line = reader.line_at(error.span().map_or(0, |span| span.start));
        Error::new(format!("line {line}: {}", error.message()))
            .hint("The file is TOML, in which a text needs quotes: work_mem = \"32MB\".")
    })?;
    reader.wanted(document.get_ref())
}

#[cfg(test)]
mod tests {
    use pg_ha_config::access::file::all_rules;
    use pg_ha_config::document::Document;

    use super::*;

    fn values(text: &str) -> Vec<String> {
        let show = |item: Item| format!("{} {}={}", item.line.unwrap(), item.key, item.value.unwrap());
        parse(text).unwrap().items.into_iter().map(show).collect()
    }

    #[test]
    fn a_file_of_windows_has_the_values_as_typed() {
        let text = "\u{feff}[parameters]\r\nwork_mem = 4_096\r\nha.tls_names = ['a', 'b']\r\nJIT = false\r\n\
                    random_page_cost = 1.10\r\n[members.N2]\r\npriority = \"5\"";
        let wanted = [
            "2 parameters.work_mem=4096",
            "3 parameters.ha.tls_names=a, b",
            "4 parameters.jit=off",
            "5 parameters.random_page_cost=1.10",
            "7 members.N2.priority=5",
        ];
        assert_eq!(values(text), wanted);
    }

    #[test]
    fn a_file_in_another_encoding_is_the_same_or_names_the_line() {
        let text = "[parameters]\napp.name = \'\'\'\nü\'\'\'\n";
        let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for unit in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes = Vec::from_iter(saved.encode_utf16().flat_map(unit));
            assert_eq!(decode(&bytes).unwrap(), text);
        }
        assert!(
            decode(b"[group]\n# gr\xfcn")
                .unwrap_err()
                .message
                .starts_with("line 2: ")
        );
    }

    #[test]
    fn the_names_of_an_array_stay_names() {
        let text = "parameters.search_path = ['$user', 'My, own', 'public']";
        assert_eq!(
            values(text),
            ["1 parameters.search_path=$user, \"My, own\", public"]
        );
    }

    #[test]
    fn the_layout_is_apart_from_the_values() {
        let text = "[group]\ndatabase = 'shop'\nnetworks = ['10.1.0.7/24', '::1']\n[members.n1]\nhost = 'db1'\n\
                    [members.n1.parameters]\nWork_Mem = '1MB'\n[members.w]\nhost = 'db1'\nport = 5433\nwitness = true";
        assert_eq!(values(text), ["7 members.n1.parameters.work_mem=1MB"]);
        let layout = parse(text).unwrap().layout;
        assert_eq!(layout.database.unwrap().value, "shop");
        let networks = layout.networks.unwrap().value.into_iter().map(String::from);
        assert_eq!(Vec::from_iter(networks), ["10.1.0.0/24", "::1/128"]);
        let places = layout.members.values();
        let places = places.map(|it| (it.host.as_deref().unwrap(), it.port(), it.is_witness()));
        assert_eq!(
            Vec::from_iter(places),
            [("db1", 5432, false), ("db1", 5433, true)]
        );
    }

    #[test]
    fn an_error_names_its_line() {
        for text in [
            "[parameters]\nwork_mem = 4MB",
            "\nwork_mem = 1",
            "[group]\nsync_count = 2024-01-01",
            "[members]\nn1 = 1",
            "\n[access]\ntype = 'host'",
            "\n[[access]]\ntype = 'host'",
            "[[access]]\nuser = 'a'",
            "[group]\nnetworks = ['10.1.0/24']",
            "[group]\nnetworks = []",
            "[group]\ndatabase = ''",
            "[members.n1]\nhost = 'db1:5432'",
            "[members.n1]\nhost = '10.1.0.256'",
            "[members.n1]\nport = 70000",
            "[members.n1]\nwitness = 'ja'",
            "members.n1.host = 'a'\nmembers.n2.host = 'A'",
            "members.n1.host = 'a'\nmembers.nl.priority = 1",
        ] {
            let message = parse(text).unwrap_err().message;
            assert!(message.starts_with("line 2: "), "{text}: {message}");
        }
    }

    #[test]
    fn every_text_of_a_document_is_read_back() {
        let characters = ['a', '\'', '"', '\\', ' ', '#', '\t', '\u{7f}', 'ü', '0', '-'];
        for (first, second) in characters.iter().flat_map(|a| characters.map(|b| (a, b))) {
            let value = format!("{first}{second}");
            let document = Document {
                values: [(Key::parse("app.name"), value.clone())].into(),
                rules: all_rules("host \"a b\",c +d all ldap ldapprefix=\"it's \\\""),
                shares_rules: true,
                ..Document::default()
            };
            let wanted = parse(&document.to_string()).unwrap();
            assert_eq!(wanted.items[0].value, Some(value));
            assert_eq!(wanted.rules.unwrap()[0].1, document.rules[0]);
        }
    }
}
