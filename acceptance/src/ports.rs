//! Allocates ports for nodes. A restarted node needs its port again, so the ports are below
//! `net.ipv4.ip_local_port_range`, where outgoing connections do not get them, and reserved against other runs on this
//! machine.

use std::net::TcpListener;
use std::sync::{Mutex, PoisonError};

const FIRST: u16 = 11_300;
const BLOCKS: u16 = 97;
const BLOCK: u16 = 100;

/// A range of ports. This process owns it as long as it listens on the first.
struct Block {
    first: u16,
    given: u16,
    _held: TcpListener,
}

static OURS: Mutex<Option<Block>> = Mutex::new(None);

/// Returns distinct free ports. After a hundred, the oldest are reused.
pub fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    let mut ours = OURS.lock().unwrap_or_else(PoisonError::into_inner);
    let block = match &mut *ours {
        Some(block) => block,
        none => none.insert(Block::take().ok_or("every port from 11300 to 20999 is taken")?),
    };
    let candidates = (0..BLOCK - 1).map(|i| block.first + 1 + (block.given + i) % (BLOCK - 1));
    let is_free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
    let free: Vec<u16> = candidates.filter(is_free).take(count).collect();
    let last = free.last().filter(|_| free.len() == count).ok_or_else(|| format!("there are no {count} free ports"))?;
    block.given = last - block.first;
    Ok(free)
}

impl Block {
    fn take() -> Option<Block> {
        (0..BLOCKS).map(|i| FIRST + i * BLOCK).find_map(|first| {
            let held = TcpListener::bind(("127.0.0.1", first)).ok()?;
            Some(Block { first, given: 0, _held: held })
        })
    }
}
