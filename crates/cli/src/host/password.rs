//! Passwords: generating them, asking for them, and keeping them in libpq's password file.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use pg_ha_model::raw_text;

use super::{directory, machine};
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::interrupt;

/// 128 random bits in hexadecimal, which needs no quoting anywhere.
pub(crate) fn generate() -> Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut bytes))
        .context(|| "could not generate a password".to_owned())?;
    Ok(HEXLOWER.encode(&bytes))
}

/// Asks on the terminal, without echo. `None` if there is nobody to ask.
pub(crate) fn ask(prompt: &str) -> Option<String> {
    if !io::stdin().is_terminal() {
        return None;
    }
    let stdin = io::stdin();
    interrupt::set_echo(stdin.as_raw_fd(), false);
    let _ = write!(io::stderr(), "{prompt}");
    let line = BufReader::new(stdin.lock()).lines().next();
    interrupt::set_echo(stdin.as_raw_fd(), true);
    let _ = writeln!(io::stderr());
    line?.ok().filter(|password| !password.is_empty())
}

/// The password file of the user that this process runs as.
pub(crate) fn file() -> PathBuf {
    match std::env::var_os("PGPASSFILE").filter(|path| !path.is_empty()) {
        Some(path) => path.into(),
        None => own_home()
            .unwrap_or_else(|| machine::account().home)
            .join(".pgpass"),
    }
}

/// [`file`], if libpq would look elsewhere: `su` and `sudo` may leave another user's HOME in the environment.
pub(crate) fn file_unknown_to_libpq() -> Option<String> {
    (std::env::var_os("PGPASSFILE").is_none() && own_home().is_none()).then(|| file().display().to_string())
}

fn own_home() -> Option<PathBuf> {
    let home = PathBuf::from(std::env::var_os("HOME")?);
    (machine::is_writable(&home) || home.join(".pgpass").exists()).then_some(home)
}

/// Fails unless [`save`] could write the file.
pub(crate) fn require_writable_file() -> Result<()> {
    let file = file();
    if machine::is_writable(parent(&file)) && (file.is_file() || !file.exists()) {
        return Ok(());
    }
    Err(
        Error::new(format!("cannot write the password file \"{}\"", file.display()))
            .hint("Set PGPASSFILE to a file in a directory that this user can write to."),
    )
}

fn parent(file: &Path) -> &Path {
    file.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

/// The host of an entry that holds for all hosts.
const ANY_HOST: &str = "*";

/// A line of the password file, for all databases.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) host: String,
    pub(crate) port: String,
    pub(crate) role: String,
    pub(crate) password: String,
}

impl Entry {
    fn parse(line: &str) -> Option<Entry> {
        let mut fields = vec![String::new()];
        let mut characters = line.chars();
        while let Some(character) = characters.next() {
            match character {
                ':' => fields.push(String::new()),
                '\\' => fields.last_mut()?.push(characters.next().unwrap_or('\\')),
                other => fields.last_mut()?.push(other),
            }
        }
        let [host, port, database, role, password] = <[String; 5]>::try_from(fields).ok()?;
        (database == "*" && !host.starts_with('#')).then_some(Entry {
            host,
            port,
            role,
            password,
        })
    }

    fn line(&self) -> String {
        let escape = |field: &str| field.replace('\\', r"\\").replace(':', r"\:").replace('*', r"\*");
        let [host, port, role, password] =
            [&self.host, &self.port, &self.role, &self.password].map(|field| escape(field));
        let host = if self.host == ANY_HOST { ANY_HOST } else { &host };
        format!("{host}:{port}:*:{role}:{password}\n")
    }

    fn replaces(&self, other: &Entry) -> bool {
        (&self.host, &self.port, &self.role) == (&other.host, &other.port, &other.role)
    }
}

/// The entries for this port, on whichever host.
pub(crate) fn saved_for_port(port: &str) -> Vec<Entry> {
    let text = raw_text::decode(&fs::read(file()).unwrap_or_default());
    let entries = text.lines().filter_map(Entry::parse);
    entries.filter(|entry| entry.port == port).collect()
}

/// The entries for exactly this address.
pub(crate) fn saved_for(host: &str, port: &str) -> Vec<Entry> {
    let mut entries = saved_for_port(port);
    entries.retain(|entry| entry.host == host);
    entries
}

/// Saves an application's password for these routers' ports on every host. Its connection string lists members that do not
/// exist yet, or the router on its own host.
pub(crate) fn save_for_routers(ports: &[String], role: &str, password: &str) -> Result<()> {
    let entry = |port: &String| Entry {
        host: ANY_HOST.to_owned(),
        port: port.clone(),
        role: role.to_owned(),
        password: password.to_owned(),
    };
    save(&ports.iter().map(entry).collect::<Vec<_>>())
}

/// Adds entries to the password file, in place of older ones for the same address and role.
pub(crate) fn save(entries: &[Entry]) -> Result<()> {
    let file = file();
    let real = fs::canonicalize(&file).unwrap_or_else(|_| file.clone());
    // The file itself is replaced, so its directory carries the lock.
    let lock = File::open(parent(&real)).and_then(|lock| lock.lock().map(|()| lock));
    let _lock = lock.context(|| format!("could not lock \"{}\"", file.display()))?;
    add_to(&file, entries)
}

fn add_to(file: &Path, entries: &[Entry]) -> Result<()> {
    directory::edit_private_file(file, |text| merge(text, entries))
}

/// The file's text with these entries. They come first, because libpq takes the first line that matches. Those for all
/// hosts come last, so that they hide no other server's.
fn merge(text: &str, entries: &[Entry]) -> String {
    let kept = text
        .lines()
        .filter(|line| !Entry::parse(line).is_some_and(|old| entries.iter().any(|new| new.replaces(&old))));
    let lines = |is_general| {
        let chosen = entries
            .iter()
            .filter(move |entry| (entry.host == ANY_HOST) == is_general);
        chosen.map(Entry::line)
    };
    let kept = kept.map(|line| format!("{line}\n"));
    lines(false).chain(kept).chain(lines(true)).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn entry(host: &str, role: &str, password: &str) -> Entry {
        Entry {
            host: host.to_owned(),
            port: "5432".to_owned(),
            role: role.to_owned(),
            password: password.to_owned(),
        }
    }

    #[test]
    fn saving_replaces_only_the_same_address_and_role() {
        let old = "# mine\nh:5432:*:a:old\nh:5432:db:a:other\n*:*:*:b:x";
        assert_eq!(
            merge(old, &[entry("h", "a", "new")]),
            "h:5432:*:a:new\n# mine\nh:5432:db:a:other\n*:*:*:b:x\n"
        );
        assert_eq!(
            merge("*:5432:*:a:old\nh:5432:*:a:other", &[entry(ANY_HOST, "a", "new")]),
            "h:5432:*:a:other\n*:5432:*:a:new\n"
        );
    }

    #[test]
    fn a_password_is_not_saved_where_others_can_read_it() {
        let temporary = tempfile::tempdir().unwrap();
        let file = temporary.path().join("file");
        fs::write(&file, "").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(add_to(&file, &[entry("h", "a", "new")]).is_ok());
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        fs::remove_file(&file).unwrap();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn every_short_text_of_special_characters_comes_back() {
        let alphabet = ["", "a", ":", "\\", "*", "#", " ", "é"];
        for first in alphabet {
            for second in alphabet {
                for third in alphabet {
                    let text = [first, second, third].concat();
                    let written = entry("::1", &text, &text);
                    assert!(Entry::parse(written.line().trim_end_matches('\n')) == Some(written));
                }
            }
        }
    }
}
