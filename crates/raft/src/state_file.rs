//! The file `quorum-state`: one line of JSON, replaced atomically, in the two versions that Kafka writes.

use std::io;
use std::path::{Path, PathBuf};

use protocol::enums::kraft_version;
use protocol::wire::Uuid;
use protocol::{LeaderEpoch, NodeId};
use storage::{DiskRef, FlushWork};

use crate::election::ElectionState;
use crate::types::ReplicaKey;
use crate::voters::VoterSet;

pub const FILE_NAME: &str = "quorum-state";

#[derive(Clone)]
pub struct StateFile {
    disk: DiskRef,
    path: PathBuf,
}

impl StateFile {
    pub fn new(disk: DiskRef, metadata_dir: &Path) -> Self {
        Self { disk, path: metadata_dir.join(FILE_NAME) }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn read(&self) -> io::Result<Option<ElectionState>> {
        if !self.disk.exists(&self.path) {
            return Ok(None);
        }
        let bytes = self.disk.read(&self.path)?;
        let explain = |reason| format!("{}: {reason}. Move this file away and start again", self.path.display());
        parse(&bytes).map(Some).map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, explain(reason)))
    }

    /// The state is durable once the work has synced the file and its directory. The line ends with a newline, which
    /// Kafka ignores and never writes. The file therefore shows whether Zwirn or Kafka ran last.
    pub fn write(&self, state: &ElectionState, voters: &VoterSet, kraft_version: i16) -> FlushWork {
        let mut line = render(state, voters, kraft_version);
        line.push('\n');
        FlushWork::replace(self.disk.clone(), vec![(self.path.clone(), line.into_bytes())])
    }
}

/// Version 0 (kraft.version 0) lists the voters but has no directory id. Version 1 has the directory id but no voters.
pub fn render(state: &ElectionState, voters: &VoterSet, kraft_version: i16) -> String {
    let leader = state.leader.unwrap_or(NodeId::NONE);
    let epoch = state.epoch;
    let voted = state.voted.map_or(NodeId::NONE, |key| key.id);
    if kraft_version == kraft_version::STATIC_VOTERS {
        let voters: Vec<String> = voters.ids().map(|id| format!("{{\"voterId\":{id}}}")).collect();
        let voters = voters.join(",");
        format!(
            "{{\"clusterId\":\"\",\"leaderId\":{leader},\"leaderEpoch\":{epoch},\"votedId\":{voted},\
             \"appliedOffset\":0,\"currentVoters\":[{voters}],\"data_version\":0}}"
        )
    } else {
        let directory = state.voted.map_or(Uuid::ZERO, |key| key.directory_or_zero());
        format!(
            "{{\"leaderId\":{leader},\"leaderEpoch\":{epoch},\"votedId\":{voted},\
             \"votedDirectoryId\":\"{directory}\",\"data_version\":1}}"
        )
    }
}

pub fn parse(bytes: &[u8]) -> Result<ElectionState, String> {
    let json: serde_json::Value = serde_json::from_slice(bytes).map_err(|e| format!("not JSON: {e}"))?;
    let number = |key: &str| json.get(key).and_then(serde_json::Value::as_i64);
    let id = |key: &str| -> Result<i32, String> {
        let value = number(key).ok_or_else(|| format!("no number {key}"))?;
        i32::try_from(value).map_err(|_| format!("{key} {value} is out of range"))
    };
    let version = number("data_version").ok_or("no number data_version")?;
    if !(0..=1).contains(&version) {
        return Err(format!("data_version {version} is not 0 or 1"));
    }
    let epoch = LeaderEpoch(id("leaderEpoch")?);
    if !epoch.is_known() {
        return Err(format!("leaderEpoch {epoch} is negative"));
    }
    let voted = match NodeId(id("votedId")?) {
        NodeId::NONE => None,
        voted if version == 0 => Some(ReplicaKey { id: voted, directory_id: None }),
        voted => {
            let text = json.get("votedDirectoryId").and_then(serde_json::Value::as_str).unwrap_or_default();
            let directory = Uuid::parse(text).ok_or_else(|| format!("votedDirectoryId {text:?} is not a valid id"))?;
            Some(ReplicaKey::new(voted, directory))
        }
    };
    let leader = Some(NodeId(id("leaderId")?)).filter(|&leader| leader != NodeId::NONE);
    Ok(ElectionState { epoch, leader, voted })
}
