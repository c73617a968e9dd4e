//! The search for secrets in files, also for one that the server has compressed or split.
//!
//! A WAL page's header can interrupt a value, and TOAST's compression puts a control byte after every eight literal ones.
//! So the search is for pieces of eight bytes. A file has a secret if it has two different pieces; one could be chance.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use data_encoding::HEXLOWER;

const PIECE: usize = 8;
/// That much of a secret is searched for.
pub(super) const LENGTH: usize = 32;

#[derive(Default)]
pub(super) struct Secrets {
    /// Each piece, as text and in hexadecimal, with the name of its secret.
    pieces: BTreeMap<String, String>,
}

/// A secret in a file.
pub(super) struct Sighting {
    pub(super) secret: String,
    pub(super) file: PathBuf,
    /// The printable bytes around it.
    pub(super) excerpt: String,
}

impl Secrets {
    /// Returns whether the secret is new.
    pub(super) fn add(&mut self, name: &str, value: &str) -> Result<bool> {
        let value = value.as_bytes().get(..LENGTH);
        let value = value.with_context(|| format!("{name} is too short"))?;
        let before = self.pieces.len();
        let texts = value
            .windows(PIECE)
            .map(String::from_utf8_lossy)
            .map(String::from);
        for piece in texts.chain(value.chunks(PIECE).map(hexadecimal)) {
            self.pieces.entry(piece).or_insert_with(|| name.to_owned());
        }
        Ok(self.pieces.len() > before)
    }

    pub(super) fn knows(&self, name: &str) -> bool {
        self.pieces.values().any(|known| known == name)
    }

    /// Files may vanish meanwhile.
    pub(super) fn search(&self, files: &[PathBuf]) -> Result<Vec<Sighting>> {
        let patterns = Vec::from_iter(self.pieces.keys().map(String::as_str)).join("\n");
        let mut found = BTreeMap::<(PathBuf, &str), (u64, BTreeSet<&str>)>::new();
        for some in files.chunks(2000) {
            // Unoptimised code of our own would be several times slower.
            let mut grep = Command::new("grep");
            grep.env("LC_ALL", "C").args(["-FaobHsZ", "-e", &patterns]);
            let output = grep.args(some).output().context("could not run grep")?;
            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(errors.is_empty(), "grep has failed: {errors}");
            for line in String::from_utf8_lossy(&output.stdout).lines() {
                let (file, rest) = line.split_once('\0').context("grep names no file")?;
                let (offset, piece) = rest.split_once(':').context("grep names no offset")?;
                let (piece, secret) = self.pieces.get_key_value(piece).context("unknown piece")?;
                let first = (offset.parse()?, BTreeSet::new());
                let (_, pieces) = found.entry((file.into(), secret)).or_insert(first);
                pieces.insert(piece);
            }
        }
        found.retain(|_, (_, pieces)| pieces.len() > 1);
        let sightings = found.into_iter().map(|((file, secret), (offset, _))| Sighting {
            secret: secret.to_owned(),
            excerpt: excerpt(&file, offset),
            file,
        });
        Ok(sightings.collect())
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

fn excerpt(file: &Path, offset: u64) -> String {
    let mut bytes = [0; 160];
    _ = File::open(file).and_then(|file| file.read_at(&mut bytes, offset.saturating_sub(130)));
    let printable = bytes.into_iter().filter(|byte| (b' '..=b'~').contains(byte));
    printable.map(char::from).collect()
}

/// The regular files below a directory.
pub(super) fn files_in(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => files.extend(files_in(&entry.path())),
            Ok(kind) if kind.is_file() => files.push(entry.path()),
            _ => {}
        }
    }
    files
}
