//! The file in each archive that lists what its directories hold. A list that a file lacks is empty, so a later release
//! can record more without a change to the older archives.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

pub const FILE: &str = "manifest.json";

#[derive(Default)]
pub struct Manifest {
    pub topics: Vec<Topic>,
    /// Each entry is a group, a topic, a partition and the committed offset. The list is sorted.
    pub offsets: Vec<String>,
    pub open_transactions: Vec<String>,
    pub events: Vec<String>,
    pub quarantine_entries: Vec<String>,
    pub quarantined_values: Vec<String>,
}

/// A topic with one partition and a replica on each broker.
#[derive(Default)]
pub struct Topic {
    pub name: String,
    /// Each entry is `key=value`.
    pub configs: Vec<String>,
    /// The lines that the console consumer prints with `read_uncommitted`.
    pub records: Vec<String>,
    /// The lines that it prints with `read_committed`.
    pub committed: Vec<String>,
}

impl Manifest {
    pub fn read(dir: &Path) -> Result<Manifest, String> {
        let text = fs::read_to_string(dir.join(FILE)).map_err(|e| format!("{FILE}: {e}"))?;
        let all: Value = serde_json::from_str(&text).map_err(|e| format!("{FILE}: {e}"))?;
        let topic = |topic: &Value| Topic {
            name: topic["name"].as_str().unwrap_or_default().to_owned(),
            configs: strings(&topic["configs"]),
            records: strings(&topic["records"]),
            committed: strings(&topic["committed"]),
        };
        Ok(Manifest {
            topics: all["topics"]
                .as_array()
                .ok_or_else(|| format!("{FILE} has no topics"))?
                .iter()
                .map(topic)
                .collect(),
            offsets: strings(&all["offsets"]),
            open_transactions: strings(&all["open_transactions"]),
            events: strings(&all["events"]),
            quarantine_entries: strings(&all["quarantine_entries"]),
            quarantined_values: strings(&all["quarantined_values"]),
        })
    }

    pub fn write(&self, dir: &Path) -> Result<(), String> {
        let topic =
            |t: &Topic| json!({"name": t.name, "configs": t.configs, "records": t.records, "committed": t.committed});
        let all = json!({
            "topics": self.topics.iter().map(topic).collect::<Vec<_>>(),
            "offsets": self.offsets,
            "open_transactions": self.open_transactions,
            "events": self.events,
            "quarantine_entries": self.quarantine_entries,
            "quarantined_values": self.quarantined_values,
        });
        fs::write(dir.join(FILE), format!("{all:#}\n")).map_err(|e| format!("{FILE}: {e}"))
    }
}

fn strings(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(|item| Some(item.as_str()?.to_owned())).collect()
}
