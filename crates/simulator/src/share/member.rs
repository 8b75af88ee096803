//! The heartbeats of a share consumer. Now and then it pauses beyond its session, leaves, or dies and is replaced by a
//! process with another member id.

use std::cell::RefCell;
use std::rc::Rc;

use protocol::api::ApiKey;
use protocol::enums::member_epoch;
use protocol::error::ErrorCode;
use protocol::messages::ShareGroupHeartbeatRequest;
use protocol::time::Now;

use super::GROUP;
use crate::checkers::{Checker, Checkers};
use crate::client::{ClientRequest, Reply, TOPIC, decoded, frame};
use crate::coordinators::{self, CoordinatorFinder};

const VERSION: i16 = 1;
const PAUSE_MS: i64 = 4_000;

/// The membership that a consumer's heartbeats pass on to its fetcher.
pub struct Identity {
    pub member_id: String,
    pub assigned: Vec<i32>,
}

pub struct Member {
    number: usize,
    incarnation: u32,
    identity: Rc<RefCell<Identity>>,
    coordinator: CoordinatorFinder,
    epoch: i32,
    /// The next request has the subscription, which makes the coordinator repeat the assignment.
    is_full: bool,
    next_at_ms: i64,
    rng: fastrand::Rng,
    pub is_draining: bool,
}

impl Member {
    pub fn new(number: usize, seed: u64) -> Self {
        Member {
            number,
            incarnation: 0,
            identity: Rc::new(RefCell::new(Identity { member_id: format!("m{number}-0"), assigned: Vec::new() })),
            coordinator: CoordinatorFinder::new(GROUP, coordinators::GROUP),
            epoch: member_epoch::JOIN,
            is_full: true,
            next_at_ms: 0,
            rng: fastrand::Rng::with_seed(seed),
            is_draining: false,
        }
    }

    pub fn identity(&self) -> Rc<RefCell<Identity>> {
        self.identity.clone()
    }

    pub fn next_request(&mut self, now: Now) -> Result<ClientRequest, i64> {
        if now.mono_ms < self.next_at_ms {
            return Err(self.next_at_ms);
        }
        let Some(to) = self.coordinator.to() else { return Ok(self.coordinator.client_request()) };
        let request = ShareGroupHeartbeatRequest {
            group_id: GROUP.into(),
            member_id: self.identity.borrow().member_id.clone().into(),
            member_epoch: self.epoch,
            subscribed_topic_names: self.is_full.then(|| vec![TOPIC.into()]),
            ..Default::default()
        };
        Ok(ClientRequest::new(to, ApiKey::ShareGroupHeartbeat, frame(ApiKey::ShareGroupHeartbeat, VERSION, &request)))
    }

    pub fn on_response(&mut self, reply: &Reply<'_>, checkers: &mut Checkers) -> Result<(), String> {
        if reply.key == ApiKey::FindCoordinator {
            return self.coordinator.on_response(reply.frame);
        }
        let response = decoded::<ShareGroupHeartbeatRequest<'_>>(reply.frame, VERSION)?;
        let code = ErrorCode::from_i16(response.error_code);
        self.is_full = code != ErrorCode::None;
        self.coordinator.on_error_code(code);
        match code {
            ErrorCode::None => {}
            ErrorCode::UnknownMemberId | ErrorCode::FencedMemberEpoch => self.rejoin(),
            _ if code.is_retriable() => {}
            // Share consumers do not recover from any other error.
            _ => checkers
                .violation(Checker::Share, format!("the heartbeat of {} got {code}", self.identity.borrow().member_id)),
        }
        if code != ErrorCode::None {
            return Err(code.to_string());
        }
        if self.epoch == member_epoch::LEAVE {
            self.rejoin();
            return Ok(());
        }
        self.epoch = response.member_epoch;
        if let Some(assignment) = response.assignment {
            let partitions = assignment.topic_partitions.into_iter().flat_map(|topic| topic.partitions);
            self.identity.borrow_mut().assigned = partitions.collect();
        }
        self.next_at_ms = reply.now.mono_ms + i64::from(response.heartbeat_interval_ms);
        match self.rng.u32(0..100) {
            _ if self.is_draining => {}
            0 => self.next_at_ms += PAUSE_MS,
            1 => self.epoch = member_epoch::LEAVE,
            2 => {
                self.incarnation += 1;
                self.identity.borrow_mut().member_id = format!("m{}-{}", self.number, self.incarnation);
                self.rejoin();
            }
            _ => {}
        }
        Ok(())
    }

    fn rejoin(&mut self) {
        (self.epoch, self.is_full) = (member_epoch::JOIN, true);
        self.identity.borrow_mut().assigned.clear();
    }

    pub fn on_lost(&mut self) {
        self.is_full = true;
        self.coordinator.forget();
    }
}
