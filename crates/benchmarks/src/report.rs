//! The benchmark report: tables on the console, and their sections in the manual with the date and the hardware.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};
use devkit::{console, layout, process};

type Rows = Vec<Vec<String>>;

pub(super) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut sorted: Vec<f64> = values.collect();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    let at = |index: usize| sorted.get(index).copied().unwrap_or(0.0);
    if sorted.len() % 2 == 1 {
        at(middle)
    } else {
        f64::midpoint(at(middle.saturating_sub(1)), at(middle))
    }
}

/// Describes the hardware and software on which the figures were measured.
fn machine(version: &str) -> Result<String> {
    let processors = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = processors
        .lines()
        .find_map(|line| {
            line.strip_prefix("model name")?
                .split_once(':')
                .map(|(_, name)| name.trim().to_owned())
        })
        .unwrap_or_else(|| std::env::consts::ARCH.to_owned());
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let memory = fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|text| {
            text.lines()
                .next()?
                .split_whitespace()
                .nth(1)?
                .parse::<u64>()
                .ok()
        })
        .map_or_else(String::new, |kilobytes| {
            format!(", {} GB memory", (kilobytes + 524_288) / 1_048_576)
        });
    Ok(format!("PostgreSQL {version}, {model}, {cores} cores{memory}"))
}

/// A page of the manual with figures.
#[derive(Debug, Clone, Copy)]
pub(super) enum Page {
    MultiMaster,
    Replication,
    Failover,
    Router,
    Cluster,
    Consistency,
    Backup,
    Sharding,
    Product,
}

impl Page {
    fn path(self) -> &'static str {
        match self {
            Self::MultiMaster => "docs/benchmarks/multi-master.md",
            Self::Replication => "docs/benchmarks/replication.md",
            Self::Failover => "docs/benchmarks/failover.md",
            Self::Router => "docs/benchmarks/router.md",
            Self::Cluster => "docs/benchmarks/cluster.md",
            Self::Consistency => "docs/benchmarks/consistency.md",
            Self::Backup => "docs/benchmarks/backup.md",
            Self::Product => "docs/benchmarks/product.md",
            Self::Sharding => "docs/benchmarks/sharding.md",
        }
    }
}

/// A table that is measured and written by itself.
pub(super) struct Section {
    pub(super) page: Page,
    /// The part that measures it, which names its marks.
    pub(super) name: String,
    pub(super) title: String,
    pub(super) preface: String,
    pub(super) header: Vec<String>,
    pub(super) rows: Rows,
    /// How many cells at its beginning name a row; rows that were not measured this time stay. With 0, the new rows
    /// replace all old ones.
    pub(super) names: usize,
}

pub(super) fn strings<'a>(cells: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    cells.into_iter().map(str::to_owned).collect()
}

pub(super) struct Report {
    /// The date, the version of pg_ha and the machine.
    footer: String,
    writes: bool,
}

impl Report {
    pub(super) fn new(version: &str, writes: bool) -> Result<Self> {
        let date = process::trimmed_output(Command::new("date").args(["-u", "+%Y-%m-%d"]))?;
        let release = env!("CARGO_PKG_VERSION");
        let footer = format!("{date}, pg_ha {release}, {}", machine(version)?);
        say!("{footer}");
        Ok(Self { footer, writes })
    }

    pub(super) fn publish(&self, section: &Section) -> Result<()> {
        show(section);
        self.write(section)
    }

    /// With `--write`, replaces the section in its page, or adds it.
    fn write(&self, section: &Section) -> Result<()> {
        if self.writes {
            let path = layout::repository().join(section.page.path());
            let old = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            fs::write(&path, with_section(&old, section, &self.footer))?;
            say!("written to {}", section.page.path());
        }
        Ok(())
    }
}

pub(super) fn show(section: &Section) {
    let header: Vec<&str> = section.header.iter().map(String::as_str).collect();
    let right: Vec<usize> = (section.names.max(1)..header.len()).collect();
    for line in console::table(&header, &section.rows, &right) {
        say!("{line}");
    }
    say!("");
}

