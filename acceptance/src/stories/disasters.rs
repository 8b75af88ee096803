//! All three controllers lose their disks. The procedure of docs/disasters.md brings the cluster back from the brokers' copies,
//! once with a static quorum, and once with a dynamic one whose new controller is Apache Kafka if there is a JVM.

use std::fs;
use std::time::Duration;

use super::{Env, Side, expect, wait_until};
use crate::cluster::{Cluster, Plan};

const SOON: Duration = Duration::from_secs(60);
const CONTROLLERS: [i32; 3] = [1, 2, 3];

pub fn story(env: &Env, _: &mut Vec<String>) -> Result<(), String> {
    [false, true].into_iter().try_for_each(|is_dynamic| lose_all_controllers(env, is_dynamic))
}

fn properties(plan: &Plan, is_dynamic: bool) -> String {
    let quorum = if is_dynamic { plan.dynamic_voters() } else { plan.static_voters(3) };
    let role = match plan.id {
        ..=3 => format!("controller\nlisteners=CONTROLLER://127.0.0.1:{}", plan.controller_port(plan.id)),
        _ => format!("broker\nlisteners=PLAINTEXT://127.0.0.1:{}", plan.client_port()),
    };
    format!(
        "process.roles={role}\n{quorum}offsets.topic.replication.factor=2\noffsets.topic.num.partitions=1\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\nsuper.users=User:ANONYMOUS\n"
    )
}

fn lose_all_controllers(env: &Env, is_dynamic: bool) -> Result<(), String> {
    let mut cluster = Cluster::lay_out(env, "disasters", 5, &|plan| properties(plan, is_dynamic))?;
    let initial = cluster.initial_controllers();
    for id in 1..=5 {
        let flags = ["--initial-controllers", &initial];
        cluster.format(env, id, if is_dynamic && id <= 3 { &flags } else { &[] })?;
        cluster.start_node(id)?;
    }
    cluster.wait_for_brokers(2)?;
    let server = format!("127.0.0.1:{}", cluster.node(4).port);
    let run = |line: &str, input: &str| {
        env.zwirn_with_input(&line.split(' ').chain(["--bootstrap-server", &server]).collect::<Vec<_>>(), input)?.good()
    };
    run(
        "topics --create --topic orders --replica-assignment 4:5 --config retention.ms=-1 --config min.insync.replicas=2",
        "",
    )?;
    run("acls --add --allow-principal User:shop --operation Read --topic orders", "")?;
    run("console-producer --topic orders --sync", "a\nb\n")?;
    run("console-consumer --topic orders --group shop --from-beginning --max-messages 2", "")?.stdout_is("a\nb\n")?;

    cluster.kill(1)?;
    refuses_beside_running_controllers(env, &cluster)?;
    [2, 3].into_iter().try_for_each(|id| cluster.kill(id))?;
    cluster.stop(5, SOON)?;
    let replace_disk = |cluster: &mut Cluster, id: i32| {
        fs::remove_dir_all(&cluster.node(id).log_dir).map_err(|error| error.to_string())?;
        cluster.format(env, id, if is_dynamic { &["--no-initial-controllers"] } else { &[] })
    };
    replace_disk(&mut cluster, 1)?;
    recover(env, &cluster, 1, "")?.good()?.has("topics: 2, partitions: 2")?.has("Nothing has changed")?;
    recover(env, &cluster, 1, "--execute")?.good()?;
    old_voters_return(&mut cluster)?;
    [2, 3].into_iter().try_for_each(|id| replace_disk(&mut cluster, id))?;
    // A second run does no harm.
    for id in CONTROLLERS.into_iter().filter(|id| *id == 1 || !is_dynamic) {
        recover(env, &cluster, id, "--execute")?.good()?.has("Done.")?;
    }
    let has_jvm = is_dynamic && env.can_run("a controller of Apache Kafka", &env.kafka);
    cluster.start_as(env, if has_jvm { Side::Kafka } else { Side::Zwirn }, 1)?;
    [2, 3, 5].into_iter().try_for_each(|id| cluster.start_node(id))?;
    [2, 3].into_iter().filter(|_| is_dynamic).try_for_each(|id| add_voter(env, &cluster, &server, id))?;

    wait_until(SOON, "a new topic", || {
        run("topics --create --if-not-exists --topic later --replica-assignment 4:5", "").map(drop)
    })?;
    // The recovered ISR still lists broker 5, whose old session a Kafka controller lets expire first.
    cluster.wait_for_brokers(2)?;
    cluster.wait_for_isr("orders", 2, SOON)?;
    run("console-producer --topic orders --sync", "c\n")?;
    run("console-consumer --topic orders --group shop --max-messages 1", "")?.stdout_is("c\n")?;
    run("console-consumer --topic orders --partition 0 --offset 0 --max-messages 3", "")?.stdout_is("a\nb\nc\n")?;
    run("configs --describe --topic orders", "")?.has("retention.ms=-1")?;
    run("acls --list", "")?.has("User:shop")?;
    let running = cluster.running();
    expect(running.len() == 5, || format!("only nodes {running:?} run"))?;
    [4, 5, 1].into_iter().try_for_each(|id| cluster.kill(id))?;
    cluster.done();
    Ok(())
}

