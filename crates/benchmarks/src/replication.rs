//! The replication benchmarks: one provider and one subscriber, with native logical replication, pglogical and pg_ha
//! in turn. `--only native,pg_ha` selects kinds.

use anyhow::Result;
use devkit::console::bold;

use super::copy::{self, TableSet};
use super::drain::{self, Backlog};
use super::kind::Kind;
use super::pair::Pair;
use super::report::{Page, Report, Section, median};
use super::{Site, large, latency};

pub(super) const TRANSACTIONS: usize = 60_000;

/// The results of one run of a workload, in the order of the workload's columns.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Measure(pub(super) Vec<f64>);

/// One column of a table.
#[derive(Debug, Clone, Copy)]
struct Column {
    name: &'static str,
    digits: usize,
}

const fn column(name: &'static str, digits: usize) -> Column {
    Column { name, digits }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    Drain(Backlog),
    Large,
    Latency,
    Copy,
}

impl Workload {
    fn all(transactions: usize) -> [(&'static str, Workload); 6] {
        [
            ("drain", Workload::Drain(Backlog::Tpcb { transactions })),
            ("inserts", Workload::Drain(Backlog::Inserts)),
            ("updates", Workload::Drain(Backlog::Updates)),
            ("large", Workload::Large),
            ("latency", Workload::Latency),
            ("copy", Workload::Copy),
        ]
    }

    fn title(self) -> String {
        match self {
            Workload::Drain(Backlog::Tpcb { transactions }) => {
                format!("Draining {transactions} TPC-B transactions (4 row changes each)")
            }
            Workload::Drain(Backlog::Inserts) => {
                "Draining 200,000 inserts, each a transaction of its own".to_owned()
            }
            Workload::Drain(Backlog::Updates) => {
                "Draining 200,000 updates, each a transaction of its own".to_owned()
            }
            Workload::Large => "One transaction of 1,000,000 inserts, from its begin to visible".to_owned(),
            Workload::Latency => {
                "From an acknowledged commit to visible, at 100 transactions a second".to_owned()
            }
            Workload::Copy => "Initial copy of one table of 5,000,000 rows".to_owned(),
        }
    }

    fn columns(self) -> &'static [Column] {
        const DRAIN: &[Column] = &[
            column("rows/s", 0),
            column("sender us/row", 2),
            column("applier us/row", 2),
            column("sender MB", 1),
            column("applier MB", 1),
        ];
        const LARGE: &[Column] = &[
            column("seconds", 2),
            column("sender us/row", 2),
            column("applier us/row", 2),
            column("sender MB", 1),
            column("applier MB", 1),
        ];
        const LATENCY: &[Column] = &[column("p50 ms", 3), column("p99 ms", 3)];
        const COPY: &[Column] = &[
            column("seconds", 2),
            column("rows/s", 0),
            column("both servers us/row", 2),
        ];
        match self {
            Workload::Drain(_) => DRAIN,
            Workload::Large => LARGE,
            Workload::Latency => LATENCY,
            Workload::Copy => COPY,
        }
    }

    /// One round: what was found of each pair.
    fn run(self, pairs: &[Pair], round: usize) -> Result<Vec<Measure>> {
        let each = pairs.iter();
        match self {
            Workload::Drain(backlog) => each.map(|pair| drain::run(pair, backlog, round)).collect(),
            Workload::Large => each.map(|pair| large::run(pair, round)).collect(),
            Workload::Latency => latency::run(pairs, round),
            Workload::Copy => each.map(|pair| copy::run(pair, TableSet::Big, round)).collect(),
        }
    }
}

/// The results of one workload: for each kind its rounds.
struct Results {
    workload: Workload,
    of: Vec<(Kind, Vec<Measure>)>,
}

pub(super) fn names() -> impl Iterator<Item = &'static str> {
    Workload::all(TRANSACTIONS).into_iter().map(|(name, _)| name)
}

pub(super) fn run(
    site: &Site<'_>,
    wanted: &[&str],
    kinds: &[Kind],
    transactions: usize,
    report: &Report,
) -> Result<()> {
    let mut servers = Vec::new();
    for (name, workload) in Workload::all(transactions) {
        if !wanted.contains(&name) {
            continue;
        }
        // The workloads before the copy share their servers.
        if workload == Workload::Copy {
            servers.clear();
            servers = pairs(kinds, |kind| copy::prepare(site, kind, TableSet::Big))?;
        } else if servers.is_empty() {
            servers = pairs(kinds, |kind| Pair::streaming(site, kind))?;
        }
        let (header, rows) = table(&compare(workload, &servers, site.rounds)?);
        report.publish(&Section {
            page: Page::Replication,
            name: name.to_owned(),
            title: workload.title(),
            preface: format!("`cargo bench-peers --parts {name}`, {} rounds.", site.rounds),
            header,
            rows,
            names: 0,
        })?;
    }
    Ok(())
}

