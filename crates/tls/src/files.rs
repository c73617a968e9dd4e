//! A member's files: the authority in its state directory, and the two certificates in its data directory.
//!
//! Backups copy the data directory, and must not have the authority's key. A server must start and be verified without
//! its state directory, which it may lose. A key shares its file with its certificate, so that one rename replaces both.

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
}

/// The member's certificate and its key, as the value of `ssl_cert_file` and `ssl_key_file`.
pub const SERVER_FILE: &str = "pg_ha_tls/server.pem";
/// The root certificate, relative to the data directory.
pub const ROOT_FILE: &str = "pg_ha_tls/root.crt";

#[derive(Debug, Clone)]
pub struct Files {
    pub data_directory: PathBuf,
    pub state_directory: PathBuf,
}

impl Files {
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

    /// Whether a server can start with the member's file: it has a certificate and its key, which only the owner can read.
    #[must_use]
    pub fn is_usable(&self) -> bool {
        let pem = fs::read_to_string(self.server_file()).unwrap_or_default();
        let pair = Certificate::parse(pem.as_bytes()).ok().zip(key_in(&pem));
        pair.is_some_and(|(certificate, key)| certificate.has_key(key.public_key_raw()))
            && fs::metadata(self.server_file()).is_ok_and(|found| found.permissions().mode() & 0o077 == 0)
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
        let present = fs::read(self.server_file()).ok();
        let present = present.and_then(|pem| Certificate::parse(&pem).ok());
        let lacks = |present: &Certificate, name: &str| is_valid_name(name) && !present.has_name(name);
        let reason = match &present {
            None => Renewal::Missing,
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
        replace(&self.server_file(), &issued)?;
        Ok(Some(reason))
    }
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
        fs::create_dir_all(directory)?;
        fs::set_permissions(directory, std::fs::Permissions::from_mode(0o700))?;
        durable::sync_parent(directory).map_err(named)?;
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
    fn a_certificate_is_renewed_for_each_reason_and_for_no_other() {
        let temporary = tempfile::tempdir().unwrap();
        let state = temporary.path().to_owned();
        let files = Files {
            data_directory: state.join("data"),
            state_directory: state.join("data.ha"),
        };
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
