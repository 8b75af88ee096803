//! Routes a request from its frame to its handler, and the reply back.

use std::sync::Arc;

use protocol::api::ApiKey;
use protocol::time::Now;
use protocol::wire::DecodeError;
use storage::Payload;

use super::Node;
use super::thread::{Attempt, BlockedRequest};
use crate::apis;
use crate::effect::ConnId;
use crate::gateway::{Context, Head, HeldRequest, Inspection, Reply, ReplyTo, RequestCost, RequestFrame};
use crate::handlers::produce::{Obstacle, Progress};
use crate::handlers::{Handled, fetch, produce};
use crate::limits::{Limit, SMALL_FRAME_BYTES};
use crate::replicas::Outcome;

/// A longer request of a sliced API is never decoded as a whole.
const UNSLICED_BYTES_MAX: usize = 256 << 10;

impl Node {
    /// Submits a request from a client, broker or controller. `frame` excludes the length prefix. If this returns
    /// `false`, the driver must submit the same frame again, before any other, once [`Node::may_read`] allows it.
    #[must_use]
    pub fn frame(&mut self, conn: ConnId, frame: Payload<'_>, now: Now) -> bool {
        self.inspected_frame(conn, frame, Inspection::default(), now)
    }

    /// Like [`Node::frame`], for a frame whose record batches were already inspected.
    #[must_use]
    pub fn inspected_frame(&mut self, conn: ConnId, frame: Payload<'_>, inspection: Inspection, now: Now) -> bool {
        let attempt = self.first_thread().frame(conn, frame, inspection, now);
        let is_taken = match attempt {
            Attempt::Taken => true,
            Attempt::Retry => false,
            Attempt::NeedsPause(inspection) => self.serve_in_pause(conn, frame, inspection, now),
        };
        self.catch_up(now);
        is_taken
    }

    /// Reports that the driver will not submit the frame again that [`Node::frame`] has not taken.
    pub fn withdraw_request(&mut self, conn: ConnId) {
        self.gateway.withdraw_request(conn);
    }

    /// Whether a request has to be handled although its client has closed the connection. Nobody sends records with `acks=0` again,
    /// or the requests with which a client shuts down. Without its leave, a group would wait for the member's session timeout.
    pub fn outlives_client(frame: &[u8]) -> bool {
        Head::parse(frame).is_ok_and(|head| match head.key {
            ApiKey::Produce => head.acks(frame) == Ok(0),
            ApiKey::LeaveGroup
            | ApiKey::ConsumerGroupHeartbeat
            | ApiKey::ShareGroupHeartbeat
            | ApiKey::StreamsGroupHeartbeat
            | ApiKey::OffsetCommit
            | ApiKey::ShareFetch
            | ApiKey::ShareAcknowledge => true,
            // That includes EndTxn, which could otherwise commit a transaction without its skipped records.
            _ => false,
        })
    }

    /// Whether a request is of an API that [`NodeThread::frame`](super::NodeThread::frame) may take.
    #[inline]
    pub fn is_traffic(frame: &[u8]) -> bool {
        frame
            .first_chunk()
            .is_some_and(|key| [ApiKey::Produce as i16, ApiKey::Fetch as i16].contains(&i16::from_be_bytes(*key)))
    }

    fn serve_in_pause(&mut self, conn: ConnId, frame: Payload<'_>, inspection: Inspection, now: Now) -> bool {
        self.schedule.require_full_turn();
        if self.refuses_over_limit(conn, frame.bytes()) {
            return true;
        }
        if self.gateway.take_bare_token(conn, &frame, &world!(self, now), self.effects.get_mut()) {
            return true;
        }
        let head = Head::parse(&frame);
        let mut is_taken = self.gateway.admits(conn, &head);
        if !is_taken && self.gateway.ends_fetches(conn, &head) {
            for wait in self.replicas.take_fetches_of(conn) {
                self.first_thread().carry_out(Outcome::Fetch(wait.into()), now);
            }
            if self.shares.is_active() && head.as_ref().is_ok_and(|head| head.key != ApiKey::ShareFetch) {
                self.shares.hurry_fetch_of(conn, &world!(self, now));
            }
            is_taken = self.gateway.admits(conn, &head);
        }
        if !is_taken {
            return false;
        }
        let admitted = head.and_then(|head| {
            Ok(self.gateway.admit_cost(conn, (&head, &frame), &world!(self, now))?.map(|cost| (head, cost)))
        });
        match admitted {
            Ok(Some((head, cost))) => self.take_frame(conn, (head, cost), frame, inspection, now),
            Ok(None) => return false,
            Err(error) => self.close_malformed(conn, &frame, error),
        }
        true
    }

