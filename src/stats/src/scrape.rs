//! One reading of a server's metrics, from the text format of Prometheus. The crate
//! prometheus-parse would add a second library for dates to the build of the server.

use std::collections::BTreeMap;

/// A label and its accepted values. `None` accepts all samples.
type Filter<'f> = Option<(&'f str, &'f [&'f str])>;

/// One scrape of `/metrics`: the sample values by metric name, and then by unparsed label string.
#[derive(Clone, Debug, Default)]
pub struct Scrape(BTreeMap<String, BTreeMap<String, f64>>);

/// A summary of a histogram of durations, in seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Latency {
    /// The number of observations. It is never zero.
    pub count: f64,
    pub mean: f64,
    /// The lower bound of the bucket with the 99th percentile.
    pub p99_lower: f64,
    /// The upper bound of that bucket, which may be infinite.
    pub p99_upper: f64,
}

impl Scrape {
    /// Reads the samples of a page, and skips all other lines.
    pub fn parse(text: &str) -> Self {
        let mut scrape = Self::default();
        for Sample { name, labels, value } in text.lines().filter_map(Sample::parse) {
            scrape.0.entry(name.to_owned()).or_default().insert(labels.to_owned(), value);
        }
        scrape
    }

    pub fn is_mainstay(&self) -> bool {
        self.0.keys().any(|name| name.starts_with("mainstay_"))
    }

    /// Returns the sum of all samples of a metric, if it has any.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.sum(name, None)
    }

    /// Returns the sum of the samples that pass a filter, if there are any.
    pub fn sum(&self, name: &str, filter: Filter<'_>) -> Option<f64> {
        self.samples(name, filter).map(|(_, value)| value).reduce(|a, b| a + b)
    }

    /// Returns the samples of the metric `name`, keyed by their value of the label `wanted`.
    pub fn by_label(&self, name: &str, wanted: &str) -> BTreeMap<&str, f64> {
        self.samples(name, None)
            .filter_map(|(labels, value)| Some((label(labels, wanted)?, value)))
            .collect()
    }

    /// Returns the label `wanted` of the first sample of `name` that passes `filter`. A label value
    /// with a comma or a backslash counts as missing.
    pub fn label(&self, name: &str, filter: Filter<'_>, wanted: &str) -> Option<&str> {
        let (labels, _) = self.samples(name, filter).next()?;
        label(labels, wanted).filter(|it| !it.contains([',', '\\']))
    }

    /// Returns how much each sample has grown since an earlier scrape, or `None` if the server has
    /// restarted in between.
    pub fn since(&self, before: &Self) -> Option<Self> {
        let started = |scrape: &Self| scrape.value("process_start_time_seconds").unwrap_or(0.0);
        if started(before) != started(self) {
            return None;
        }
        let mut change = self.clone();
        for (name, samples) in &mut change.0 {
            let Some(earlier) = before.0.get(name) else { continue };
            for (labels, value) in samples {
                *value -= earlier.get(labels).unwrap_or(&0.0);
            }
        }
        Some(change)
    }

    /// Summarises the series of the histogram `name` that pass `filter`. Returns `None` if they
    /// have no observations.
    pub fn latency(&self, name: &str, filter: Filter<'_>) -> Option<Latency> {
        let count = self.sum(&format!("{name}_count"), filter).filter(|count| *count > 0.0)?;
        let mean = self.sum(&format!("{name}_sum"), filter)? / count;
        let mut buckets = BTreeMap::<&str, f64>::new();
        for (labels, below) in self.samples(&format!("{name}_bucket"), filter) {
            *buckets.entry(label(labels, "le")?).or_default() += below;
        }
        let mut lower = 0.0_f64;
        let mut upper = f64::INFINITY;
        for (bound, below) in buckets {
            let bound = bound.parse().ok()?;
            if below >= 0.99 * count {
                upper = upper.min(bound);
            } else {
                lower = lower.max(bound);
            }
        }
        Some(Latency { count, mean, p99_lower: lower, p99_upper: upper })
    }

    fn samples<'s>(
        &'s self,
        name: &str,
        filter: Filter<'_>,
    ) -> impl Iterator<Item = (&'s str, f64)> {
        let all = self.0.get(name).into_iter().flatten();
        all.map(|(labels, value)| (labels.as_str(), *value)).filter(move |(labels, _)| {
            filter.is_none_or(|(name, values)| {
                label(labels, name).is_some_and(|it| values.contains(&it))
            })
        })
    }
}

/// A line of the page.
struct Sample<'l> {
    name: &'l str,
    /// The text between the braces.
    labels: &'l str,
    value: f64,
}

impl<'l> Sample<'l> {
    fn parse(line: &'l str) -> Option<Self> {
        if line.starts_with('#') {
            return None;
        }
        let (name, rest) = line.split_once(['{', ' '])?;
        let (labels, rest) = rest.rsplit_once('}').unwrap_or(("", rest));
        let value: f64 = rest.split_whitespace().next()?.parse().ok()?;
        value.is_finite().then_some(Self { name, labels, value })
    }
}

/// Finds the value of a label, without unescaping it.
fn label<'l>(mut labels: &'l str, name: &str) -> Option<&'l str> {
    loop {
        let (found, rest) = labels.split_once("=\"")?;
        let mut is_escaped = false;
        let (value, rest) = rest.split_once(|c| {
            let is_end = c == '"' && !is_escaped;
            is_escaped = c == '\\' && !is_escaped;
            is_end
        })?;
        if found == name {
            return Some(value);
        }
        labels = rest.strip_prefix(',')?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_may_have_commas_and_quotes() {
        let labels = r#"x="a,y=\"b\" \\",y="c""#;
        assert_eq!([label(labels, "x"), label(labels, "y")], [r#"a,y=\"b\" \\"#, "c"].map(Some));
    }

    #[test]
    fn lines_that_are_no_samples_are_skipped() {
        let scrape = Scrape::parse(
            "# HELP a 1\n<html>\na{x=\"} 7\",y=\"1\"} 2 1700\na{y=\"2\"} 3\nb NaN\nc{",
        );
        assert_eq!(scrape.by_label("a", "y"), BTreeMap::from([("1", 2.0), ("2", 3.0)]));
        assert_eq!(scrape.0.len(), 1);
    }

    #[test]
    fn a_latency_covers_only_the_time_between_two_scrapes() {
        let scrape = |fast, all, sum| {
            Scrape::parse(&format!(
                "h_bucket{{le=\"2\"}} {fast}\nh_bucket{{le=\"16\"}} \
                 {all}\nh_bucket{{le=\"+Inf\"}} {all}\nh_sum {sum}\nh_count {all}"
            ))
        };
        let before = scrape(5000, 5000, 100);
        let now = scrape(5005, 5010, 150);
        let latency = |before| now.since(before)?.latency("h", None);
        assert_eq!(
            latency(&before),
            Some(Latency { count: 10.0, mean: 5.0, p99_lower: 2.0, p99_upper: 16.0 })
        );
        assert_eq!(latency(&now), None);
        assert_eq!(now.latency("h", None).map(|it| (it.p99_lower, it.p99_upper)), Some((0.0, 2.0)));
    }
}
