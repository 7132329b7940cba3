//! `/metrics`: the figures of `dvs metrics`, as OpenMetrics.

use super::{Answer, Engine, blocking};
use crate::error::Kind;
use axum::response::IntoResponse;
use dvs_engine::monitor::metrics::{Family, collect};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text};
use prometheus_client::metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge};
use prometheus_client::registry::Registry;

#[derive(Debug)]
struct Samples(Family);

impl Collector for Samples {
    fn encode(&self, mut encoder: DescriptorEncoder) -> std::fmt::Result {
        let is_counter = self.0.kind == "counter";
        // The library adds the suffix of a counter.
        let (name, kind) = if is_counter {
            (self.0.name.trim_end_matches("_total"), MetricType::Counter)
        } else {
            (self.0.name, MetricType::Gauge)
        };
        let mut family = encoder.encode_descriptor(name, self.0.help, None, kind)?;
        for (labels, value) in &self.0.samples {
            let sample: &dyn EncodeMetric =
                if is_counter { &ConstCounter::new(*value) } else { &ConstGauge::new(*value) };
            if labels.is_empty() {
                return sample.encode(family);
            }
            sample.encode(family.encode_family(labels)?)?;
        }
        Ok(())
    }
}

/// This host's metrics, for Prometheus
#[utoipa::path(get, path = "/metrics", responses((status = 200, body = String, content_type = "application/openmetrics-text")))]
pub(super) async fn metrics(engine: Engine) -> Answer {
    blocking(move || {
        let (mut registry, mut body) = (Registry::default(), String::new());
        collect(&engine)
            .into_iter()
            .for_each(|family| registry.register_collector(Box::new(Samples(family))));
        text::encode(&mut body, &registry).map_err(|error| Kind::Internal.problem(error))?;
        Ok(([("content-type", "application/openmetrics-text; version=1.0.0; charset=utf-8")], body)
            .into_response())
    })
    .await
}
