//! Encryption, in the format of the program `age`. Writing needs only the public key.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::Path;
use std::sync::OnceLock;

use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, EncryptError, Encryptor, pq, x25519};
use age_core::format::{FileKey, Stanza};
use fs_err as fs;

use crate::error::{Cause, Context, Error, Result};

/// Ends the name of an encrypted file.
pub(crate) const SUFFIX: &str = ".age";
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;
/// The type of the header's line with a [`Checksum`]. Other programs pass over a type that they do not know.
const CHECKSUM_STANZA: &str = "pg_ha-xxh3";

/// A file's clear content.
pub(crate) trait Clear: Read + Seek + Send {}

impl<T: Read + Seek + Send> Clear for T {}

/// A secret key, classic or post-quantum.
struct Identity {
    secret: Box<dyn age::Identity + Send + Sync>,
    public_key: String,
}

impl Identity {
    fn parse(line: &str) -> Option<Identity> {
        let of = |public_key, secret| Identity { secret, public_key };
        let classic = line
            .parse::<x25519::Identity>()
            .map(|key| of(key.to_public().to_string(), Box::new(key)));
        let post_quantum = |_| {
            line.parse::<pq::Identity>()
                .map(|key| of(key.to_public().to_string(), Box::new(key)))
        };
        classic.or_else(post_quantum).ok()
    }
}

#[allow(deprecated, reason = "Debian's age-keygen makes only classic keys")]
fn recipient(public_key: &str) -> io::Result<Box<dyn age::Recipient>> {
    match public_key.parse::<x25519::Recipient>() {
        Ok(classic) => Ok(Box::new(classic)),
        Err(_) => Ok(Box::new(
            public_key.parse::<pq::Recipient>().map_err(io::Error::other)?,
        )),
    }
}

/// The secret keys of a key file, which is read when the first is needed.
pub(crate) struct Keys {
    path: Option<String>,
    identities: OnceLock<Result<Vec<Identity>>>,
}

/// A message must not repeat a line, which may be most of a key.
fn parse(content: &[u8]) -> std::result::Result<Vec<Identity>, String> {
    let text = str::from_utf8(content).map_err(|_| "it is not text in UTF-8")?;
    let lines = (1..).zip(text.trim_start_matches('\u{feff}').lines().map(str::trim));
    let identity = |(number, line): (usize, &str)| {
        Identity::parse(line).ok_or_else(|| match line {
            _ if line.starts_with("age1") => format!("line {number} is a public key, not a secret one"),
            _ => format!("line {number} is not a secret key that begins with AGE-SECRET-KEY-"),
        })
    };
    let keys = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let identities: Vec<Identity> = keys.map(identity).collect::<std::result::Result<_, _>>()?;
    if identities.is_empty() {
        return Err("it has no key".to_owned());
    }
    Ok(identities)
}

fn read(path: &str) -> Result<Vec<Identity>> {
    let mut content = Vec::new();
    let file = std::fs::File::open(path);
    let read = file.and_then(|file| file.take(MAX_KEY_FILE_BYTES).read_to_end(&mut content));
    let identities = read
        .map_err(|error| error.to_string())
        .and_then(|_| parse(&content));
    identities.map_err(|reason| {
        let error = Error::new(format!("could not read key file \"{path}\": {reason}"));
        lacking(error.hint("It must be a file of age-keygen that the server's user can read."))
    })
}

fn lacking(error: Error) -> Error {
    Error {
        cause: Cause::MissingKey,
        ..error
    }
}

impl Keys {
    pub(crate) fn new(path: Option<String>) -> Keys {
        Keys {
            path,
            identities: OnceLock::new(),
        }
    }

    fn identities(&self) -> Result<&[Identity]> {
        let Some(path) = &self.path else { return Ok(&[]) };
        let identities = self.identities.get_or_init(|| read(path));
        identities.as_deref().map_err(Error::clone)
    }

    /// In the order of the file.
    pub(crate) fn public_keys(&self) -> Result<Vec<String>> {
        let identities = self.identities()?.iter();
        Ok(identities.map(|it| it.public_key.clone()).collect())
    }

    /// Opens a file, and decrypts it if its name says so. Damage shows only when it is read.
    pub(crate) fn open(&self, path: &Path) -> Result<Box<dyn Clear>> {
        let file = fs::File::open(path)?;
        if !is_encrypted(path) {
            return Ok(Box::new(file));
        }
        let identities = self
            .identities()?
            .iter()
            .map(|it| &*it.secret as &dyn age::Identity);
        match Decryptor::new_buffered(BufReader::new(file)).and_then(|it| it.decrypt(identities)) {
            Ok(clear) => Ok(Box::new(clear)),
            Err(DecryptError::NoMatchingKeys) => {
                let reason = (self.path.as_ref()).map_or("no key file was given".to_owned(), |path| {
                    format!("no key of \"{path}\" opens it")
                });
                let error = Error::new(format!("file \"{}\" is encrypted, and {reason}", path.display()));
                Err(lacking(error.hint(
                    "Pass the file with its key as --key-file. \"pg_ha backup list --from\" shows the keys that each backup needs.",
                )))
            }
            Err(error) => Err(error).context(|| format!("file \"{}\" is damaged", path.display())),
        }
    }
}

