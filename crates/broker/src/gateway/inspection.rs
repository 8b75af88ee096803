//! Validates the record batches of a Produce request outside the node lock, before the node handles the request.

use protocol::api::ApiKey;
use protocol::codec::Decode;
use protocol::messages::ProduceRequest;
use protocol::records::{BatchSummary, Scratch, inspect};
use protocol::wire::{DecodeError, Reader};

use super::Head;

/// Larger requests would keep the thread from its other connections, so the node passes them to a worker.
const FRAME_BYTES_MAX: usize = 8 << 20;
const DECODED_BYTES_MAX: usize = 1 << 20;

/// Summaries of the valid record batches in a frame.
#[derive(Clone, Debug, Default)]
pub struct Inspection(Vec<InspectedBatch>);

#[derive(Clone, Debug)]
struct InspectedBatch {
    /// The batch's offset in the frame.
    start: usize,
    len: usize,
    inspected: BatchSummary,
}

impl Inspection {
    /// `frame` is the same as for [`crate::Node::frame`]. Invalid batches get no summary, so the node validates them
    /// itself. So do compressed batches once the allowance of `scratch` is spent.
    pub fn of(frame: &[u8], scratch: &mut Scratch) -> Inspection {
        Inspection(find(frame, scratch).unwrap_or_default())
    }

    pub(crate) fn at(&self, start: usize, len: usize) -> Option<BatchSummary> {
        let at = self.0.binary_search_by_key(&start, |found| found.start).ok()?;
        self.0.get(at).filter(|found| found.len == len).map(|found| found.inspected)
    }
}

fn find(frame: &[u8], scratch: &mut Scratch) -> Result<Vec<InspectedBatch>, DecodeError> {
    let head = Head::parse(frame)?;
    if head.key != ApiKey::Produce || frame.len() > FRAME_BYTES_MAX || !head.key.versions().contains(&head.version) {
        return Ok(Vec::new());
    }
    let body = frame.get(head.body_at..).unwrap_or_default();
    let request = ProduceRequest::decode(&mut Reader::with_budget(body, DECODED_BYTES_MAX), head.version)?;
    let mut found = Vec::new();
    for part in request.topic_data.iter().flat_map(|topic| &topic.partition_data) {
        let bytes = part.records.as_ref().map_or(&[][..], |records| records.bytes());
        if let Some(inspected) = inspect(bytes, scratch) {
            let (start, len) = place_in(frame, bytes);
            found.push(InspectedBatch { start, len, inspected });
        }
    }
    Ok(found)
}

/// Returns the offset and length of `part` within `whole`, or `(0, 0)` if it is not a slice of `whole`.
pub(crate) fn place_in(whole: &[u8], part: &[u8]) -> (usize, usize) {
    let start = (part.as_ptr() as usize).wrapping_sub(whole.as_ptr() as usize);
    if !part.is_empty() && start.checked_add(part.len()).is_some_and(|end| end <= whole.len()) {
        (start, part.len())
    } else {
        (0, 0)
    }
}
