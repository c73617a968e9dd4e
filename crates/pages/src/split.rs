//! The filter itself. It divides the stream into parts, which a restore can unpack at the same time.

use std::ffi::OsStr;
use std::io::{self, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;

use tar::{Archive, Builder, Header};

use crate::PAGE;
use crate::hashes::{Index, Recorder};
use crate::patch::{self, Head};

/// The last member of the stream.
pub const MANIFEST: &str = "backup_manifest";
const TAR_BLOCK: u64 = 512;
const PAGES_AT_ONCE: usize = 32;

/// Where the filter writes.
pub trait Output {
    type Part: Write;
    /// A part ends with the first file after so many bytes.
    const PART_BYTES: u64 = 256 << 20;
    /// A patch ends with the first page after so many.
    const PATCH_BYTES: usize = 4 << 20;

    fn begin_part(&mut self) -> io::Result<Self::Part>;
    fn end_part(&mut self, part: Self::Part) -> io::Result<()>;
    fn store_manifest(&mut self, manifest: &mut dyn Read) -> io::Result<()>;
}

/// What the filter stores of a file.
pub trait Filter {
    /// Reads the file's content from `input`, and returns how many bytes it has added to the part.
    fn file<O: Output>(&mut self, file: File<'_>, part: &mut Builder<O::Part>) -> io::Result<u64>;
}

/// A regular file of the stream.
pub struct File<'a> {
    header: &'a Header,
    path: &'a [u8],
    size: u64,
    input: &'a mut dyn Read,
    buffer: &'a mut [u8],
}

impl File<'_> {
    /// Calls `visit` with runs of pages, and the number of the first of each.
    fn read(&mut self, mut visit: impl FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<()> {
        for position in (0..self.size).step_by(self.buffer.len()) {
            let length = (self.size - position).min(self.buffer.len() as u64) as usize;
            self.input.read_exact(&mut self.buffer[..length])?;
            visit(position / PAGE as u64, &self.buffer[..length])?;
        }
        Ok(())
    }
}

/// A full backup.
impl<W: Write> Filter for Recorder<W> {
    fn file<O: Output>(&mut self, mut file: File<'_>, part: &mut Builder<O::Part>) -> io::Result<u64> {
        let output = part.get_mut();
        output.write_all(file.header.as_bytes())?;
        self.begin(file.path, file.size.div_ceil(PAGE as u64))?;
        file.read(|first, run| {
            let mut pages = (first..).zip(run.chunks(PAGE));
            pages.try_for_each(|(number, page)| self.add(number, page))?;
            output.write_all(run)
        })?;
        let padding = file.size.next_multiple_of(TAR_BLOCK) - file.size;
        output.write_all(&[0; TAR_BLOCK as usize][..padding as usize])?;
        Ok(file.size)
    }
}

/// An incremental backup.
impl<R: Read + Seek> Filter for Index<R> {
    fn file<O: Output>(&mut self, mut file: File<'_>, part: &mut Builder<O::Part>) -> io::Result<u64> {
        let head = Head {
            size: file.size,
            builds_on_full: self.begin(file.path)? && file.size > 0,
        };
        let (name, mode) = (
            [file.path, patch::SUFFIX.as_bytes()].concat(),
            file.header.mode()?,
        );
        let (mut pending, mut stored) = (head.bytes(), 0);
        let mut store = |patch: &[u8]| {
            let mut header = Header::new_gnu();
            header.set_mode(mode);
            header.set_size(patch.len() as u64);
            stored += patch.len() as u64;
            part.append_data(&mut header, OsStr::from_bytes(&name), patch)
        };
        file.read(|first, run| {
            for (number, page) in (first..).zip(run.chunks(PAGE)) {
                if self.has(number, page)? {
                    continue;
                }
                if pending.len() >= O::PATCH_BYTES {
                    store(&std::mem::replace(&mut pending, head.bytes()))?;
                }
                patch::append(&mut pending, number, page);
            }
            Ok(())
        })?;
        store(&pending)?;
        Ok(stored)
    }
}

/// Reads a stream to its end.
pub fn run<O: Output>(input: impl Read, filter: &mut impl Filter, output: &mut O) -> io::Result<()> {
    let (mut archive, mut buffer) = (Archive::new(input), vec![0; PAGES_AT_ONCE * PAGE]);
    let (mut part, mut stored, mut has_manifest) = (Builder::new(output.begin_part()?), 0, false);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let (header, path) = (entry.header().clone(), entry.path_bytes().into_owned());
        if path == MANIFEST.as_bytes() {
            output.store_manifest(&mut entry)?;
            has_manifest = true;
            continue;
        }
        if stored >= O::PART_BYTES {
            let full = std::mem::replace(&mut part, Builder::new(output.begin_part()?));
            output.end_part(full.into_inner()?)?;
            stored = 0;
        }
        if !header.entry_type().is_file() {
            part.append(&header, io::empty())?;
            continue;
        }
        let file = File {
            header: &header,
            path: &path,
            size: entry.size(),
            input: &mut entry,
            buffer: &mut buffer,
        };
        stored += TAR_BLOCK + filter.file::<O>(file, &mut part)?;
    }
    // The writer must not find the pipe closed.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    if !has_manifest {
        return Err(io::Error::other("the backup ends before its manifest"));
    }
    output.end_part(part.into_inner()?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Cursor;

    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};

    use super::*;
    use crate::hashes::{KEY_BYTES, Key};
    use crate::patch::Patch;

    type Files = BTreeMap<String, Vec<u8>>;

    #[derive(Default)]
    struct Parts(Vec<Vec<u8>>);

    impl Output for Parts {
        type Part = Vec<u8>;
        const PART_BYTES: u64 = 30_000;
        const PATCH_BYTES: usize = 10_000;

        fn begin_part(&mut self) -> io::Result<Vec<u8>> {
            Ok(Vec::new())
        }

        fn end_part(&mut self, part: Vec<u8>) -> io::Result<()> {
            self.0.push(part);
            Ok(())
        }

        fn store_manifest(&mut self, _manifest: &mut dyn Read) -> io::Result<()> {
            Ok(())
        }
    }

    fn stream<'a>(files: impl Iterator<Item = (&'a String, &'a Vec<u8>)>) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        let files = files.map(|(name, content)| (name.as_str(), &content[..]));
        for (name, content) in files.chain([(MANIFEST, &b"{}"[..])]) {
            let mut header = Header::new_ustar();
            header.set_mode(0o600);
            header.set_size(content.len() as u64);
            builder.append_data(&mut header, name, content).unwrap();
        }
        builder.into_inner().unwrap()
    }

    fn members(parts: &Parts) -> Vec<(String, Vec<u8>)> {
        let mut found = Vec::new();
        for part in &parts.0 {
            for entry in Archive::new(&part[..]).entries().unwrap() {
                let (mut entry, mut content) = (entry.unwrap(), Vec::new());
                entry.read_to_end(&mut content).unwrap();
                found.push((entry.path().unwrap().display().to_string(), content));
            }
        }
        found
    }

    /// The parts and the hashes.
    fn full(files: &Files) -> (Parts, Vec<u8>) {
        let key = Key(std::array::from_fn::<_, KEY_BYTES, _>(|index| {
            (index * 37 + 11) as u8
        }));
        let (mut recorder, mut parts) = (Recorder::new(key, Vec::new()).unwrap(), Parts::default());
        run(&stream(files.iter())[..], &mut recorder, &mut parts).unwrap();
        (parts, recorder.into_output())
    }

    /// Few names and few kinds of pages, so that two sets have much in common.
    fn files() -> impl Strategy<Value = Files> {
        let content = (prop::collection::vec(0..3u8, 0..40), 0..3usize).prop_map(|(pages, cut)| {
            let mut content = Vec::from_iter(pages.iter().flat_map(|byte| [*byte; PAGE]));
            content.truncate(content.len().saturating_sub(cut * 700));
            content
        });
        let name = prop::sample::select(
            ["base/1/2", "base/1/2.1", "base/1/2.pages", "label"]
                .map(String::from)
                .to_vec(),
        );
        prop::collection::btree_map(name, content, 0..4)
    }

    proptest! {
        #![proptest_config(Config { cases: 60, rng_seed: RngSeed::Fixed(9), failure_persistence: None, ..Config::default() })]

        #[test]
        fn patches_have_just_the_changed_pages_and_give_the_later_files(earlier in files(), later in files()) {
            let (parts, hashes) = full(&earlier);
            prop_assert!(Files::from_iter(members(&parts)) == earlier);
            // Another member lists its files in another order.
            let (mut index, mut parts) = (Index::open(Cursor::new(hashes)).unwrap(), Parts::default());
            run(&stream(later.iter().rev())[..], &mut index, &mut parts).unwrap();
            let mut restored = Files::new();
            for (name, content) in members(&parts) {
                let name = name.strip_suffix(patch::SUFFIX).unwrap();
                let mut patch = Patch::open(&content[..], content.len() as u64).unwrap();
                let before = if patch.head.builds_on_full { earlier[name].clone() } else { Vec::new() };
                let file = restored.entry(name.to_owned()).or_insert_with(|| before.clone());
                file.resize(patch.head.size as usize, 0xFF);
                while let Some((position, page)) = patch.next_page().unwrap() {
                    prop_assert!(before.chunks(PAGE).nth(position as usize / PAGE) != Some(page));
                    file[position as usize..][..page.len()].copy_from_slice(page);
                }
            }
            prop_assert!(restored == later);
        }

        #[test]
        fn a_stream_that_ends_early_is_no_backup(files in files(), percent in 0..100usize) {
            let stream = stream(files.iter());
            // Without the manifest and the two empty blocks.
            let cut = &stream[..(stream.len() - 2048) * percent / 100];
            let mut index = Index::open(Cursor::new(full(&files).1)).unwrap();
            prop_assert!(run(cut, &mut index, &mut Parts::default()).is_err());
        }

        #[test]
        fn damaged_input_is_an_error_or_is_read(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            let _no_panic = Index::open(Cursor::new(&bytes));
            if let Ok(mut patch) = Patch::open(&bytes[..], bytes.len() as u64) {
                let size = patch.head.size;
                while let Ok(Some((position, page))) = patch.next_page() {
                    prop_assert!(position + page.len() as u64 <= size);
                }
            }
        }
    }
}
