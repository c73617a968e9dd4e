//! Rows that put a figure of pg_ha beside its peer's.

use anyhow::{Context, Result};

use super::ratio::Ratio;
use super::report::{Page, Section, median, strings};

const HEADER: [&str; 6] = ["work", "peer", "peer's figure", "pg_ha", "ratio", "rounds"];

/// The values of one figure, one per round.
#[derive(Debug, Default, Clone)]
pub(super) struct Samples {
    /// Empty for a figure without a peer.
    pub(super) theirs: Vec<f64>,
    pub(super) ours: Vec<f64>,
}

impl Samples {
    pub(super) fn once([theirs, ours]: [f64; 2]) -> Self {
        Self {
            theirs: vec![theirs],
            ours: vec![ours],
        }
    }

    pub(super) fn alone(ours: f64) -> Self {
        Self {
            theirs: Vec::new(),
            ours: vec![ours],
        }
    }

    /// For a figure that says nothing about the peer.
    pub(super) fn without_peer(self) -> Self {
        Self {
            theirs: Vec::new(),
            ..self
        }
    }

    pub(super) fn ratio(&self) -> Option<Ratio> {
        Ratio::of(&self.ours, &self.theirs)
    }

    /// The peer's and ours.
    pub(super) fn medians(&self) -> [f64; 2] {
        [&self.theirs, &self.ours].map(|values| median(values.iter().copied()))
    }
}

pub(super) struct Row {
    work: String,
    unit: &'static str,
    peer: &'static str,
    samples: Samples,
}

impl Row {
    pub(super) fn new(
        work: impl Into<String>,
        unit: &'static str,
        peer: &'static str,
        samples: Samples,
    ) -> Self {
        Self {
            work: work.into(),
            unit,
            peer,
            samples,
        }
    }

    /// The cells under [`HEADER`].
    fn cells(&self) -> Vec<String> {
        let [theirs, ours] = self.samples.medians();
        // A figure without a unit is a count.
        let with_unit = |value: f64, text: String| match self.unit {
            "" => value.to_string(),
            unit => format!("{text} {unit}"),
        };
        let or_dash = |known: bool, text: String| if known { text } else { "-".to_owned() };
        let has_peer = !self.samples.theirs.is_empty();
        vec![
            self.work.clone(),
            or_dash(has_peer, self.peer.to_owned()),
            or_dash(has_peer, with_unit(theirs, figure(theirs))),
            with_unit(ours, figure(ours)),
            self.samples.ratio().map_or_else(|| "-".to_owned(), Ratio::text),
            self.samples.ours.len().to_string(),
        ]
    }

    /// Every round's value, which shows how much the medians can be trusted.
    fn rounds(&self) -> String {
        let list = |values: &[f64]| values.iter().copied().map(figure).collect::<Vec<_>>().join(" ");
        format!(
            "{} ({}): {} {}, pg_ha {}",
            self.work,
            self.unit,
            self.peer,
            list(&self.samples.theirs),
            list(&self.samples.ours)
        )
    }
}

/// The table of the part `name`. Each round's values are printed.
pub(super) fn section(page: Page, name: &str, title: &str, method: &str, rows: &[Row]) -> Section {
    rows.iter().for_each(|row| say!("{}", row.rounds()));
    Section {
        page,
        name: name.to_owned(),
        title: title.to_owned(),
        preface: format!("`cargo bench-peers --parts {name}`: {method}"),
        header: strings(HEADER),
        rows: rows.iter().map(Row::cells).collect(),
        names: 0,
    }
}

/// The transactions a second in pgbench's report.
pub(super) fn tps(report: &str) -> Result<f64> {
    let mut lines = report.lines();
    let rate = lines.find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.with_context(|| format!("no rate in:\n{report}"))
}

/// About three significant digits.
pub(super) fn figure(value: f64) -> String {
    let digits = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells(unit: &'static str, theirs: &[f64], ours: &[f64]) -> String {
        let samples = Samples {
            theirs: theirs.to_vec(),
            ours: ours.to_vec(),
        };
        Row::new("w", unit, "native", samples).cells().join("|")
    }

    #[test]
    fn a_row_has_the_medians_and_the_range_of_the_ratio() {
        assert_eq!(
            cells("s", &[4.0, 400.0, 40.0], &[4.4, 520.0, 50.0]),
            "w|native|40.0 s|50.0 s|1.25 (1.10–1.30)|3"
        );
    }

    #[test]
    fn a_count_has_no_decimals() {
        assert_eq!(cells("", &[8.0], &[2.0]), "w|native|8|2|0.25|1");
    }

    #[test]
    fn a_figure_without_a_peer_has_no_ratio() {
        assert_eq!(cells("s", &[], &[0.3]), "w|-|-|0.30 s|-|1");
    }
}
