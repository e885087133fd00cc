//! The process's metrics: typed handles in, Prometheus text out.
//!
//! [`MetricsRegistry`] is created once per process and passed to every component that records
//! metrics. Handles are requested by [`Metric`], so no code spells out a name, and requesting the
//! wrong type is a bug that panics at startup. Label values are bounded: beyond [`MAX_SERIES`]
//! combinations a metric counts under `other` and increments `oast_metrics_overflow_total`, so a
//! bad label costs detail, not memory.
//!
//! The text is the classic exposition format 0.0.4, which every scraper reads. No exemplars.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus::core::Collector;
use prometheus::{CounterVec, GaugeVec, HistogramOpts, HistogramVec, Opts, Registry, TextEncoder};

mod catalogue;
mod process;

pub use catalogue::{FAST, LONG, Metric, MetricKind, MetricSpec, SLOW};
pub use process::ProcessRole;

/// Maximum label combinations per metric. Further ones are counted together.
pub const MAX_SERIES: usize = 1000;

/// The limit of a metric by team, which may also be by fleet or pipeline. It has room for 10,000 of
/// those with four outcomes each.
pub const MAX_TEAM_SERIES: usize = 40_000;

/// The label value that stands for everything past [`MAX_SERIES`].
pub const OTHER: &str = "other";

/// All metrics of one process. Clones share the same registry.
#[derive(Clone)]
pub struct MetricsRegistry {
    inner: Arc<RegistryInner>,
}

struct RegistryInner {
    registry: Registry,
    families: Mutex<BTreeMap<Metric, MetricFamily>>,
    refreshers: Mutex<Vec<GaugeRefresher>>,
}

/// Brings gauges up to date just before they are read.
type GaugeRefresher = Box<dyn Fn() + Send + Sync>;

#[derive(Clone)]
enum MetricVector {
    Counter(CounterVec),
    Gauge(GaugeVec),
    Histogram(HistogramVec),
}

/// A metric with its seen label combinations.
#[derive(Clone)]
struct MetricFamily {
    spec: MetricSpec,
    vector: MetricVector,
    seen: Arc<Mutex<HashSet<u64>>>,
    /// Counts the samples recorded under [`OTHER`]. Boxed because it is itself a family.
    overflow: Option<Box<CounterFamily>>,
}

impl fmt::Debug for MetricsRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let families = lock_ignoring_poison(&self.inner.families);
        f.debug_struct("MetricsRegistry")
            .field("families", &families.len())
            .finish_non_exhaustive()
    }
}

/// No code that can panic partway runs under these locks.
fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for MetricsRegistry {
    fn default() -> Self {
        MetricsRegistry::new()
    }
}

impl MetricsRegistry {
    /// An empty registry, for tests and for components tested in isolation. A daemon calls
    /// [`MetricsRegistry::for_process`].
    #[must_use]
    pub fn new() -> Self {
        let inner = RegistryInner {
            registry: Registry::new(),
            families: Mutex::new(BTreeMap::new()),
            refreshers: Mutex::new(Vec::new()),
        };
        MetricsRegistry {
            inner: Arc::new(inner),
        }
    }

    /// A counter without labels.
    #[must_use]
    pub fn counter(&self, metric: Metric) -> Counter {
        self.counters(metric).with(&[])
    }

    /// A counter with labels.
    #[must_use]
    pub fn counters(&self, metric: Metric) -> CounterFamily {
        let family = self.family(metric);
        assert!(
            matches!(family.vector, MetricVector::Counter(_)),
            "{metric:?} is not a counter"
        );
        CounterFamily(family)
    }

    /// A gauge without labels.
    #[must_use]
    pub fn gauge(&self, metric: Metric) -> Gauge {
        self.gauges(metric).with(&[])
    }

    /// A gauge with labels.
    #[must_use]
    pub fn gauges(&self, metric: Metric) -> GaugeFamily {
        let family = self.family(metric);
        assert!(
            matches!(family.vector, MetricVector::Gauge(_)),
            "{metric:?} is not a gauge"
        );
        GaugeFamily(family)
    }

    /// A histogram without labels.
    #[must_use]
    pub fn histogram(&self, metric: Metric) -> Histogram {
        self.histograms(metric).with(&[])
    }