    #[cold]
    fn close_malformed(&mut self, conn: ConnId, frame: &[u8], error: DecodeError) {
        let part = match Head::parse(frame) {
            Ok(head) => format!("{} version {} request", head.key.name(), head.version),
            Err(_) => "request header".to_owned(),
        };
        self.close_connection(conn, format!("{part}: {error}"));
    }

    fn take_frame(
        &mut self,
        conn: ConnId,
        (head, cost): (Head, RequestCost),
        payload: Payload<'_>,
        inspection: Inspection,
        now: Now,
    ) {
        if self.health.is_overdue(now) {
            // The requests that arrived during a stall come before the turn that would notice it.
            self.drive_health(now);
        }
        let (frame, body_at) = (payload.bytes(), head.body_at);
        if self.gateway.ends_login(conn, &head, frame.get(body_at..).unwrap_or_default(), &world!(self, now)) {
            return;
        }
        let cx = match self.gateway.take(conn, head, frame, &world!(self, now)) {
            Ok(cx) => Context { inspection, ..cx },
            Err(why) => return self.close_connection(conn, why),
        };
        if let Some(limit) = cost.exceeds {
            let refusal = self.refuse_at_limit(&cx, &frame[body_at..], limit, now);
            return self.finish(cx.reply, refusal);
        }
        self.gateway.count_cost(&cx, &cost);
        let published = self.replicas.is_published().then_some(&self.image);
        let (request, body, world) = (RequestFrame { frame, body_at }, &frame[body_at..], &world!(self, now));
        if self.gateway.is_early(&cx, published) {
            // A produce request may have to wait again afterwards, and the next one must not overtake it.
            self.gateway.hold_back(cx.reply.to, true);
            if !self.holds.hold_for_startup(&cx, request) {
                // Clients that get no answer ask another broker.
                let reason = "this node is still catching up, and too many requests are waiting";
                self.close_connection(conn, reason.to_owned());
            }
            return;
        }
        let is_held = if let Some(doubt) = self.peers.begin_doubt(&cx, body, world) {
            self.holds.hold_in_doubt(&cx, request, doubt)
        } else {
            let missing = self.coordinators.missing_prerequisite(&cx, body, world);
            missing.is_some_and(|missing| self.holds.hold_for_coordinator(&cx, request, missing, world))
        };
        if !is_held {
            self.handle(&cx, payload, body_at, now);
        }
    }

    /// Passes the request to its handler. A malformed request closes its connection.
    pub(super) fn handle(&mut self, cx: &Context, frame: Payload<'_>, body_at: usize, now: Now) {
        if !self.holds.admit(cx, &frame[body_at..]) {
            return self.reply(cx.reply, Reply::Nothing);
        }
        if frame.len() > UNSLICED_BYTES_MAX && apis::find(cx.reply.key).is_some_and(|api| api.is_sliced) {
            let handled = self.begin_long_response(cx, &frame[body_at..], None, now);
            return self.finish(cx.reply, handled);
        }
        let handled = match self.dispatch(cx, frame, body_at, now) {
            Ok(Reply::Slice(slice)) => self.begin_long_response(cx, &frame[body_at..], Some(*slice), now),
            handled => self.within_limit(cx, &frame[body_at..], handled, now),
        };
        self.finish(cx.reply, handled);
        // The connection's next request must not overtake one that has met an obstacle.
        self.catch_up(now);
    }

    /// Replaces a response that is too large with a refusal. Another large one counts from now on.
    fn within_limit(&mut self, cx: &Context, body: &[u8], handled: Handled, now: Now) -> Handled {
        let bytes_max = || self.memory.lists_limit();
        let bytes = match &handled {
            _ if matches!(cx.reply.key, ApiKey::Fetch | ApiKey::ShareFetch) => return handled,
            Ok(Reply::Send(response)) if response.bytes.len() > SMALL_FRAME_BYTES => response.bytes.len(),
            _ => return handled,
        };
        if bytes > bytes_max() {
            return self.refuse_at_limit(cx, body, Limit::ResponseBytes(bytes_max()), now);
        }
        handled.map(|reply| reply.with_charge(|_| self.memory.responses().charge(|| cx.client_key(), bytes)))
    }

    pub(super) fn finish(&mut self, to: ReplyTo, handled: Handled) {
        self.reply(to, to.or_close(handled));
    }

