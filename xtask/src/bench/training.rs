//! The loads whose profile guides `cargo xtask optimize`. Code that has to be fast needs a load here.

use std::path::{Path, PathBuf};
use std::time::Duration;

use acceptance::cluster::Cluster;
use acceptance::env::{Env, Side};
use acceptance::process;

use super::figures::{load, load_program};
use super::{coordinators, queues};

/// Rolls and the cleaner run within seconds.
const SETTINGS: &str = "log.segment.bytes=33554432\nlog.cleaner.backoff.ms=1000\nlog.segment.delete.delay.ms=500\n";
const PRODUCE: [&str; 10] = [
    "--topic large --partitions 4 --connections 8 --batch 50000 --rate 40 --readers 3",
    "--topic small --partitions 200 --connections 20 --batch 500 --rate 1",
    "--topic wide --partitions 32 --connections 8 --batch 2000 --width 4 --readers 1",
    "--topic alone --partitions 4 --connections 8 --batch 16000 --rate 30 --replicas 1 --acks 1",
    "--topic lz4 --codec lz4 --rate 20 --compacted compacted",
    "--topic zstd --codec zstd --rate 20",
    "--topic snappy --codec snappy --rate 20",
    "--topic gzip --codec gzip --rate 20",
    "--topic old --partitions 3 --connections 3 --fill 200",
    "--topic beside --rate 5 --behind old",
];
/// A node writes its profile when it exits.
const STOP_MAX: Duration = Duration::from_secs(120);

pub fn train(root: &Path, binary: PathBuf) -> Result<(), String> {
    let (mut env, program) = (Env::with_binary(root, binary), load_program(root)?);
    let settings = [coordinators::SETTINGS, queues::SETTINGS, SETTINGS].concat();
    let run = |cluster: &Cluster, what: &str, args: &str| {
        println!("training: {what} {args}");
        let mut command = load(&program, what, cluster);
        command.args(["--warm-up", "1", "--seconds", "2"]).args(args.split_whitespace());
        process::output(command).map(drop)
    };
    // Each of the two last loads kills a node.
    for (variables, last) in [(&[][..], "groups"), (&[("ZWIRN_FORCE_THREADS", "2")][..], "transactions")] {
        env.node_variables = variables;
        let mut cluster = super::start(&env, Side::Zwirn, &settings)?;
        let compacted = ["--config", "cleanup.policy=compact", "--config", "segment.bytes=1048576"];
        cluster.create_topic(&env, "compacted", 1, &compacted)?;
        PRODUCE.iter().try_for_each(|args| run(&cluster, "produce", args))?;
        run(&cluster, "drain", "--topic old --readers 10")?;
        run(&cluster, last, "--groups 200")?;
        // The restart trains the recovery.
        let running = cluster.running();
        (1..=3).filter(|id| !running.contains(id)).try_for_each(|id| cluster.start_node(id))?;
        cluster.wait_for_isr("old", 3, STOP_MAX)?;
        cluster.stop_all(STOP_MAX)?;
        super::end(cluster)?;
    }
    Ok(())
}
