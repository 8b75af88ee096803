//! Predicts whether a listener's certificates will work, by verifying the node's own certificate as a peer would.
//!
//! The nodes of a cluster normally share one authority, so the node's own certificate stands in for those of the others.

use rustls::pki_types::UnixTime;

use crate::chain::{Purpose, Rejection};
use crate::config::{self, Client, Server};
use crate::{Lookup, check_trust};

/// Describes a listener that carries the traffic between nodes.
#[derive(Clone, Copy, Debug)]
pub struct Peers<'a> {
    /// The host that other nodes connect to, if the configuration names it.
    pub host: Option<&'a str>,
    /// The configuration shows that there are other nodes.
    pub are_certain: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The node would not join its cluster, or no client could authenticate.
    pub is_fatal: bool,
    pub message: String,
}

/// `is_own` is false for a listener that this node only connects to. An error means that the stores cannot be loaded.
/// Expiry is not a finding: see [`Server::expiries`].
pub fn check_listener(keys: Lookup<'_>, is_own: bool, peers: Option<Peers<'_>>) -> Result<Vec<Finding>, String> {
    let server = is_own.then(|| Server::load(keys)).transpose()?;
    let client = Client::load(keys)?;
    let asks_clients = matches!(keys("ssl.client.auth").as_deref(), Some("required" | "requested"));
    let mut findings = Vec::new();
    if peers.is_none() && !asks_clients {
        // Only clients verify anything on this listener.
        return Ok(findings);
    }
    let rejections = verify_own(&client, asks_clients, is_own, peers);
    let is_rejected = !rejections.is_empty();
    findings.extend(rejections.into_iter().filter_map(|rejection| judge(&rejection, is_own, peers)));
    if let (Some(server), Some(peers), false) = (&server, peers, is_rejected)
        && let Err(why) = check_trust(&client, server)
    {
        let message = format!("a handshake between two nodes with these settings fails: {why}");
        findings.push(Finding { is_fatal: peers.are_certain, message });
    }
    if config::has_trust_store(keys) {
        let authorities: Vec<Option<Rejection>> = client.verifier.verifier.unusable_authorities().collect();
        let is_fatal = authorities.iter().all(Option::is_some);
        let finding = |why| Finding { is_fatal, message: format!("peers that rely on it cannot authenticate: {why}") };
        findings.extend(authorities.into_iter().flatten().map(finding));
    }
    findings.dedup();
    Ok(findings)
}

fn verify_own(client: &Client, asks_clients: bool, is_own: bool, peers: Option<Peers<'_>>) -> Vec<Rejection> {
    let host = peers.and_then(|peers| peers.host).filter(|_| is_own && client.verifier.checks_names);
    let mut rejections = Vec::new();
    for (leaf, intermediates) in client.own_keys.iter().filter_map(|key| key.cert.split_first()) {
        let verify =
            |purpose, host| client.verifier.verifier.verify(leaf, intermediates, purpose, host, UnixTime::now());
        // Without a listener of its own, the node's certificate need not be valid for servers.
        let as_server = verify(Purpose::Server, host).err();
        rejections.extend(as_server.filter(|found| is_own || !matches!(found, Rejection::WrongPurpose(_))));
        if asks_clients {
            rejections.extend(verify(Purpose::Client, None).err());
        }
    }
    rejections
}

fn judge(rejection: &Rejection, is_own: bool, peers: Option<Peers<'_>>) -> Option<Finding> {
    let is_only_here = matches!(rejection, Rejection::Legacy(_) | Rejection::Unsupported(_));
    let (is_fatal, consequence) = match (peers, rejection) {
        (_, Rejection::Validity(_)) => return None,
        (None, _) if is_only_here => (false, "clients with a certificate like this node's cannot authenticate"),
        (None, _) => return None,
        (Some(_), _) if is_only_here => (true, "this node rejects peers with a certificate like its own"),
        // The peers may use another authority, and trust this node's.
        (Some(_), Rejection::UnknownIssuer(_)) => (false, "this node rejects peers with a certificate like its own"),
        (Some(peers), _) => (peers.are_certain && is_own, "other nodes reject this node"),
    };
    Some(Finding { is_fatal, message: format!("{consequence}: {rejection}") })
}
