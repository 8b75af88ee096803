//! The mirrors' requests. The sender keeps a slot for each response, and a step that is no longer needed just drops its slots.

use std::sync::{Arc, OnceLock};

use metadata::mirror::{Action, Command, CommandResult, MirrorReport, MirrorSettings, Query, Report, Wire};
use protocol::NodeId;
use protocol::codec::{Decode, decode_all};
use protocol::error::ErrorCode;
use protocol::messages::{CreateTopicsResponse, DescribeClusterResponse};

use super::Outcome;
use crate::links::{Outgoing, Peer};
use crate::world::World;

#[derive(Clone)]
pub(crate) enum Target {
    Source(Peer),
    /// A broker of this cluster, which may be this one.
    Broker(NodeId),
    Controller,
}

/// The version and the body, or `None` if the request has failed.
type Response = Option<(i16, Vec<u8>)>;

#[derive(Clone, Default)]
pub(crate) struct ResponseSlot(Arc<OnceLock<Response>>);

impl ResponseSlot {
    pub fn fill(self, response: Option<(i16, &[u8])>) {
        self.0.get_or_init(|| response.map(|(version, body)| (version, body.to_vec())));
    }

    pub fn is_filled(&self) -> bool {
        self.0.get().is_some()
    }

    pub fn decode<'a, M: Decode<'a>>(&'a self) -> Result<M, String> {
        let (version, body) = self.0.get().and_then(Option::as_ref).ok_or("a broker has not answered")?;
        decode_all(body, *version).map_err(|error| format!("a response cannot be read: {error}"))
    }

    pub fn report(&self) -> Option<Report> {
        Report::from_tags(&self.decode::<DescribeClusterResponse<'_>>().ok()?.unknown_tags)
    }

    pub fn command_result(&self) -> Result<CommandResult, String> {
        let response = self.decode::<CreateTopicsResponse<'_>>().unwrap_or_default();
        let mut result = CommandResult::from_tags(&response.unknown_tags).ok_or("the controller has not answered")?;
        result.error.take().map_or(Ok(result), Err)
    }
}

/// Turns an error code of a response into its name.
pub(super) fn check_code(code: i16) -> Result<(), String> {
    if code == 0 { Ok(()) } else { Err(ErrorCode::from_i16(code).name().to_owned()) }
}

/// The settings, metadata and outbox that the parts of one mirror share.
pub(super) struct Context<'a> {
    pub cluster_id: &'a str,
    pub mirror: &'a str,
    pub settings: &'a MirrorSettings,
    pub world: &'a World<'a>,
    pub outcomes: &'a mut Vec<Outcome>,
}

impl Context<'_> {
    pub fn now_ms(&self) -> i64 {
        self.world.now.mono_ms
    }

    pub fn ask(&mut self, target: Target, request: Outgoing) -> ResponseSlot {
        let slot = ResponseSlot::default();
        self.outcomes.push(Outcome::Ask(target, request, slot.clone()));
        slot
    }

    /// Asks all brokers of this cluster for their part of the mirror's report.
    pub fn ask_for_reports(&mut self) -> Vec<ResponseSlot> {
        self.ask_for_reports_of(Some(self.mirror.to_owned()))
    }

    /// `None` selects all mirrors.
    pub fn ask_for_reports_of(&mut self, mirror: Option<String>) -> Vec<ResponseSlot> {
        let query = Query { mirror, ..Default::default() };
        let brokers = self.world.image.brokers.values().filter(|broker| !broker.fenced);
        brokers.map(|broker| self.ask(Target::Broker(broker.id), Outgoing::new(query.to_request()))).collect()
    }

    pub fn merge_reports(&self, responses: &[ResponseSlot]) -> MirrorReport {
        let merged = Report::merge(responses.iter().map(ResponseSlot::report));
        merged.and_then(|mut all| all.mirrors.remove(self.mirror)).unwrap_or_default()
    }

    pub fn command(&mut self, action: Action) -> ResponseSlot {
        self.ask(Target::Controller, Outgoing::new(Command { mirror: self.mirror.to_owned(), action }.to_request()))
    }
}
