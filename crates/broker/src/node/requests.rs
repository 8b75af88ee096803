//! Routes a request from its frame to its handler, and the reply back.

use std::sync::Arc;

use protocol::api::ApiKey;
use protocol::time::Now;
use protocol::wire::DecodeError;
use storage::Payload;

use super::Node;
use super::outbound::ControllerRequest;
use crate::apis;
use crate::effect::{ConnId, ListenerKind};
use crate::gateway::{Context, Head, HeldRequest, Inspection, Reply, ReplyTo, RequestCost, RequestFrame};
use crate::handlers::{Handled, fetch_response};
use crate::limits::{Limit, MemoryBudget, SMALL_FRAME_BYTES};
use crate::links::Outgoing;
use crate::replicas::ReadyFetch;

/// A longer request of a sliced API is never decoded as a whole.
const UNSLICED_BYTES_MAX: usize = 256 << 10;

impl Node {
    /// Submits a request from a client, broker or controller. `frame` excludes the length prefix. If this returns
    /// `false`, the driver must submit the same frame again, before any other, once [`Node::may_read`] allows it.
    #[must_use]
    pub fn frame(&mut self, conn: ConnId, frame: Payload<'_>, now: Now) -> bool {
        if self.gateway.take_bare_token(conn, &frame, &world!(self, now), &mut self.effects) {
            return true;
        }
        let head = Head::parse(&frame);
        let mut is_taken = self.gateway.admits(conn, &head);
        if !is_taken && self.gateway.ends_fetches(conn, &head) {
            for wait in self.replicas.take_fetches_of(conn) {
                self.answer_fetch(wait.into(), now);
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
            Ok(Some((head, cost))) => self.take_frame(conn, (head, cost), frame, now),
            Ok(None) => {
                self.schedule.require_full_turn();
                return false;
            }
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

    /// Like [`Node::frame`], for a frame whose record batches were already inspected.
    #[must_use]
    pub fn inspected_frame(&mut self, conn: ConnId, frame: Payload<'_>, inspection: Inspection, now: Now) -> bool {
        if self.refuses_over_limit(conn, frame.bytes()) {
            return true;
        }
        self.inspection = inspection;
        let is_taken = self.frame(conn, frame, now);
        self.inspection = Inspection::default();
        is_taken
    }

    fn take_frame(&mut self, conn: ConnId, (head, cost): (Head, RequestCost), payload: Payload<'_>, now: Now) {
        if self.health.is_overdue(now) {
            // The requests that arrived during a stall come before the turn that would notice it.
            self.drive_health(now);
        }
        let (frame, body_at) = (payload.bytes(), head.body_at);
        if self.gateway.ends_login(conn, &head, frame.get(body_at..).unwrap_or_default(), &world!(self, now)) {
            return;
        }
        let cx = match self.gateway.take(conn, head, frame, &world!(self, now)) {
            Ok(cx) => Context { inspection: std::mem::take(&mut self.inspection), ..cx },
            Err(why) => return self.close_connection(conn, why),
        };
        self.schedule
            .on_event(cx.kind == ListenerKind::Broker && matches!(cx.reply.key, ApiKey::Produce | ApiKey::Fetch));
        if let Some(limit) = cost.exceeds {
            let refusal = self.refuse_at_limit(&cx, &frame[body_at..], limit, now);
            return self.finish(cx.reply, refusal);
        }
        self.gateway.count_cost(&cx, &cost);
        let published = self.replicas.is_published().then_some(&self.image);
        match self.gateway.hold_early(&cx, RequestFrame { frame, body_at }, published) {
            Ok(false) => {}
            Ok(true) => return,
            Err(why) => return self.close_connection(conn, why),
        }
        let world = world!(self, now);
        if !self.peers.hold_in_doubt(&cx, RequestFrame { frame, body_at }, &world)
            && !self.coordinators.hold_too_early(&cx, RequestFrame { frame, body_at }, &world)
        {
            self.handle(&cx, payload, body_at, now);
        }
    }

    /// Passes the request to its handler. A malformed request closes its connection.
    pub(super) fn handle(&mut self, cx: &Context, frame: Payload<'_>, body_at: usize, now: Now) {
        if frame.len() > UNSLICED_BYTES_MAX && apis::find(cx.reply.key).is_some_and(|api| api.is_sliced) {
            let handled = self.begin_long_response(cx, &frame[body_at..], None, now);
            return self.finish(cx.reply, handled);
        }
        let handled = match self.dispatch(cx, frame, body_at, now) {
            Ok(Reply::Slice(slice)) => self.begin_long_response(cx, &frame[body_at..], Some(*slice), now),
            Ok(Reply::Send(response)) if response.bytes.len() > SMALL_FRAME_BYTES => {
                let bytes_max = MemoryBudget::of(&self.config).response_bytes_max();
                match response.bytes.len() <= bytes_max || matches!(cx.reply.key, ApiKey::Fetch | ApiKey::ShareFetch) {
                    true => Ok(Reply::Send(response)),
                    false => self.refuse_at_limit(cx, &frame[body_at..], Limit::ResponseBytes(bytes_max), now),
                }
            }
            handled => handled,
        };
        self.finish(cx.reply, handled);
    }

    pub(super) fn finish(&mut self, to: ReplyTo, handled: Handled) {
        let close = |error| Reply::Close(format!("{} version {} request: {error}", to.key.name(), to.version));
        self.reply(to, handled.unwrap_or_else(close));
    }

    pub(super) fn reply(&mut self, to: ReplyTo, reply: Reply) {
        self.gateway.send(to, reply, self.quorum.applied(), &mut self.effects);
    }

    pub(super) fn answer_fetch(&mut self, fetch: ReadyFetch, now: Now) {
        let to = fetch.wait.reply;
        let reply = fetch_response::respond(fetch, &world!(self, now), &mut self.replicas, &mut self.gateway);
        self.reply(to, reply);
    }

    /// Handles the early requests that waited for a published image.
    pub(super) fn answer_early(&mut self, now: Now) {
        let early = self.gateway.take_early(&world!(self, now));
        self.handle_held(early, now);
    }

    /// Handles held requests that are now ready, and returns whether there were any.
    pub(super) fn handle_held(&mut self, held: Vec<HeldRequest>, now: Now) -> bool {
        if held.is_empty() {
            return false;
        }
        for request in held {
            self.handle(&request.cx, Payload::shared(&Arc::new(request.frame)), request.body_at, now);
        }
        true
    }

    /// Handles the requests whose wait for a leader or a new partition is over, and returns whether there were any.
    #[inline]
    pub(super) fn poll_holds(&mut self, now: Now) -> bool {
        !self.holds.is_empty() && self.release_holds(now)
    }

    #[cold]
    fn release_holds(&mut self, now: Now) -> bool {
        if let Some(query) = self.holds.poll_barrier(&world!(self, now)) {
            self.send_to_controller(ControllerRequest::MetadataBarrier, Outgoing::new(query), now);
        }
        let released = self.holds.release(&mut self.replicas, &world!(self, now));
        for request in released.iter().filter(|request| request.cx.reply.key == ApiKey::Produce) {
            self.gateway.hold_back(request.cx.reply.to, false);
        }
        self.handle_held(released, now)
    }

    fn close_connection(&mut self, conn: ConnId, reason: String) {
        self.gateway.close(conn, reason, &mut self.effects);
    }
}
