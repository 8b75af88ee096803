//! This broker's lifecycle: registration, heartbeats and controlled shutdown (KIP-631).
//!
//! This mirrors `BrokerLifecycleManager`. It decides which request is due, and the node sends it.

use metadata::config::NodeConfig;
use protocol::error::ErrorCode;
use protocol::messages::{BrokerHeartbeatRequest, BrokerHeartbeatResponse, BrokerRegistrationResponse};
use protocol::time::Now;
use protocol::wire::Uuid;
use protocol::{NodeId, Offset};

use crate::links::Failure;
pub use crate::world::State;

/// The retry delay after a failure, or while a state change is pending. It is far below the heartbeat interval, so that
/// a start or a controller failover costs milliseconds.
const RETRY_MS: i64 = 20;
/// The retry delays after DUPLICATE_BROKER_REGISTRATION: short while the open session may be the previous process's,
/// and then the same as in Apache Kafka.
const DUPLICATE_RETRY_MS: i64 = 100;
const ID_CONFLICT_RETRY_MS: i64 = 2_000;
/// The interval between two log lines about a duplicate broker id.
const ID_CONFLICT_LOG_MS: i64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Register,
    Heartbeat,
}

#[derive(Debug)]
pub struct Lifecycle {
    pub node_id: NodeId,
    pub incarnation: Uuid,
    pub state: State,
    /// The offset of this broker's registration in the metadata log, or −1 until it is registered.
    pub broker_epoch: i64,
    /// When the controller last answered.
    pub heard_ms: i64,
    heartbeat_interval_ms: i64,
    next_ms: i64,
    in_flight: bool,
    shutdown_wanted: bool,
    /// The registration is out of date and must be sent again.
    refresh_wanted: bool,
    offline_dirs: Vec<Uuid>,
    /// This broker asks to be fenced, so that other brokers serve its partitions.
    wants_fence: bool,
    /// The heartbeat in flight has outdated content, so the next one follows at once.
    is_outdated: bool,
    /// This is set while registrations are refused because a broker with the same id has an open session.
    conflict: Option<IdConflict>,
}