    /// A histogram with labels.
    #[must_use]
    pub fn histograms(&self, metric: Metric) -> HistogramFamily {
        let family = self.family(metric);
        assert!(
            matches!(family.vector, MetricVector::Histogram(_)),
            "{metric:?} is not a histogram"
        );
        HistogramFamily(family)
    }

    /// Runs `refresh` before each scrape. It must be quick and must not block.
    pub fn on_scrape(&self, refresh: impl Fn() + Send + Sync + 'static) {
        lock_ignoring_poison(&self.inner.refreshers).push(Box::new(refresh));
    }

    /// Everything as Prometheus text 0.0.4.
    #[must_use]
    pub fn render(&self) -> String {
        for refresh in lock_ignoring_poison(&self.inner.refreshers).iter() {
            refresh();
        }
        let families = self.inner.registry.gather();
        TextEncoder::new()
            .encode_to_string(&families)
            .expect("the catalogue's names and labels are valid, a test renders them all")
    }

    fn family(&self, metric: Metric) -> MetricFamily {
        let spec = metric.spec();
        // Only labelled metrics can overflow; the counter of overflows is bounded by the catalogue.
        let overflow = (metric != Metric::SeriesDropped && !spec.labels.is_empty())
            .then(|| Box::new(self.counters(Metric::SeriesDropped)));
        let mut families = lock_ignoring_poison(&self.inner.families);
        if let Some(family) = families.get(&metric) {
            return family.clone();
        }
        let opts = Opts::new(spec.name, spec.help);
        let valid = "the catalogue's names and labels are valid, a test makes them all";
        let vector = match spec.kind {
            MetricKind::Counter => {
                MetricVector::Counter(CounterVec::new(opts, spec.labels).expect(valid))
            }
            MetricKind::Gauge => {
                MetricVector::Gauge(GaugeVec::new(opts, spec.labels).expect(valid))
            }
            MetricKind::Histogram(bounds) => {
                let opts = HistogramOpts::from(opts).buckets(bounds.to_vec());
                MetricVector::Histogram(HistogramVec::new(opts, spec.labels).expect(valid))
            }
        };
        let collector: Box<dyn Collector> = match &vector {
            MetricVector::Counter(v) => Box::new(v.clone()),
            MetricVector::Gauge(v) => Box::new(v.clone()),
            MetricVector::Histogram(v) => Box::new(v.clone()),
        };
        self.inner
            .registry
            .register(collector)
            .expect("each metric is registered once");
        let family = MetricFamily {
            spec,
            vector,
            seen: Arc::default(),
            overflow,
        };
        families.insert(metric, family.clone());
        family
    }
}

/// A hash collision would only undercount the combinations.
fn labels_hash(values: &[&str]) -> u64 {
    let mut hasher = DefaultHasher::new();
    values.hash(&mut hasher);
    hasher.finish()
}

impl MetricFamily {
    /// The label values to record under: as given, or all `other` once there are too many
    /// combinations.
    fn bounded<'a>(&self, values: &[&'a str]) -> Vec<&'a str> {
        let (name, labels) = (self.spec.name, self.spec.labels);
        assert_eq!(
            values.len(),
            labels.len(),
            "{name} has the labels {labels:?}"
        );
        let mut seen_hashes = lock_ignoring_poison(&self.seen);
        let hash = labels_hash(values);
        if seen_hashes.contains(&hash) {
            return values.to_vec();
        }
        let limit = match labels.contains(&"team") {
            true => MAX_TEAM_SERIES,
            false => MAX_SERIES,
        };
        if seen_hashes.len() < limit {
            seen_hashes.insert(hash);
            return values.to_vec();
        }
        if let Some(overflow) = &self.overflow {
            overflow.with(&[name]).inc();
        }
        vec![OTHER; values.len()]
    }
}

/// A counter for each combination of label values.
#[derive(Clone)]
pub struct CounterFamily(MetricFamily);

/// A gauge for each combination of label values.
#[derive(Clone)]
pub struct GaugeFamily(MetricFamily);

/// A histogram for each combination of label values.
#[derive(Clone)]
pub struct HistogramFamily(MetricFamily);

/// A value that only increases.
#[derive(Clone, Debug)]
pub struct Counter(prometheus::Counter);