fn pairs(kinds: &[Kind], make: impl Fn(Kind) -> Result<Pair>) -> Result<Vec<Pair>> {
    kinds.iter().map(|kind| make(*kind)).collect()
}

/// All kinds in turn, so that what happens to the machine meanwhile happens to all of them.
fn compare(workload: Workload, pairs: &[Pair], rounds: usize) -> Result<Results> {
    say!(
        "{}",
        bold(&format!("{}, {rounds} rounds in turn", workload.title()))
    );
    let mut of: Vec<(Kind, Vec<Measure>)> = pairs.iter().map(|pair| (pair.kind, Vec::new())).collect();
    for round in 1..=rounds {
        for (measure, (kind, measures)) in workload.run(pairs, round)?.into_iter().zip(&mut of) {
            let cells: Vec<String> = workload
                .columns()
                .iter()
                .zip(&measure.0)
                .map(|(column, value)| format!("{} {value:.*}", column.name, column.digits))
                .collect();
            say!("  round {round}  {:9} {}", kind.name(), cells.join("   "));
            measures.push(measure);
        }
    }
    Ok(Results { workload, of })
}

/// One row per kind with its medians, and the ratios of ours to each of the others'.
fn table(results: &Results) -> (Vec<String>, Vec<Vec<String>>) {
    let columns = results.workload.columns();
    let mut header = vec![String::new()];
    header.extend(columns.iter().map(|column| column.name.to_owned()));
    header.push(format!("spread of {}", columns[0].name));
    let medians: Vec<(Kind, Vec<f64>)> = results
        .of
        .iter()
        .map(|(kind, measures)| {
            let of = |index: usize| median(measures.iter().filter_map(|m| m.0.get(index).copied()));
            (*kind, (0..columns.len()).map(of).collect())
        })
        .collect();
    let mut rows: Vec<Vec<String>> = results
        .of
        .iter()
        .zip(&medians)
        .map(|((kind, measures), (_, medians))| {
            let first = || measures.iter().filter_map(|measure| measure.0.first().copied());
            let lowest = first().fold(f64::INFINITY, f64::min);
            let highest = first().fold(0.0, f64::max);
            let digits = columns[0].digits;
            let mut row = vec![kind.name().to_owned()];
            row.extend(
                columns
                    .iter()
                    .zip(medians)
                    .map(|(column, value)| format!("{value:.*}", column.digits)),
            );
            row.push(format!("{lowest:.digits$} to {highest:.digits$}"));
            row
        })
        .collect();
    let ours = medians.iter().find(|(kind, _)| *kind == Kind::PgHa);
    for (kind, theirs) in medians.iter().filter(|(kind, _)| *kind != Kind::PgHa) {
        if let Some((_, ours)) = ours {
            let mut row = vec![format!("pg_ha / {}", kind.name())];
            row.extend(ours.iter().zip(theirs).map(|(ours, theirs)| {
                if *theirs > 0.0 {
                    format!("{:.2}", ours / theirs)
                } else {
                    "-".to_owned()
                }
            }));
            row.push(String::new());
            rows.push(row);
        }
    }
    (header, rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_ours_to_theirs() {
        let results = Results {
            workload: Workload::Latency,
            of: vec![
                (Kind::Native, vec![Measure(vec![2.0, 8.0])]),
                (Kind::Pglogical, vec![Measure(vec![4.0, 4.0])]),
                (Kind::PgHa, vec![Measure(vec![1.0, 2.0]), Measure(vec![3.0, 4.0])]),
            ],
        };
        let (header, rows) = table(&results);
        assert_eq!(header, ["", "p50 ms", "p99 ms", "spread of p50 ms"]);
        assert_eq!(rows[2], ["pg_ha", "2.000", "3.000", "1.000 to 3.000"]);
        assert_eq!(rows[3], ["pg_ha / native", "1.00", "0.38", ""]);
        assert_eq!(rows[4], ["pg_ha / pglogical", "0.50", "0.75", ""]);
    }
}
