//! `cargo xtask bench streams`: a Kafka Streams application with 24 stateful tasks and `exactly_once_v2` runs in two
//! processes. One of them is killed, and then the broker that coordinates the group. Each figure is the time from the
//! kill until every task has committed the result of a record that was produced after it.

use std::path::Path;
use std::time::{Duration, Instant};

use acceptance::clients::streams::{Application, Instance, TASKS, group_state};
use acceptance::env::{Env, Side};

use super::figures::Figure;
use super::report::Table;
use super::warm_up::Limits;

const USAGE: &str = "usage: cargo xtask bench streams [--session SECONDS] [--warm-up SECONDS] [--only kafka|zwirn]";
/// The application works this long before each kill.
const SETTLING: Duration = Duration::from_secs(3);

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    // The default of 45 s would be most of the first figure, with either broker.
    let (mut session_seconds, mut warm_up) = (15, Limits::FULL.min_seconds);
    let sides =
        super::parse_numbers(args, USAGE, &mut [("--session", &mut session_seconds), ("--warm-up", &mut warm_up)])?;
    let session_ms = session_seconds * 1_000;
    let settings = format!(
        "auto.create.topics.enable=false\ngroup.streams.session.timeout.ms={session_ms}\n\
         group.streams.min.session.timeout.ms={session_ms}\ngroup.streams.max.session.timeout.ms={session_ms}\n"
    );
    let env = super::environment(root)?;
    let application = Application::install(root, &env)?;
    let mut table = Table::new("streams");
    for side in sides {
        println!("{}", side.name());
        table.add(side.name(), measure(&env, &application, side, &settings, Duration::from_secs(warm_up))?);
    }
    Ok(vec![table])
}

/// Both sides warm up, because the application is a JVM too.
fn measure(
    env: &Env,
    application: &Application,
    side: Side,
    settings: &str,
    warm_up: Duration,
) -> Result<Vec<Figure>, String> {
    let mut cluster = super::start(env, side, settings)?;
    application.create_topics(env, &cluster)?;
    let (mut survivor, mut victim) = (application.start(&cluster, 1)?, application.start(&cluster, 2)?);
    survivor.wait_for_tasks(TASKS / 2, 0)?;
    victim.wait_for_tasks(TASKS / 2, 0)?;
    survivor.start_load()?;
    std::thread::sleep(warm_up);
    let undisturbed = time_recovery("without a fault", &mut survivor, || Ok(()))?;
    let member = time_recovery("after a member dies", &mut survivor, || {
        drop(victim);
        Ok(())
    })?;
    let coordinator = group_state(env, &cluster)?.coordinator;
    let broker = time_recovery("after the coordinator's broker dies", &mut survivor, || cluster.kill(coordinator))?;
    drop(survivor);
    super::end(cluster)?;
    Ok(vec![undisturbed, member, broker])
}

fn time_recovery(
    name: &str,
    instance: &mut Instance,
    fault: impl FnOnce() -> Result<(), String>,
) -> Result<Figure, String> {
    instance.wait_until_all_tasks_work()?;
    std::thread::sleep(SETTLING);
    let started = Instant::now();
    fault()?;
    instance.wait_until_all_tasks_work().map_err(|why| format!("{name}: {why}"))?;
    Ok(Figure::less(name, "s", started.elapsed().as_secs_f64()))
}
