//! A client that keeps changing one setting of the topic.

use protocol::api::ApiKey;
use protocol::messages::IncrementalAlterConfigsRequest;
use protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use protocol::time::Now;

use crate::client::{ClientRequest, TOPIC, To, accept, decoded, frame};

const VERSION: i16 = 1;

pub struct ConfigChanger {
    key: &'static str,
    /// The client sets these in turn.
    values: &'static [&'static str],
    changes: usize,
    rng: fastrand::Rng,
    next_at_ms: i64,
}

impl ConfigChanger {
    pub fn new(key: &'static str, values: &'static [&'static str], seed: u64) -> Self {
        ConfigChanger { key, values, changes: 0, rng: fastrand::Rng::with_seed(seed), next_at_ms: 0 }
    }

    /// Returns the next request, or the time at which there will be one.
    pub fn next_request(&self, now: Now) -> Result<ClientRequest, i64> {
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        let value = Some(self.values[self.changes % self.values.len()].into());
        let configs = vec![AlterableConfig { name: self.key.into(), value, ..Default::default() }];
        let resource =
            AlterConfigsResource { resource_type: 2, resource_name: TOPIC.into(), configs, ..Default::default() };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], ..Default::default() };
        let key = ApiKey::IncrementalAlterConfigs;
        Ok(ClientRequest::new(To::AnyNode, key, frame(key, VERSION, &request)))
    }

    pub fn on_response(&mut self, frame: &[u8], now: Now) -> Result<(), String> {
        let response = decoded::<IncrementalAlterConfigsRequest<'_>>(frame, VERSION)?;
        accept(response.responses.first().map_or(-1, |resource| resource.error_code))?;
        self.changes += 1;
        self.next_at_ms = now.mono_ms + self.rng.i64(0..800);
        Ok(())
    }
}
