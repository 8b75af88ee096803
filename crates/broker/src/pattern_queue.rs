//! The regular expressions that wait for their worker. One can take seconds, so clients take turns.

use std::collections::VecDeque;

use coordinator::RegexQuery;

use crate::authorization::Requester;
use crate::client_key::ClientKey;
use crate::client_queues::ClientQueues;
use crate::effect::{ConnId, PatternMatch};
use crate::gateway::ReplyTo;
use crate::handlers::transactions::UnfilteredList;

const CLIENT_QUERIES_MAX: usize = 100;

pub(crate) enum PatternQuery {
    Subscription(Box<RegexQuery>, Option<Requester>),
    Listing(Box<UnfilteredList>, Box<PatternMatch>),
}

#[derive(Default)]
pub(crate) struct PatternQueue {
    waiting: ClientQueues<PatternQuery>,
    /// The client whose query the worker has.
    running: Option<ClientKey>,
}

impl PatternQueue {
    /// Returns the query if its client has too many.
    pub fn add(&mut self, client: ClientKey, query: PatternQuery) -> Option<PatternQuery> {
        self.waiting.update(client, |queue| {
            queue.push_back(query);
            if queue.len() > CLIENT_QUERIES_MAX { queue.pop_back() } else { None }
        })
    }

    /// Removes and returns the listings that nobody waits for.
    pub fn take_orphans(&mut self, is_open: impl Fn(ConnId) -> bool) -> Vec<ReplyTo> {
        let mut orphans = Vec::new();
        self.waiting.retain(|query| match query {
            PatternQuery::Listing(list, _) if list.to.to.conn().is_some_and(|conn| !is_open(conn)) => {
                orphans.push(list.to);
                false
            }
            _ => true,
        });
        orphans
    }

    /// Returns the next query, unless the worker has one.
    pub fn begin(&mut self) -> Option<PatternQuery> {
        let client = self.waiting.first().filter(|_| self.running.is_none())?;
        self.running = Some(client);
        self.waiting.update(client, VecDeque::pop_front)
    }

    pub fn end(&mut self) {
        self.running.take().into_iter().for_each(|client| self.waiting.end_turn(client));
    }
}
