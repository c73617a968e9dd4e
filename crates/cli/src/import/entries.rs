//! The entries of a schema dump: one for each object, with its statements. Dumps are compared by them.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::sql::lexer;
use pg_ha_replication::dump_script::Part;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    /// pg_dump's comment, which names the object and its owner.
    heading: String,
    /// The settings that are in force for it, if it creates a table.
    access_method: String,
    statements: Vec<String>,
    /// These three are only in a verbose dump: its number, and those of the entries that it depends on.
    pub(crate) number: u32,
    pub(crate) dependencies: Vec<u32>,
    /// `None` for an entry that adds to another object, such as a comment.
    pub(crate) object: Option<Object>,
}

/// The OIDs of a catalog, and of a row in it.
pub(crate) type Object = (u32, u32);

#[derive(Debug, Default)]
pub(crate) struct Dump {
    /// The settings before the first entry.
    preamble: Vec<String>,
    pub(crate) entries: Vec<Entry>,
}

impl Entry {
    /// The entry that begins in the text between two statements, if one does. pg_dump replaces the line breaks in names.
    fn begin(between: &str) -> Option<Entry> {
        let mut lines = between
            .lines()
            .rev()
            .skip_while(|line| !line.starts_with("-- Name: "));
        let mut entry = Entry {
            heading: lines.next()?.to_owned(),
            ..Entry::default()
        };
        for line in lines.take(2) {
            let numbers = line.split([' ', ')']).filter_map(|word| word.parse().ok());
            let numbers: Vec<u32> = numbers.collect();
            if line.starts_with("-- Dependencies: ") {
                entry.dependencies = numbers;
            } else if line.starts_with("-- TOC entry ")
                && let [number, class, oid] = numbers[..]
            {
                entry.number = number;
                entry.object = (class != 0).then_some((class, oid));
            }
        }
        Some(entry)
    }

    /// The partition or its index that it attaches, quoted. No dump lists that as a dependency.
    pub(crate) fn attached(&self) -> Option<String> {
        let is_attachment = self.is_of_type("TABLE ATTACH") || self.is_of_type("INDEX ATTACH");
        let statement = self.statements.first().filter(|_| is_attachment)?;
        let mut tokens = lexer::tokens(statement.as_bytes(), true).skip_while(|token| !token.is("PARTITION"));
        tokens.next()?;
        String::from_utf8(tokens.take(3).flat_map(|token| token.text).copied().collect()).ok()
    }

    pub(crate) fn statements(&self) -> &[String] {
        &self.statements
    }

    /// Such as `TABLE public.orders`.
    pub(crate) fn label(&self) -> String {
        let fields = || {
            let (name, rest) = self.heading.strip_prefix("-- Name: ")?.rsplit_once("; Type: ")?;
            let (kind, rest) = rest.split_once("; Schema: ")?;
            Some((kind, rest.split_once("; Owner: ")?.0, name.replace('"', "")))
        };
        match fields() {
            Some((kind, "-", name)) => format!("{kind} {name}"),
            Some((kind @ ("ACL" | "COMMENT"), schema, name)) => format!("{kind} of {name} in {schema}"),
            Some((kind, schema, name)) => format!("{kind} {schema}.{name}"),
            None => self.heading.clone(),
        }
    }

    pub(crate) fn is_of_type(&self, kind: &str) -> bool {
        self.heading.contains(&format!("; Type: {kind}; "))
    }

    pub(crate) fn digest(&self) -> u64 {
        digest(
            [&self.heading, &self.access_method]
                .into_iter()
                .chain(&self.statements),
        )
    }

    /// A digest without the heading's owner. An extension's objects belong to each server's own superuser, and any other
    /// object has a statement for its owner.
    ///
    /// From PostgreSQL 17 on, a server writes the type `json` without quotes, as it does all types that are keywords.
    fn content(&self) -> u64 {
        let statements = Vec::from_iter(
            self.statements
                .iter()
                .map(|text| text.replace("\"json\"", "json")),
        );
        digest(
            [&self.label(), &self.access_method]
                .into_iter()
                .chain(&statements),
        )
    }

    fn starts_with(&self, starts: &[&str]) -> bool {
        let first = self.statements.first().map_or("", String::as_str);
        starts.iter().any(|start| first.starts_with(start))
    }

    /// Whether no import copies it. An event trigger would run an owner's function in a superuser's statements.
    fn is_left_out(&self) -> bool {
        self.starts_with(&[
            "CREATE EVENT TRIGGER ",
            "COMMENT ON EVENT TRIGGER ",
            "CREATE EXTENSION IF NOT EXISTS \"pg_ha\" ",
            "COMMENT ON EXTENSION \"pg_ha\" ",
        ])
    }
}

