//! The metrics of self-healing (docs/self-healing.md).

use broker::HealthStatus;

use super::page::Page;

pub fn write(page: &mut Page, health: &HealthStatus) {
    let help = "Other brokers that this broker finds silent or slow.";
    page.gauge("zwirn_suspected_brokers", help, health.suspected_brokers);
    let help = "Brokers that an evacuation keeps out of ISRs, as far as this broker knows.";
    page.gauge("zwirn_evacuated_brokers", help, health.evacuated_brokers);
    let help = "Evacuations that this node began as the active controller.";
    page.counter("zwirn_evacuations_total", help, health.evacuations);
    let help = "Evacuations that this node as the active controller reported but did not begin.";
    page.counter("zwirn_evacuations_withheld_total", help, health.evacuations_withheld);
    let help = "Leaderships that this node's evacuations moved.";
    page.counter("zwirn_evacuation_leader_moves_total", help, health.leaders_moved);
    let help = "Replicas that this node's evacuations removed from an ISR.";
    page.counter("zwirn_evacuation_isr_evictions_total", help, health.isr_evictions);
    let help = "Connections of waiting clients that this broker closed because it was cut off or replaced.";
    page.counter("zwirn_stranded_connections_closed_total", help, health.connections_closed);
}
