//! A configuration file: what its TOML asks for, with the line of each value.

use pg_ha_config::document::Key;
use pg_ha_config::plan::{Item, Wanted};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::host::hba::Rule;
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

    /// The values of a table. TOML makes a table of a name with a dot, such as `ha.tls_names`.
    fn items(&self, table: &DeTable<'_>, key: &dyn Fn(String) -> Key, items: &mut Vec<Item>) -> Result<()> {
        for (place, value) in table.iter() {
            let name = place.get_ref().to_ascii_lowercase();
            match value.get_ref().as_table() {
                Some(inner) => self.items(inner, &|rest| key(format!("{name}.{rest}")), items)?,
                None => items.push(Item {
                    key: key(name),
                    value: Some(self.scalar(value, ", ")?),
                    line: Some(self.line(place)),
                }),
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
                        let key = |option| Key::Member {
                            member: member.clone(),
                            option,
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
        Ok(wanted)
    }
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
    fn an_error_names_its_line() {
        for text in [
            "[parameters]\nwork_mem = 4MB",
            "\nwork_mem = 1",
            "[group]\nsync_count = 2024-01-01",
            "[members]\nn1 = 1",
            "\n[access]\ntype = 'host'",
            "\n[[access]]\ntype = 'host'",
            "[[access]]\nuser = 'a'",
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
