//! The generator: fills the entries of templates.txt with values, and with names from the plain server's catalogs.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use fastrand::Rng;

use crate::workload::all_types;

/// Answers a query with one column. It runs in the migration's session, and so sees its temporary objects.
pub(crate) type Lookup<'a> = &'a mut dyn FnMut(&str) -> Result<Vec<String>>;

/// The users' relations. The role has an owner's rights on those that are `own`.
const RELATIONS: &str = "(SELECT c.*, c.oid::regclass::text AS name, pg_has_role(relowner, 'USAGE') AS own
      FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
     WHERE c.oid >= 16384 AND relname <> 'journal' AND NOT pg_is_other_temp_schema(n.oid)
       AND has_schema_privilege(n.oid, 'USAGE')) r";

const COLUMNS: &str =
    "SELECT attname FROM pg_attribute WHERE attrelid = $table AND attnum > 0 AND attname <> 'k'";

/// The query for the names of a kind. `$table` is the entry's table.
fn query(kind: &str) -> Option<String> {
    let relations = |condition: &str| format!("SELECT name FROM {RELATIONS} WHERE {condition}");
    let columns = |condition: &str| format!("{COLUMNS} AND {condition}");
    let types = |code: char| {
        format!("SELECT oid::regtype::text FROM pg_type WHERE oid >= 16384 AND typtype = '{code}'")
    };
    Some(match kind {
        "table" => relations("own AND relkind IN ('r', 'p')"),
        "writable" => relations("relkind IN ('r', 'p', 'v') AND has_table_privilege(oid, 'INSERT, UPDATE')"),
        "temp" => relations("relkind = 'r' AND relpersistence = 't'"),
        "view" => relations("relkind = 'v'"),
        "matview" => relations("own AND relkind = 'm'"),
        "sequence" => relations("own AND relkind = 'S'"),
        "bare" => format!("SELECT relname FROM {RELATIONS} WHERE relkind = 'r'"),
        "int" => {
            columns("attname !~ '^drawn' AND atttypid::regtype::text IN ('integer', 'bigint', 'numeric')")
        }
        "text" => columns("atttypid = 'text'::regtype"),
        "drawn" => columns("attname ~ '^drawn'"),
        "constraint" => "SELECT conname FROM pg_constraint WHERE conrelid = $table".to_owned(),
        "index" => "SELECT indexrelid::regclass::text FROM pg_index WHERE indrelid = $table".to_owned(),
        "plain_index" => format!(
            "SELECT name FROM {RELATIONS} WHERE own AND relkind = 'i' AND NOT relispartition
                AND oid NOT IN (SELECT conindid FROM pg_constraint)"
        ),
        "any_index" => "SELECT relname FROM pg_class WHERE relowner = 'owner'::regrole AND relkind = 'i'
                           AND relname !~ '^pg_toast|_pkey$'"
            .to_owned(),
        "invalid_index" => "SELECT relname FROM pg_index JOIN pg_class c ON c.oid = indexrelid
                             WHERE NOT indisvalid AND relkind = 'i' AND relname !~ '^pg_toast'"
            .to_owned(),
        "indexed" => relations("own AND relkind = 'r' AND relhasindex"),
        "partition" => "SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = $table".to_owned(),
        "trigger" => "SELECT tgname FROM pg_trigger WHERE tgrelid = $table AND NOT tgisinternal".to_owned(),
        "function" => {
            "SELECT regexp_replace(pronamespace::regnamespace::text, '_[0-9]+$', '') || '.' || proname
                         FROM pg_proc WHERE oid >= 16384 AND proname ~ '^f[0-9]'"
                .to_owned()
        }
        "domain" => types('d'),
        "enum" => types('e'),
        "event_trigger" => "SELECT evtname FROM pg_event_trigger".to_owned(),
        _ => return None,
    })
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Template {
    section: &'static str,
    weight: usize,
    text: String,
}

fn parse(file: &'static str) -> Result<Vec<Template>> {
    let (mut section, mut all) = ("", Vec::<Template>::new());
    for line in file
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
        } else if let (Some(rest), Some(last)) = (line.strip_prefix("   "), all.last_mut()) {
            last.text.push_str(rest);
        } else {
            let (weight, text) = line
                .split_once(' ')
                .with_context(|| format!("no weight: {line}"))?;
            let weight = weight.parse().with_context(|| format!("no weight: {line}"))?;
            all.push(Template {
                section,
                weight,
                text: text.to_owned(),
            });
        }
    }
    Ok(all)
}

#[derive(Debug)]
pub(crate) struct Generator {
    pub(crate) random: Rng,
    templates: Vec<Template>,
    /// The number in the last new name.
    names: u32,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Result<Self> {
        Ok(Self {
            random: Rng::with_seed(seed),
            templates: parse(include_str!("templates.txt"))?,
            names: 0,
        })
    }

