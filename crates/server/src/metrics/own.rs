//! Zwirn's own metrics, which have no counterpart in Kafka.

use std::collections::BTreeMap;

use broker::{BrokerStatus, CleanerStatus, ClientSeries, DirStatus, MemoryShare, QuarantineStatus, ScrubStatus};

use super::Facts;
use super::measures::SECONDS;
use super::page::{Page, escape};
use crate::log_output;

pub fn write(page: &mut Page, facts: &Facts) {
    let status = &facts.node;
    page.gauge("zwirn_node_ready", "1 if this node is ready to serve clients.", i32::from(status.is_ready()));
    let name = "zwirn_metadata_applied_offset";
    page.gauge(name, "Last offset of the metadata log that this node has applied.", status.metadata_offset);
    if let Some(broker) = &status.broker {
        self::broker(page, broker);
        let help = "Groups without lag metrics, because this broker coordinates too many offsets.";
        page.gauge("zwirn_groups_unmonitored", help, facts.group_counts.count(|_, _| true) - facts.groups.len());
    }
    super::mirrors::write(page, &status.mirrors);
    super::health::write(page, &status.health);
    memory(page, &status.memory);
    moves(page, facts);
    network(page, facts);
    requests(page, facts);
    process(page, facts);
}

/// The metrics that clients have pushed (KIP-714). The text is empty if there are none.
pub fn clients<'a>(series: impl Iterator<Item = ClientSeries<'a>>) -> String {
    let mut page = Page::default();
    for one in series {
        if page.text.is_empty() {
            page.family("zwirn_client_metric", "gauge", "The last value of a metric that a client has pushed.");
        }
        let of: Vec<String> = one.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        let labels = format!(
            "client_instance_id=\"{}\",client_id=\"{}\",metric=\"{}\",labels=\"{}\"",
            one.instance,
            escape(one.client_id),
            escape(one.name),
            escape(&of.join(","))
        );
        page.value("zwirn_client_metric", &labels, one.value);
    }
    page.text
}

fn memory(page: &mut Page, shares: &[MemoryShare]) {
    let label = |share: &MemoryShare| format!("share=\"{}\"", share.name);
    page.family("zwirn_memory_used_bytes", "gauge", "Estimated memory in use, by kind.");
    shares.iter().for_each(|share| page.value("zwirn_memory_used_bytes", &label(share), share.used));
    page.family("zwirn_memory_limit_bytes", "gauge", "The memory that the other kinds leave to each kind.");
    shares.iter().for_each(|share| page.value("zwirn_memory_limit_bytes", &label(share), share.limit));
}

fn broker(page: &mut Page, broker: &BrokerStatus) {
    page.gauge("zwirn_broker_epoch", "Epoch of this broker's registration, -1 until it is registered.", broker.epoch);
    let help = "Internal topics that groups or transactions need and that cannot be created; the log says why.";
    page.gauge("zwirn_internal_topics_missing", help, broker.topics_waited_for.len());
    let help = "Failed records of share groups that got no dead letter, or one without the key and value that the group asks for.";
    page.counter("zwirn_dead_letters_lost_total", help, broker.shares.dead_letters_lost);
    let offline = broker.partitions.iter().filter(|p| p.leader.is_none()).count();
    page.gauge("zwirn_log_directories_offline", "Offline log directories.", broker.offline_dirs);
    let help = "Cordoned log directories, which get no new replicas.";
    page.gauge("zwirn_log_directories_cordoned", help, broker.cordoned_dirs);
    page.gauge("zwirn_partitions_without_leader", "Replicas on this broker whose partition has no leader.", offline);
    page.gauge(
        "zwirn_damaged_replicas",
        "Replicas on this broker that are damaged and not repaired yet.",
        broker.damaged_replicas,
    );
    let help =
        "Topics whose retention and compaction wait for an operator, because the metadata may have gone backwards.";
    page.gauge("zwirn_retention_paused_topics", help, broker.topics_with_paused_retention);
    directories(page, &broker.dirs);
    cleaner(page, &broker.cleaner);
    quarantine(page, &broker.quarantine);
    scrub(page, &broker.scrub);
    topics(page, broker);
    broker.tiering.iter().for_each(|status| super::tiering::write(page, status));
}

fn moves(page: &mut Page, facts: &Facts) {
    let help = "Partitions of the cluster with a running reassignment; 0 except on the active controller.";
    let cluster = facts.cluster.filter(|_| facts.node.active_controller).unwrap_or_default();
    page.gauge("zwirn_reassigning_partitions", help, cluster.reassigning_partitions);
    let help =
        "Partitions without a leader because no replica is known to be complete; 0 except on the active controller.";
    page.gauge("zwirn_partitions_awaiting_recovery", help, facts.node.partitions_awaiting_recovery);
    let help = "Partitions on a lost broker that the active controller cannot replace; zwirn why has the reason.";
    page.gauge("zwirn_replacement_blocked_partitions", help, facts.node.replacement.blocked);
    let help = "Reassignments off lost brokers that this node has started since it became the active controller.";
    page.counter("zwirn_replacements_total", help, facts.node.replacement.started);
    let Some(copies) = facts.node.broker.as_ref().map(|broker| broker.copies) else { return };
    page.counter("zwirn_copy_bytes_total", "Bytes of paced copies that this broker sent and received.", copies.bytes);
    let help = "The rate to which this broker paces copies, or 0 without a limit.";
    page.gauge("zwirn_copy_limit_bytes_per_second", help, copies.limit.unwrap_or(0));
    page.counter(
        "zwirn_copy_slowdowns_total",
        "Times that delayed producers slowed this broker's copies.",
        copies.slowdowns,
    );
}

