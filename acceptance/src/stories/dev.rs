//! Uses `zwirn dev` from two terminals, as a new user would.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::process::{Output, Running, finish};
use super::{Env, expect, wait_until, wire};

/// Returns a base port for three nodes. Their ports are a hundred apart, and each controller port is one higher.
fn free_base() -> Result<u16, String> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut candidates = (21_092..60_000u16).step_by(307).skip(std::process::id() as usize % 50);
    let all = |base: &u16| (0..3).all(|i| (0..3).all(|j| is_free(base + 100 * i + j)));
    candidates.find(all).ok_or_else(|| "no six free ports".to_owned())
}

pub fn story(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    let started = Instant::now();
    in_foreground(env, "dev", &[], |dir, base| second_terminal(env, dir, base, started, notes))
}

/// A client with the printed properties can log in, and one without them cannot.
pub fn secure(env: &Env, notes: &mut Vec<String>) -> Result<(), String> {
    in_foreground(env, "dev-secure", &["--secure"], |dir, base| {
        let client = dir.join(".zwirn/client.properties").display().to_string();
        let line =
            format!("topics --bootstrap-server localhost:{base} --create --topic secured --replication-factor 3");
        wait_until(Duration::from_secs(20), "a topic by a client's properties", || {
            env.line(&format!("{line} --command-config {client}"))?.good().map(drop)
        })?;
        let properties = fs::read_to_string(&client).map_err(|e| e.to_string())?;
        wait_until(Duration::from_secs(20), "the properties to be printed", || {
            let said = fs::read_to_string(dir.join("dev.log")).unwrap_or_default();
            expect(properties.lines().all(|line| said.contains(line)), || format!("{client} was not printed"))
        })?;
        expect(wire::metadata(base, "secured").is_err(), || "a client got in without a login".to_owned())?;
        let line = format!(
            "acls --bootstrap-server localhost:{base} --command-config {client} --add \
             --allow-principal User:other --operation Read --topic secured"
        );
        expect(env.line(&line)?.code != Some(0), || "the client may do what is the administrator's".to_owned())?;
        notes.push("a client logs in with the printed properties".to_owned());
        Ok(())
    })
}

