//! The command line with which a postmaster executes itself again.
//!
//! It has changed into its data directory since it was started, so relative paths no longer lead where they did.

/// The absolute paths that the running server resolved.
#[derive(Debug, Clone, Copy)]
pub struct Paths<'a> {
    /// The server's program.
    pub program: &'a [u8],
    /// `data_directory`.
    pub data_directory: &'a [u8],
    /// `config_file`.
    pub config_file: &'a [u8],
    /// `hba_file`.
    pub hba_file: &'a [u8],
    /// `ident_file`.
    pub ident_file: &'a [u8],
}

/// The options of `postgres` that take a value.
const WITH_VALUE: &[u8] = b"BcCDdfhkNprStW-";

/// `words` with every relative path replaced. `pgdata` is the environment variable.
pub fn with_absolute_paths(words: &[Vec<u8>], pgdata: Option<&[u8]>, paths: Paths<'_>) -> Vec<Vec<u8>> {
    let mut words = words.to_vec();
    let Some(program) = words.first_mut() else {
        return words;
    };
    make_absolute(program, 0, paths.program);
    let (mut directory, mut names_config_file) = (None, false);
    let mut index = 1;
    while let Some(word) = words.get(index) {
        let letters = word.strip_prefix(b"-").unwrap_or_default();
        if let Some(at) = letters.iter().position(|letter| WITH_VALUE.contains(letter)) {
            let letter = letters[at];
            // The value is the rest of this word, or the next word.
            let separate = at + 1 == letters.len();
            index += usize::from(separate);
            let start = if separate { 0 } else { at + 2 };
            match (letter, words.get_mut(index)) {
                (b'D', Some(_)) => directory = Some((index, start)),
                (b'c' | b'-', Some(word)) => names_config_file |= fix_setting(word, start, paths),
                _ => {}
            }
        }
        index += 1;
    }
    // -D and PGDATA name the directory of postgresql.conf, unless that file is named by itself.
    let absolute = match paths.config_file.strip_suffix(b"/postgresql.conf") {
        Some(parent) if !names_config_file => parent,
        _ => paths.data_directory,
    };
    match directory {
        Some((index, start)) => make_absolute(&mut words[index], start, absolute),
        None if pgdata.is_some_and(|path| !path.starts_with(b"/")) => {
            words.extend([b"-D".to_vec(), absolute.to_vec()])
        }
        None => {}
    }
    words
}

/// Replaces the path of a `name=value` that begins at `start`. Returns whether the setting is `config_file`.
fn fix_setting(word: &mut Vec<u8>, start: usize, paths: Paths<'_>) -> bool {
    let Some(length) = word[start..].iter().position(|byte| *byte == b'=') else {
        return false;
    };
    let name = String::from_utf8_lossy(&word[start..start + length])
        .to_ascii_lowercase()
        .replace('-', "_");
    let absolute = match name.as_str() {
        "data_directory" => paths.data_directory,
        "config_file" => paths.config_file,
        "hba_file" => paths.hba_file,
        "ident_file" => paths.ident_file,
        _ => return false,
    };
    make_absolute(word, start + length + 1, absolute);
    name == "config_file"
}

fn make_absolute(word: &mut Vec<u8>, start: usize, absolute: &[u8]) {
    if word.get(start) != Some(&b'/') {
        word.truncate(start);
        word.extend_from_slice(absolute);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PATHS: Paths<'static> = Paths {
        program: b"/bin/postgres",
        data_directory: b"/data",
        config_file: b"/etc/postgresql.conf",
        hba_file: b"/etc/hba",
        ident_file: b"/etc/ident",
    };

    fn fixed(line: &str, pgdata: Option<&str>) -> String {
        let words: Vec<Vec<u8>> = line.split(' ').map(|word| word.as_bytes().to_vec()).collect();
        let words = with_absolute_paths(&words, pgdata.map(str::as_bytes), PATHS);
        String::from_utf8(words.join(&b' ')).unwrap()
    }

    #[test]
    fn relative_paths_are_replaced() {
        for (line, pgdata, expected) in [
            ("postgres", Some("etc"), "/bin/postgres -D /etc"),
            ("bin/postgres -D etc", Some("other"), "/bin/postgres -D /etc"),
            ("postgres -iDetc -p 1", None, "/bin/postgres -iD/etc -p 1"),
            (
                "postgres -D d -c config_file=c",
                None,
                "/bin/postgres -D /data -c config_file=/etc/postgresql.conf",
            ),
            (
                "postgres --hba-file=h -cident_file=i",
                None,
                "/bin/postgres --hba-file=/etc/hba -cident_file=/etc/ident",
            ),
        ] {
            assert_eq!(fixed(line, pgdata), expected);
        }
    }

    #[test]
    fn everything_else_stays() {
        for line in [
            "/x/postgres",
            "/x/postgres -D /y -c hba_file=/z -c cluster_name=-Dx -k -D",
        ] {
            assert_eq!(fixed(line, Some("/y")), line);
        }
    }

    proptest! {
        #[test]
        fn a_second_restart_changes_nothing(words in prop::collection::vec("(-|--)?(D|c|i|p|hba_file=|/|x){1,3}", 0..6)) {
            let words: Vec<Vec<u8>> = words.into_iter().map(String::into_bytes).collect();
            let once = with_absolute_paths(&words, None, PATHS);
            prop_assert_eq!(with_absolute_paths(&once, None, PATHS), once);
        }
    }
}