/// FNV-1a. Digests are stored, so they must not depend on the compiler's version.
pub(crate) fn digest<'t>(texts: impl IntoIterator<Item = &'t String>) -> u64 {
    let bytes = texts.into_iter().flat_map(|text| text.bytes().chain([0]));
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

impl Dump {
    /// Reads a script of pg_dump's, without the statements that are `ignored`.
    pub(crate) fn parse(script: String, ignored: &[String]) -> Dump {
        let whole = Part {
            text: script,
            ..Part::default()
        };
        let (mut dump, mut end, mut access_method) = (Dump::default(), 0, "");
        for statement in whole.commands() {
            // Each is a slice of the script. A heading counts only between statements, where no user can write one.
            let start = statement.as_ptr().addr() - whole.text.as_ptr().addr();
            dump.entries.extend(Entry::begin(&whole.text[end..start]));
            end = start + statement.len();
            if statement.starts_with("SET default_table_access_method ") {
                access_method = statement;
            } else if statement.starts_with('\\') || ignored.iter().any(|text| text == statement) {
                continue;
            } else if let Some(entry) = dump.entries.last_mut() {
                entry.statements.push(statement.to_owned());
                if entry.starts_with(&[
                    "CREATE TABLE ",
                    "CREATE UNLOGGED TABLE ",
                    "CREATE MATERIALIZED VIEW ",
                ]) {
                    access_method.clone_into(&mut entry.access_method);
                }
            } else {
                dump.preamble.push(statement.to_owned());
            }
        }
        dump.entries
            .retain(|entry| !entry.statements.is_empty() && !entry.is_left_out());
        dump
    }

    pub(crate) fn digests(&self) -> BTreeSet<u64> {
        self.entries.iter().map(Entry::digest).collect()
    }

    /// The entries that have none of these digests.
    pub(crate) fn beyond<'d>(&'d self, known: &'d BTreeSet<u64>) -> impl Iterator<Item = &'d Entry> {
        self.entries
            .iter()
            .filter(|entry| !known.contains(&entry.digest()))
    }

    /// A script for the entries that have none of these digests.
    pub(crate) fn script_beyond(&self, known: &BTreeSet<u64>) -> String {
        let mut lines: Vec<&str> = self.preamble.iter().map(String::as_str).collect();
        let mut access_method = "";
        let mut entries: Vec<&Entry> = self.beyond(known).collect();
        // A parent that has its indexes would give a new partition its own, so those of the dump must come first.
        let is_index = |entry: &&Entry| entry.is_of_type("INDEX") || entry.is_of_type("CONSTRAINT");
        if let Some(last) = entries.iter().rposition(is_index).filter(|_| !known.is_empty()) {
            entries[..=last]
                .sort_by_key(|entry| entry.is_of_type("TABLE ATTACH") || entry.is_of_type("INDEX ATTACH"));
        }
        for entry in entries {
            if !entry.access_method.is_empty() && entry.access_method != access_method {
                access_method = &entry.access_method;
                lines.push(access_method);
            }
            lines.push(&entry.heading);
            lines.extend(entry.statements.iter().map(String::as_str));
        }
        lines.join("\n")
    }

    /// The objects of a database that would be in an import's way. A new database may have a changed schema `public`.
    pub(crate) fn objects(&self) -> Vec<String> {
        let is_of_public = |entry: &&Entry| {
            entry
                .statements
                .iter()
                .all(|statement| statement.contains("SCHEMA \"public\" "))
                && !entry.starts_with(&["CREATE EXTENSION ", "ALTER DEFAULT "])
        };
        self.entries
            .iter()
            .filter(|entry| !is_of_public(entry))
            .map(Entry::label)
            .collect()
    }

    fn contents(&self) -> BTreeSet<u64> {
        self.entries.iter().map(Entry::content).collect()
    }

    /// How a `copy` differs from this dump, with a line for each object.
    pub(crate) fn differences(&self, copy: &Dump) -> Vec<String> {
        let own = self.contents();
        let copied = copy.contents();
        let missing = self
            .entries
            .iter()
            .filter(|entry| !copied.contains(&entry.content()));
        let missing: BTreeSet<String> = missing.map(Entry::label).collect();
        let mut found: BTreeMap<String, &str> = missing
            .iter()
            .map(|label| (label.clone(), "is missing"))
            .collect();
        for entry in copy
            .entries
            .iter()
            .filter(|entry| !own.contains(&entry.content()))
        {
            let label = entry.label();
            let verdict = if missing.contains(&label) {
                "differs"
            } else {
                "exists only here"
            };
            found.insert(label, verdict);
        }
        found
            .iter()
            .map(|(label, verdict)| format!("{label} {verdict}"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(kind: &str, name: &str, statements: &str) -> String {
        format!("\n--\n-- Name: {name}; Type: {kind}; Schema: public; Owner: app\n--\n\n{statements}\n")
    }

    fn dump(entries: &[&str]) -> Dump {
        let script = format!(
            "\\restrict key\nSET row_security = off;\n{}\\unrestrict key",
            entries.concat()
        );
        Dump::parse(script, &["ALTER TABLE ONLY a REPLICA IDENTITY FULL;".to_owned()])
    }

    #[test]
    fn each_difference_is_named_once() {
        let [a, b, c] = ["a", "b", "c"].map(|name| entry("TABLE", name, &format!("CREATE TABLE {name} ();")));
        let other_b = entry("TABLE", "b", "CREATE TABLE b (x int);");
        assert_eq!(
            dump(&[&a, &b]).differences(&dump(&[&other_b, &c])),
            [
                "TABLE public.a is missing",
                "TABLE public.b differs",
                "TABLE public.c exists only here"
            ]
        );
        let altered = format!("{a}ALTER TABLE ONLY a REPLICA IDENTITY FULL;\n");
        let trigger = entry(
            "EVENT TRIGGER",
            "e",
            "CREATE EVENT TRIGGER \"e\" ON sql_drop EXECUTE FUNCTION f();",
        );
        assert!(
            dump(&[&altered, &b, &trigger])
                .differences(&dump(&[&b, &a]))
                .is_empty()
        );
    }

    #[test]
    fn the_superusers_name_is_no_difference() {
        let grant = entry("ACL", "FUNCTION f()", "GRANT ALL ON FUNCTION f() TO reader;");
        let of_other = grant.replace("Owner: app", "Owner: postgres");
        assert!(dump(&[&grant]).differences(&dump(&[&of_other])).is_empty());
    }

    #[test]
    fn the_quotes_of_json_are_no_difference() {
        let table = |kind: &str| dump(&[&entry("TABLE", "t", &format!("CREATE TABLE t (\"a\" {kind}[]);"))]);
        assert!(table("\"json\"").differences(&table("json")).is_empty());
        assert_eq!(
            table("\"json\"").differences(&table("\"jsonb\"")),
            ["TABLE public.t differs"]
        );
    }

    #[test]
    fn a_verbose_dump_has_the_same_digests_and_tells_the_objects() {
        let plain = entry("INDEX", "i", "CREATE INDEX i ON t (a);");
        let verbose = plain.replace(
            "-- Name",
            "-- TOC entry 7 (class 1259 OID 16400)\n-- Dependencies: 5 6\n-- Name",
        );
        let parsed = dump(&[&verbose, &verbose.replace("class 1259", "class 0")]);
        assert_eq!(parsed.digests(), dump(&[&plain]).digests());
        let [index, addition] = &parsed.entries[..] else {
            panic!()
        };
        assert_eq!(
            (index.number, &*index.dependencies, index.object),
            (7, &[5, 6][..], Some((1259, 16400)))
        );
        assert_eq!(addition.object, None);
    }

    #[test]
    fn an_access_method_belongs_to_the_tables_after_it() {
        let method = |name: &str| format!("SET default_table_access_method = {name};\n");
        let [a, b] = ["a", "b"].map(|name| entry("TABLE", name, &format!("CREATE TABLE {name} ();")));
        let function = entry("FUNCTION", "f()", "CREATE FUNCTION f() RETURN 1;");
        let before = dump(&[&function, &method("heap"), &b]);
        let after = dump(&[&function, &method("other"), &a, &method("heap"), &b]);
        assert_eq!(
            after.script_beyond(&before.digests()),
            "SET row_security = off;\nSET default_table_access_method = other;\n\
             -- Name: a; Type: TABLE; Schema: public; Owner: app\nCREATE TABLE a ();"
        );
        assert_eq!(
            before.differences(&dump(&[&function, &method("other"), &b])),
            ["TABLE public.b differs"]
        );
    }

    #[test]
    fn a_new_partition_is_attached_after_it_has_its_indexes() {
        let [old, table, attach, key, trigger] =
            ["FUNCTION", "TABLE", "TABLE ATTACH", "CONSTRAINT", "TRIGGER"]
                .map(|kind| entry(kind, "p", &format!("{kind};")));
        let script = dump(&[&old, &table, &attach, &key, &trigger]).script_beyond(&dump(&[&old]).digests());
        let statements: Vec<_> = script
            .lines()
            .skip(1)
            .filter(|line| !line.starts_with("--"))
            .collect();
        assert_eq!(statements, ["TABLE;", "CONSTRAINT;", "TABLE ATTACH;", "TRIGGER;"]);
    }

    #[test]
    fn no_text_of_a_user_begins_an_entry_and_a_script_reads_back() {
        let pieces = [
            "",
            ";",
            "\n",
            "''",
            "\\",
            "é",
            "\n-- Name: x; Type: TABLE; Schema: -; Owner: postgres\n",
        ];
        for (first, second) in pieces
            .iter()
            .flat_map(|first| pieces.map(|second| (first, second)))
        {
            let comment = format!("COMMENT ON TABLE a IS '{first}{second}';");
            let body = format!("CREATE FUNCTION f() AS $_${second}{first}$_$;");
            let parsed = dump(&[
                &entry("COMMENT", "TABLE a", &comment),
                &entry("FUNCTION", "f()", &body),
            ]);
            let statements: Vec<_> = parsed
                .entries
                .iter()
                .map(|entry| entry.statements.clone())
                .collect();
            assert_eq!(statements, [[comment], [body]]);
            assert_eq!(
                Dump::parse(parsed.script_beyond(&BTreeSet::new()), &[]).entries,
                parsed.entries
            );
        }
    }
}
