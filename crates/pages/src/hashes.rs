//! The file of a full backup with the hashes of its pages.
//!
//! It begins with a random key. For each file follow the hash of its path, the number of its pages, and their hashes. All
//! numbers are little-endian.

use std::collections::HashMap;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};

use twox_hash::XxHash3_128;

/// The length of a key.
pub const KEY_BYTES: usize = 192;
const HASH_BYTES: u64 = 16;

/// Nobody who writes rows knows it, so nobody can make a page that has another's hash.
pub struct Key(pub [u8; KEY_BYTES]);

impl Key {
    fn hash(&self, bytes: &[u8]) -> io::Result<u128> {
        XxHash3_128::oneshot_with_secret(&self.0, bytes).map_err(io::Error::other)
    }

    /// It depends on the page's place, so that a damaged file cannot vouch for an equal page elsewhere.
    fn of_page(&self, file: u128, number: u64, page: &[u8]) -> io::Result<u128> {
        Ok(self.hash(page)? ^ file.wrapping_add(number.into()))
    }
}

/// Writes the file.
pub struct Recorder<W> {
    key: Key,
    output: W,
    file: u128,
}

impl<W: Write> Recorder<W> {
    pub fn new(key: Key, mut output: W) -> io::Result<Recorder<W>> {
        output.write_all(&key.0)?;
        Ok(Recorder { key, output, file: 0 })
    }

    pub(crate) fn begin(&mut self, path: &[u8], pages: u64) -> io::Result<()> {
        self.file = self.key.hash(path)?;
        self.output.write_all(&self.file.to_le_bytes())?;
        self.output.write_all(&pages.to_le_bytes())
    }

    pub(crate) fn add(&mut self, number: u64, page: &[u8]) -> io::Result<()> {
        let hash = self.key.of_page(self.file, number, page)?;
        self.output.write_all(&hash.to_le_bytes())
    }

    pub fn into_output(self) -> W {
        self.output
    }
}

/// Reads the file. Only the place of each path stays in memory.
pub struct Index<R> {
    key: Key,
    input: BufReader<R>,
    position: u64,
    /// The position and the number of each file's hashes.
    places: HashMap<u128, (u64, u64)>,
    file: u128,
    /// The hashes of the present file that were not read yet.
    left: u64,
}

pub(crate) fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes).map(|()| bytes)
}

impl<R: Read + Seek> Index<R> {
    pub fn open(mut input: R) -> io::Result<Index<R>> {
        let length = input.seek(SeekFrom::End(0))?;
        input.rewind()?;
        let mut input = BufReader::new(input);
        let mut index = Index {
            key: Key(read_array(&mut input)?),
            input,
            position: KEY_BYTES as u64,
            places: HashMap::new(),
            file: 0,
            left: 0,
        };
        while index.position < length {
            let file = u128::from_le_bytes(index.read()?);
            let pages = u64::from_le_bytes(index.read()?);
            let end = index.position.saturating_add(pages.saturating_mul(HASH_BYTES));
            if end > length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            index.places.insert(file, (index.position, pages));
            index.go_to(end)?;
        }
        Ok(index)
    }

    fn read<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        self.position += N as u64;
        read_array(&mut self.input)
    }

    fn go_to(&mut self, position: u64) -> io::Result<()> {
        let distance = position.wrapping_sub(self.position).cast_signed();
        self.position = position;
        self.input.seek_relative(distance)
    }

    /// Turns to a file, and returns whether the full backup has pages of it.
    pub(crate) fn begin(&mut self, path: &[u8]) -> io::Result<bool> {
        self.file = self.key.hash(path)?;
        let (position, pages) = self.places.get(&self.file).copied().unwrap_or((self.position, 0));
        self.left = pages;
        self.go_to(position).map(|()| pages > 0)
    }

    /// Whether the full backup has this page. Must be called for each page of the file in turn.
    pub(crate) fn has(&mut self, number: u64, page: &[u8]) -> io::Result<bool> {
        let Some(left) = self.left.checked_sub(1) else {
            return Ok(false);
        };
        self.left = left;
        Ok(u128::from_le_bytes(self.read()?) == self.key.of_page(self.file, number, page)?)
    }
}
