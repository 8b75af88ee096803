//! Acceptance tests with real processes: cluster stories, clients in several languages, Kafka's own tools and tests,
//! and request-by-request comparisons with Apache Kafka. `cargo xtask` runs them.

pub mod batch;
pub mod certificates;
pub mod chaos;
pub mod clients;
pub mod cluster;
pub mod compaction;
pub mod containers;
pub mod conversations;
pub mod damage;
pub mod dump_log;
pub mod env;
pub mod jars;
mod jvm;
pub mod kafka_tests;
mod kdc;
pub mod load_balancer;
pub mod metric_names;
pub mod missing;
mod openid;
pub mod oracle;
pub mod page;
pub mod platform;
pub mod ports;
pub mod process;
pub mod random_conversations;
pub mod schema;
pub mod secured;
pub mod stages;
pub mod stories;
pub mod takeover;
pub mod testbed;
pub mod testkit;
pub mod tiered;
pub mod tools;
pub mod wire;
