//! A member's files: the authority in its state directory, the two certificates in its data directory, and its key in a third
//! directory.
//!
//! Backups copy the data directory, and must have no key. A server must start and be verified without its state directory,
//! which it may lose. The key's file has the certificate too, so that one rename replaces both, and the copy in the data
//! directory can be written again from it. Until its group's catalog is updated, a member of `Release::PREVIOUS` has that
//! one file in the data directory.

use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_durable as durable;

use crate::authority::{MEMBER_LIFETIME, key_in};
use crate::{Authority, Certificate, Error, is_valid_name};

/// Why the member's certificate was replaced. It reads as the end of a sentence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Renewal {
    #[error("it was asked for")]
    Requested,
    #[error("it was missing, damaged or readable by others")]
    Missing,
    #[error("another authority had issued it")]
    Foreign,
    #[error("it had less than a third of its time left")]
    Expiring,
    #[error("it lacked a name")]
    NewName,
    #[error("its key was in the data directory, and so in the backups")]
    Exposed,
}

/// The member's certificate, as the value of `ssl_cert_file`. As that of `ssl_key_file` it stands for the member's key.
pub const SERVER_FILE: &str = "pg_ha_tls/server.pem";
/// The name of the key's file in its own directory.
pub const KEY_NAME: &str = "pg_ha.key";
/// The root certificate, relative to the data directory.
pub const ROOT_FILE: &str = "pg_ha_tls/root.crt";

const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

#[derive(Debug, Clone)]
pub struct Files {
    pub data_directory: PathBuf,
    pub state_directory: PathBuf,
    /// None while the key is in the certificate's file.
    pub key_directory: Option<PathBuf>,
}

/// Whether a value of `ssl_key_file` names a key that pg_ha keeps: this member's, or that of the server it was copied from.
#[must_use]
pub fn is_managed_key(setting: &str) -> bool {
    setting == SERVER_FILE || Path::new(setting).ends_with(KEY_NAME)
}

/// The key's directory beside a data directory.
#[must_use]
pub fn key_directory_of(data_directory: &Path) -> PathBuf {
    let mut path = data_directory.as_os_str().to_owned();
    path.push(".tls");
    path.into()
}

/// The places of the key's directory. The second is for a server that may not write beside its data directory.
#[must_use]
pub fn key_directories(data_directory: &Path, state_directory: &Path) -> [PathBuf; 2] {
    [key_directory_of(data_directory), state_directory.join("tls")]
}

impl Files {
    /// The files of the member with these directories.
    #[must_use]
    pub fn find(data_directory: PathBuf, state_directory: PathBuf) -> Files {
        let places = key_directories(&data_directory, &state_directory);
        Files {
            key_directory: places.into_iter().find(|place| place.is_dir()),
            data_directory,
            state_directory,
        }
    }

