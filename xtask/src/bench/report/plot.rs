//! Draws ratios as SVG bars that start at 1, on a logarithmic scale.

use std::fmt::Write;

use super::page::{label, times};
use super::results::{Ratio, Results};
use crate::bench::workloads::{Figure, Peer, WORKLOADS, Workload};

const WIDTH: f64 = 860.0;
const LABELS: f64 = 380.0;
const RIGHT: f64 = 60.0;
const ROW: f64 = 22.0;
const TOP: f64 = 52.0;
const GOOD: &str = "#2b7a78";
const BAD: &str = "#c0503c";

pub fn beside_kafka(results: &Results) -> String {
    chart("How many times better Zwirn is than Apache Kafka", &rows(results, Peer::Zwirn, Peer::Kafka), GOOD, BAD)
}

pub fn beside_floor(results: &Results) -> String {
    chart("How many times better the floor is than Zwirn", &rows(results, Peer::Floor, Peer::Zwirn), BAD, GOOD)
}

fn rows(results: &Results, one: Peer, other: Peer) -> Vec<(String, Ratio)> {
    let figures = WORKLOADS.iter().flat_map(|workload| workload.figures.iter().map(move |figure| (workload, figure)));
    let row = |(workload, figure): (&Workload, &Figure)| {
        let ratio = results.ahead(workload.name, figure, one, other)?;
        Some((format!("{}: {}", workload.name, label(figure)), ratio))
    };
    figures.filter_map(row).collect()
}

/// Bars to the right of 1 have the first colour, those to the left the second.
fn chart(title: &str, rows: &[(String, Ratio)], above: &str, below: &str) -> String {
    let least = rows.iter().map(|(_, ratio)| ratio.min).fold(1.0, f64::min);
    let most = rows.iter().map(|(_, ratio)| ratio.max).fold(2.0, f64::max);
    let x = |ratio: f64| LABELS + (ratio / least).ln() / (most / least).ln() * (WIDTH - LABELS - RIGHT);
    let height = TOP + ROW * rows.len() as f64 + 12.0;
    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" width=\"{WIDTH}\" height=\"{height}\" \
         font-family=\"sans-serif\" font-size=\"12\" fill=\"#222\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"#fff\"/>\n\
         <text x=\"12\" y=\"22\" font-size=\"15\" font-weight=\"bold\">{title}</text>\n"
    );
    for mark in [0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 100.0, 200.0]
        .into_iter()
        .filter(|m| (least..=most).contains(m))
    {
        let (at, bottom, colour) = (x(mark), height - 12.0, if mark == 1.0 { "#222" } else { "#ddd" });
        let _ = writeln!(
            out,
            "<line x1=\"{at:.1}\" y1=\"{TOP}\" x2=\"{at:.1}\" y2=\"{bottom}\" stroke=\"{colour}\"/>\
             <text x=\"{at:.1}\" y=\"{:.0}\" text-anchor=\"middle\" fill=\"#777\">{}</text>",
            TOP - 6.0,
            times(mark)
        );
    }
    for (i, (label, ratio)) in rows.iter().enumerate() {
        let (y, at) = (TOP + ROW * i as f64, x(ratio.median));
        let (from, to) = (at.min(x(1.0)), at.max(x(1.0)));
        let colour = if ratio.median >= 1.0 { above } else { below };
        let middle = y + ROW / 2.0;
        let _ = writeln!(
            out,
            "<text x=\"{:.0}\" y=\"{:.0}\" text-anchor=\"end\">{label}</text>\
             <rect x=\"{from:.1}\" y=\"{:.0}\" width=\"{:.1}\" height=\"{:.0}\" fill=\"{colour}\"/>\
             <line x1=\"{:.1}\" y1=\"{middle}\" x2=\"{:.1}\" y2=\"{middle}\" stroke=\"#222\"/>\
             <text x=\"{:.1}\" y=\"{:.0}\">{}</text>",
            LABELS - 10.0,
            middle + 4.0,
            y + 4.0,
            to - from,
            ROW - 8.0,
            x(ratio.min),
            x(ratio.max),
            x(ratio.max).max(to) + 6.0,
            middle + 4.0,
            times(ratio.median)
        );
    }
    out + "</svg>\n"
}