/// In the first run only the copies name the running controllers, which do not listen on their client ports.
fn refuses_beside_running_controllers(env: &Env, cluster: &Cluster) -> Result<(), String> {
    let path = &cluster.node(1).properties;
    let original = fs::read_to_string(path).map_err(|error| error.to_string())?;
    let moved = [2, 3].map(|id| cluster.node(id)).iter().fold(original.clone(), |text, node| {
        text.replace(&format!(":{}", node.controller_port), &format!(":{}", node.port))
    });
    for text in [moved, original] {
        fs::write(path, text).map_err(|error| error.to_string())?;
        let refusal = recover(env, cluster, 1, "--execute")?.code_is(1)?;
        expect(refusal.stderr.contains("Stop all controllers first"), || {
            refusal.complaint("the command should refuse")
        })?;
    }
    Ok(())
}

/// A majority of the old voters stops beside the recovered controller, and does not start without it either.
fn old_voters_return(cluster: &mut Cluster) -> Result<(), String> {
    cluster.start_node(1)?;
    for is_alone in [false, true] {
        if is_alone {
            cluster.stop(1, SOON)?;
        }
        [2, 3].into_iter().try_for_each(|id| cluster.start_node(id))?;
        [2, 3].into_iter().try_for_each(|id| cluster.wait_for_refusal(id, "recovered without this controller"))?;
    }
    Ok(())
}

/// Broker 4 keeps running while its copy is read.
fn recover(env: &Env, cluster: &Cluster, id: i32, flag: &str) -> Result<crate::process::Output, String> {
    let [first, second] = [4, 5].map(|broker| cluster.node(broker).log_dir.display());
    let config = cluster.node(id).properties.display();
    env.line(format!("metadata recover --config {config} --from {first} --from {second} {flag}").trim_end())
}

/// A request that is sent while the leader starts can be repeated after it has succeeded, and then fails as a duplicate.
fn add_voter(env: &Env, cluster: &Cluster, server: &str, id: i32) -> Result<(), String> {
    let tool = format!("metadata-quorum --bootstrap-server {server}");
    wait_until(SOON, "an observer", || {
        let replicas = env.line(&format!("{tool} describe --replication"))?.good()?.stdout;
        let is_listed = replicas.lines().any(|line| line.split_whitespace().next() == Some(&id.to_string()));
        expect(is_listed, || replicas.clone())
    })?;
    let add = format!("{tool} --command-config {} add-controller", cluster.node(id).properties.display());
    wait_until(SOON, "a further voter", || env.line(&add)?.good().map(drop)).map(drop)
}