    /// Creates the key's directory unless the member has one. Follow it with [`Files::renew`] or [`Files::repair`].
    pub fn with_key_apart(mut self) -> Result<Files, Error> {
        if self.key_directory.is_none() {
            let [beside, within] = key_directories(&self.data_directory, &self.state_directory);
            self.key_directory = Some(match create_private(&beside) {
                Err(error) if matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem) => {
                    create_private(&within).map(|()| within)?
                }
                created => created.map(|()| beside)?,
            });
        }
        Ok(self)
    }

    /// The file with the key and its certificate.
    #[must_use]
    pub fn key_file(&self) -> PathBuf {
        let apart = self
            .key_directory
            .as_ref()
            .map(|directory| directory.join(KEY_NAME));
        apart.unwrap_or_else(|| self.server_file())
    }

    /// Whether the data directory has a key.
    #[must_use]
    pub fn is_key_exposed(&self) -> bool {
        fs::read_to_string(self.server_file()).is_ok_and(|pem| key_in(&pem).is_some())
    }

    /// The root certificate and its key.
    #[must_use]
    pub fn authority_file(&self) -> PathBuf {
        self.state_directory.join("authority.pem")
    }

    /// The root certificate alone, for `sslrootcert`.
    #[must_use]
    pub fn root_file(&self) -> PathBuf {
        self.data_directory.join(ROOT_FILE)
    }

    #[must_use]
    pub fn server_file(&self) -> PathBuf {
        self.data_directory.join(SERVER_FILE)
    }

    /// None if the member has no authority.
    pub fn authority(&self) -> Result<Option<Authority>, Error> {
        let bytes = match fs::read(self.authority_file()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let damaged = |reason| Error::Damaged {
            path: self.authority_file().display().to_string(),
            reason: Box::new(reason),
        };
        Authority::parse(&String::from_utf8_lossy(&bytes))
            .map(Some)
            .map_err(damaged)
    }

    /// Stores the authority in place of any other. Follow it with [`Files::renew`].
    pub fn store(&self, authority: &Authority) -> Result<(), Error> {
        Ok(replace(&self.authority_file(), &authority.to_pem())?)
    }

    /// Whether a server can start with the member's files: the certificate fits the key, which only the owner can read.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        let [certificate, key] =
            [self.server_file(), self.key_file()].map(|file| fs::read_to_string(file).unwrap_or_default());
        is_pair(&certificate, &key)
            && fs::metadata(self.key_file()).is_ok_and(|found| found.permissions().mode() & 0o077 == 0)
    }

    /// Makes the files usable without the authority, as a restored copy needs them: from the key's file if that is whole, and
    /// else with a new key and a certificate that nobody trusts. Returns whether the member has kept its key.
    pub fn repair(&self, names: &[String], now: i64) -> Result<bool, Error> {
        let pem = fs::read_to_string(self.key_file()).unwrap_or_default();
        if is_pair(&pem, &pem) {
            return self.store_pair(&pem).map(|()| true);
        }
        let names = [
            names,
            &self
                .certificate()
                .map(|present| present.names)
                .unwrap_or_default(),
        ]
        .concat();
        self.store_pair(&Authority::generate(now)?.issue(&names, now)?)
            .map(|()| false)
    }

    fn certificate(&self) -> Option<Certificate> {
        Certificate::parse(&fs::read(self.server_file()).ok()?).ok()
    }

    /// Stores a certificate that is followed by its key.
    fn store_pair(&self, pem: &str) -> Result<(), Error> {
        replace(&self.key_file(), pem)?;
        if self.key_directory.is_some() {
            let end = pem.find(CERTIFICATE_END).ok_or(Error::NoCertificate)? + CERTIFICATE_END.len();
            replace(&self.server_file(), &format!("{}\n", &pem[..end]))?;
        }
        Ok(())
    }

    /// Replaces the member's certificate if that is due, or `at_once`. It gets these names and keeps its own: others
    /// may still reach the member by an old one.
    pub fn renew(
        &self,
        authority: &Authority,
        names: &[String],
        now: i64,
        at_once: bool,
    ) -> Result<Option<Renewal>, Error> {
        if fs::read(self.root_file()).ok().as_deref() != Some(authority.root_pem().as_bytes()) {
            replace(&self.root_file(), authority.root_pem())?;
        }
        let present = self.certificate();
        let lacks = |present: &Certificate, name: &str| is_valid_name(name) && !present.has_name(name);
        let reason = match &present {
            None => Renewal::Missing,
            Some(_) if self.key_directory.is_some() && self.is_key_exposed() => Renewal::Exposed,
            Some(_) if !self.is_usable() => Renewal::Missing,
            Some(present) if !present.is_signed_by(authority.root()) => Renewal::Foreign,
            Some(present) if present.not_after - now < MEMBER_LIFETIME.whole_seconds() / 3 => {
                Renewal::Expiring
            }
            Some(present) if names.iter().any(|name| lacks(present, name)) => Renewal::NewName,
            Some(_) if at_once => Renewal::Requested,
            Some(_) => return Ok(None),
        };
        let kept = present.map(|present| present.names).unwrap_or_default();
        let issued = authority.issue(&[names, &kept].concat(), now)?;
        self.store_pair(&issued)?;
        Ok(Some(reason))
    }
}

fn is_pair(certificate: &str, key: &str) -> bool {
    let pair = Certificate::parse(certificate.as_bytes()).ok().zip(key_in(key));
    pair.is_some_and(|(certificate, key)| certificate.has_key(key.public_key_raw()))
}

fn create_private(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, std::fs::Permissions::from_mode(0o700))?;
    durable::sync_parent(directory)
}

