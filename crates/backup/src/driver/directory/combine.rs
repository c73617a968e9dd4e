//! Combines an unpacked incremental backup with its full backup, in place. The result is that of `pg_combinebackup`, which
//! writes a third copy, and so needs room for twice the data.
//!
//! In an incremental backup, `INCREMENTAL.NAME` stands for the relation file `NAME`. It has three words: a magic number,
//! the number of its blocks, and how many blocks of the earlier file still count. The blocks' numbers follow, and from
//! the next block boundary on their contents.

use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use fs_err as fs;

use crate::error::{Context, Error, Result};
use crate::{files, process};

const PREFIX: &str = "INCREMENTAL.";
const MAGIC: u64 = 0xd3ae_1f0d;
const LABEL: &str = "backup_label";
/// Begins the lines of a label that name the start of the earlier backup. No server starts with them.
const ORIGIN: &str = "INCREMENTAL FROM ";

/// Completes the incremental backup in `data` with files that it takes out of `full`.
pub(super) fn run(data: &Path, full: &Path) -> Result<()> {
    let label = fs::read_to_string(data.join(LABEL))?;
    require_origin(&label, &fs::read_to_string(full.join(LABEL))?)?;
    let block_size = process::control_file(data)?
        .field("Database block size")?
        .parse()?;
    let databases = files::names(&data.join("base"))?.into_iter();
    let databases = databases.map(|name| Path::new("base").join(name));
    for directory in databases.chain([PathBuf::from("global")]) {
        let own = data.join(&directory);
        for name in if own.is_dir() {
            files::names(&own)?
        } else {
            Vec::new()
        } {
            let Some(bare) = name.strip_prefix(PREFIX) else {
                continue;
            };
            process::check_interrupt()?;
            fs::rename(full.join(&directory).join(bare), own.join(bare))?;
            patch(&own.join(bare), &own.join(&name), block_size)
                .context(|| format!("could not apply \"{}\"", directory.join(&name).display()))?;
            fs::remove_file(own.join(&name))?;
        }
    }
    let lines = label
        .split_inclusive('\n')
        .filter(|line| !line.starts_with(ORIGIN));
    Ok(fs::write(data.join(LABEL), String::from_iter(lines))?)
}

/// The first word of a label's field.
fn field<'a>(label: &'a str, name: &str) -> Option<&'a str> {
    let value = label
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))?;
    value.split(' ').next()
}

fn require_origin(label: &str, full: &str) -> Result<()> {
    let wanted = field(label, "INCREMENTAL FROM LSN").zip(field(label, "INCREMENTAL FROM TLI"));
    let found = field(full, "START WAL LOCATION").zip(field(full, "START TIMELINE"));
    if wanted.is_some() && wanted == found && !full.contains(ORIGIN) {
        return Ok(());
    }
    Err(
        Error::new("the incremental backup does not build on the full backup that it names")
            .hint("Restore another backup with --backup."),
    )
}

fn word(input: &mut impl Read) -> Result<u64> {
    let mut bytes = [0; 4];
    input.read_exact(&mut bytes)?;
    Ok(u32::from_ne_bytes(bytes).into())
}

/// Writes the blocks of the file `changes` into `path`. A block that neither has is zero.
fn patch(path: &Path, changes: &Path, block_size: u64) -> Result<()> {
    let changes = fs::File::open(changes)?;
    let mut header = BufReader::new(&changes);
    if word(&mut header)? != MAGIC {
        return Err(Error::new("its format is unknown"));
    }
    let count = word(&mut header)?;
    let kept = word(&mut header)? * block_size;
    let header_size = 4 * (3 + count);
    let start = header_size.next_multiple_of(if count == 0 { 1 } else { block_size });
    if changes.metadata()?.len() != start + count * block_size {
        return Err(Error::new("its length does not fit its header"));
    }
    let file = fs::OpenOptions::new().write(true).open(path)?;
    let length = file.metadata()?.len();
    if length != kept {
        // The full backup may have caught the start of a new block.
        file.set_len(kept.min(length - length % block_size))?;
        file.set_len(kept)?;
    }
    let mut block = vec![0; usize::try_from(block_size)?];
    for index in 0..count {
        changes
            .file()
            .read_exact_at(&mut block, start + index * block_size)?;
        file.file()
            .write_all_at(&block, word(&mut header)? * block_size)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = 16;

    /// Each letter of `earlier` and of the result is a block, and a dot is one of zeros.
    fn patched(earlier: &[u8], kept: u32, blocks: &[(u32, u8)], cut: usize) -> Result<String> {
        let directory = files::Temporary::new().unwrap();
        let (path, changes) = (directory.path().join("1"), directory.path().join("changes"));
        let mut content = Vec::from_iter(earlier.iter().flat_map(|letter| [*letter; BLOCK]));
        content.extend(b"torn");
        fs::write(&path, content).unwrap();
        let words = [MAGIC as u32, blocks.len() as u32, kept].into_iter();
        let words = words.chain(blocks.iter().map(|(number, _)| *number));
        let mut content = Vec::from_iter(words.flat_map(u32::to_ne_bytes));
        if !blocks.is_empty() {
            content.resize(content.len().next_multiple_of(BLOCK), 0);
        }
        content.extend(blocks.iter().flat_map(|(_, letter)| [*letter; BLOCK]));
        fs::write(&changes, &content[cut..]).unwrap();
        patch(&path, &changes, BLOCK as u64)?;
        let result = fs::read(path).unwrap();
        let letters = result.chunks(BLOCK).map(|block| char::from(block[0].max(b'.')));
        Ok(letters.collect())
    }

    #[test]
    fn blocks_are_replaced_cut_off_and_added() {
        let result = |kept, blocks: &[(u32, u8)]| patched(b"abcd", kept, blocks, 0).ok().unwrap();
        assert_eq!(result(4, &[]), "abcd");
        assert_eq!(result(4, &[(1, b'X'), (3, b'Y')]), "aXcY");
        assert_eq!(result(2, &[]), "ab");
        assert_eq!(result(1, &[(3, b'X')]), "a..X");
        assert_eq!(result(7, &[(5, b'X')]), "abcd.X.");
        assert!(patched(b"abcd", 4, &[(1, b'X')], 4).is_err());
    }

    #[test]
    fn only_the_named_full_backup_is_taken() {
        let label = "START WAL LOCATION: 0/9 (file 1)\nINCREMENTAL FROM LSN: 0/5\nINCREMENTAL FROM TLI: 2\n";
        let full =
            |lsn, timeline| format!("START WAL LOCATION: {lsn} (file 1)\nSTART TIMELINE: {timeline}\n");
        assert!(require_origin(label, &full("0/5", 2)).is_ok());
        assert!(require_origin(label, &full("0/50", 2)).is_err());
        assert!(require_origin(label, &full("0/5", 1)).is_err());
        assert!(require_origin("", "").is_err());
    }
}
