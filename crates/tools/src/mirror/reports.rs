//! Asks all brokers of a cluster for the state of its mirrors.

use std::collections::BTreeMap;

use metadata::mirror::{Query, Report, Wire};
use protocol::error::ErrorCode;

use crate::client::{Client, ClientError, Target, Topics};

const PARALLEL_BROKERS: usize = 32;
pub(super) const UNSUPPORTED: &str = "the cluster runs Apache Kafka or a release of Zwirn without mirrors";

/// Joins the reports of all unfenced brokers. The partitions of a broker that does not answer within a few seconds are unknown.
pub fn fetch_report(client: &mut Client, query: &Query) -> Result<Report, String> {
    try_fetch_report(client, query)?.ok_or_else(|| UNSUPPORTED.to_owned())
}

/// Returns `None` if no broker supports mirrors.
pub(crate) fn try_fetch_report(client: &mut Client, query: &Query) -> Result<Option<Report>, String> {
    ReportReader::default().fetch(client, query)
}

/// It keeps a connection to each broker, so that polling is cheap.
#[derive(Default)]
pub(super) struct ReportReader {
    clients: BTreeMap<i32, Client>,
    failures: BTreeMap<i32, ClientError>,
}

impl ReportReader {
    /// The brokers that are missing from the last report.
    pub fn failures(&self) -> &BTreeMap<i32, ClientError> {
        &self.failures
    }

    pub fn fetch(&mut self, client: &mut Client, query: &Query) -> Result<Option<Report>, String> {
        client.refresh("metadata", Topics::None, false).map_err(|error| error.to_string())?;
        let unlisted = client.describe_cluster(false).map_err(|error| error.to_string())?.unlisted;
        let brokers = &client.metadata.brokers;
        self.clients.retain(|id, own| own.metadata.brokers.get(id).is_some_and(|old| Some(old) == brokers.get(id)));
        for id in brokers.keys() {
            let own = self.clients.entry(*id).or_insert_with(|| client.with_short_timeouts());
            own.metadata.cluster_id.clone_from(&client.metadata.cluster_id);
        }
        let lacks_address = || ClientError::Network("it has no address on this tool's listener".to_owned());
        self.failures = unlisted.keys().map(|id| (*id, lacks_address())).collect();
        let mut answers = Vec::from_iter(unlisted.keys().map(|_| None));
        for clients in Vec::from_iter(&mut self.clients).chunks_mut(PARALLEL_BROKERS) {
            std::thread::scope(|scope| {
                let threads = clients.iter_mut().map(|(id, own)| (**id, scope.spawn(|| ask(own, **id, query))));
                for (id, thread) in Vec::from_iter(threads) {
                    let answer = thread.join().expect("a query does not panic");
                    answers.push(answer.map_err(|error| self.failures.insert(id, error)).ok());
                }
            });
        }
        match (Report::merge(answers), self.failures.iter().min_by_key(|(_, error)| error.is_transient())) {
            (Some(report), _) => Ok(Some(report)),
            (_, Some((_, ClientError::Unsupported(_)))) => Ok(None),
            (_, Some((_, error))) if error.code() == Some(ErrorCode::ClusterAuthorizationFailed) => {
                let right = if query.refreshes || !query.recovers.is_empty() { "Alter" } else { "Describe" };
                Err(format!("the user is not authorized: it needs {right} on the cluster"))
            }
            (_, Some((id, error))) => Err(format!("broker {id} does not report its mirrors: {error}")),
            (_, None) => Err("the cluster has no running broker".to_owned()),
        }
    }
}

fn ask(client: &mut Client, broker: i32, query: &Query) -> Result<Report, ClientError> {
    let answer = client.once(Target::Broker(broker), |_| query.to_request())?;
    let response = answer.get()?;
    if response.error_code != 0 {
        return Err(ClientError::server(ErrorCode::from_i16(response.error_code), response.error_message.as_deref()));
    } else if !Report::is_in(&response.unknown_tags) {
        return Err(ClientError::Unsupported("it runs Apache Kafka or an older Zwirn".to_owned()));
    }
    Report::from_tags(&response.unknown_tags).ok_or(ClientError::Malformed("its report is malformed".to_owned()))
}