    pub(super) fn reply(&mut self, to: ReplyTo, reply: Reply) {
        self.gateway.send(to, reply, self.quorum.applied(), self.effects.get_mut());
    }

    /// Continues a produce request that has waited for the transaction coordinator or for a worker.
    pub(super) fn resume_produce(
        &mut self,
        cx: &Context,
        frame: Payload<'_>,
        body_at: usize,
        progress: Progress,
        now: Now,
    ) {
        self.gateway.hold_back(cx.reply.to, false);
        let handled = self.first_thread().handle(cx, frame, body_at, Some(progress), now);
        self.finish(cx.reply, handled);
        self.catch_up(now);
    }

    /// Lets a produce or fetch request wait for what it lacks, or answers it.
    pub(super) fn unblock(&mut self, BlockedRequest { cx, frame, body_at, obstacle }: BlockedRequest, now: Now) {
        let (frame, call) = (frame.payload(), call!(self, &cx, now));
        let handled = match obstacle {
            Some(obstacle) => Ok(self.unblock_produce(&cx, frame, body_at, obstacle, now)),
            None => fetch::handle_in_pause(call, &frame[body_at..], &mut self.replicas, &mut self.holds)
                .transpose()
                .unwrap_or_else(|| {
                    let mut thread = self.first_thread();
                    let handled = fetch::handle_as_usual(call, &frame[body_at..], &mut thread.path());
                    thread.carry_out_all(now);
                    handled
                }),
        };
        let handled = self.within_limit(&cx, &frame[body_at..], handled, now);
        self.finish(cx.reply, handled);
    }

    fn unblock_produce(
        &mut self,
        cx: &Context,
        frame: Payload<'_>,
        body_at: usize,
        obstacle: Obstacle,
        now: Now,
    ) -> Reply {
        let call = call!(self, cx, now);
        match obstacle {
            Obstacle::Leader(request) => {
                self.replicas.prepare_producers(request.batches(&frame), &call.world);
                let held = RequestFrame { frame: &frame, body_at };
                if !self.holds.hold_for_leader(
                    cx,
                    held,
                    request.policy,
                    request.partitions(),
                    &mut self.replicas,
                    &call.world,
                ) {
                    let result = produce::proceed(call, frame, *request, None, &mut self.first_thread().path());
                    return result.unwrap_or_else(|obstacle| self.unblock_produce(cx, frame, body_at, obstacle, now));
                }
            }
            Obstacle::Verification(question) => {
                self.holds.hold_for_result(question.conn, cx, RequestFrame { frame: &frame, body_at });
                self.coordinators.verify(*question, cx.client_key(), &call.world);
            }
            Obstacle::Validation(request, work) => self.validate_on_worker(request, work, now),
        }
        self.gateway.hold_back(cx.reply.to, true);
        Reply::Later
    }

    /// Handles the early requests that waited for a published image.
    pub(super) fn answer_early(&mut self, now: Now) {
        self.gateway.on_published(&world!(self, now));
        let early = self.holds.release_early(&self.gateway, &world!(self, now));
        self.resume_pipelines(&early);
        self.handle_held(early, now);
    }

    /// Handles held requests that are now ready, and returns whether there were any.
    pub(super) fn handle_held(&mut self, held: Vec<HeldRequest>, now: Now) -> bool {
        if held.is_empty() {
            return false;
        }
        for request in held {
            self.handle(&request.cx, Payload::shared(&Arc::new(request.frame)), request.body_at, now);
            // Its connection may have closed during the hold.
            if let Some(conn) = request.cx.reply.to.conn().filter(|conn| !self.gateway.is_open(*conn)) {
                self.forget_waiting(conn);
            }
        }
        true
    }

    /// Handles the requests whose hold is over, and returns whether there were any.
    #[inline]
    pub(super) fn poll_holds(&mut self, now: Now) -> bool {
        self.holds.has_conditions() && self.release_holds(now)
    }

    #[cold]
    fn release_holds(&mut self, now: Now) -> bool {
        let released = self.holds.release(&self.peers, &mut self.replicas, &self.coordinators, &world!(self, now));
        self.resume_pipelines(&released);
        self.handle_held(released, now)
    }

    fn resume_pipelines(&self, released: &[HeldRequest]) {
        for request in released.iter().filter(|request| request.cx.reply.key == ApiKey::Produce) {
            self.gateway.hold_back(request.cx.reply.to, false);
        }
    }

    fn close_connection(&mut self, conn: ConnId, reason: String) {
        self.gateway.close(conn, reason, self.effects.get_mut());
    }
}
