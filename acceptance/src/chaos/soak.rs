//! `cargo xtask chaos --soak`: one long round with the everyday load of `tenants`, in which `usage` watches a node that never restarts.

use std::fs;
use std::time::{Duration, Instant};

use super::round::Round;
use super::schedule::{SOAK_NODE, Schedule};
use super::tenants::Tenants;
use super::usage::{self, Sample};
use super::{Options, Totals, start_round};
use crate::cluster::{Cluster, Plan, SECOND_CLUSTER_ID};
use crate::env::{Env, Side, expect};
use crate::testbed::admin::Admin;
use crate::testbed::network::{CLIENTS, address};
use crate::testbed::unix_time;
use crate::tiered::{SHORT_INTERVALS, Store};

/// The cleaner also gets to the internal topics, and no internal topic has many partitions.
const SETTINGS: &str = "\
    log.cleaner.backoff.ms=500\noffsets.topic.segment.bytes=1048576\ntransaction.state.log.segment.bytes=1048576\n\
    group.initial.rebalance.delay.ms=0\nrlmm.config.remote.log.metadata.topic.num.partitions=3\ndefault.replication.factor=3\n";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// One sample a minute is printed.
const SAMPLES_PER_LINE: usize = 12;

pub fn run(env: &Env, admin: &Admin, options: &Options, duration: Duration) -> Result<(), String> {
    // An episode and its checks take more than a second.
    let schedule = Schedule::of_soak(options.seed, &options.kinds, duration.as_secs() as usize);
    let store = Store { dir: env.stories.join(format!("soak-store-{}", unix_time().as_millis())) };
    fs::create_dir_all(&store.dir).map_err(|e| format!("{}: {e}", store.dir.display()))?;
    let settings = format!("{SETTINGS}{SHORT_INTERVALS}{}", store.settings(None));
    let round = start_round(env, admin, Side::Zwirn, options.seed, &schedule, &settings)?;
    println!("seed {}: node {SOAK_NODE} is never restarted", options.seed);
    let source = start_source(env)?;
    if let Err(finding) = soak(env, &round, &source, duration) {
        round.testbed.note(&format!("finding: {finding}"));
        return Err(format!("FINDING in {}: {finding}", round.testbed.dir.display()));
    }
    round.testbed.remove();
    source.done();
    fs::remove_dir_all(&store.dir).map_err(|e| format!("{}: {e}", store.dir.display()))
}

/// The mirror's source runs on the clients' host, so the faults of that host's network reach it too.
fn start_source(env: &Env) -> Result<Cluster, String> {
    let settings = |plan: &Plan| {
        let (host, port, controller) = (address(CLIENTS), plan.client_port(), plan.controller_port(1));
        format!(
            "listeners=PLAINTEXT://:{port},CONTROLLER://127.0.0.1:{controller}\n\
             advertised.listeners=PLAINTEXT://{host}:{port}\n{SHORT_INTERVALS}"
        )
    };
    let name = format!("soak-source-{}", unix_time().as_millis());
    Cluster::serving_with_id(env, Side::Zwirn, &name, SECOND_CLUSTER_ID, 1, &settings)
}

fn soak(env: &Env, round: &Round<'_>, source: &Cluster, duration: Duration) -> Result<(), String> {
    let tenants = Tenants::new(env, &round.testbed, format!("{}:{}", address(CLIENTS), source.node(1).port))?;
    let (pid, started, mut totals) = (round.testbed.pid(SOAK_NODE), Instant::now(), Totals::default());
    let (result, samples) = std::thread::scope(|scope| {
        scope.spawn(|| tenants.run());
        let sampler = scope.spawn(|| take_samples(round, &tenants, started, duration));
        // Each episode has to let a tenant through, like the writes of the ledger.
        let mut served = 0;
        let mut after_episode = || tenants.wait_for_more_than(served).map(|()| served = tenants.served());
        let result = round.run(Some(started + duration), &mut totals, &mut after_episode);
        tenants.stop();
        (result, sampler.join().expect("the sampler does not panic"))
    });
    totals.print(Side::Zwirn, &format!("{} tenants", tenants.served()), started, usize::from(result.is_err()));
    let level = usage::check_level(&samples);
    result?;
    expect(round.testbed.pid(SOAK_NODE) == pid, || format!("node {SOAK_NODE} was restarted"))?;
    level
}

/// The samples end with the faults, because the final checks are another load.
fn take_samples(round: &Round<'_>, tenants: &Tenants<'_>, started: Instant, duration: Duration) -> Vec<Sample> {
    let mut samples = Vec::new();
    while !tenants.is_stopped() && started.elapsed() < duration {
        std::thread::sleep(SAMPLE_INTERVAL);
        let Some(sample) = usage::sample(&round.testbed, SOAK_NODE) else { continue };
        let line = format!("after {:.1} min: {}", started.elapsed().as_secs_f64() / 60.0, usage::to_text(&sample));
        round.testbed.note(&line);
        if samples.len() % SAMPLES_PER_LINE == 0 {
            println!("{line}");
        }
        samples.push(sample);
    }
    samples
}
