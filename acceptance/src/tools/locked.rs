//! An Apache Kafka broker that requires a login and enforces ACLs.

use super::SETTINGS;
use crate::cluster::Cluster;
use crate::env::{Env, Side};
use crate::secured::{self, PLAIN};

pub fn start(env: &Env) -> Result<Cluster, String> {
    secured::start(env, Side::Kafka, "tools-locked", SETTINGS)
}

/// The placeholders for its address and its users.
pub fn words(cluster: &Cluster) -> Result<Vec<(&'static str, String)>, String> {
    let mut words = vec![("$B", cluster.bootstrap())];
    for (name, user, password) in
        [("$A", "admin", "admin-secret"), ("$U", "alice", "alice-secret"), ("$W", "alice", "admin-secret")]
    {
        let path = cluster.dir.join(format!("{}.properties", &name[1..]));
        let text = format!(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
             sasl.jaas.config={PLAIN} username=\"{user}\" password=\"{password}\";\n"
        );
        std::fs::write(&path, text).map_err(|e| format!("{}: {e}", path.display()))?;
        words.push((name, path.display().to_string()));
    }
    Ok(words)
}
