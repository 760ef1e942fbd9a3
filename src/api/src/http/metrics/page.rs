//! Writes metrics in the text format of Prometheus. prometheus-client ends the name of each counter
//! with `_total`, and several of etcd's have no such ending.

use std::fmt::{Display, Write};

use mainstay_metrics::{Histogram, HistogramSnapshot};

#[derive(Default)]
pub(super) struct Page(String);

pub(super) type Labels<'l> = &'l [(&'l str, &'l str)];

impl Page {
    /// Writes the `HELP` and `TYPE` lines of a metric. Its samples must follow.
    pub(super) fn begin(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}"));
        self.line(format_args!("# TYPE {name} {kind}"));
    }

    pub(super) fn sample(&mut self, name: &str, labels: Labels<'_>, value: impl Display) {
        self.0.push_str(name);
        for (i, (label, value)) in labels.iter().enumerate() {
            let open = if i == 0 { '{' } else { ',' };
            let value = value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            self.put(format_args!("{open}{label}=\"{value}\""));
        }
        self.line(format_args!("{} {value}", if labels.is_empty() { "" } else { "}" }));
    }

    fn put(&mut self, text: std::fmt::Arguments<'_>) {
        self.0.write_fmt(text).expect("writing to memory does not fail");
    }

    fn line(&mut self, text: std::fmt::Arguments<'_>) {
        self.put(text);
        self.0.push('\n');
    }

    pub(super) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.begin(name, "gauge", help);
        self.sample(name, &[], value);
    }

    pub(super) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.begin(name, "counter", help);
        self.sample(name, &[], value);
    }

    /// Writes a gauge with the value 1. Only its label contains information.
    pub(super) fn fact(&mut self, name: &str, help: &str, label: &str, value: &str) {
        self.begin(name, "gauge", help);
        self.sample(name, &[(label, value)], 1);
    }

    pub(super) fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.begin(name, "histogram", help);
        self.spread(name, &[], histogram);
    }

    /// Writes the samples of one histogram.
    pub(super) fn spread(&mut self, name: &str, labels: Labels<'_>, histogram: &Histogram) {
        let HistogramSnapshot { below, count, sum } = histogram.read();
        let mut bucket = |bound: &str, count: u64| {
            let labels = [labels, &[("le", bound)]].concat();
            self.sample(&format!("{name}_bucket"), &labels, count);
        };
        for (bound, count) in below {
            bucket(&number(bound), count);
        }
        bucket("+Inf", count);
        self.sample(&format!("{name}_sum"), labels, sum);
        self.sample(&format!("{name}_count"), labels, count);
    }

    /// Writes a metric with labels, if it has samples.
    pub(super) fn family<'l, const N: usize>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        samples: impl IntoIterator<Item = ([(&'l str, &'l str); N], u64)>,
    ) {
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_some() {
            self.begin(name, kind, help);
        }
        samples.for_each(|(labels, value)| self.sample(name, &labels, value));
    }

    /// Writes a histogram with labels, if it has samples. Empty histograms are left out.
    pub(super) fn histograms<'h, const N: usize>(
        &mut self,
        name: &str,
        help: &str,
        histograms: impl IntoIterator<Item = ([(&'h str, &'h str); N], &'h Histogram)>,
    ) {
        let used = histograms.into_iter().filter(|(_, histogram)| !histogram.is_empty());
        let mut used = used.peekable();
        if used.peek().is_some() {
            self.begin(name, "histogram", help);
        }
        used.for_each(|(labels, histogram)| self.spread(name, &labels, histogram));
    }

    pub(super) fn into_text(self) -> String {
        self.0
    }
}

/// Formats a bucket's upper bound exactly as Go does. Prometheus compares the `le` label as text,
/// so it must match etcd's.
fn number(bound: f64) -> String {
    if bound < 1e6 {
        return bound.to_string();
    }
    let text = format!("{bound:e}");
    let (digits, exponent) = text.split_once('e').expect("this format has an exponent");
    format!("{digits}e+{exponent:0>2}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mainstay_metrics::Buckets;

    use super::*;

    #[test]
    fn samples_are_written_in_prometheus_format() {
        let mut page = Page::default();
        page.fact("a", "A fact.", "l", "x\"y\\z\n");
        page.counter("b_total", "A count.", 7);
        let histogram = Histogram::new(Buckets::doubling(Duration::from_millis(1), 2));
        histogram.observe(Duration::from_micros(1500));
        page.histogram("c_seconds", "A spread.", &histogram);
        page.spread("d", &[("To", "2")], &histogram);
        let wanted = "# HELP a A fact.\n# TYPE a gauge\na{l=\"x\\\"y\\\\z\\n\"} 1\n\
            # HELP b_total A count.\n# TYPE b_total counter\nb_total 7\n\
            # HELP c_seconds A spread.\n# TYPE c_seconds histogram\n\
            c_seconds_bucket{le=\"0.001\"} 0\nc_seconds_bucket{le=\"0.002\"} 1\n\
            c_seconds_bucket{le=\"+Inf\"} 1\nc_seconds_sum 0.0015\nc_seconds_count 1\n\
            d_bucket{To=\"2\",le=\"0.001\"} 0\nd_bucket{To=\"2\",le=\"0.002\"} 1\n\
            d_bucket{To=\"2\",le=\"+Inf\"} 1\nd_sum{To=\"2\"} 0.0015\nd_count{To=\"2\"} 1\n";
        assert_eq!(page.0, wanted);
    }

    #[test]
    fn metrics_without_samples_are_left_out() {
        let mut page = Page::default();
        let used = Histogram::new(Buckets::numbers(1));
        let unused = Histogram::new(Buckets::numbers(1));
        page.family("a", "gauge", "A.", std::iter::empty::<([(&str, &str); 1], u64)>());
        page.histograms("b", "B.", [([("l", "1")], &unused)]);
        assert_eq!(page.0, "");
        used.observe_number(1);
        page.family("a", "gauge", "A.", [([("l", "1")], 7)]);
        page.histograms("b", "B.", [([("l", "1")], &unused), ([("l", "2")], &used)]);
        let wanted = "# HELP a A.\n# TYPE a gauge\na{l=\"1\"} 7\n# HELP b B.\n# TYPE b histogram\n\
            b_bucket{l=\"2\",le=\"1\"} 1\nb_bucket{l=\"2\",le=\"+Inf\"} 1\n\
            b_sum{l=\"2\"} 1\nb_count{l=\"2\"} 1\n";
        assert_eq!(page.0, wanted);
    }

    #[test]
    fn bounds_are_written_like_go() {
        let texts = [0.0001, 1.6384, 524_288.0, 1_048_576.0, 8_388_608.0].map(number);
        assert_eq!(texts, ["0.0001", "1.6384", "524288", "1.048576e+06", "8.388608e+06"]);
    }
}
