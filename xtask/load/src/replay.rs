//! A consumer that reads a topic from its oldest record at a fixed rate, until it has caught up or retention has overtaken it.

use std::time::{Duration, Instant};

use mio::{Events, Poll};
use protocol::enums::list_offsets_timestamp;

use crate::Failure;
use crate::figures::more;
use crate::nodes::{Nodes, PATIENCE};
use crate::produce::Load;
use crate::reader::{Begin, OVERTAKEN, Reader};
use crate::target::Target;

pub fn run(nodes: &Nodes, load: &Load) -> Result<(), Failure> {
    let (mut poll, mut events) = (Poll::new().map_err(|e| e.to_string())?, Events::with_capacity(16));
    let mut readers = Target::prepare(nodes, load)?.readers(&poll, 0, &load.topic, Begin::WithLoad)?;
    let starts: Vec<_> =
        (0..load.partitions).map(|index| ((load.topic.clone(), index), list_offsets_timestamp::EARLIEST)).collect();
    for ((_, partition), start) in nodes.admin()?.offsets(&starts, false) {
        let start = start.map_err(|e| e.to_string())?;
        readers.iter_mut().try_for_each(|reader| reader.seek(partition, start.offset))?;
    }
    let (began, mut megabytes) = (Instant::now(), 0.0);
    'reading: while !readers.iter().all(Reader::has_caught_up) {
        poll.poll(&mut events, Some(PATIENCE)).map_err(|e| e.to_string())?;
        for event in &events {
            match readers[event.token().0].on_event(event.is_writable()) {
                Err(failure) if failure == OVERTAKEN => break 'reading,
                bytes => megabytes += bytes? as f64 / 1e6,
            }
            let due = Duration::try_from_secs_f64(megabytes / load.mb_per_second).unwrap_or_default();
            std::thread::sleep(due.saturating_sub(began.elapsed()));
        }
    }
    more("replayed", "MB", megabytes);
    Ok(())
}
