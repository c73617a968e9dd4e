//! The startup parameter `options`: a server process's command line, each of whose switches stands for settings.

use pg_ha_router_api::backend::Setting;

use crate::wire::SqlError;

/// The switches that have an argument.
const WITH_ARGUMENT: &[u8] = b"-BCDNSWcdfhkprtv";

/// The words of a text, with backslash as the escape.
fn words(text: &[u8]) -> Vec<Vec<u8>> {
    let mut words = vec![Vec::new()];
    let mut bytes = text.iter();
    while let Some(byte) = bytes.next() {
        match (byte, words.last_mut()) {
            (b'\\', Some(word)) => word.extend(bytes.next()),
            (_, Some(word)) if !byte.is_ascii_whitespace() => word.push(*byte),
            _ => words.push(Vec::new()),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

/// The settings, in their order.
pub(super) fn parse(text: &[u8]) -> Result<Vec<Setting>, SqlError> {
    let words = words(text);
    let mut rest = words.iter();
    let mut settings = Vec::new();
    while let Some(word) = rest.next() {
        if word == b"--" && rest.as_slice().is_empty() {
            break;
        }
        let mut switches = word
            .strip_prefix(b"-")
            .filter(|switches| !switches.is_empty())
            .ok_or_else(|| invalid(word))?;
        while let [switch, after @ ..] = switches {
            let mut argument = &[][..];
            switches = after;
            if WITH_ARGUMENT.contains(switch) {
                argument = std::mem::take(&mut switches);
                if argument.is_empty() && *switch != b'-' {
                    argument = rest.next().ok_or_else(|| invalid(word))?;
                }
            }
            settings.extend(meaning(*switch, argument).ok_or_else(|| invalid(word))?);
        }
    }
    Ok(settings)
}

fn invalid(word: &[u8]) -> SqlError {
    let word = String::from_utf8_lossy(word);
    SqlError::new(
        "42601",
        format!("invalid command-line argument for server process: {word}"),
    )
    .hint("Write each option as -c name=value.")
}

/// None if no client may give the switch, or its argument is invalid.
fn meaning(switch: u8, argument: &[u8]) -> Option<Vec<Setting>> {
    let (name, value): (&str, &[u8]) = match (switch, argument) {
        (b'c' | b'-', _) => {
            let (name, value) = argument.split_at(argument.iter().position(|byte| *byte == b'=')?);
            let name = name.iter().map(|byte| if *byte == b'-' { b'_' } else { *byte });
            return Some(vec![(name.collect(), value[1..].to_vec())]);
        }
        (b'd', _) => return Some(debug_level(str::from_utf8(argument).ok()?.parse().unwrap_or(0))),
        // The server ignores these from a client.
        (b'b' | b'C' | b'D' | b'E' | b'j' | b'r' | b'T' | b'v', _) => return Some(Vec::new()),
        (b'e', _) => ("datestyle", b"euro"),
        (b'f', [b'b', ..]) => ("enable_bitmapscan", b"off"),
        (b'f', [b'h', ..]) => ("enable_hashjoin", b"off"),
        (b'f', [b'i', ..]) => ("enable_indexscan", b"off"),
        (b'f', [b'm', ..]) => ("enable_mergejoin", b"off"),
        (b'f', [b'n', ..]) => ("enable_nestloop", b"off"),
        (b'f', [b'o', ..]) => ("enable_indexonlyscan", b"off"),
        (b'f', [b's', ..]) => ("enable_seqscan", b"off"),
        (b'f', [b't', ..]) => ("enable_tidscan", b"off"),
        (b'O', _) => ("allow_system_table_mods", b"on"),
        (b'P', _) => ("ignore_system_indexes", b"on"),
        (b'S', _) => ("work_mem", argument),
        (b's', _) => ("log_statement_stats", b"on"),
        (b't', [b'p', b'a', ..]) => ("log_parser_stats", b"on"),
        (b't', [b'p', b'l', ..]) => ("log_planner_stats", b"on"),
        (b't', [b'e', ..]) => ("log_executor_stats", b"on"),
        (b'W', _) => ("post_auth_delay", argument),
        _ => return None,
    };
    Some(vec![(name.into(), value.to_vec())])
}

/// Each level from 2 on adds a setting.
fn debug_level(level: usize) -> Vec<Setting> {
    let messages = if level == 0 {
        "notice".to_owned()
    } else {
        format!("debug{level}")
    };
    let all = [
        ("log_min_messages", &*messages),
        ("log_statement", "all"),
        ("debug_print_parse", "on"),
        ("debug_print_plan", "on"),
        ("debug_print_rewritten", "on"),
    ];
    all.iter()
        .take(level.max(1))
        .map(|&(name, value)| (name.into(), value.into()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> Option<String> {
        let settings = parse(text.as_bytes()).ok()?;
        let pairs: Vec<_> = settings
            .iter()
            .map(|(name, value)| format!("{}={}", name.escape_ascii(), value.escape_ascii()))
            .collect();
        Some(pairs.join(" "))
    }

    #[test]
    fn switches_stand_for_settings() {
        for (text, settings) in [
            (
                "-e -S 2048 -fs",
                "datestyle=euro work_mem=2048 enable_seqscan=off",
            ),
            (
                "-eS1MB -Ef h --",
                "datestyle=euro work_mem=1MB enable_hashjoin=off",
            ),
            (
                "-d2 -d 0",
                "log_min_messages=debug2 log_statement=all log_min_messages=notice",
            ),
            ("-ec a=-S", "datestyle=euro a=-S"),
        ] {
            assert_eq!(shown(text).as_deref(), Some(settings), "{text}");
        }
        for text in ["-", "a=1", "-S", "-fx", "-c a", "-p 1", "-F", "-- a=1", "-y"] {
            assert_eq!(shown(text), None, "{text}");
        }
    }

    #[test]
    fn no_text_panics() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let text: Vec<u8> = (0..random.usize(..12))
                .filter_map(|_| random.choice(*b"--- \\=cdefSt9\xff"))
                .collect();
            assert!(parse(&text).err().is_none_or(|error| error.code == "42601"));
        }
    }
}
