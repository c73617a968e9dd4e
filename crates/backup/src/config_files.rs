//! The configuration files of a backup. Backup tools copy the data directory alone, so for the time of a backup it gets
//! a copy of the files that are elsewhere, as on Debian. Every driver then stores them with the data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_model::include::{Include, MAX_DEPTH};
use pg_ha_model::{auto_conf, parameter, raw_text};

use crate::error::Result;
use crate::files::{self, Temporary};
use crate::process;

/// The subdirectory of the data directory with the copies. Those of TLS files are named after their settings.
pub(crate) const SAVED: &str = pg_ha_backup_policy::config::SAVED_CONFIGURATION;
/// The settings that name the three main files, and their usual names.
pub(crate) const MAIN: [(&str, &str); 3] = [
    ("config_file", "postgresql.conf"),
    ("hba_file", "pg_hba.conf"),
    ("ident_file", "pg_ident.conf"),
];
/// Debian's file with the environment of a server.
pub(crate) const ENVIRONMENT: &str = "environment";
/// The names of the group's parameters, one on each line. `postgresql.auto.conf` does not tell them from the member's own.
pub(crate) const GROUP_PARAMETERS: &str = "group_parameters";
/// Begins a line that a restore has turned off.
pub(crate) const DISABLED: &str = "# pg_ha restore: ";

/// A file with the text of everything that it includes.
#[derive(Default)]
pub(crate) struct Flat {
    pub(crate) text: String,
    /// The files that it consists of.
    sources: Vec<PathBuf>,
    /// One of them is named by an absolute path, which is wrong for a restored copy.
    has_absolute: bool,
}

impl Flat {
    /// `name` is one of [`MAIN`], and tells the syntax. None if the file cannot be read.
    pub(crate) fn read(path: &Path, name: &str) -> Option<Flat> {
        let mut flat = Flat::default();
        let text = flat.load(path)?;
        flat.append(path, &text, name != "postgresql.conf", 0);
        Some(flat)
    }

    fn load(&mut self, path: &Path) -> Option<String> {
        let content = fs::read(path).ok()?;
        self.sources.push(path.to_owned());
        Some(raw_text::decode(&content))
    }

    /// The path of a file that `from` names.
    fn resolve(&mut self, from: &Path, name: &str) -> PathBuf {
        self.has_absolute |= name.starts_with('/');
        from.with_file_name(name)
    }

    fn append(&mut self, path: &Path, text: &str, is_authentication: bool, depth: usize) {
        for line in text.lines() {
            let Some(mut include) = Include::of_line(line).filter(|_| depth <= MAX_DEPTH) else {
                let line = if is_authentication {
                    self.with_lists(path, line)
                } else {
                    line.to_owned()
                };
                self.text.extend([&line, "\n"]);
                continue;
            };
            let quoted = line.split('"').nth(1);
            if let Some(name) = quoted.filter(|_| is_authentication && include.name.starts_with('"')) {
                name.clone_into(&mut include.name);
            }
            self.has_absolute |= include.name.starts_with('/');
            let included = include.files(path, files::names).unwrap_or_default();
            self.text.extend(["# ", line, "\n"]);
            for path in included {
                if let Some(text) = self.load(&path) {
                    self.append(&path, &text, is_authentication, depth + 1);
                }
            }
        }
    }

    /// A line of `pg_hba.conf`, with each `@FILE` replaced by the names in that file.
    fn with_lists(&mut self, path: &Path, line: &str) -> String {
        let is_separator = |c: char| c.is_whitespace() || c == ',';
        let (rule, comment) = line.split_at(line.find('#').unwrap_or(line.len()));
        let replace = |piece: &str| {
            let word = piece.trim_end_matches(is_separator);
            let file = word.strip_prefix('@').map(|name| self.resolve(path, name));
            let Some(list) = file.and_then(|file| self.load(&file)) else {
                return piece.to_owned();
            };
            let lines = list.lines().filter_map(|line| line.split('#').next());
            let mut is_quoted = false;
            let mut splits = |c: char| {
                is_quoted ^= c == '"';
                !is_quoted && is_separator(c)
            };
            let mut names = Vec::new();
            for line in lines {
                names.extend(line.split(&mut splits).filter(|name| !name.is_empty()));
            }
            // An empty list matches nobody, and so does an empty name.
            let names = if names.is_empty() {
                "\"\"".to_owned()
            } else {
                names.join(",")
            };
            piece.replacen(word, &names, 1)
        };
        rule.split_inclusive(is_separator)
            .map(replace)
            .chain([comment.to_owned()])
            .collect()
    }
}

/// Whether a backup of `data` has this file under its present name. Symbolic links are not followed there.
fn is_inside(data: &Path, path: &Path) -> bool {
    let real = |path: &Path| fs::canonicalize(path).ok();
    let below = path.strip_prefix(data).ok().zip(real(data));
    below.is_some_and(|(below, data)| real(path) == Some(data.join(below)))
}

