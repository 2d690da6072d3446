//! Counts the operations of this process with their durations, and writes Prometheus' text format.
//!
//! Invariant: the names of operations are constants, so no client can add series. Threads: any.
//! No other lock is taken under the table's lock.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::sync::lock;

/// The upper bounds of the histogram buckets, in seconds.
const BUCKETS: [f64; 12] = [
    0.00001, 0.0001, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.05, 0.25, 1.0, 5.0, 30.0,
];

static OPERATIONS: Mutex<BTreeMap<OperationLabel, DurationHistogram>> = Mutex::new(BTreeMap::new());

/// What an operation is counted as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationLabel {
    /// A request of the kernel.
    Fuse(&'static str),
    /// Work of a volume's thread.
    Volume(&'static str),
    /// An HTTP request: the route, the method and the status.
    Http(&'static str, &'static str, u16),
}

#[derive(Clone, Debug, Default)]
struct DurationHistogram {
    /// The operations in each bucket alone. The last one has no upper bound.
    counts: [u64; BUCKETS.len() + 1],
    seconds: f64,
}

/// Counts a finished operation.
pub fn record(label: OperationLabel, duration: Duration) {
    let seconds = duration.as_secs_f64();
    let bucket = BUCKETS.partition_point(|bound| *bound < seconds);
    let mut operations = lock(&OPERATIONS);
    let histogram = operations.entry(label).or_default();
    histogram.counts[bucket] += 1;
    histogram.seconds += seconds;
}

/// Returns how many operations with a label have finished.
#[must_use]
pub fn count(label: OperationLabel) -> u64 {
    let operations = lock(&OPERATIONS);
    operations
        .get(&label)
        .map_or(0, |histogram| histogram.counts.iter().sum())
}

/// Counts an operation when dropped.
#[derive(Debug)]
pub struct OperationTimer(OperationLabel, Instant);

impl OperationTimer {
    /// Starts the clock.
    #[must_use]
    pub fn start(label: OperationLabel) -> Self {
        Self(label, Instant::now())
    }
}

impl Drop for OperationTimer {
    fn drop(&mut self) {
        record(self.0, self.1.elapsed());
    }
}

/// A page of metrics. The samples of a family may be added in any order.
#[derive(Debug, Default)]
pub struct MetricsPage(BTreeMap<&'static str, String>);

/// The names and values of a sample's labels.
type MetricLabels<'a> = &'a [(&'a str, &'a str)];

impl MetricsPage {
    /// Adds a sample to the family `cellfs_NAME`: a counter if the name ends in `_total`, else a
    /// gauge.
    pub fn add(
        &mut self,
        name: &'static str,
        help: &str,
        labels: MetricLabels<'_>,
        value: impl Display,
    ) {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        write_sample(self.family(name, kind, help), name, labels, value);
    }

    fn family(&mut self, name: &'static str, kind: &str, help: &str) -> &mut String {
        let header = || format!("# HELP cellfs_{name} {help}\n# TYPE cellfs_{name} {kind}\n");
        self.0.entry(name).or_insert_with(header)
    }

    /// Adds the histograms of all operations so far.
    pub fn add_operations(&mut self) {
        let operations = lock(&OPERATIONS).clone();
        for (label, histogram) in operations {
            let code;
            let (name, help, labels) = match label {
                OperationLabel::Fuse(operation) => (
                    "fuse_request_duration_seconds",
                    "Time to serve a request of the kernel.",
                    vec![("operation", operation)],
                ),
                OperationLabel::Volume(operation) => (
                    "volume_operation_duration_seconds",
                    "Time of a commit, merge or push, or of one of their steps.",
                    vec![("operation", operation)],
                ),
                OperationLabel::Http(route, method, status) => {
                    code = status.to_string();
                    (
                        "http_request_duration_seconds",
                        "Time from a request's head to the response's head.",
                        vec![
                            ("route", route),
                            ("method", method),
                            ("code", code.as_str()),
                        ],
                    )
                }
            };
            let text = self.family(name, "histogram", help);
            let bounds = BUCKETS.iter().map(f64::to_string).chain(["+Inf".into()]);
            let mut total = 0;
            for (bound, count) in bounds.zip(histogram.counts) {
                total += count;
                let labels = [&labels[..], &[("le", bound.as_str())]].concat();
                write_sample(text, &format!("{name}_bucket"), &labels, total);
            }
            write_sample(text, &format!("{name}_sum"), &labels, histogram.seconds);
            write_sample(text, &format!("{name}_count"), &labels, total);
        }
    }

    /// Returns the page in the text format, version 0.0.4.
    #[must_use]
    pub fn into_text(self) -> String {
        self.0.into_values().collect()
    }
}

fn write_sample(text: &mut String, name: &str, labels: MetricLabels<'_>, value: impl Display) {
    let quote = |(name, value): &(&str, &str)| {
        let value = value.replace('\\', r"\\").replace('"', "\\\"");
        format!("{name}=\"{}\"", value.replace('\n', r"\n"))
    };
    let labels: Vec<String> = labels.iter().map(quote).collect();
    let _ = if labels.is_empty() {
        writeln!(text, "cellfs_{name} {value}")
    } else {
        writeln!(text, "cellfs_{name}{{{}}} {value}", labels.join(","))
    };
}
