//! German: servers and programs whose messages are translated, so that a decision by the English words fails.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::harness::install::{Install, run};

/// Makes all scenarios of a run German.
pub(crate) const VARIABLE: &str = "PG_HA_GERMAN";
pub(crate) const LOCALE: &str = "de_DE.UTF-8";

/// The messages of PostgreSQL and the C library that scenarios look for. Without a UTF-8 locale, an umlaut becomes `?`.
const TRANSLATIONS: &[(&str, &str)] = &[
    ("authentication failed", "Authentifizierung f"),
    ("password authentication failed", "Passwort-Authentifizierung f"),
    ("Connection refused", "Verbindungsaufbau abgelehnt"),
    (
        "default value for column id of table public.events",
        "r Spalte id von Tabelle public.events",
    ),
    ("does not exist", "existiert nicht"),
    ("duplicate key", "doppelter Schl"),
    ("LDAP authentication failed", "LDAP-Authentifizierung f"),
    ("must be owner", "Berechtigung nur f"),
    ("no pg_hba.conf entry", "pg_hba.conf-Eintrag"),
    ("No space left", "kein Speicherplatz mehr"),
    ("not permitted to log in", "keine Berechtigung zum Einloggen"),
    ("permission denied", "keine Berechtigung"),
    ("permission denied for database", "keine Berechtigung f"),
    ("rejects connection", "lehnt Verbindung ab"),
    ("too many connections for database", "zu viele Verbindungen f"),
    ("too many connections for role", "zu viele Verbindungen von Rolle"),
];

/// Whether a text has these words, in English or as PostgreSQL translates them.
pub(crate) fn has_words(text: &str, english: &str) -> bool {
    let german = TRANSLATIONS.iter().find(|(known, _)| *known == english);
    text.contains(english) || german.is_some_and(|(_, german)| text.contains(german))
}

/// Compiles the locale into `directory`, and gives it to the installation's programs. `initdb` then sets `lc_messages`.
pub(crate) fn switch(install: &mut Install, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    run(Command::new("localedef")
        .args(["-i", "de_DE", "-f", "UTF-8"])
        .arg(directory.join(LOCALE)))
    .context("could not make the German locale (Debian package: locales)")?;
    let path = install.inside(directory).display().to_string();
    // `LC_ALL` and `LANGUAGE` would outrank `LC_MESSAGES`. The other categories stay those of the C locale.
    let variables = [
        ("LOCPATH", path.as_str()),
        ("LC_MESSAGES", LOCALE),
        ("LC_ALL", ""),
        ("LANGUAGE", ""),
        ("LANG", "C"),
        ("LC_COLLATE", "C"),
        ("LC_CTYPE", "C"),
        ("LC_MONETARY", "C"),
        ("LC_NUMERIC", "C"),
        ("LC_TIME", "C"),
    ];
    install.locale = Vec::from(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let help = run(install.command("postgres", None).arg("--help"))?;
    ensure!(
        help.contains("Aufruf:"),
        "the server in {} has no German messages",
        install.bin.display()
    );
    Ok(())
}