/// `work` runs the commands of the second terminal.
fn in_foreground(
    env: &Env,
    name: &str,
    flags: &[&str],
    work: impl FnOnce(&Path, u16) -> Result<(), String>,
) -> Result<(), String> {
    let dir = env.stories.join(format!("{name}-{}", std::process::id()));
    fs::create_dir_all(&dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let base = free_base()?;
    let port = base.to_string();
    let log = fs::File::create(dir.join("dev.log")).map_err(|e| e.to_string())?;
    let errors = log.try_clone().map_err(|e| e.to_string())?;
    let mut command = Command::new(&env.binary);
    command.args(["dev", "--port", &port]).args(flags);
    command.current_dir(&dir).stdin(Stdio::null()).stdout(log).stderr(errors);
    let mut first = Running(command.spawn().map_err(|e| format!("zwirn dev: {e}"))?);
    let told = work(&dir, base);
    // This is Ctrl-C in the first terminal. No process may remain, even after a failure.
    let _ = Command::new("kill").arg("-INT").arg(first.0.id().to_string()).stderr(Stdio::null()).status();
    let ended = wait_until(Duration::from_secs(20), "zwirn dev to end", || {
        let status = first.0.try_wait().map_err(|e| e.to_string())?.ok_or("it still runs")?;
        expect(status.success(), || format!("it ended with {status}"))
    });
    drop(first);
    let text = fs::read_to_string(dir.join("dev.log")).unwrap_or_default();
    told.and(ended.map(drop)).map_err(|why| format!("{why}\n  zwirn dev said: {text}"))?;
    expect(text.contains(&format!("localhost:{base},")), || format!("no bootstrap list in {text}"))?;
    wait_until(Duration::from_secs(5), "the nodes to be gone", || {
        let open = (0..3).find(|i| wire::connect(base + 100 * i).is_ok());
        expect(open.is_none(), || format!("a node still listens on {:?}", open.map(|i| base + 100 * i)))
    })?;
    let _ = fs::remove_dir_all(&dir);
    Ok(())
}

fn second_terminal(env: &Env, dir: &Path, base: u16, started: Instant, notes: &mut Vec<String>) -> Result<(), String> {
    let zwirn = |line: &str, input: &str| -> Result<Output, String> {
        let mut command = Command::new(&env.binary);
        command.args(line.split_whitespace()).current_dir(dir);
        command.env_remove("ZWIRN_BOOTSTRAP_SERVER").env_remove("ZWIRN_COMMAND_CONFIG").env_remove("ZWIRN_PROFILE");
        finish(command, input, Duration::from_secs(60))
    };
    let dev = |line: &str| zwirn(&format!("dev {line}"), "");
    let see = |count: usize, asked: u16| {
        wait_until(Duration::from_secs(20), &format!("{count} brokers"), || {
            let brokers = wire::metadata(asked, "dev")?.brokers;
            expect(brokers.len() == count, || format!("there are {brokers:?}"))
        })
    };
    see(3, base)?;
    notes.push(format!("ready {} ms after the start", started.elapsed().as_millis()));
    wait_until(Duration::from_secs(5), "zwirn dev status", || dev("status")?.good().map(drop))?;
    // The commands find the cluster by the directory, and a topic with the defaults survives the loss of a node.
    zwirn("topics --create --topic spread --partitions 3", "")?.good()?;
    dev("kill 2")?.good()?;
    see(2, base)?;
    for partition in 0..3 {
        zwirn(&format!("produce spread --partition {partition}"), "a\n")?.good()?;
    }
    dev("restart 2")?.good()?.has("Node 2 serves clients.")?;
    see(3, base)?;
    zwirn("topics --create --topic stalled --replica-assignment 1:3 --config min.insync.replicas=2", "")?.good()?;
    wait_until(Duration::from_secs(20), "a committed offset", || {
        zwirn("consumer-groups --group g --reset-offsets --topic stalled --to-earliest --execute", "")?.good()?;
        zwirn("lag g", "")?.good()?.has("is 0.").map(drop)
    })?;
    dev("pause 3")?.good()?;
    // The paused follower holds the high watermark, and the lag counts the records above it.
    let first = format!("--bootstrap-server localhost:{base}");
    zwirn(&format!("console-producer --topic stalled --request-required-acks 1 {first}"), "a\nb\n")?.good()?;
    wait_until(Duration::from_secs(30), "a lag", || {
        zwirn(&format!("lag g {first}"), "")?.good()?.has("2 of them are not replicated yet").map(drop)
    })?;
    dev("resume 3")?.good()?;
    see(3, base + 200)?;
    lag_after_unclean_election(&zwirn)?;
    let again = dev(&format!("--port {base}"))?;
    expect(again.code != Some(0), || again.complaint("a second cluster on the same ports should be refused"))?;
    dev("stop")?.good()?;
    notes.push("status, kill, restart, pause, resume, stop".to_owned());
    Ok(())
}

/// New records reuse the offsets that a group has committed, so the end minus the commit is 0 although they are unread.
fn lag_after_unclean_election(zwirn: &dyn Fn(&str, &str) -> Result<Output, String>) -> Result<(), String> {
    let run = |line: &str, input: &str| zwirn(line, input)?.good().map(drop);
    let see = |line: &str, text: &str| {
        wait_until(Duration::from_secs(60), text, || zwirn(line, "")?.has(text).map(drop)).map(drop)
    };
    let settings = "--config min.insync.replicas=1 --config unclean.leader.election.enable=true";
    run(&format!("topics --create --topic rewound --replica-assignment 2:3 {settings}"), "")?;
    run("dev kill 3", "")?;
    run("produce rewound", "a\nb\n")?;
    run("console-consumer --topic rewound --group r --from-beginning --max-messages 2", "")?;
    run("dev kill 2", "")?;
    run("dev restart 3", "")?;
    see("topics --describe --topic rewound", "Leader: 3")?;
    run("produce rewound", "c\nd\n")?;
    see("lag r", "the commit refers to records that the log has lost")
}
