//! Collects the addresses of the HTTP endpoint from the command line, the configuration, and the JMX exporter's options
//! in Kafka's environment variables.

use std::io::Read;
use std::net::SocketAddr;

use crate::ip_family::IpPreference;

/// The variables that end up in the command line of Kafka's JVM.
const JVM_OPTIONS: [&str; 3] = ["KAFKA_OPTS", "KAFKA_JMX_OPTS", "EXTRA_ARGS"];
const AGENT: &str = "jmx_prometheus_javaagent";
/// The rules are read only to recognise their naming style.
const RULES_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    pub addresses: Vec<SocketAddr>,
    /// The JMX exporter's configuration file, if the options name its agent.
    pub rules_file: Option<String>,
    /// Lines for the log.
    pub remarks: Vec<String>,
}

impl Endpoints {
    /// `listen` is `zwirn.http.listen`.
    pub fn find(
        from_args: Option<SocketAddr>,
        listen: &[String],
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Endpoints, String> {
        let mut found = Endpoints { addresses: from_args.into_iter().collect(), ..Endpoints::default() };
        for address in listen {
            found.add(resolve(address).map_err(|why| format!("zwirn.http.listen={address}: {why}"))?);
        }
        for name in JVM_OPTIONS {
            let options = env(name).unwrap_or_default();
            for agent in options.split_whitespace().filter_map(|word| word.strip_prefix("-javaagent:")) {
                let Some((_, argument)) = agent.split_once('=').filter(|(jar, _)| jar.contains(AGENT)) else {
                    found
                        .remarks
                        .push(format!("{name}: the node ignores the Java agent {agent}, because it has no JVM"));
                    continue;
                };
                let (address, file) = split_agent(argument).ok_or_else(|| {
                    format!("{name}: {argument} is not [HOST:]PORT:FILE, the form that {AGENT} takes")
                })?;
                found.add(resolve(&address).map_err(|why| format!("{name}: {address}: {why}"))?);
                found.rules_file = Some(file.to_owned());
            }
        }
        if let Some(port) = env("JMX_PORT").filter(|port| !port.is_empty()) {
            let instead = match found.addresses.first() {
                Some(address) => format!("metrics are on http://{address}/metrics"),
                None => "set zwirn.http.listen=HOST:PORT to serve metrics for Prometheus".to_owned(),
            };
            found.remarks.push(format!("JMX_PORT={port}: there is no JMX; {instead}"));
        }
        Ok(found)
    }

    fn add(&mut self, address: SocketAddr) {
        if !self.addresses.contains(&address) {
            self.addresses.push(address);
        }
    }

    /// The text of the exporter's rules, if it can be read.
    pub fn rules(&mut self) -> Option<String> {
        let path = self.rules_file.as_ref()?;
        let mut bytes = Vec::new();
        let read = std::fs::File::open(path).and_then(|file| file.take(RULES_BYTES_MAX).read_to_end(&mut bytes));
        if let Err(error) = read {
            self.remarks.push(format!("{path}: {error}; metrics have the names of zwirn.metrics.names"));
            return None;
        }
        Some(metadata::config::decode_text(&bytes))
    }
}

/// `[HOST:]PORT:FILE`; a host in brackets may have colons.
fn split_agent(argument: &str) -> Option<(String, &str)> {
    let is_port = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let (first, rest) = match argument.strip_prefix('[').and_then(|rest| rest.split_once("]:")) {
        Some((host, rest)) => (format!("[{host}]"), rest),
        None => argument.split_once(':').map(|(first, rest)| (first.to_owned(), rest))?,
    };
    if is_port(&first) {
        return Some((format!("0.0.0.0:{first}"), rest));
    }
    let (port, file) = rest.split_once(':').filter(|(port, _)| is_port(port))?;
    Some((format!("{first}:{port}"), file))
}

/// An empty host means every address of this machine.
fn resolve(address: &str) -> Result<SocketAddr, String> {
    let full = if address.starts_with(':') { format!("0.0.0.0{address}") } else { address.to_owned() };
    let wrong = "that is not HOST:PORT, for example 127.0.0.1:9404";
    if !full.contains(':') {
        return Err(wrong.to_owned());
    }
    let found = IpPreference::from_env().resolve(full).map_err(|error| format!("{wrong} ({error})"))?;
    found.first().copied().ok_or_else(|| "the host has no address".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(listen: &str, variables: &[(&str, &str)]) -> Result<Endpoints, String> {
        let listen: Vec<String> = listen.split_whitespace().map(str::to_owned).collect();
        let env = |name: &str| variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
        Endpoints::find(None, &listen, &env)
    }

    #[test]
    fn the_agent_of_the_jmx_exporter_says_where() {
        let agent = "-Xmx1g -javaagent:/opt/jmx_prometheus_javaagent-1.0.1.jar=";
        for (argument, address) in [
            ("7071:/etc/kafka.yml", "0.0.0.0:7071"),
            ("127.0.0.1:7071:/etc/kafka.yml", "127.0.0.1:7071"),
            ("[::1]:7071:/etc/kafka.yml", "[::1]:7071"),
        ] {
            let found = find("", &[("KAFKA_OPTS", &format!("{agent}{argument} -Da=b"))]).expect(argument);
            assert_eq!(found.addresses, [address.parse().expect("an address")]);
            assert_eq!(found.rules_file.as_deref(), Some("/etc/kafka.yml"));
        }
        assert!(find("", &[("KAFKA_OPTS", &format!("{agent}here"))]).is_err());
        let other = find("", &[("KAFKA_OPTS", "-javaagent:jolokia.jar=port=8778")]).expect("it is told");
        assert!(other.addresses.is_empty() && other.remarks.len() == 1);
    }

    #[test]
    fn addresses_of_the_configuration() {
        let found = find("127.0.0.1:9404 :9405 127.0.0.1:9404", &[("JMX_PORT", "9999")]).expect("addresses");
        let addresses = ["127.0.0.1:9404", "0.0.0.0:9405"].map(|text| text.parse().expect("an address"));
        assert_eq!(found.addresses, addresses);
        assert!(found.remarks[0].contains("http://127.0.0.1:9404/metrics"), "{:?}", found.remarks);
        assert!(find("9404", &[]).is_err_and(|why| why.contains("HOST:PORT")));
    }
}