    /// An entry of this section for which the database has the objects.
    pub(crate) fn statement(&mut self, section: &str, lookup: Lookup<'_>) -> Result<String> {
        for _ in 0..1000 {
            let entries = self
                .templates
                .iter()
                .filter(|template| template.section == section);
            let weighted: Vec<&String> = entries
                .flat_map(|template| std::iter::repeat_n(&template.text, template.weight))
                .collect();
            let text = self.random.choice(weighted).context("an empty section")?.clone();
            let text = self.choose_alternatives(&text);
            if let Some(statement) = self.fill(&text, lookup)? {
                return Ok(statement);
            }
        }
        bail!("no entry of section {section} can be filled")
    }

    /// Each entry of the section `types`, with this value.
    pub(super) fn each_with_value(&mut self, sql_type: &str, value: &str) -> Vec<String> {
        let mut entries = self.templates.clone();
        entries.retain(|template| template.section == "types");
        let fill = |template: Template| {
            self.names += 1;
            let text = self.choose_alternatives(&template.text);
            let text = text.replace("{new}", &self.names.to_string());
            text.replace("{type}", sql_type).replace("{value}", value)
        };
        entries.into_iter().map(fill).collect()
    }

    fn choose_alternatives(&mut self, mut rest: &str) -> String {
        let mut chosen = String::new();
        while let Some((before, after)) = rest.split_once("<<")
            && let Some((list, after)) = after.split_once(">>")
        {
            // The operator || has spaces around it.
            let list = list.replace(" || ", "\0");
            let alternative = self
                .random
                .choice(Vec::from_iter(list.split('|')))
                .unwrap_or_default();
            chosen.extend([before, &alternative.replace('\0', " || ")]);
            rest = after;
        }
        chosen + rest
    }

    /// None if there is no name of some kind.
    fn fill(&mut self, text: &str, lookup: Lookup<'_>) -> Result<Option<String>> {
        let mut placeholders = placeholders(text);
        // Others depend on these.
        placeholders.sort_by_key(|name| !["table", "writable"].contains(name));
        let mut values = BTreeMap::<&str, String>::new();
        if placeholders.contains(&"value") {
            let (sql_type, choices) = self.random.choice(all_types::built_in()).context("no types")?;
            values.insert("type", sql_type.to_owned());
            values.extend(self.random.choice(choices).map(|value| ("value", value)));
        }
        for name in placeholders {
            if values.contains_key(name) {
                continue;
            }
            let Some(value) = self.value(name.trim_end_matches('2'), &mut values, lookup)? else {
                return Ok(None);
            };
            values.insert(name, value);
        }
        let replace =
            |text: String, (name, value): (&&str, &String)| text.replace(&format!("{{{name}}}"), value);
        Ok(Some(values.iter().fold(text.to_owned(), replace)))
    }

    fn value(
        &mut self,
        kind: &str,
        values: &mut BTreeMap<&str, String>,
        lookup: Lookup<'_>,
    ) -> Result<Option<String>> {
        let mut one_of = |words: &[&str]| self.random.choice(words).map(|word| (*word).to_owned());
        Ok(match kind {
            "schema" => one_of(&["public", "public", "other"]),
            "role" => one_of(&["owner", "app", "deployer"]),
            "small" => Some(self.random.u32(0..6).to_string()),
            "key" => Some(self.random.u32(0..30).to_string()),
            "large" => Some(self.random.u32(1000..10_000_000).to_string()),
            "new" => {
                self.names += 1;
                Some(self.names.to_string())
            }
            _ => {
                let mut query = query(kind).with_context(|| format!("unknown placeholder {kind}"))?;
                if query.contains("$table") {
                    if !values.contains_key("table") && !values.contains_key("writable") {
                        let Some(table) = self.value("table", values, lookup)? else {
                            return Ok(None);
                        };
                        values.insert("table", table);
                    }
                    let table = values
                        .get("writable")
                        .or(values.get("table"))
                        .context("no table")?;
                    query = query.replace("$table", &format!("'{table}'::regclass"));
                }
                let mut names = lookup(&query)?;
                names.sort();
                self.random.choice(names)
            }
        })
    }
}

fn placeholders(text: &str) -> Vec<&str> {
    let is_name = |name: &&str| {
        name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.chars().all(|c| c.is_ascii_lowercase() || "_2".contains(c))
    };
    let braced = text
        .split('{')
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('}')?.0));
    braced.filter(is_name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn statements(seed: u64) -> Vec<String> {
        let mut generator = Generator::new(seed).unwrap();
        let sections = [
            "tables",
            "types",
            "superuser",
            "indexes",
            "jobs",
            "backlog",
            "beside_jobs",
            "before_failure",
            "failing",
            "retries",
            "after_failure",
        ]
        .into_iter()
        .chain(["statements"; 50])
        .cycle();
        let mut lookup = |_: &str| Ok(vec!["x".to_owned(), "y".to_owned()]);
        let next = |section| generator.statement(section, &mut lookup).unwrap();
        sections.take(3000).map(next).collect()
    }

    #[test]
    fn every_entry_is_filled_completely() {
        for statement in statements(1) {
            let has_alternatives = statement.contains("<<") || statement.contains(">>");
            assert!(
                !has_alternatives && placeholders(&statement).is_empty(),
                "{statement}"
            );
        }
    }

    #[test]
    fn the_seed_decides_the_statements() {
        assert_eq!(statements(2), statements(2));
        assert_ne!(statements(2), statements(3));
    }
}
