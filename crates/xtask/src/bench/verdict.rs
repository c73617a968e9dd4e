//! Rows that put a figure of pg_ha beside its peer's and say whether it meets its target.

use super::report::{Page, Section, median, strings};

pub(super) const HEADER: [&str; 7] = [
    "work",
    "peer",
    "peer's figure",
    "pg_ha",
    "ratio",
    "target",
    "result",
];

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

    /// The peer's and ours.
    pub(super) fn medians(&self) -> [f64; 2] {
        [&self.theirs, &self.ours].map(|values| median(values.iter().copied()))
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Target {
    /// Bounds on pg_ha's figure divided by the peer's.
    AtMost(f64),
    AtLeast(f64),
    /// A bound on pg_ha's figure itself.
    OursAtMost(f64),
    None,
}

impl Target {
    /// Judges the figures as they are printed, with two decimals. A ratio that cannot be computed meets no target.
    pub(super) fn is_met(self, ours: f64, theirs: f64) -> bool {
        let rounded = |value: f64| (value * 100.0).round() / 100.0;
        match self {
            Self::AtMost(bound) => theirs > 0.0 && rounded(ours / theirs) <= bound,
            Self::AtLeast(bound) => theirs > 0.0 && rounded(ours / theirs) >= bound,
            Self::OursAtMost(bound) => rounded(ours) <= bound,
            Self::None => true,
        }
    }
}

pub(super) struct Row {
    work: String,
    unit: &'static str,
    peer: &'static str,
    samples: Samples,
    target: Target,
}

impl Row {
    pub(super) fn new(
        work: impl Into<String>,
        unit: &'static str,
        peer: &'static str,
        samples: Samples,
        target: Target,
    ) -> Self {
        Self {
            work: work.into(),
            unit,
            peer,
            samples,
            target,
        }
    }

    /// The cells under [`HEADER`].
    pub(super) fn cells(&self) -> Vec<String> {
        let [theirs, ours] = self.samples.medians();
        // A figure without a unit is a count.
        let with_unit = |value: f64, text: String| match self.unit {
            "" => value.to_string(),
            unit => format!("{text} {unit}"),
        };
        let or_dash = |known: bool, text: String| if known { text } else { "-".to_owned() };
        let has_peer = !self.samples.theirs.is_empty();
        let target = match self.target {
            Target::AtMost(bound) => format!("at most {bound}"),
            Target::AtLeast(bound) => format!("at least {bound}"),
            Target::OursAtMost(bound) => format!("at most {}", with_unit(bound, bound.to_string())),
            Target::None => "-".to_owned(),
        };
        let result = if self.target.is_met(ours, theirs) {
            "met"
        } else {
            "**missed**"
        };
        vec![
            self.work.clone(),
            or_dash(has_peer, self.peer.to_owned()),
            or_dash(has_peer, with_unit(theirs, figure(theirs))),
            with_unit(ours, figure(ours)),
            or_dash(theirs > 0.0, format!("{:.2}", ours / theirs)),
            target,
            or_dash(self.target != Target::None, result.to_owned()),
        ]
    }

    /// Every round's value, which shows how much the medians can be trusted.
    pub(super) fn rounds(&self) -> String {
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

/// About three significant digits.
pub(super) fn figure(value: f64) -> String {
    let digits = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cells(theirs: &[f64], ours: &[f64], target: Target) -> String {
        let samples = Samples {
            theirs: theirs.to_vec(),
            ours: ours.to_vec(),
        };
        Row::new("w", "s", "native", samples, target).cells().join("|")
    }

    #[test]
    fn a_ratio_of_medians_is_judged() {
        assert_eq!(
            cells(&[4.0, 400.0, 40.0], &[50.0], Target::AtMost(1.25)),
            "w|native|40.0 s|50.0 s|1.25|at most 1.25|met"
        );
        assert_eq!(
            cells(&[100.0], &[199.0], Target::AtLeast(2.0)),
            "w|native|100 s|199 s|1.99|at least 2|**missed**"
        );
        assert_eq!(
            cells(&[2.0], &[1.0], Target::None),
            "w|native|2.00 s|1.00 s|0.50|-|-"
        );
    }

    #[test]
    fn a_count_has_no_decimals() {
        let row = Row::new("w", "", "", Samples::alone(2.0), Target::OursAtMost(0.0));
        assert_eq!(row.cells().join("|"), "w|-|-|2|-|at most 0|**missed**");
    }

    #[test]
    fn without_a_peer_only_an_absolute_target_can_be_met() {
        assert_eq!(
            cells(&[], &[0.3], Target::OursAtMost(0.4)),
            "w|-|-|0.30 s|-|at most 0.4 s|met"
        );
        assert!(cells(&[], &[0.3], Target::AtLeast(1.0)).ends_with("missed**"));
    }
}
