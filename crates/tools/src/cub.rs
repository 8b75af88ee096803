//! `cub kafka-ready` and `cub listeners` of Confluent's images, which start scripts and health checks call.

use std::time::{Duration, Instant};

use crate::client::{Client, Settings, Topics};
use crate::props::Props;
use crate::terminal::Terminal;

pub(crate) const HELP: &str = "\
cub kafka-ready [-c FILE] -b HOST:PORT,... BROKERS SECONDS
cub listeners ADVERTISED_LISTENERS

kafka-ready waits until the cluster has BROKERS brokers. listeners derives listeners from advertised listeners.
";

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let result = match args {
        [command, listeners] if command == "listeners" => {
            terminal.line(everywhere(listeners));
            Ok(())
        }
        [command, rest @ ..] if command == "kafka-ready" => ready(rest),
        [command, ..] if command == "zk-ready" => {
            Err("Zwirn does not use ZooKeeper, so there is nothing to wait for".to_owned())
        }
        _ => Err(HELP.trim_end().to_owned()),
    };
    match result {
        Ok(()) => 0,
        Err(why) => {
            terminal.error(why);
            1
        }
    }
}

/// Replaces each listener's host with 0.0.0.0.
pub fn everywhere(listeners: &str) -> String {
    let one = |listener: &str| match listener.trim().split_once("://") {
        Some((name, address)) => format!("{name}://0.0.0.0:{}", address.rsplit(':').next().unwrap_or_default()),
        None => listener.to_owned(),
    };
    listeners.split(',').map(one).collect::<Vec<_>>().join(",")
}

fn ready(args: &[String]) -> Result<(), String> {
    let (mut bootstrap, mut config, mut numbers) = (None, None, Vec::new());
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        match arg.as_str() {
            "-b" | "--bootstrap_broker_list" | "--bootstrap-broker-list" => bootstrap = rest.next(),
            "-c" | "--config" => config = rest.next(),
            // The security protocol is taken from the configuration file.
            "-s" | "--security-protocol" => drop(rest.next()),
            _ => numbers.push(arg.parse::<u32>().map_err(|_| format!("{arg} is not a number\n{}", HELP.trim_end()))?),
        }
    }
    let (Some(bootstrap), [brokers, seconds]) = (bootstrap, &numbers[..]) else {
        return Err(HELP.trim_end().to_owned());
    };
    let props = config.map(|path| Props::load(path)).transpose()?.unwrap_or_default();
    let end = Instant::now() + Duration::from_secs(u64::from(*seconds));
    loop {
        let ask = || {
            let mut client = Client::new(Settings::admin(bootstrap, &props)?);
            client.refresh("describeCluster", Topics::None, false)?;
            Ok::<usize, crate::client::ClientError>(client.metadata.brokers.len())
        };
        let found = ask();
        if found.as_ref().is_ok_and(|found| *found >= *brokers as usize) {
            return Ok(());
        }
        if Instant::now() > end {
            let found = found.map_or_else(|error| error.to_string(), |found| format!("{found} brokers"));
            return Err(format!("{bootstrap} has no {brokers} brokers after {seconds} s: {found}"));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
