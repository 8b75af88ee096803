//! This broker's standing with the active controller: registration, heartbeats, controlled shutdown (KIP-631).
//!
//! Mirrors `BrokerLifecycleManager`. It decides what to ask and when; sending is the node's.

use metadata::config::NodeConfig;
use protocol::error::ErrorCode;
use protocol::messages::{BrokerHeartbeatRequest, BrokerHeartbeatResponse, BrokerRegistrationResponse};
use protocol::time::Now;
use protocol::wire::Uuid;

use crate::links::Failure;
pub use crate::world::State;

/// After a failure, or while the controller has not caught up with our last news. Far below the heartbeat interval,
/// so that a start, or a change of controllers, costs milliseconds.
const RETRY_MS: i64 = 20;
/// A registration refused because the session of a broker with our id is open is asked for again after this: soon for
/// as long as it may be our predecessor's, then as often as Apache Kafka's brokers do.
const DUPLICATE_RETRY_MS: i64 = 100;
const RIVAL_RETRY_MS: i64 = 2_000;
/// Between two reports of a broker with our id.
const RIVAL_TELL_MS: i64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Register,
    Heartbeat,
}

#[derive(Debug)]
pub struct Lifecycle {
    pub node_id: i32,
    pub incarnation: Uuid,
    pub state: State,
    /// −1 until registered; the offset of our registration in the metadata log.
    pub broker_epoch: i64,
    /// When the controller last answered.
    pub heard_ms: i64,
    heartbeat_interval_ms: i64,
    next_ms: i64,
    in_flight: bool,
    shutdown_wanted: bool,
    /// What the cluster knows of this incarnation is no longer all there is to know.
    refresh_wanted: bool,
    offline_dirs: Vec<Uuid>,
    /// Others are to serve what is here.
    wants_fence: bool,
    /// Since when registrations have been refused because a broker with our id has an open session.
    rival: Option<Rival>,
}

#[derive(Debug)]
struct Rival {
    since_ms: i64,
    tell_ms: i64,
}

impl Lifecycle {
    pub fn new(config: &NodeConfig, incarnation: Uuid) -> Self {
        Self {
            node_id: config.node_id,
            incarnation,
            state: State::Registering,
            broker_epoch: -1,
            heard_ms: i64::MIN,
            heartbeat_interval_ms: config.broker_heartbeat_interval_ms,
            next_ms: 0,
            in_flight: false,
            shutdown_wanted: false,
            refresh_wanted: false,
            offline_dirs: Vec::new(),
            wants_fence: false,
            rival: None,
        }
    }

    pub fn next_deadline(&self) -> i64 {
        if self.in_flight || self.state == State::Released { i64::MAX } else { self.next_ms }
    }

    /// What is due now; the caller sends it and reports the end of it.
    pub fn poll(&mut self, now: Now) -> Option<Due> {
        if self.in_flight || now.mono_ms < self.next_ms || self.state == State::Released {
            return None;
        }
        self.in_flight = true;
        match self.state {
            State::Registering if self.shutdown_wanted => {
                // Never registered: nobody waits for us.
                self.state = State::Released;
                None
            }
            State::Registering => Some(Due::Register),
            State::Recovery | State::Running if self.refresh_wanted => Some(Due::Register),
            _ => Some(Due::Heartbeat),
        }
    }

    /// News for the controller (metadata replayed up to our registration, a failed directory) or a new controller:
    /// do not wait for the interval.
    pub fn hurry(&mut self) {
        self.next_ms = i64::MIN;
    }

    /// The connection to the controller closed between two requests: it must hear of us.
    pub fn on_lost(&mut self, now: Now) {
        self.next_ms = self.next_ms.min(now.mono_ms + RETRY_MS);
    }

    /// Our own registration is in the image: the controller may let us in.
    pub fn on_replayed(&mut self) {
        if self.state == State::Recovery {
            self.hurry();
        }
    }

    /// The cluster's level came to where registrations say more: this one is sent again.
    pub fn refresh(&mut self) {
        self.refresh_wanted = true;
        self.hurry();
    }

    /// `cordoned` are the directories that take no new replicas, if that is known and can be told.
    pub fn heartbeat(&self, metadata_offset_applied: i64, cordoned: Option<Vec<Uuid>>) -> BrokerHeartbeatRequest {
        BrokerHeartbeatRequest {
            broker_id: self.node_id,
            broker_epoch: self.broker_epoch,
            current_metadata_offset: metadata_offset_applied,
            want_fence: self.wants_fence,
            want_shut_down: self.shutdown_wanted,
            offline_log_dirs: self.offline_dirs.clone(),
            cordoned_log_dirs: cordoned,
            ..Default::default()
        }
    }

