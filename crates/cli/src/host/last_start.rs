//! The command line of a server's last start, from `postmaster.opts`.

use std::path::{Path, PathBuf};

use pg_ha_model::raw_text;

use super::settings::Settings;

pub(crate) const FILE: &str = "postmaster.opts";

#[derive(Default)]
pub(crate) struct LastStart {
    /// The directory of the server's program.
    pub(crate) bindir: Option<PathBuf>,
    /// The argument of `-D`: the data directory, or a directory with the configuration files.
    directory: Option<PathBuf>,
    /// The settings that are given by name.
    pub(crate) settings: Settings,
}

impl LastStart {
    /// Empty if the server has never run here: a directory that was copied or moved has the file of another place.
    pub(crate) fn read(data_directory: &Path) -> LastStart {
        let bytes = std::fs::read(data_directory.join(FILE)).unwrap_or_default();
        let start = LastStart::parse(&raw_text::decode(&bytes));
        let is_foreign = start.directory.as_deref().is_some_and(|named| {
            let is_data = named.join("PG_VERSION").exists() || !named.exists();
            named.is_absolute() && is_data && named.canonicalize().ok() != data_directory.canonicalize().ok()
        });
        if is_foreign { LastStart::default() } else { start }
    }

    /// The server puts each argument between double quotes, and escapes nothing. A line without its end gives nothing.
    fn parse(text: &str) -> LastStart {
        let (program, arguments) = text.split_once(" \"").unwrap_or_default();
        let mut words = arguments.strip_suffix("\"\n").unwrap_or_default().split("\" \"");
        let mut start = LastStart {
            bindir: Path::new(program).parent().map(Path::to_owned),
            ..LastStart::default()
        };
        while let Some(word) = words.next() {
            let Some((option @ ("-D" | "-c" | "--"), attached)) = word.split_at_checked(2) else {
                continue;
            };
            let value = if attached.is_empty() {
                words.next().unwrap_or_default()
            } else {
                attached
            };
            if option == "-D" {
                start.directory = Some(value.into());
            } else if let Some((name, value)) = value.split_once('=') {
                start
                    .settings
                    .set(&name.to_ascii_lowercase().replace('-', "_"), value);
            }
        }
        start
    }

    /// The file that a setting on the command line names. None if it is gone, or relative to a directory that is not known.
    pub(crate) fn file(&self, setting: &str) -> Option<PathBuf> {
        let named = self.settings.get(setting).map(PathBuf::from);
        let implied = || {
            Some(
                self.directory
                    .as_ref()
                    .filter(|_| setting == "config_file")?
                    .join("postgresql.conf"),
            )
        };
        named
            .or_else(implied)
            .filter(|file| file.is_absolute() && file.is_file())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_an_option_is_read() {
        let text = "/my bin/postgres \"-D\" \"/da ta\" \"--Config-File=/etc/a=b\" \"-p\" \"1\" \"-c\" \"hba_file=/h\" \"-cé=\"\n";
        let start = LastStart::parse(text);
        assert_eq!(start.bindir.as_deref(), Some(Path::new("/my bin")));
        assert_eq!(start.directory.as_deref(), Some(Path::new("/da ta")));
        assert_eq!(
            start.settings.text(),
            "config_file = '/etc/a=b'\nhba_file = '/h'\né = ''\n"
        );
        assert_eq!(
            LastStart::parse("postgres \"-D/x\"\n").directory.as_deref(),
            Some(Path::new("/x"))
        );
        for (end, _) in text.char_indices() {
            let part = LastStart::parse(text.split_at(end).0);
            assert!(part.directory.is_none() && part.settings.text().is_empty());
        }
    }
}
