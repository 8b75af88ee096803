//! The names and types that the common rule files of Prometheus' JMX exporter give to Kafka's MBeans.
//!
//! `cargo xtask metric-names` compares them with what the exporter makes of a rule file and a running Apache Kafka.

use std::borrow::Cow;

use super::beans::{Bean, Shape};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming {
    /// The rules in Strimzi's examples.
    Strimzi,
    /// The rules of Confluent's jmx-monitoring-stacks.
    Confluent,
    /// The exporter's own examples for Kafka.
    JmxExporter,
}

/// Which attributes of a bean a family holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attributes {
    /// The number, the rate or the quantiles.
    Value,
    Count,
    /// The count is the series without a `quantile` label.
    QuantilesAndCount,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Family {
    pub name: String,
    /// The family's `# TYPE`.
    pub kind: &'static str,
    pub attributes: Attributes,
}

fn family(name: &str, kind: &'static str, attributes: Attributes) -> Family {
    let name = name.chars().map(|c| if matches!(c, '-' | '.') { '_' } else { c.to_ascii_lowercase() }).collect();
    Family { name, kind, attributes }
}

fn gauge(name: &str) -> Family {
    family(name, "gauge", Attributes::Value)
}

/// Version 1 of the exporter appends `_total` to a counter's name, and older versions do not. Dashboards use both names.
fn counters(name: &str, attributes: Attributes) -> [Family; 2] {
    [family(name, "counter", attributes), family(&format!("{name}_total"), "counter", attributes)]
}

impl Naming {
    pub const ALL: [Naming; 3] = [Naming::Strimzi, Naming::Confluent, Naming::JmxExporter];

    /// The value in `zwirn.metrics.names`.
    pub fn key(self) -> &'static str {
        match self {
            Naming::Strimzi => "strimzi",
            Naming::Confluent => "confluent",
            Naming::JmxExporter => "jmx-exporter",
        }
    }

    /// Returns a bean's families. The first has the name of today's rule file.
    pub fn families(self, bean: &Bean) -> Vec<Family> {
        match self {
            Naming::Confluent => confluent(bean),
            Naming::Strimzi | Naming::JmxExporter => self.with_suffixes(bean),
        }
    }

    /// Strimzi's rules derive from the exporter's examples. Both replace `PerSec` and `Percent` with suffixes.
    fn with_suffixes(self, bean: &Bean) -> Vec<Family> {
        let is_strimzi = self == Naming::Strimzi;
        let drops_dashes = is_strimzi && bean.kind != "socket-server-metrics";
        let kind = if drops_dashes { bean.kind.replace('-', "") } else { bean.kind.to_owned() };
        let name = format!("kafka_{}_{kind}_{}", bean.domain, bean.name);
        let percent = || gauge(&format!("{}_percent", name.trim_end_matches("Percent")));
        let counts = || counters(&format!("{name}_count"), Attributes::Count);
        match bean.shape {
            Shape::Meter => {
                vec![family(&format!("{}_total", name.trim_end_matches("PerSec")), "counter", Attributes::Value)]
            }
            Shape::Histogram => [gauge(&name)].into_iter().chain(counts()).collect(),
            Shape::Percent if is_strimzi => vec![percent()],
            Shape::PercentMeter if is_strimzi => [percent()].into_iter().chain(counts()).collect(),
            // The examples have no rule for the name without a suffix, but Zwirn has always published it.
            Shape::PercentMeter => [percent(), gauge(&name)].into_iter().chain(counts()).collect(),
            Shape::Sensor if bean.name.ends_with("-total") => vec![family(&name, "counter", Attributes::Value)],
            Shape::Sensor if is_strimzi && bean.name.ends_with("-max") => counters(&name, Attributes::Value).into(),
            Shape::Sensor if bean.name == "current-state" => match is_strimzi {
                true => vec![family(&name, "untyped", Attributes::Value)],
                false => vec![gauge(&name), gauge(&format!("{name}_info"))],
            },
            Shape::Sensor | Shape::Percent | Shape::Gauge | Shape::PartitionGauge => vec![gauge(&name)],
        }
    }

    pub fn label(self, name: &'static str) -> Cow<'static, str> {
        match (self, name) {
            (Naming::Confluent, "networkProcessor") => "network_processor".into(),
            (Naming::Confluent, _) => name.to_ascii_lowercase().into(),
            (Naming::JmxExporter, "current_state") => "state".into(),
            _ => name.into(),
        }
    }
}

/// Confluent's rules keep a bean's name as it is, and most of them set no type.
fn confluent(bean: &Bean) -> Vec<Family> {
    let name = format!("kafka_{}_{}_{}", bean.domain, bean.kind.replace('-', ""), bean.name);
    match bean.shape {
        Shape::Gauge | Shape::Percent | Shape::Meter => vec![family(&name, "untyped", Attributes::Value)],
        Shape::PartitionGauge => vec![gauge(&name)],
        Shape::Histogram => vec![family(&name, "untyped", Attributes::QuantilesAndCount)],
        // The rule for the rate has had both suffixes.
        Shape::PercentMeter => vec![
            gauge(&format!("{name}_oneminuterate")),
            gauge(&format!("{name}_total")),
            family(&name, "untyped", Attributes::Count),
        ],
        // The rules before 2023 dropped the dashes of `raft-metrics`.
        Shape::Sensor if bean.kind == "raft-metrics" => {
            vec![gauge(&format!("kafka_server_raft_metrics_{}", bean.name)), gauge(&name)]
        }
        // Version 1 of the exporter removes `_total` from a gauge's name, and older versions keep it.
        Shape::Sensor if bean.name.ends_with("-total") => vec![gauge(name.trim_end_matches("-total")), gauge(&name)],
        Shape::Sensor => vec![gauge(&name)],
    }
}

#[cfg(test)]
mod tests {
    use super::super::beans::BEANS;
    use super::*;

    fn families(naming: Naming, bean: &str) -> Vec<String> {
        let bean = BEANS.iter().find(|other| other.name == bean).expect("the bean exists");
        naming.families(bean).iter().map(|f| format!("{} {} {:?}", f.name, f.kind, f.attributes)).collect()
    }

    #[test]
    fn confluents_raft_metrics_have_the_new_and_the_old_name() {
        let expected = [
            "kafka_server_raft_metrics_commit_latency_avg gauge Value",
            "kafka_server_raftmetrics_commit_latency_avg gauge Value",
        ];
        assert_eq!(families(Naming::Confluent, "commit-latency-avg"), expected);
        assert_eq!(families(Naming::Strimzi, "commit-latency-avg"), expected[1..]);
    }

    #[test]
    fn confluents_plain_name_of_the_idle_meter_is_its_count() {
        let name = "kafka_server_kafkarequesthandlerpool_requesthandleravgidlepercent";
        let expected = ["_oneminuterate gauge Value", "_total gauge Value", " untyped Count"];
        assert_eq!(
            families(Naming::Confluent, "RequestHandlerAvgIdlePercent"),
            expected.map(|rest| format!("{name}{rest}"))
        );
    }
}