    pub fn begin_shutdown(&mut self) {
        self.shutdown_wanted = true;
        if self.state == State::Registering {
            self.state = State::Released;
        } else {
            self.state = State::ShuttingDown;
        }
        self.hurry();
    }

    pub fn directory_failed(&mut self, id: Uuid) {
        if !self.offline_dirs.contains(&id) {
            self.offline_dirs.push(id);
        }
        self.hurry();
    }

    pub fn want_fence(&mut self, is_wanted: bool) {
        if self.wants_fence != is_wanted {
            self.wants_fence = is_wanted;
            self.hurry();
        }
    }

    pub fn on_registered(&mut self, response: &BrokerRegistrationResponse, now: Now) {
        self.in_flight = false;
        let error = ErrorCode::from_i16(response.error_code);
        self.refresh_wanted &= error == ErrorCode::NotController;
        match error {
            ErrorCode::None => {
                self.broker_epoch = response.broker_epoch;
                if self.state == State::Registering {
                    self.state = State::Recovery;
                }
                self.rival = None;
                self.next_ms = now.mono_ms;
                tracing::info!(broker = self.node_id, epoch = self.broker_epoch, "registered with the controller");
            }
            ErrorCode::DuplicateBrokerRegistration => {
                let rival = self.rival.get_or_insert(Rival { since_ms: now.mono_ms, tell_ms: now.mono_ms });
                let is_old = now.mono_ms - rival.since_ms >= RIVAL_TELL_MS;
                self.next_ms = now.mono_ms + if is_old { RIVAL_RETRY_MS } else { DUPLICATE_RETRY_MS };
            }
            ErrorCode::NotController => self.next_ms = now.mono_ms + RETRY_MS,
            error => {
                tracing::error!(broker = self.node_id, error = error.name(), "the controller refuses our registration");
                self.next_ms = now.mono_ms + self.heartbeat_interval_ms;
            }
        }
    }

    /// For how long a broker with our id has kept us out, and whether that is to be told now.
    pub fn kept_out(&mut self, now: Now) -> Option<(i64, bool)> {
        let rival = self.rival.as_mut()?;
        let is_due = now.mono_ms >= rival.tell_ms;
        if is_due {
            rival.tell_ms = now.mono_ms + RIVAL_TELL_MS;
        }
        Some((now.mono_ms - rival.since_ms, is_due))
    }

    pub fn on_heartbeat(&mut self, response: &BrokerHeartbeatResponse, now: Now) {
        self.in_flight = false;
        self.heard_ms = now.mono_ms;
        self.next_ms = now.mono_ms + self.heartbeat_interval_ms;
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::NotController => {
                self.next_ms = now.mono_ms + RETRY_MS;
                return;
            }
            // DIFFERS: Kafka keeps sending heartbeats of an epoch that is gone until an operator restarts the broker;
            // a new registration of the same incarnation is what that restart would do.
            ErrorCode::StaleBrokerEpoch | ErrorCode::BrokerIdNotRegistered if !self.shutdown_wanted => {
                tracing::warn!(
                    broker = self.node_id,
                    epoch = self.broker_epoch,
                    "registration is gone; registering again"
                );
                self.state = State::Registering;
                self.next_ms = now.mono_ms;
                return;
            }
            error => {
                tracing::warn!(broker = self.node_id, error = error.name(), "heartbeat refused");
                return;
            }
        }
        match self.state {
            State::Recovery if !response.is_fenced => {
                self.state = State::Running;
                tracing::info!(broker = self.node_id, epoch = self.broker_epoch, "unfenced: this broker serves");
            }
            State::Recovery => self.next_ms = now.mono_ms + RETRY_MS,
            State::ShuttingDown if response.should_shut_down => {
                self.state = State::Released;
                tracing::info!(broker = self.node_id, "the controller has moved our leaderships; shutting down");
            }
            State::ShuttingDown => self.next_ms = now.mono_ms + RETRY_MS,
            _ => {}
        }
    }

    pub fn on_failure(&mut self, failure: Failure, now: Now) {
        self.in_flight = false;
        self.next_ms = now.mono_ms + RETRY_MS;
        tracing::debug!(broker = self.node_id, ?failure, state = ?self.state, "the controller did not answer");
    }
}
