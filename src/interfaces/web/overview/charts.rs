//! Draws the charts of traffic and disk use as SVG. Pure.

use cellfs_base::readable::{format_bytes, format_seconds};
use maud::{Html, html};

use super::usage::UsageSample;

/// The size of the drawing, which the style sheet stretches.
const WIDTH: u64 = 600;
const HEIGHT: u64 = 100;
/// The shortest period on the time axis.
const SPAN_MIN_MS: u64 = 120_000;
/// The least top of the traffic axis, below which an idle cell's heartbeats stay flat.
const RATE_TOP_MIN: u64 = 64 << 10;
/// The least range of the disk axis.
const DISK_RANGE_MIN: u64 = 256 << 20;

/// A time in milliseconds, and a value.
struct ChartPoint {
    time_ms: u64,
    value: u64,
}

/// Returns the bytes per second between the samples, as steps.
fn rates(samples: &[UsageSample], total: impl Fn(&UsageSample) -> u64) -> Vec<ChartPoint> {
    let steps = samples
        .iter()
        .zip(samples.iter().skip(1))
        .flat_map(|(a, b)| {
            let bytes = total(b).saturating_sub(total(a));
            let rate = bytes.saturating_mul(1000) / b.time_ms.saturating_sub(a.time_ms).max(1);
            [a.time_ms, b.time_ms].map(|time_ms| ChartPoint {
                time_ms,
                value: rate,
            })
        });
    steps.collect()
}

/// Draws series that end at the same time, each with its class, between two values.
fn plot(label: &str, series: &[(&str, &[ChartPoint])], bottom: u64, top: u64, unit: &str) -> Html {
    let times = || {
        series
            .iter()
            .flat_map(|&(_, points)| points)
            .map(|point| point.time_ms)
    };
    let end = times().max().unwrap_or(0);
    let span = (end - times().min().unwrap_or(0)).max(SPAN_MIN_MS);
    let x = |time: u64| WIDTH - (end - time) * WIDTH / span;
    let y = |value: u64| HEIGHT - (value - bottom).saturating_mul(HEIGHT) / (top - bottom).max(1);
    html! {
        div.chart {
            div.scale { span { (format_bytes(top)) (unit) } span { (format_bytes(bottom)) (unit) } }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" role="img" aria-label=(label) {
                path.grid d={ @for level in [0, HEIGHT / 2, HEIGHT] { "M0 " (level) "H" (WIDTH) } } {}
                @for (class, points) in series {
                    @if let Some(first) = points.first() {
                        @let line: String = points.iter().map(|point| format!("{},{} ", x(point.time_ms), y(point.value))).collect();
                        polygon.(class) points={ (x(first.time_ms)) "," (HEIGHT) " " (line) (WIDTH) "," (HEIGHT) } {}
                        polyline.(class) points=(line) {}
                    }
                }
            }
            div.period { span { (format_seconds(span / 1000)) " ago" } span { "now" } }
        }
    }
}

pub(super) fn traffic(samples: &[UsageSample]) -> Html {
    let received = rates(samples, |sample| sample.received);
    let sent = rates(samples, |sample| sample.sent);
    let top = received
        .iter()
        .chain(&sent)
        .map(|point| point.value)
        .fold(RATE_TOP_MIN, u64::max);
    let latest = |points: &[ChartPoint]| format_bytes(points.last().map_or(0, |point| point.value));
    html! {
        header {
            h2 { "Traffic with other nodes" }
            p.legend {
                span.first { "In " (latest(&received)) "/s" }
                span.second { "Out " (latest(&sent)) "/s" }
            }
        }
        (plot("Traffic over time", &[("first", &received), ("second", &sent)], 0, top, "/s"))
    }
}

pub(super) fn disk(samples: &[UsageSample]) -> Html {
    let used: Vec<_> = samples
        .iter()
        .filter_map(|sample| {
            Some(ChartPoint {
                time_ms: sample.time_ms,
                value: sample.disk?.0,
            })
        })
        .collect();
    let values = || used.iter().map(|point| point.value);
    let least = values().min().unwrap_or(0);
    let most = values().max().unwrap_or(0);
    let margin = (most - least).max(DISK_RANGE_MIN) / 2;
    html! {
        header {
            h2 { "Disk of this node" }
            @if let Some((used, total)) = samples.last().and_then(|sample| sample.disk) {
                p.legend { span.first { (format_bytes(used)) " of " (format_bytes(total)) " in use" } }
            }
        }
        (plot("Disk use over time", &[("first", &used)], least.saturating_sub(margin), most + margin, ""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_follow_the_totals_and_outlast_a_reset() {
        let samples =
            [(0, 0), (60_000, 60 << 20), (120_000, 0)].map(|(time_ms, sent)| UsageSample {
                time_ms,
                sent,
                ..UsageSample::default()
            });
        let chart = traffic(&samples).into_string();
        assert!(chart.contains(r#"<polyline class="second" points="0,0 300,0 300,100 600,100 ">"#));
        assert!(chart.contains("1.0 MiB/s"));
        assert!(!disk(&samples).into_string().contains("polyline"));
    }
}