pub(crate) fn is_encrypted(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(SUFFIX.as_bytes())
}

/// A checksum of the content in the header, by which a member without the secret key knows a file that it has sent twice.
struct Checksum(OnceCell<String>);

/// A recipient that adds a [`Checksum`].
struct WithChecksum(Box<dyn age::Recipient>, Option<u128>);

impl age::Recipient for WithChecksum {
    fn wrap_file_key(
        &self,
        key: &FileKey,
    ) -> std::result::Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let (mut stanzas, labels) = self.0.wrap_file_key(key)?;
        stanzas.extend(self.1.map(|checksum| Stanza {
            tag: CHECKSUM_STANZA.to_owned(),
            args: vec![format!("{checksum:032x}")],
            body: Vec::new(),
        }));
        Ok((stanzas, labels))
    }
}

impl age::Identity for Checksum {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<std::result::Result<FileKey, DecryptError>> {
        if stanza.tag == CHECKSUM_STANZA {
            self.0.get_or_init(|| stanza.args.concat());
        }
        None
    }
}

/// The checksum that a file was [written](Writer::new) with.
pub(crate) fn checksum_of(path: &Path) -> Option<u128> {
    let decryptor = Decryptor::new_buffered(BufReader::new(fs::File::open(path).ok()?)).ok()?;
    let checksum = Checksum(OnceCell::new());
    let _never_opens = decryptor.decrypt([&checksum as &dyn age::Identity].into_iter());
    u128::from_str_radix(checksum.0.get()?, 16).ok()
}

/// A file that is encrypted if there is a key.
pub(crate) enum Writer<W: Write> {
    Clear(W),
    Encrypted(StreamWriter<W>),
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(output: W, public_key: Option<&str>, checksum: Option<u128>) -> io::Result<Writer<W>> {
        let Some(public_key) = public_key else {
            return Ok(Writer::Clear(output));
        };
        let recipient = WithChecksum(recipient(public_key)?, checksum);
        let encryptor = Encryptor::with_recipients([&recipient as &dyn age::Recipient].into_iter());
        let encryptor = encryptor.map_err(|error| io::Error::other(error.to_string()))?;
        encryptor.wrap_output(output).map(Writer::Encrypted)
    }

    pub(crate) fn finish(self) -> io::Result<W> {
        match self {
            Writer::Clear(output) => Ok(output),
            Writer::Encrypted(stream) => stream.finish(),
        }
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Writer::Clear(output) => output.write(bytes),
            Writer::Encrypted(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Writer::Clear(output) => output.flush(),
            Writer::Encrypted(stream) => stream.flush(),
        }
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret;

    use super::*;
    use crate::files::Temporary;

    #[test]
    fn a_key_file_is_read_as_editors_save_it_and_no_error_repeats_it() {
        let key = pq::Identity::generate();
        let (secret, public) = (
            key.to_string().expose_secret().to_owned(),
            key.to_public().to_string(),
        );
        let parsed = |text: String| parse(text.as_bytes()).map(|keys| keys[0].public_key.clone());
        assert_eq!(
            parsed(format!("\u{feff}# created\r\n\r\n {secret} \r\n")),
            Ok(public.clone())
        );
        assert_eq!(
            parsed(public),
            Err("line 1 is a public key, not a secret one".to_owned())
        );
        assert_eq!(parsed("# nothing".to_owned()), Err("it has no key".to_owned()));
        assert!(parse(b"\xff\xfeA\0").is_err());
        for length in 22..secret.len() {
            assert!(parsed(secret[..length].to_owned()).is_err_and(|error| !error.contains(&secret[..22])));
        }
    }

    #[test]
    fn only_its_key_opens_a_file_but_its_checksum_needs_none() {
        let (directory, key) = (Temporary::new().unwrap(), pq::Identity::generate());
        let path = directory.path().join("file.age");
        let public = key.to_public().to_string();
        let mut writer = Writer::new(Vec::new(), Some(&public), Some(7)).unwrap();
        writer.write_all(b"rows").unwrap();
        fs::write(&path, writer.finish().unwrap()).unwrap();
        let with = |identities: Vec<pq::Identity>| Keys {
            path: Some("keys".to_owned()),
            identities: Ok(Vec::from_iter(
                identities
                    .iter()
                    .filter_map(|it| Identity::parse(it.to_string().expose_secret())),
            ))
            .into(),
        };
        assert_eq!(checksum_of(&path), Some(7));
        for keys in [
            Keys::new(None),
            Keys::new(Some("/absent".to_owned())),
            with(vec![pq::Identity::generate()]),
        ] {
            assert!(
                keys.open(&path)
                    .is_err_and(|error| error.cause == Cause::MissingKey)
            );
        }
        let clear = with(vec![pq::Identity::generate(), key]).open(&path).unwrap();
        assert_eq!(io::read_to_string(clear).unwrap(), "rows");
    }
}
