//! Runs HAProxy with `deploy/haproxy/haproxy.cfg`, in which only the addresses and the number of brokers are replaced.

use std::path::Path;
use std::process::Command;

use crate::process::Running;

const RECIPE: &str = include_str!("../../deploy/haproxy/haproxy.cfg");

pub struct Backend {
    /// The address at which HAProxy listens for this broker.
    pub bind: String,
    /// The broker's listener for HAProxy.
    pub address: String,
    pub http_port: u16,
}

/// HAProxy writes its complaints to `haproxy.log` in `dir`.
pub fn start(dir: &Path, bootstrap: &str, brokers: &[Backend]) -> Result<Running, String> {
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, configuration(bootstrap, brokers)).map_err(|e| format!("{}: {e}", file.display()))?;
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f"]).arg(file);
    Running::heard(command, &dir.join("haproxy.log"), drop).map(|(running, _)| running)
}

/// Repeats the lines of the recipe's first broker for each of `brokers`.
fn configuration(bootstrap: &str, brokers: &[Backend]) -> String {
    let for_each = |lines: &str, separator: &str| {
        let adapt = |(broker, number): (&Backend, u8)| {
            let server = format!("{} check port {}", broker.address, broker.http_port);
            let lines = lines.replace("bind :9101", &format!("bind {}", broker.bind));
            lines
                .replace("broker1.example.com:9094 check port 9404", "SERVER")
                .replace("broker1", &format!("broker{number}"))
                .replace("SERVER", &server)
        };
        brokers.iter().zip(1..).map(adapt).collect::<Vec<_>>().join(separator)
    };
    let (shared, sections) = RECIPE.split_at(RECIPE.find("listen broker1").expect("the recipe has a first broker"));
    let others = |line: &&str| ["server broker2", "server broker3"].iter().any(|server| line.contains(server));
    let shared =
        shared.split_inclusive('\n').filter(|line| !others(line)).map(|line| match line.contains("server broker1") {
            true => for_each(line, ""),
            false => line.replace("bind :9092", &format!("bind {bootstrap}")),
        });
    shared.collect::<String>() + &for_each(sections.split("\n\n").next().unwrap_or_default(), "\n\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recipe_treats_all_brokers_like_the_first() {
        let broker = |id| Backend {
            bind: format!(":910{id}"),
            address: format!("broker{id}.example.com:9094"),
            http_port: 9404,
        };
        assert_eq!(configuration(":9092", &[1, 2, 3].map(broker)), RECIPE);
    }
}