/// Copies the files that a backup of `data` would lack. `settings` are the server's, with paths as their values.
pub(crate) fn save(data: &Path, settings: &[(String, String)]) -> Result<Temporary> {
    files::remove(&data.join(SAVED))?;
    let saved = Temporary::at(data.join(SAVED))?;
    let store = |name: &str, content: &[u8]| files::write_durably(&saved.path().join(name), content);
    for (setting, value) in settings {
        let path = data.join(value);
        let Some((_, name)) = MAIN.iter().find(|(main, _)| main == setting) else {
            // With ssl off, such a file need not exist.
            let content = fs::read(&path)
                .ok()
                .filter(|_| value.starts_with('/') || !is_inside(data, &path));
            content.map(|content| store(setting, &content)).transpose()?;
            continue;
        };
        let Some(flat) = Flat::read(&path, name) else {
            eprintln!(
                "pg_ha: warning: the backup lacks \"{}\", which cannot be read",
                path.display()
            );
            continue;
        };
        if flat.has_absolute
            || path != data.join(name)
            || !flat.sources.iter().all(|path| is_inside(data, path))
        {
            store(name, &raw_text::encode(&flat.text))?;
        }
        if setting == "config_file"
            && !is_inside(data, &path)
            && let Ok(content) = fs::read(path.with_file_name(ENVIRONMENT))
        {
            store(ENVIRONMENT, &content)?;
        }
    }
    Ok(saved)
}

/// Adds [`GROUP_PARAMETERS`] to the copies, without those that have a secret.
pub(crate) fn save_parameters(saved: &Temporary, entries: &BTreeMap<String, String>) -> Result<()> {
    let names = entries.iter().filter_map(|(key, value)| {
        let name = key.strip_prefix(parameter::ENTRY_PREFIX)?;
        (parameter::masked(name, value) == *value).then_some([name, "\n"])
    });
    files::write_durably(
        &saved.path().join(GROUP_PARAMETERS),
        String::from_iter(names.flatten()).as_bytes(),
    )
}

/// Puts the copies of the main files into an unpacked backup, where PostgreSQL looks for them.
pub(crate) fn install(data: &Path) -> Result<()> {
    for (_, name) in MAIN {
        files::if_exists(fs::rename(data.join(SAVED).join(name), data.join(name)))?;
    }
    Ok(())
}

/// Comments out the list of output plugins if this minor release lacks that setting. It would not even read the others.
pub(crate) fn disable_unknown(data: &Path) -> Result<()> {
    const NAME: &str = "output_plugin_libraries";
    let known = process::run(process::postgres("postgres").arg("--describe-config"))?;
    if known.lines().any(|line| line.split('\t').next() == Some(NAME)) {
        return Ok(());
    }
    let roots = ["postgresql.conf", "postgresql.auto.conf"].map(|name| data.join(name));
    let flat = roots
        .iter()
        .filter_map(|path| Flat::read(path, "postgresql.conf"));
    // A file elsewhere may be another server's.
    for path in flat
        .flat_map(|flat| flat.sources)
        .filter(|path| is_inside(data, path))
    {
        let text = raw_text::decode(&fs::read(&path)?);
        let mark = |line: &str| {
            if auto_conf::assignment(line).0 == NAME {
                DISABLED
            } else {
                ""
            }
        };
        let changed: String = text
            .split_inclusive('\n')
            .flat_map(|line| [mark(line), line])
            .collect();
        if changed != text {
            files::write_durably(&path, &raw_text::encode(&changed))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[(&str, &str)]) -> Temporary {
        let root = Temporary::new().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn what_is_outside_the_data_directory_is_saved_in_one_piece() {
        let root = tree(&[
            ("data/pg_ident.conf", "a b c\n"),
            ("data/server.crt", "inside"),
            (
                "etc/main.conf",
                "a = 1\ninclude_dir = 'conf.d'\ninclude_if_exists 'none'\nInclude 'last'\n",
            ),
            ("etc/conf.d/2.conf", "a = 3"),
            ("etc/conf.d/1.conf", "a = 2\n"),
            ("etc/conf.d/3.conf.old", "a = 4\n"),
            ("etc/last", "b = 'x' # include 'y'\n"),
            (
                "etc/hba",
                "host @dbs,x @nobody all trust # @dbs\ninclude \"more rules\"\n",
            ),
            ("etc/more rules", "local all all peer\n"),
            ("etc/dbs", "one, \"t wo\" # three\nfour\n"),
            ("etc/nobody", ""),
            ("etc/key", "secret"),
        ]);
        let (data, at) = (root.path().join("data"), |name| {
            root.path().join(name).display().to_string()
        });
        let settings = [
            ("config_file", at("etc/main.conf")),
            ("hba_file", at("etc/hba")),
            ("ident_file", at("data/pg_ident.conf")),
            ("ssl_cert_file", "server.crt".to_owned()),
            ("ssl_key_file", at("etc/key")),
            ("ssl_ca_file", at("etc/none")),
        ];
        let saved = save(&data, &settings.map(|(name, value)| (name.to_owned(), value))).unwrap();
        assert_eq!(
            files::names(saved.path()).unwrap(),
            ["pg_hba.conf", "postgresql.conf", "ssl_key_file"]
        );
        let read = |name| fs::read_to_string(saved.path().join(name)).unwrap();
        assert_eq!(
            read("postgresql.conf"),
            "a = 1\n# include_dir = 'conf.d'\na = 2\na = 3\n# include_if_exists 'none'\n# Include 'last'\n\
             b = 'x' # include 'y'\n"
        );
        assert_eq!(
            read("pg_hba.conf"),
            "host one,\"t wo\",four,x \"\" all trust # @dbs\n# include \"more rules\"\nlocal all all peer\n"
        );
    }

    #[test]
    fn a_file_that_includes_itself_ends() {
        let root = tree(&[("a", "include 'a'\n")]);
        let flat = Flat::read(&root.path().join("a"), "postgresql.conf").unwrap();
        assert_eq!(flat.text.lines().count(), MAX_DEPTH + 2);
    }
}