/// A value that can increase and decrease.
#[derive(Clone, Debug)]
pub struct Gauge(prometheus::Gauge);

/// A distribution, in seconds by convention.
#[derive(Clone, Debug)]
pub struct Histogram(prometheus::Histogram);

macro_rules! debug_by_name {
    ($($family:ident),*) => {$(
        impl fmt::Debug for $family {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_tuple(stringify!($family)).field(&self.0.spec.name).finish()
            }
        }
    )*};
}
debug_by_name!(CounterFamily, GaugeFamily, HistogramFamily);

impl CounterFamily {
    /// The counter for these label values, in the catalogue's order.
    #[must_use]
    pub fn with(&self, values: &[&str]) -> Counter {
        let values = self.0.bounded(values);
        match &self.0.vector {
            MetricVector::Counter(v) => Counter(v.with_label_values(&values)),
            MetricVector::Gauge(_) | MetricVector::Histogram(_) => {
                unreachable!("checked when it was made")
            }
        }
    }

    /// Stops exporting the counter of a deleted object, which then leaves room for another.
    pub fn remove(&self, values: &[&str]) {
        lock_ignoring_poison(&self.0.seen).remove(&labels_hash(values));
        if let MetricVector::Counter(v) = &self.0.vector {
            // The counter does not exist if it was counted as `other`.
            let _ = v.remove_label_values(values);
        }
    }
}

impl GaugeFamily {
    /// The gauge for these label values, in the catalogue's order.
    #[must_use]
    pub fn with(&self, values: &[&str]) -> Gauge {
        let values = self.0.bounded(values);
        match &self.0.vector {
            MetricVector::Gauge(v) => Gauge(v.with_label_values(&values)),
            MetricVector::Counter(_) | MetricVector::Histogram(_) => {
                unreachable!("checked when it was made")
            }
        }
    }

    /// Stops exporting the gauge with these label values, which then no longer counts toward
    /// [`MAX_SERIES`].
    pub fn remove(&self, values: &[&str]) {
        lock_ignoring_poison(&self.0.seen).remove(&labels_hash(values));
        if let MetricVector::Gauge(v) = &self.0.vector {
            // The gauge does not exist if it was counted as `other`.
            let _ = v.remove_label_values(values);
        }
    }
}

impl HistogramFamily {
    /// The histogram for these label values, in the catalogue's order.
    #[must_use]
    pub fn with(&self, values: &[&str]) -> Histogram {
        let values = self.0.bounded(values);
        match &self.0.vector {
            MetricVector::Histogram(v) => Histogram(v.with_label_values(&values)),
            MetricVector::Counter(_) | MetricVector::Gauge(_) => {
                unreachable!("checked when it was made")
            }
        }
    }
}

/// Converts a count or size to a float, Prometheus's only number type.
#[expect(
    clippy::cast_precision_loss,
    reason = "a gauge is exact to 2^53, beyond any count here"
)]
fn count_to_f64(n: u64) -> f64 {
    n as f64
}

impl Counter {
    /// Adds one.
    pub fn inc(&self) {
        self.0.inc();
    }

    /// Adds `n`.
    pub fn add(&self, n: u64) {
        self.0.inc_by(count_to_f64(n));
    }

    /// Adds an amount that is not negative, such as seconds.
    pub fn add_f64(&self, amount: f64) {
        self.0.inc_by(amount);
    }

    /// The current value.
    #[must_use]
    pub fn get(&self) -> f64 {
        self.0.get()
    }
}

impl Gauge {
    /// Sets a count, an index or a number of bytes.
    pub fn set(&self, n: u64) {
        self.0.set(count_to_f64(n));
    }

    /// Sets a measured value.
    pub fn set_f64(&self, value: f64) {
        self.0.set(value);
    }

    /// Adds one.
    pub fn inc(&self) {
        self.0.inc();
    }

    /// Subtracts one.
    pub fn dec(&self) {
        self.0.dec();
    }

    /// The current value.
    #[must_use]
    pub fn get(&self) -> f64 {
        self.0.get()
    }
}

impl Histogram {
    /// Records a duration.
    pub fn observe(&self, took: Duration) {
        self.0.observe(took.as_secs_f64());
    }
}

#[cfg(test)]
mod tests;