/// After a crash the file has the old content or the new. Only the server's user can read it.
fn replace(path: &Path, content: &str) -> io::Result<()> {
    let named = |error: io::Error| {
        io::Error::new(
            error.kind(),
            format!("could not store file \"{}\": {error}", path.display()),
        )
    };
    let directory = path.parent().unwrap_or(path);
    if !directory.is_dir() {
        create_private(directory).map_err(named)?;
    }
    let temporary = path.with_extension("new");
    durable::replace(path, &temporary, durable::PRIVATE, |file| {
        file.write_all(content.as_bytes())
    })
    .map_err(named)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DAY;

    #[test]
    fn the_key_leaves_the_data_directory_and_survives_the_loss_of_the_others() {
        let temporary = tempfile::tempdir().unwrap();
        let find = || Files::find(temporary.path().join("data"), temporary.path().join("data.ha"));
        let now = 1_800_000_000;
        let authority = Authority::generate(now).unwrap();
        let key = || {
            key_in(&fs::read_to_string(find().key_file()).unwrap())
                .unwrap()
                .serialize_pem()
        };
        find().renew(&authority, &["db1".to_owned()], now, false).unwrap();
        assert!(find().is_key_exposed() && find().is_usable());
        let exposed = key();

        find().with_key_apart().unwrap();
        let files = find();
        assert_eq!(
            files.renew(&authority, &[], now, false).unwrap(),
            Some(Renewal::Exposed)
        );
        assert_eq!(files.key_file(), temporary.path().join("data.tls/pg_ha.key"));
        assert!(!files.is_key_exposed() && files.is_usable() && key() != exposed);
        assert_eq!(files.renew(&authority, &[], now, false).unwrap(), None);

        fs::remove_dir_all(&files.data_directory).unwrap();
        assert!(files.repair(&[], now).unwrap() && files.is_usable() && !files.is_key_exposed());
        assert!(files.certificate().unwrap().is_signed_by(authority.root()));

        fs::remove_file(files.key_file()).unwrap();
        assert!(!files.repair(&[], now).unwrap() && files.is_usable());
        let untrusted = files.certificate().unwrap();
        assert!(untrusted.has_name("db1") && !untrusted.is_signed_by(authority.root()));
    }

    #[test]
    fn a_certificate_is_renewed_for_each_reason_and_for_no_other() {
        let temporary = tempfile::tempdir().unwrap();
        let state = temporary.path().to_owned();
        let files = Files::find(state.join("data"), state.join("data.ha"));
        let now = 1_800_000_000;
        assert!(files.authority().unwrap().is_none());
        files.store(&Authority::generate(now).unwrap()).unwrap();
        let authority = files.authority().unwrap().unwrap();
        let renew = |name: &str, days: i64, at_once| {
            files
                .renew(&authority, &[name.to_owned()], now + days * DAY, at_once)
                .unwrap()
        };
        let present = || Certificate::parse(&fs::read(files.server_file()).unwrap()).unwrap();
        assert_eq!(renew("old", 0, false), Some(Renewal::Missing));
        assert_eq!(renew("old", 59, false), None);
        assert_eq!(renew("not a name", 0, false), None);
        assert_eq!(renew("old", 0, true), Some(Renewal::Requested));
        assert_eq!(renew("new", 0, false), Some(Renewal::NewName));
        assert!(present().has_name("old") && present().has_name("new"));
        assert_eq!(renew("new", 61, false), Some(Renewal::Expiring));
        assert_eq!(present().not_after, now + 151 * DAY);

        let pem = fs::read_to_string(files.server_file()).unwrap();
        fs::write(files.server_file(), &pem[..pem.len() - 120]).unwrap();
        assert_eq!(renew("new", 0, false), Some(Renewal::Missing));
        fs::set_permissions(files.server_file(), std::fs::Permissions::from_mode(0o644)).unwrap();
        assert_eq!(renew("new", 0, false), Some(Renewal::Missing));
        assert!(files.is_usable() && present().has_name("old"));

        let foreign = Authority::generate(now).unwrap().issue(&[], now).unwrap();
        fs::write(files.server_file(), foreign).unwrap();
        assert_eq!(renew("new", 0, false), Some(Renewal::Foreign));
        fs::write(files.server_file(), "").unwrap();
        fs::remove_file(files.root_file()).unwrap();
        assert_eq!(renew("new", 0, false), Some(Renewal::Missing));
        assert_eq!(
            fs::read_to_string(files.root_file()).unwrap(),
            authority.root_pem()
        );
        for file in [files.authority_file(), files.server_file()] {
            assert_eq!(fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
        }

        fs::write(files.authority_file(), "").unwrap();
        assert!(matches!(files.authority(), Err(Error::Damaged { .. })));
    }
}
