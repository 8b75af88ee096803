//! The floor is a minimal replicated log. It receives batches, verifies their checksums, appends them to files,
//! replicates them to the other nodes and responds. `cargo xtask bench` runs it next to real brokers as a lower bound
//! on the resources that a broker needs on the same machine.
//!
//! `floor NUMBER DIR ADDRESS,...` takes the addresses of all nodes in the order of their numbers. The node that
//! receives a batch leads its partition. No state survives a restart.

mod node;
mod readers;

use std::path::PathBuf;
use std::process::ExitCode;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("floor: {message}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[String]) -> Result<(), String> {
    let [number, dir, addresses] = args else { return Err("NUMBER DIR ADDRESS,... are wanted".to_owned()) };
    let number = number.parse().map_err(|e| format!("{number}: {e}"))?;
    floor::raise_file_limit().map_err(|e| e.to_string())?;
    let addresses: Vec<String> = addresses.split(',').map(str::to_owned).collect();
    node::Node::start(number, PathBuf::from(dir), &addresses)?.run()
}