#[derive(Debug)]
struct IdConflict {
    since_ms: i64,
    log_ms: i64,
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
            is_outdated: false,
            conflict: None,
        }
    }

    pub fn next_deadline(&self) -> i64 {
        if self.in_flight || self.state == State::Released { i64::MAX } else { self.next_ms }
    }

    /// Returns the request that is due. The caller sends it and reports the result.
    pub fn poll(&mut self, now: Now) -> Option<Due> {
        if self.in_flight || now.mono_ms < self.next_ms || self.state == State::Released {
            return None;
        }
        (self.in_flight, self.is_outdated) = (true, false);
        match self.state {
            State::Registering if self.shutdown_wanted => {
                // The broker never registered, so it needs no controlled shutdown.
                self.state = State::Released;
                None
            }
            State::Registering => Some(Due::Register),
            State::Recovery | State::Running if self.refresh_wanted => Some(Due::Register),
            _ => Some(Due::Heartbeat),
        }
    }

    /// Sends the next request without waiting for the interval, for example after a directory failure or a controller
    /// change.
    pub fn hurry(&mut self) {
        self.next_ms = i64::MIN;
    }

    /// Schedules an early request after the idle connection to the controller has closed.
    pub fn on_lost(&mut self, now: Now) {
        self.next_ms = self.next_ms.min(now.mono_ms + RETRY_MS);
    }

    /// This broker's registration is in the image, so the controller can now unfence it.
    pub fn on_replayed(&mut self) {
        if self.state == State::Recovery {
            self.hurry();
        }
    }

    /// Registers again, for example because the new metadata.version has more fields in a registration.
    pub fn refresh(&mut self) {
        self.refresh_wanted = true;
        self.hurry();
    }

    /// `cordoned` lists the directories that take no new replicas, if they are known and the metadata.version supports
    /// them.
    pub fn heartbeat(&self, metadata_offset_applied: Offset, cordoned: Option<Vec<Uuid>>) -> BrokerHeartbeatRequest {
        BrokerHeartbeatRequest {
            broker_id: self.node_id.0,
            broker_epoch: self.broker_epoch,
            current_metadata_offset: metadata_offset_applied.0,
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
        self.on_report_changed();
    }

    /// The heartbeat's content has changed. The controller learns that at once, also if a heartbeat is in flight.
    pub fn on_report_changed(&mut self) {
        self.is_outdated = true;
        self.hurry();
    }

    pub fn want_fence(&mut self, is_wanted: bool) {
        if self.wants_fence != is_wanted {
            self.wants_fence = is_wanted;
            self.on_report_changed();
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
                self.conflict = None;
                self.next_ms = now.mono_ms;
                tracing::info!(broker = self.node_id.0, epoch = self.broker_epoch, "registered with the controller");
            }
            ErrorCode::DuplicateBrokerRegistration => {
                let conflict = self.conflict.get_or_insert(IdConflict { since_ms: now.mono_ms, log_ms: now.mono_ms });
                let is_old = now.mono_ms - conflict.since_ms >= ID_CONFLICT_LOG_MS;
                self.next_ms = now.mono_ms + if is_old { ID_CONFLICT_RETRY_MS } else { DUPLICATE_RETRY_MS };
            }
            ErrorCode::NotController => self.next_ms = now.mono_ms + RETRY_MS,
            error => {
                tracing::error!(
                    broker = self.node_id.0,
                    error = error.name(),
                    "the controller rejected this broker's registration"
                );
                self.next_ms = now.mono_ms + self.heartbeat_interval_ms;
            }
        }
    }

    /// Returns how long a duplicate broker id has blocked the registration, and whether to log that now.
    pub fn id_conflict_status(&mut self, now: Now) -> Option<(i64, bool)> {
        let conflict = self.conflict.as_mut()?;
        let is_due = now.mono_ms >= conflict.log_ms;
        if is_due {
            conflict.log_ms = now.mono_ms + ID_CONFLICT_LOG_MS;
        }
        Some((now.mono_ms - conflict.since_ms, is_due))
    }

    pub fn on_heartbeat(&mut self, response: &BrokerHeartbeatResponse, now: Now) {
        self.in_flight = false;
        self.heard_ms = now.mono_ms;
        self.next_ms = now.mono_ms + if self.is_outdated { 0 } else { self.heartbeat_interval_ms };
        match ErrorCode::from_i16(response.error_code) {
            ErrorCode::None => {}
            ErrorCode::NotController => {
                self.next_ms = now.mono_ms + RETRY_MS;
                return;
            }
            // DIFFERS: a Kafka broker whose registration is gone keeps sending heartbeats with the stale epoch until an
            // operator restarts it. Zwirn registers again, which has the same effect as that restart.
            ErrorCode::StaleBrokerEpoch | ErrorCode::BrokerIdNotRegistered if !self.shutdown_wanted => {
                tracing::warn!(
                    broker = self.node_id.0,
                    epoch = self.broker_epoch,
                    "registration is gone; registering again"
                );
                self.state = State::Registering;
                self.next_ms = now.mono_ms;
                return;
            }
            error => {
                tracing::warn!(broker = self.node_id.0, error = error.name(), "heartbeat refused");
                return;
            }
        }
        match self.state {
            State::Recovery if !response.is_fenced => {
                self.state = State::Running;
                tracing::info!(
                    broker = self.node_id.0,
                    epoch = self.broker_epoch,
                    "this broker is unfenced and serves requests"
                );
            }
            State::Recovery => self.next_ms = now.mono_ms + RETRY_MS,
            State::ShuttingDown if response.should_shut_down => {
                self.state = State::Released;
                tracing::info!(broker = self.node_id.0, "the controller has moved our leaderships; shutting down");
            }
            State::ShuttingDown => self.next_ms = now.mono_ms + RETRY_MS,
            _ => {}
        }
    }

    pub fn on_failure(&mut self, failure: Failure, now: Now) {
        self.in_flight = false;
        self.next_ms = now.mono_ms + RETRY_MS;
        tracing::debug!(broker = self.node_id.0, ?failure, state = ?self.state, "the controller did not answer");
    }
}