fn directories(page: &mut Page, dirs: &[DirStatus]) {
    type Read = fn(&DirStatus) -> u64;
    let families: [(&str, &str, Read); 3] = [
        ("zwirn_log_directory_free_bytes", "Free space on a log directory's disk.", |d| d.free_bytes),
        ("zwirn_log_directory_total_bytes", "Size of a log directory's disk.", |d| d.total_bytes),
        ("zwirn_log_directory_full", "1 while a full log directory refuses records.", |d| d.is_full.into()),
    ];
    for (name, help, read) in families {
        page.family(name, "gauge", help);
        for dir in dirs {
            page.value(name, &format!("directory=\"{}\"", escape(&dir.path.to_string_lossy())), read(dir));
        }
    }
}

fn cleaner(page: &mut Page, cleaner: &CleanerStatus) {
    page.counter("zwirn_log_cleaner_passes_total", "Logs that were compacted.", cleaner.passes);
    page.counter("zwirn_log_cleaner_failures_total", "Passes of the log cleaner that failed.", cleaner.failures);
}

fn quarantine(page: &mut Page, reasons: &[QuarantineStatus]) {
    type Read = fn(&QuarantineStatus) -> u64;
    let families: [(&str, &str, &str, Read); 3] = [
        ("zwirn_quarantine_entries", "gauge", "Entries in this broker's quarantine.", |q| q.entries),
        ("zwirn_quarantine_bytes", "gauge", "Bytes in this broker's quarantine.", |q| q.bytes),
        ("zwirn_quarantine_evictions_total", "counter", "Quarantine entries deleted to free space.", |q| q.evictions),
    ];
    for (name, kind, help, read) in families {
        page.family(name, kind, help);
        for status in reasons {
            page.value(name, &format!("reason=\"{}\"", status.reason.name()), read(status));
        }
    }
}

fn scrub(page: &mut Page, scrub: &ScrubStatus) {
    page.counter("zwirn_scrub_bytes_total", "Bytes of segments that the scrub has verified.", scrub.bytes);
    page.counter("zwirn_scrub_passes_total", "Passes of the scrub, each over one log directory.", scrub.passes);
    let help = "Duration of the slowest log directory's last pass, or of its current one if that is longer.";
    page.gauge("zwirn_scrub_pass_seconds", help, scrub.pass_ms_max as f64 / 1000.0);
    page.counter("zwirn_scrub_read_errors_total", "Segments that the scrub could not read.", scrub.read_errors);
    page.counter("zwirn_scrub_ranges_found_total", "Damaged ranges that were found.", scrub.ranges_found);
    let help = "Damaged ranges that were repaired in place.";
    page.counter("zwirn_scrub_ranges_repaired_total", help, scrub.ranges_repaired);
    let help = "Ranges of offsets that a rebuild has found on no replica.";
    page.counter("zwirn_repair_ranges_lost_total", help, scrub.ranges_lost);
    let help = "Ranges of offsets in which a rebuild may have kept deleted keys or aborted records.";
    page.counter("zwirn_repair_ranges_in_doubt_total", help, scrub.ranges_in_doubt);
    page.gauge("zwirn_scrub_damaged_ranges", "Damaged ranges that wait for a repair.", scrub.damaged_ranges);
    page.counter("zwirn_scrub_comparisons_total", "Finished comparisons of a partition's replicas.", scrub.comparisons);
    let help = "Partitions whose replicas had different committed records in this broker's last comparison.";
    page.gauge("zwirn_scrub_divergent_partitions", help, scrub.divergent_partitions);
}

/// These are sums per topic, because large clusters cannot afford a series per partition.
fn topics(page: &mut Page, broker: &BrokerStatus) {
    #[derive(Default)]
    struct Topic {
        partitions: u64,
        leaders: u64,
        under_replicated: u64,
        under_min_isr: u64,
        log_end: i64,
        bytes: u64,
    }
    let mut topics: BTreeMap<&str, Topic> = BTreeMap::new();
    for partition in &broker.partitions {
        let topic = topics.entry(&partition.topic).or_default();
        topic.partitions += 1;
        topic.bytes += partition.size_bytes;
        if partition.is_leader {
            topic.leaders += 1;
            topic.log_end += partition.log_end;
            topic.under_replicated += u64::from(partition.isr.len() < partition.replicas);
            topic.under_min_isr += u64::from(partition.under_min_isr);
        }
    }
    type Read = fn(&Topic) -> i128;
    let families: [(&str, &str, Read); 6] = [
        ("zwirn_topic_partitions", "Replicas on this broker, by topic.", |t| t.partitions.into()),
        ("zwirn_topic_leaders", "Partitions that this broker leads, by topic.", |t| t.leaders.into()),
        ("zwirn_topic_under_replicated", "Led partitions with replicas out of sync.", |t| t.under_replicated.into()),
        ("zwirn_topic_under_min_isr", "Led partitions below min.insync.replicas.", |t| t.under_min_isr.into()),
        ("zwirn_topic_log_end_offsets", "Sum of the log end offsets of led partitions.", |t| t.log_end.into()),
        ("zwirn_topic_log_bytes", "Bytes of all segments on this broker.", |t| t.bytes.into()),
    ];
    for (name, help, read) in families {
        page.family(name, "gauge", help);
        for (topic, sums) in &topics {
            // Topic names have no characters that a label would need to escape.
            page.value(name, &format!("topic=\"{topic}\""), read(sums));
        }
    }
}

