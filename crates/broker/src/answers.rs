//! How handlers answer: with a message, with a refusal, or by closing the connection.

use protocol::codec::Message;
use protocol::error::ErrorCode;
use protocol::header::encode_response;
use protocol::refusal::{self, Refusal, RefusalParams, Refuse};
use protocol::wire::EncodeError;

use crate::api::Handled;
use crate::effect::{ConnId, Frame, Region};
use crate::gateway::ReplyTo;
use crate::node::Node;

impl Node {
    pub(crate) fn respond(&mut self, reply: ReplyTo, message: &impl Message) {
        self.respond_with_regions(reply, message, Vec::new());
    }

    /// `regions[i]` is where the bytes of the message's i-th external records are.
    pub(crate) fn respond_with_regions(&mut self, reply: ReplyTo, message: &impl Message, regions: Vec<Region>) {
        match encode_response(reply.key, reply.version, reply.correlation_id, message) {
            Ok((bytes, splices)) => {
                assert_eq!(splices.len(), regions.len(), "every external records field has its region");
                self.deliver(reply, Frame { bytes, splices, regions });
            }
            Err(error) => self.give_up(reply, error),
        }
    }

    pub(crate) fn refuse(&mut self, reply: ReplyTo, request: &impl Refuse, code: ErrorCode) {
        self.respond(reply, &request.refusal(reply.version, code, None));
    }

    /// Refuses a request of which only the bytes are at hand, whichever it is.
    pub(crate) fn refuse_any(
        &mut self,
        reply: ReplyTo,
        body: &[u8],
        code: ErrorCode,
        message: Option<&str>,
    ) -> Handled {
        let params = RefusalParams { version: reply.version, correlation_id: reply.correlation_id, code, message };
        match refusal::refuse(reply.key, body, params)? {
            Refusal::Response(bytes) => self.deliver(reply, Frame { bytes, ..Frame::default() }),
            // A closed connection is all that such a client can notice.
            Refusal::NoResponse => self.hang_up(reply, format!("{} was refused: {}", reply.key.name(), code.name())),
            Refusal::Unencodable(error) => self.give_up(reply, error),
        }
        Ok(())
    }

    /// An answer of [`ReplyTo::encode`].
    pub(crate) fn deliver_encoded(&mut self, reply: ReplyTo, answer: Result<Vec<u8>, EncodeError>) {
        match answer {
            Ok(bytes) => self.deliver(reply, Frame { bytes, ..Frame::default() }),
            Err(error) => self.give_up(reply, error),
        }
    }

    /// An answer that is encoded already: a whole frame with its header.
    pub(crate) fn deliver(&mut self, reply: ReplyTo, frame: Frame) {
        self.gateway.answer(reply.to, frame, self.quorum.applied(), &mut self.effects);
    }

    /// A value of ours does not fit the client's version: our defect, and the client must not wait.
    pub(crate) fn give_up(&mut self, reply: ReplyTo, error: EncodeError) {
        tracing::error!(api = reply.key.name(), version = reply.version, %error, "answer cannot be encoded");
        self.hang_up(reply, format!("{} response: {error}", reply.key.name()));
    }

    /// The request cannot be answered in a way that the peer would understand.
    pub(crate) fn hang_up(&mut self, reply: ReplyTo, reason: String) {
        if let Some(conn) = reply.to.conn() {
            self.close_connection(conn, reason);
        }
    }

    pub(crate) fn close_connection(&mut self, conn: ConnId, reason: String) {
        self.gateway.close(conn, reason, &mut self.effects);
    }
}
