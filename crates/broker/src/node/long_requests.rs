//! Requests that take too long for one turn. A list is built in slices, and workers validate large or expanding batches
//! and match regular expressions.

use protocol::api::ApiKey;
use protocol::error::ErrorCode;
use protocol::messages::ListTransactionsResponse;
use protocol::request_size::RequestList;
use protocol::time::Now;
use storage::Payload;

use super::Node;
use super::work::Task;
use crate::client_key::ClientKey;
use crate::coordinators::ClientClusterView;
use crate::effect::{BatchValidation, Job, PatternMatch, Work};
use crate::gateway::{Context, ListSlice, Reply, ReplyTo};
use crate::handlers::Handled;
use crate::handlers::produce::{DeferredProduce, Progress};
use crate::limits::Limit;
use crate::long_responses::LongResponse;
use crate::memory::Use;
use crate::pattern_queue::{PatternQuery, PatternQueue};
use crate::validations::Validations;

/// The requests that wait for a worker.
#[derive(Default)]
pub(super) struct WorkerQueues {
    validations: Validations,
    patterns: PatternQueue,
}

impl WorkerQueues {
    pub fn next_deadline(&self) -> i64 {
        self.validations.next_deadline()
    }
}

impl Node {
    /// Answers a request that has reached a limit. The response covers at least its first item, and names the limit if the API
    /// has an error message.
    #[cold]
    pub(super) fn refuse_at_limit(&mut self, cx: &Context, body: &[u8], limit: Limit, now: Now) -> Handled {
        self.gateway.report_refusal(cx, limit, now);
        let code =
            if cx.reply.key == ApiKey::Produce { ErrorCode::RecordListTooLarge } else { ErrorCode::InvalidRequest };
        cx.reply.refuse_large(body, code, Some(&limit.to_string()))
    }

    /// `first` is the slice that the handler has made from the whole request, if it has seen that.
    #[cold]
    pub(super) fn begin_long_response(
        &mut self,
        cx: &Context,
        body: &[u8],
        first: Option<ListSlice>,
        now: Now,
    ) -> Handled {
        let list = RequestList::of(cx.reply.key, cx.reply.version, body)?;
        // A slice has at least one item.
        let elements_max = self.config.zwirn_request_max_elements.unsigned_abs() as usize;
        if first.is_none() && list.item_elements_max > elements_max {
            return self.refuse_at_limit(cx, body, Limit::Elements(elements_max), now);
        }
        let mut response = LongResponse::new(cx, body, list);
        first.map_or(Ok(()), |slice| self.long_responses.add_slice(&mut response, slice, now.mono_ms))?;
        self.requeue(response, now);
        Ok(Reply::Later)
    }

    /// Advances one long response by one step.
    pub(super) fn drive_long_responses(&mut self, now: Now) {
        let Some(mut response) = self.long_responses.take_next(now.mono_ms) else { return };
        let to = response.cx.reply;
        if to.to.conn().is_some_and(|conn| !self.gateway.is_open(conn)) {
            return self.reply(to, Reply::Nothing);
        }
        if let Some(body) = response.next_body() {
            let added = match body.and_then(|body| self.dispatch(&response.cx, Payload::from(&body), 0, now)) {
                Ok(Reply::Slice(slice)) => self.long_responses.add_slice(&mut response, *slice, now.mono_ms),
                handled => return self.finish(to, handled),
            };
            if let Err(error) = added {
                return self.finish(to, Err(error));
            }
        }
        match response.assemble() {
            Some(frame) => self.reply(to, Reply::frame(frame)),
            None => self.requeue(response, now),
        }
    }

    fn requeue(&mut self, response: LongResponse, now: Now) {
        let bytes_max = self.memory.lists_limit();
        if let Some(LongResponse { cx, body, .. }) = self.long_responses.put(response, bytes_max) {
            let refusal = self.refuse_at_limit(&cx, &body, Limit::ResponseBytes(bytes_max), now);
            self.finish(cx.reply, refusal);
        }
    }

    pub(super) fn match_on_worker(&mut self, client: ClientKey, query: PatternQuery, now: Now) {
        match self.worker_queues.patterns.add(client, query) {
            Some(PatternQuery::Subscription(query, _)) => {
                self.coordinators.on_regex_dropped(&query, &world!(self, now))
            }
            Some(PatternQuery::Listing(list, _)) => self.refuse_listing(list.to),
            None => self.begin_match(now),
        }
    }

    pub(super) fn on_match_done(&mut self, now: Now) {
        self.worker_queues.patterns.end();
        self.begin_match(now);
    }

    fn begin_match(&mut self, now: Now) {
        for to in self.worker_queues.patterns.take_orphans(|conn| self.gateway.is_open(conn)) {
            self.refuse_listing(to);
        }
        let (task, work) = match self.worker_queues.patterns.begin() {
            Some(PatternQuery::Subscription(mut query, requester)) => {
                let topics = query.begin(&ClientClusterView::new(world!(self, now), requester));
                let work = PatternMatch::new(&query.regex, topics);
                (Task::Subscription(query), work)
            }
            Some(PatternQuery::Listing(list, work)) => (Task::ListTransactions(list), work),
            None => return,
        };
        self.run(task, Work::Job(Job::Match(work)), now);
    }

    /// Clients retry after this error.
    fn refuse_listing(&mut self, to: ReplyTo) {
        let error_code = ErrorCode::CoordinatorLoadInProgress.into();
        self.reply(to, to.respond(&ListTransactionsResponse { error_code, ..Default::default() }));
    }

    pub(super) fn validate_on_worker(&mut self, request: Box<DeferredProduce>, work: Box<BatchValidation>, now: Now) {
        self.worker_queues.validations.add((request, work));
        self.begin_validation_steps(now);
    }

    pub(super) fn poll_validations(&mut self, now: Now) {
        let bytes_max = self.memory.requests_limit() / 2;
        for (dropped, work) in self.worker_queues.validations.drop_orphans(bytes_max, |conn| self.gateway.is_open(conn))
        {
            if dropped.acks == 0 {
                self.gateway.report_dropped(&dropped.cx, work.frame().bytes(), Limit::Memory(Use::Requests), now);
            }
            self.reply(dropped.cx.reply, Reply::Nothing);
        }
        self.begin_validation_steps(now);
    }

    fn begin_validation_steps(&mut self, now: Now) {
        let buffer = self.memory.budget().buffer();
        while let Some((request, mut work)) =
            self.worker_queues.validations.begin_step(buffer / 2, |key| self.replicas.is_congested(key), now.mono_ms)
        {
            // The rewritten batches are appended at once, so they delay the other producers of their disk.
            if work.rewritten_bytes > buffer.min(64 << 20) {
                work.allowance = 0;
            }
            work.paused_bytes_max = self.memory.budget().total() / 4;
            self.run(Task::Validation(request), Work::Job(Job::Validate(work)), now);
        }
    }

    pub(super) fn on_validation_step(&mut self, request: Box<DeferredProduce>, work: Box<BatchValidation>, now: Now) {
        if let Some((request, mut work)) = self.worker_queues.validations.end_step((request, work), now.mono_ms) {
            let DeferredProduce { cx, body_at, verified, .. } = *request;
            if work.allowance == 0 {
                self.gateway.report_refusal(&cx, Limit::DecompressedBytes, now);
            }
            let progress = Progress { verified, prepared: std::mem::take(&mut work.prepared) };
            self.resume_produce(&cx, work.frame(), body_at, progress, now);
        }
        // The next requests have to see a congestion that this one has caused.
        self.begin_validation_steps(now);
    }
}
