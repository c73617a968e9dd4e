//! The page's line charts, as inline SVG.

use std::collections::BTreeSet;
use std::time::Duration;

use super::html::{Html, element, html, section};
use crate::http::format;
use crate::http::observed::{CHART_SPAN, Rates, Sample};

/// The drawing's own units. It is stretched to fit.
const WIDTH: f64 = 300.0;
const HEIGHT: f64 = 100.0;
/// The style sheet has this many colours.
const COLOURS: usize = 6;

/// A name, and its value in each sample.
type Series = (String, Vec<Option<f64>>);

pub(super) fn all(samples: &[Sample]) -> Html {
    let names: BTreeSet<&String> = samples.iter().flat_map(|sample| sample.lag.keys()).collect();
    let lag: Vec<Series> = names
        .into_iter()
        .map(|name| {
            (
                name.clone(),
                samples
                    .iter()
                    .map(|sample| sample.lag.get(name).copied())
                    .collect(),
            )
        })
        .collect();
    let rate = |name: &str, value: fn(Rates) -> f64| -> Series {
        (
            name.to_owned(),
            samples.iter().map(|sample| sample.rates.map(value)).collect(),
        )
    };
    let throughput = [
        rate("write transactions", |rates| rates.transactions),
        rate("rows applied", |rates| rates.rows_applied),
    ];
    let conflicts = [rate("resolved", |rates| rates.conflicts)];
    let charts = [
        chart("Replication lag", samples, &lag, format::bytes, round_bytes),
        chart(
            "Throughput per second",
            samples,
            &throughput,
            format::count,
            round_count,
        ),
        chart(
            "Conflicts per second",
            samples,
            &conflicts,
            format::count,
            round_count,
        ),
    ];
    section(
        "Last 15 minutes",
        element("div", "charts", charts.into_iter().collect::<Html>()),
    )
}

/// The top of an axis: the next power of two.
fn round_bytes(highest: f64) -> f64 {
    highest.max(1024.0).log2().ceil().exp2()
}

/// The top of an axis: the next 1, 2 or 5 times a power of ten.
fn round_count(highest: f64) -> f64 {
    let magnitude = 10_f64.powf(highest.max(1.0).log10().floor());
    let mut steps = [1.0, 2.0, 5.0].into_iter().map(|step| step * magnitude);
    steps.find(|top| *top >= highest).unwrap_or(10.0 * magnitude)
}

fn chart(
    title: &str,
    samples: &[Sample],
    series: &[Series],
    show: fn(f64) -> String,
    round: fn(f64) -> f64,
) -> Html {
    let values = series.iter().flat_map(|(_, values)| values).flatten();
    let top = round(values.fold(0.0, |highest: f64, value| highest.max(*value)));
    // A router that has just started fills the width with what it has.
    let oldest = samples
        .first()
        .map(|sample| sample.at.elapsed())
        .unwrap_or_default();
    let span = Duration::from_secs(60 * oldest.as_secs().div_ceil(60).max(1)).min(CHART_SPAN);
    let colour = |index: usize| format!("s{}", index % COLOURS);
    let lines = series.iter().enumerate().map(|(index, (_, values))| {
        let (line, area) = paths(samples, values, span, top);
        html!(
            "<g class=\"{}\"><path class=\"area\" d=\"{}\"/><path d=\"{}\"/></g>",
            colour(index),
            area,
            line
        )
    });
    let legend = series.iter().enumerate().map(|(index, (name, values))| {
        let last = values.last().copied().flatten().map_or("–".to_owned(), show);
        html!(
            "<li class=\"{}\">{} <strong>{}</strong></li>",
            colour(index),
            name,
            last
        )
    });
    html!(
        "<figure><figcaption>{}</figcaption><span class=\"axis\">{}</span>\
         <svg viewBox=\"0 0 300 100\" preserveAspectRatio=\"none\" role=\"img\" aria-label=\"{}\">\
         <path class=\"grid\" d=\"M0 0H300M0 50H300M0 100H300\"/>{}</svg>\
         <div class=\"axis\"><span>{} min ago</span><span>now</span></div><ul>{}</ul></figure>",
        title,
        show(top),
        title,
        lines.collect::<Html>(),
        (span.as_secs() / 60).to_string(),
        legend.collect::<Html>(),
    )
}

/// The line, and the area under it. A missing value leaves a gap.
fn paths(samples: &[Sample], values: &[Option<f64>], span: Duration, top: f64) -> (String, String) {
    let point = |(sample, value): (&Sample, &Option<f64>)| {
        let x = WIDTH * (1.0 - sample.at.elapsed().div_duration_f64(span)).max(0.0);
        value.map(|value| (x, HEIGHT * (1.0 - value / top)))
    };
    let points: Vec<Option<(f64, f64)>> = samples.iter().zip(values).map(point).collect();
    let (mut line, mut area) = (String::new(), String::new());
    for run in points.split(Option::is_none) {
        let (Some(Some((first, _))), Some(Some((last, _)))) = (run.first(), run.last()) else {
            continue;
        };
        let run: Vec<String> = run
            .iter()
            .flatten()
            .map(|(x, y)| format!("{x:.1} {y:.1}"))
            .collect();
        let run = run.join("L");
        line.push_str(&format!("M{run}"));
        area.push_str(&format!("M{first:.1} {HEIGHT}L{run}L{last:.1} {HEIGHT}Z"));
    }
    (line, area)
}
