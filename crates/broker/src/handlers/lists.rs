//! Responses with one result for each item of the request. The results are encoded as they are made, a slice at a time.

use protocol::codec::Message;
use protocol::error::ErrorCode;
use protocol::wire::Writer;

use super::Call;
use crate::gateway::{Gateway, ListSlice, Reply};
use crate::limits::Limit;
use crate::memory::Use;

/// A slice ends after the item with which it has done this much work, in bytes of the response.
const SLICE_BYTES: usize = 256 << 10;
/// Looking up an item takes about as long as making this many bytes of a result.
pub(super) const ITEM_BYTES: usize = 64;

/// Each item writes exactly one result to one of the two writers.
#[derive(Default)]
pub(super) struct Results {
    pub in_order: Writer,
    /// These results follow all others.
    pub last: Writer,
    /// Work that the results do not show, in bytes.
    pub hidden_work: usize,
}

impl Results {
    fn work(&self) -> usize {
        self.in_order.len() + self.last.len() + self.hidden_work
    }
}

impl Call<'_> {
    /// Decides whether a list of about this size, which the request does not bound, may be encoded now.
    pub(super) fn admit_listing(&self, bytes: usize, gateway: &Gateway) -> Result<(), ErrorCode> {
        let (world, bytes_max) = (&self.world, self.world.memory.lists_limit());
        let (limit, code) = if bytes > bytes_max {
            (Limit::ResponseBytes(bytes_max), ErrorCode::InvalidRequest)
        } else if bytes > 1 << 20 && world.memory.responses().is_used_up(self.cx.client_key(), bytes) {
            (Limit::Memory(Use::Responses), ErrorCode::CoordinatorLoadInProgress)
        } else {
            return Ok(());
        };
        gateway.report_refusal(self.cx, limit, world.now);
        Err(code)
    }

    /// `empty` is the response without results. Its list must be its first field after the throttle time. `items` must be the
    /// request's first list.
    pub(super) fn respond_with_list<T>(
        &self,
        items: &[T],
        empty: &impl Message,
        mut answer: impl FnMut(&T, &mut Results),
    ) -> Reply {
        let (to, mut answered) = (self.cx.reply, 0);
        let empty = match to.encode(empty) {
            Ok(empty) => empty,
            error => return to.encoded(error),
        };
        let is_flexible = to.key.is_flexible(to.version);
        let list_at = to.key.throttle_at(to.version).map_or(8 + usize::from(is_flexible), |at| at + 4);
        let (head, list) = empty.split_at(list_at);
        let end = list.strip_prefix(if is_flexible { &[1][..] } else { &[0; 4] }).expect("the empty list comes first");
        let (mut start, mut results) = (Writer::new(), Results::default());
        start.raw(head);
        start.length(is_flexible, Some(self.cx.slice_of.unwrap_or(items.len())));
        while results.work() < SLICE_BYTES
            && let Some(item) = items.get(answered)
        {
            answer(item, &mut results);
            results.hidden_work += ITEM_BYTES;
            answered += 1;
        }
        let is_whole = answered == items.len() && self.cx.slice_of.is_none();
        let work = results.work();
        match [start, results.in_order, results.last].map(Writer::finish_inline) {
            [Ok(head), Ok(items), Ok(last_items)] if is_whole => {
                Reply::frame(ListSlice::with_length([&head, &items, &last_items, end].concat()))
            }
            [Ok(head), Ok(items), Ok(last_items)] => {
                Reply::Slice(Box::new(ListSlice { head, items, last_items, end: end.to_vec(), answered, work }))
            }
            [Err(error), ..] | [_, Err(error), _] | [.., Err(error)] => to.encoded(Err(error)),
        }
    }
}
