//! Metrics in Prometheus' text format.

use prometheus::{
    Gauge, GaugeVec, IntCounter, IntCounterVec, IntGauge, Opts, Registry, TextEncoder,
    core::Collector,
};

/// The metrics of one daemon.
#[derive(Clone, Default)]
pub struct Metrics {
    registry: Registry,
}

impl Metrics {
    /// A number that goes up and down.
    pub fn gauge(&self, name: &str, help: &str) -> IntGauge {
        self.known(IntGauge::new(name, help))
    }

    /// A duration, or a point in time since 1970; its name ends in `_seconds` or `_timestamp_seconds`.
    pub fn seconds(&self, name: &str, help: &str) -> Gauge {
        self.known(Gauge::new(name, help))
    }

    /// One point in time or duration for each value of a label.
    pub fn gauges(&self, name: &str, help: &str, label: &str) -> GaugeVec {
        self.known(GaugeVec::new(Opts::new(name, help), &[label]))
    }

    /// One counter for each value of a label.
    pub fn counters(&self, name: &str, help: &str, label: &str) -> IntCounterVec {
        self.known(IntCounterVec::new(Opts::new(name, help), &[label]))
    }

    /// A counter; its name ends in `_total`.
    pub fn counter(&self, name: &str, help: &str) -> IntCounter {
        self.known(IntCounter::new(name, help))
    }

    /// All metrics as text.
    pub fn text(&self) -> String {
        TextEncoder::new().encode_to_string(&self.registry.gather()).unwrap_or_default()
    }

    /// Registers the metric. Names are constants, so an invalid or duplicate name fails in every test.
    fn known<C: Collector + Clone + 'static>(&self, made: prometheus::Result<C>) -> C {
        let metric = made.unwrap_or_else(|error| panic!("invalid metric definition: {error}"));
        if let Err(error) = self.registry.register(Box::new(metric.clone())) {
            panic!("a metric is defined twice: {error}");
        }
        metric
    }
}

/// Converts milliseconds to seconds, the unit of metrics.
#[expect(clippy::cast_precision_loss, reason = "exact until the year 287396")]
pub(crate) fn seconds(unix_ms: u64) -> f64 {
    unix_ms as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_read_as_prometheus_text() {
        let metrics = Metrics::default();
        metrics.gauge("pgcm_pgbouncer_paused", "Whether clients are held.").set(1);
        let published = metrics.counters("pgcm_primary_publish_total", "Looks.", "result");
        published.with_label_values(&["written"]).inc();
        let text = metrics.text();
        assert!(
            text.contains("# TYPE pgcm_pgbouncer_paused gauge\npgcm_pgbouncer_paused 1"),
            "{text}"
        );
        assert!(text.contains("pgcm_primary_publish_total{result=\"written\"} 1"), "{text}");
    }
}