fn network(page: &mut Page, facts: &Facts) {
    let metrics = &facts.metrics;
    page.gauge("zwirn_links", "Connections that this node opened to others.", facts.links);
    page.gauge("zwirn_receive_buffer_bytes", "Memory held by partly received frames.", facts.receive_bytes);
    page.counter("zwirn_connections_accepted_total", "Connections accepted.", metrics.accepted);
    page.counter("zwirn_connections_closed_total", "Connections closed.", metrics.closed);
    page.counter("zwirn_connections_refused_total", "Connections refused because of a limit.", metrics.refused);
    page.counter("zwirn_tls_handshakes_total", "Completed TLS handshakes.", metrics.handshakes);
    let help = "Failed TLS handshakes: untrusted certificates, plain text, or peers that disconnected.";
    page.counter("zwirn_tls_handshakes_failed_total", help, metrics.handshakes_failed);
    if !facts.certificates.is_empty() {
        let name = "zwirn_tls_certificate_not_after_seconds";
        page.family(name, "gauge", "When a listener's certificate expires, in seconds since 1970.");
        for (listener, ending) in &facts.certificates {
            let labels = format!("listener=\"{}\",subject=\"{}\"", escape(listener), escape(&ending.subject));
            page.value(name, &labels, ending.not_after);
        }
    }
    let help = "Time for which one network thread has had the node to itself. A node with a single thread counts all its work.";
    page.counter("zwirn_node_lock_held_seconds_total", help, facts.lock_times.exclusive.as_secs_f64());
    let help = "Time for which all network threads but one have had to stop. More cores do not help once it grows by 1 s a second.";
    page.counter("zwirn_node_paused_seconds_total", help, facts.lock_times.paused.as_secs_f64());
    let help = "Times that one network thread has stopped the others. A node with a single thread counts none.";
    page.counter("zwirn_node_pauses_total", help, facts.lock_times.pauses);
    page.counter("zwirn_received_bytes_total", "Bytes read from sockets.", metrics.bytes_in);
    page.counter("zwirn_sent_bytes_total", "Bytes written to sockets.", metrics.bytes_out);
}

/// A histogram, which unlike quantiles can be added up over nodes.
fn requests(page: &mut Page, facts: &Facts) {
    let name = "zwirn_request_seconds";
    page.family(name, "histogram", "Time from request to response.");
    for (request, times) in facts.metrics.times() {
        let mut sum = 0;
        for (end, count) in SECONDS.iter().zip(times.within) {
            sum += count;
            page.value(&format!("{name}_bucket"), &format!("request=\"{request}\",le=\"{end}\""), sum);
        }
        let total = &times.total_ms;
        page.value(&format!("{name}_bucket"), &format!("request=\"{request}\",le=\"+Inf\""), total.count);
        page.value(&format!("{name}_sum"), &format!("request=\"{request}\""), total.sum / 1000.0);
        page.value(&format!("{name}_count"), &format!("request=\"{request}\""), total.count);
    }
}

fn process(page: &mut Page, facts: &Facts) {
    let process = &facts.process;
    page.gauge("zwirn_uptime_seconds", "Time since this process started.", facts.uptime_ms as f64 / 1000.0);
    let help = "Log lines that could not be written: the disk was full, or the reader died or stalled.";
    page.counter("zwirn_log_lines_lost_total", help, log_output::lost());
    let started = (facts.now_ms - facts.uptime_ms) as f64 / 1000.0;
    page.gauge("process_start_time_seconds", "When this process started, in seconds since 1970.", started);
    if let Some(seconds) = process.cpu_seconds {
        page.counter("process_cpu_seconds_total", "CPU time used.", seconds);
    }
    let mut gauge = |name: &str, help: &str, value: Option<u64>| {
        if let Some(value) = value {
            page.gauge(name, help, value);
        }
    };
    gauge("process_resident_memory_bytes", "Resident memory.", process.resident_bytes);
    gauge("process_virtual_memory_bytes", "Address space in use.", process.virtual_bytes);
    gauge("process_open_fds", "Open files and sockets.", process.open_files.map(|count| count as u64));
    gauge("process_max_fds", "Limit on open files and sockets.", process.open_files_max);
}
