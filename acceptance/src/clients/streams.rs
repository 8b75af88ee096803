//! Runs instances of a Kafka Streams application in a streams group (`acceptance/clients/java/StreamsInstance.java`). The
//! application counts records with `exactly_once_v2`, and each instance has two threads.

use std::path::Path;
use std::time::Duration;

use super::install::Installed;
use crate::cluster::Cluster;
use crate::env::Env;
use crate::process::Dialogue;

/// The application id, and so the group id.
pub const GROUP: &str = "counter";
pub const TASKS: u32 = 24;
const ANSWER_MAX: Duration = Duration::from_secs(120);

pub struct Application(Installed);

/// Dropping an instance kills its process.
pub struct Instance(Dialogue);

impl Application {
    pub fn install(root: &Path, env: &Env) -> Result<Application, super::Failure> {
        super::program(root, env, "streams").map(Application)
    }

    pub fn create_topics(&self, env: &Env, cluster: &Cluster) -> Result<(), String> {
        ["in", "out"].iter().try_for_each(|side| cluster.create_topic(env, &format!("{GROUP}-{side}"), TASKS, &[]))
    }

    pub fn start(&self, cluster: &Cluster, number: u32) -> Result<Instance, String> {
        let args = [
            format!("bootstrap={}", cluster.bootstrap()),
            format!("name={GROUP}"),
            format!("number={number}"),
            format!("dir={}", cluster.dir.join("state").display()),
            "parts=instance".to_owned(),
            "records=0".to_owned(),
        ];
        Dialogue::start(self.0.command(&args), &cluster.dir.join(format!("instance-{number}.err"))).map(Instance)
    }
}

impl Instance {
    /// Waits until the instance runs with these numbers of tasks.
    pub fn wait_for_tasks(&mut self, active: u32, standby: u32) -> Result<(), String> {
        self.ask(&format!("runs {active} {standby}"))
    }

    /// Makes this process also produce the input and check that each result arrives once.
    pub fn start_load(&mut self) -> Result<(), String> {
        self.ask(&format!("load {TASKS}"))
    }

    /// Waits until every task has committed the result of a record that was produced after this call.
    pub fn wait_until_all_tasks_work(&mut self) -> Result<(), String> {
        self.ask("works")
    }

    pub fn close(mut self) -> Result<(), String> {
        self.ask("close")
    }

    fn ask(&mut self, question: &str) -> Result<(), String> {
        self.0.ask(question, ANSWER_MAX).map(drop)
    }
}

/// Returns the columns of `streams-groups --describe --state --verbose`.
fn state_columns(env: &Env, cluster: &Cluster) -> Result<Vec<String>, String> {
    let servers = cluster.bootstrap();
    let line = format!("streams-groups --bootstrap-server {servers} --describe --group {GROUP} --state --verbose");
    let output = env.line(&line)?.good()?.stdout;
    Ok(output.lines().last().unwrap_or_default().split_whitespace().map(str::to_owned).collect())
}

/// The group as its coordinator describes it.
#[derive(Debug, PartialEq, Eq)]
pub struct GroupState {
    pub coordinator: i32,
    pub state: String,
    pub epoch: String,
}

pub fn group_state(env: &Env, cluster: &Cluster) -> Result<GroupState, String> {
    let columns = state_columns(env, cluster)?;
    let [_, _, id, _, state, epoch, _, _] = &columns[..] else { return Err(format!("unexpected columns {columns:?}")) };
    let coordinator = id.trim_matches(['(', ')']).parse().map_err(|e| format!("coordinator {id}: {e}"))?;
    Ok(GroupState { coordinator, state: state.clone(), epoch: epoch.clone() })
}