fn with_section(page: &str, section: &Section, footer: &str) -> String {
    let begin = format!("<!-- bench-peers {}: begin -->", section.name);
    let end = format!("<!-- bench-peers {}: end -->", section.name);
    let old = page
        .split_once(&begin)
        .and_then(|(_, rest)| Some(rest.split_once(&end)?.0));
    let rows = match old {
        Some(old) if section.names > 0 => merged(old, section),
        _ => section.rows.clone(),
    };
    let line = |cells: &[String]| format!("| {} |\n", cells.join(" | "));
    let text = format!(
        "{begin}\n## {}\n\n{}\n\n{}|{}\n{}\n{footer}\n{end}\n",
        section.title,
        section.preface,
        line(&section.header),
        "---|".repeat(section.header.len()),
        rows.iter().map(|row| line(row)).collect::<String>(),
    );
    replaced(page, &begin, &end, &text)
}

/// The rows of the old section with the new ones in their places; others follow the last row that begins like them.
fn merged(old: &str, section: &Section) -> Rows {
    let mut rows: Rows = old
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.strip_suffix(" |"))
        .map(|line| line.split(" | ").map(|cell| cell.trim().to_owned()).collect())
        // The rows under another header are of another measurement.
        .skip_while(|row: &Vec<String>| *row != section.header)
        .skip(1)
        .collect();
    for new in &section.rows {
        let same = |row: &Vec<String>| row.iter().take(section.names).eq(new.iter().take(section.names));
        let same_key = rows.iter().rposition(|row| row.first() == new.first());
        match (rows.iter().position(same), same_key) {
            (Some(place), _) => rows.splice(place..=place, [new.clone()]).for_each(drop),
            (None, Some(before)) => rows.insert(before + 1, new.clone()),
            (None, None) => rows.push(new.clone()),
        }
    }
    rows
}

fn replaced(old: &str, begin_mark: &str, end_mark: &str, section: &str) -> String {
    match (old.find(begin_mark), old.find(end_mark)) {
        (Some(begin), Some(end)) if begin < end => {
            let before = old.get(..begin).unwrap_or_default();
            let after = old
                .get(end + end_mark.len()..)
                .unwrap_or_default()
                .trim_start_matches('\n');
            let gap = if after.is_empty() { "" } else { "\n" };
            format!("{before}{section}{gap}{after}")
        }
        _ => format!("{}\n\n{section}", old.trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_of_odd_and_even_counts() {
        assert_eq!(median([3.0, 1.0, 2.0].into_iter()), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0].into_iter()), 2.5);
    }

    #[test]
    fn rows_that_were_not_measured_again_stay() {
        let row = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let section = Section {
            page: Page::MultiMaster,
            name: String::new(),
            title: String::new(),
            preface: String::new(),
            header: row("what who seconds"),
            rows: vec![row("kill ours 1"), row("kill third 3"), row("freeze ours 2")],
            names: 2,
        };
        let old = "text\n\n| what | who | seconds |\n|---|---|---|\n| kill | ours | 9 |\n| kill | theirs | 8 |\n| cut | ours | 7 |\n";
        assert_eq!(
            merged(old, &section),
            [
                row("kill ours 1"),
                row("kill theirs 8"),
                row("kill third 3"),
                row("cut ours 7"),
                row("freeze ours 2")
            ]
        );
        assert_eq!(merged(&old.replace("what", "input"), &section), section.rows);
    }

    #[test]
    fn a_section_is_added_once_and_then_replaced_in_place() {
        let section = |row: &str, names| Section {
            page: Page::MultiMaster,
            name: "x".to_owned(),
            title: "X".to_owned(),
            preface: "Text.".to_owned(),
            header: strings(["work", "s"]),
            rows: vec![strings([row, "1"])],
            names,
        };
        let page = with_section("# Page\n", &section("old", 0), "then") + "\n## Notes\n";
        assert!(page.starts_with("# Page\n\n<!-- bench-peers x: begin"));
        assert_eq!(
            with_section(&page, &section("new", 0), "now"),
            page.replace("old", "new").replace("then", "now")
        );
        assert!(with_section(&page, &section("new", 1), "now").contains("| old | 1 |\n| new | 1 |\n"));
    }
}
