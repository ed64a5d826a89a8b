//! Renders the report as a self-contained HTML page with SVG bar charts and no scripts.

use std::fmt::Write as _;

use serde_json::Value;

use crate::plan::TunnelDirection;
use crate::report::{PacketRateRow, median_rtt, table};
use crate::systems::SystemKind;

const COLOURS: [&str; 6] = [
    "#444444", "#4d7a1f", "#7b3f98", "#8a6d00", "#c4431d", "#e08a5a",
];
const WIDTH: f64 = 760.0;
const LEFT: f64 = 270.0;
const BAR: f64 = 13.0;
const GAP: f64 = 10.0;
const TOP: f64 = 34.0;

/// A chart's title and unit, and the function that extracts the value to plot from a row of
/// benchmark results.
struct ChartSpec {
    title: &'static str,
    unit: &'static str,
    value: fn(&PacketRateRow) -> Option<f64>,
}

const CHARTS: [ChartSpec; 5] = [
    ChartSpec {
        title: "Packets a second",
        unit: "M/s",
        value: |row| row.rate().map(|r| r * 1e-6),
    },
    ChartSpec {
        title: "Without loss (NDR)",
        unit: "M/s",
        value: |row| row.ndr().map(|r| r * 1e-6),
    },
    ChartSpec {
        title: "CPU time per packet, all cores, including the generator",
        unit: "ns",
        value: PacketRateRow::cost,
    },
    ChartSpec {
        title: "Round trip at no load, median",
        unit: "us",
        value: |row| median_rtt(&row.idle_rtts, |t| t.p50),
    },
    ChartSpec {
        title: "Round trip at half of NDR, 99 %",
        unit: "us",
        value: |row| median_rtt(&row.half_load_rtts, |t| t.p99),
    },
];

/// Renders the whole report as HTML.
pub(crate) fn render(rows: &[PacketRateRow], machine: &Value) -> String {
    let mut text = format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><meta charset=\"utf-8\"><title>Side by side</title>\n\
         <style>body{{font-family:sans-serif;max-width:800px;margin:2em auto}}pre{{overflow-x:auto;font-size:11px}}</style>\n\
         <h1>Side by side</h1>\n<pre>{}</pre>\n",
        escape_html(&format!("{machine:#}"))
    );
    for case in TunnelDirection::ALL {
        for measure in &CHARTS {
            let rows = rows.iter().filter(|row| row.point.case == case);
            let bars: Vec<_> = rows
                .filter_map(|row| {
                    Some(Bar {
                        group: row.point.to_string(),
                        kind: row.kind,
                        value: (measure.value)(row)?,
                    })
                })
                .collect();
            let title = format!("{}: {} ({})", case.name(), measure.title, measure.unit);
            text += &chart(&title, &bars);
        }
    }
    let _ = write!(
        text,
        "<h2>All figures</h2>\n<pre>{}</pre>\n",
        escape_html(&table(rows))
    );
    for row in rows.iter().filter(|row| !row.reasons.is_empty()) {
        for (what, reason) in &row.reasons {
            let line = format!("{} {}: {what}: {reason}", row.point, row.kind.name());
            let _ = writeln!(text, "<p><small>{}</small></p>", escape_html(&line));
        }
    }
    text + "</html>\n"
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

struct Bar {
    /// The label of the group that the bar belongs to. If consecutive bars have the same label, the
    /// label is printed only once.
    group: String,
    kind: SystemKind,
    value: f64,
}

/// Renders an SVG bar chart, or an empty string if there are no bars.
fn chart(title: &str, bars: &[Bar]) -> String {
    let Some(max_value) = bars.iter().map(|bar| bar.value).reduce(f64::max) else {
        return String::new();
    };
    let (mut text, mut y, mut last) = (String::new(), TOP, None);
    for bar in bars {
        if last != Some(&bar.group) {
            y += GAP;
            last = Some(&bar.group);
            let label = escape_html(&bar.group);
            let _ = writeln!(
                text,
                "<text x=\"4\" y=\"{:.0}\">{label}</text>",
                y + BAR - 2.0
            );
        }
        let width =
            (bar.value / max_value.max(f64::MIN_POSITIVE)).max(0.0) * (WIDTH - LEFT - 150.0);
        let mut kinds = SystemKind::ALL.iter();
        let index = kinds.position(|kind| *kind == bar.kind).unwrap_or(0);
        let _ = writeln!(
            text,
            "<rect x=\"{LEFT}\" y=\"{y:.0}\" width=\"{width:.1}\" height=\"{:.0}\" fill=\"{}\"/>\
             <text x=\"{:.1}\" y=\"{:.0}\">{} {}</text>",
            BAR - 2.0,
            COLOURS[index % COLOURS.len()],
            LEFT + width + 4.0,
            y + BAR - 3.0,
            number(bar.value),
            bar.kind.name(),
        );
        y += BAR;
    }
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {:.0}\" font-family=\"sans-serif\" font-size=\"10\">\n\
         <text x=\"4\" y=\"20\" font-size=\"14\">{}</text>\n{text}</svg>\n",
        y + GAP,
        escape_html(title)
    )
}

fn number(value: f64) -> String {
    if value < 10.0 {
        format!("{value:.3}")
    } else {
        format!("{value:.0}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{PacketSource, TestPoint};

    #[test]
    fn page_shows_bars_and_escaped_failure_reasons() {
        let point = TestPoint::base(TunnelDirection::Encap, PacketSource::Skb);
        let mut good = PacketRateRow::new(SystemKind::Kernel, &point);
        good.rates = vec![5e5];
        let mut bad = PacketRateRow::new(SystemKind::Ovs, &point);
        bad.fail_all_metrics("<gone>");
        let page = render(&[good, bad], &Value::Null);
        assert!(page.contains("<rect") && page.contains("0.500 kernel"));
        assert!(page.contains("&lt;gone&gt;") && !page.contains("<gone>"));
        // Only metrics with values get a chart.
        assert_eq!(page.matches("<svg").count(), 1);
    }
}
