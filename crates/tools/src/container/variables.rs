//! The variables of a container, and the keys of server.properties that they stand for.

use std::collections::BTreeMap;
use std::io;

use metadata::config::{broker_key, parse_properties};
use security::jvm::OPTION_VARIABLES;

/// Reads a whole file.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> io::Result<String>;

/// Variables that have the prefix of a setting but configure the JVM or the start scripts.
const NOT_SETTINGS: &[&str] = &[
    "KAFKA_VERSION",
    "KAFKA_HOME",
    "KAFKA_MODE",
    "KAFKA_DEBUG",
    "KAFKA_HEAP_OPTS",
    "KAFKA_OPTS",
    "KAFKA_JMX_OPTS",
    "KAFKA_JMX_PORT",
    "KAFKA_JMX_HOSTNAME",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "KAFKA_GC_LOG_OPTS",
    "KAFKA_LOG4J_OPTS",
    "KAFKA_LOG4J_ROOT_LOGLEVEL",
    "KAFKA_LOG4J_LOGGERS",
    "KAFKA_TOOLS_LOG4J_LOGLEVEL",
    "KAFKA_CLUSTER_ID",
    "KAFKA_INITIAL_CONTROLLERS",
    "KAFKA_SSL_KEYSTORE_FILENAME",
    "KAFKA_SSL_KEYSTORE_CREDENTIALS",
    "KAFKA_SSL_KEY_CREDENTIALS",
    "KAFKA_SSL_TRUSTSTORE_FILENAME",
    "KAFKA_SSL_TRUSTSTORE_CREDENTIALS",
];

/// The variables that configure Bitnami's start scripts.
const BITNAMI_OPTIONS: &[&str] = &[
    "KAFKA_ENABLE_KRAFT",
    "KAFKA_KRAFT_CLUSTER_ID",
    "KAFKA_SKIP_KRAFT_STORAGE_INIT",
    "KAFKA_KRAFT_BOOTSTRAP_SCRAM_USERS",
    "KAFKA_MOUNTED_CONF_DIR",
    "KAFKA_CLIENT_USERS",
    "KAFKA_CLIENT_PASSWORDS",
    "KAFKA_CLIENT_LISTENER_NAME",
    "KAFKA_CLIENT_SASL_MECHANISM",
    "KAFKA_INTER_BROKER_USER",
    "KAFKA_INTER_BROKER_PASSWORD",
    "KAFKA_CONTROLLER_USER",
    "KAFKA_CONTROLLER_PASSWORD",
    "KAFKA_CERTIFICATE_PASSWORD",
    "KAFKA_TLS_TYPE",
    "KAFKA_TLS_CLIENT_AUTH",
    "KAFKA_TLS_TRUSTSTORE_FILE",
    "KAFKA_NODE_ID_COMMAND",
    "KAFKA_BROKER_ID_COMMAND",
    "KAFKA_CONTROLLER_QUORUM_VOTERS_COMMAND",
];

/// Bitnami's variables that often stay in a compose file after a move to another image.
const LEFTOVERS: [&str; 3] = ["ALLOW_PLAINTEXT_LISTENER", "KAFKA_ENABLE_KRAFT", "KAFKA_KRAFT_CLUSTER_ID"];
/// The variables without the prefix `KAFKA_` that matter here, apart from those with JVM options.
const UNPREFIXED: [&str; 4] = ["CLUSTER_ID", "CLUSTER_ID_FILE", "STORAGE_FORMAT_ARGS", "ALLOW_PLAINTEXT_LISTENER"];
const CFG: &str = "KAFKA_CFG_";

/// How strongly the variables suggest that the container stands in for bitnami/kafka.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BitnamiEvidence {
    None,
    /// Some variables are Bitnami's, but those that define the node follow the rule of the other images.
    Weak,
    Strong,
}

#[derive(Debug, Default)]
pub struct Variables(BTreeMap<String, String>);

impl Variables {
    /// An argument `NAME=VALUE` overrides the environment. `NAME_FILE` names a file that holds the value of `NAME`.
    pub fn read(
        env: impl Iterator<Item = (String, String)>,
        args: &[String],
        file: ReadFile<'_>,
        remarks: &mut Vec<String>,
    ) -> Result<Variables, String> {
        let is_ours =
            |name: &str| name.starts_with("KAFKA_") || UNPREFIXED.contains(&name) || OPTION_VARIABLES.contains(&name);
        let mut all: BTreeMap<String, String> = env.filter(|(name, _)| is_ours(name)).collect();
        for arg in args {
            let (name, value) = arg.split_once('=').ok_or_else(|| format!("{arg}: expected NAME=VALUE"))?;
            all.insert(name.to_owned(), value.to_owned());
        }
        let named: Vec<(String, String)> =
            all.iter().filter_map(|(name, path)| Some((in_file(name)?, path.clone()))).collect();
        for (name, path) in named {
            all.remove(&format!("{name}_FILE"));
            if path.is_empty() {
                continue;
            }
            let text = file(&path).map_err(|error| format!("{name}_FILE={path}: {error}"))?;
            let value = text.trim_end_matches(['\r', '\n']).to_owned();
            if all.insert(name.clone(), value.clone()).is_some_and(|before| !before.is_empty() && before != value) {
                remarks.push(format!("{name} and {name}_FILE differ; the file wins"));
            }
        }
        Ok(Variables(all))
    }

    /// An empty variable is unset.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub fn set(&mut self, name: &str, value: String) {
        self.0.insert(name.to_owned(), value);
    }

    pub fn has_prefix(&self, prefix: &str) -> bool {
        self.0.keys().any(|name| name.starts_with(prefix))
    }

    pub fn bitnami_evidence(&self) -> BitnamiEvidence {
        let names = || self.0.keys().map(String::as_str);
        let is_bitnamis = |name: &&str| name.starts_with(CFG) || is_bitnami_option(name) || LEFTOVERS.contains(name);
        let is_decisive =
            |name: &str| if name.starts_with(CFG) { defines_node(name) } else { !LEFTOVERS.contains(&name) };
        if !names().any(|name| is_bitnamis(&name)) {
            BitnamiEvidence::None
        } else if names().filter(is_bitnamis).any(is_decisive) || !names().filter(|n| !is_bitnamis(n)).any(defines_node)
        {
            BitnamiEvidence::Strong
        } else {
            BitnamiEvidence::Weak
        }
    }

    /// Returns each setting's variable, key and value, with `KAFKA_CFG_…` last so that it wins. An empty variable is unset,
    /// except for the one key whose empty value has a meaning.
    pub fn settings(&self, is_bitnami: bool) -> Vec<(&str, String, String)> {
        let is_setting =
            |name: &str| name.starts_with("KAFKA_") && !NOT_SETTINGS.contains(&name) && !is_bitnami_option(name);
        let is_set =
            |name: &str, value: &str| !value.is_empty() || name.ends_with("SSL_ENDPOINT_IDENTIFICATION_ALGORITHM");
        let mut out: Vec<_> = self.0.iter().filter(|(name, value)| is_setting(name) && is_set(name, value)).collect();
        out.sort_by_key(|(name, _)| name.starts_with(CFG));
        let key = |name: &str| if is_bitnami || name.starts_with(CFG) { bitnami_key(name) } else { key_of(name) };
        out.into_iter().map(|(name, value)| (name.as_str(), key(name), as_in_file(value))).collect()
    }
}

fn is_bitnami_option(name: &str) -> bool {
    BITNAMI_OPTIONS.contains(&name) || name.starts_with("KAFKA_TLS_") && name.ends_with("_CLIENT_AUTH")
}

/// Whether the variable sets the node's identity, its listeners or their security.
fn defines_node(name: &str) -> bool {
    let words = ["NODE_ID", "BROKER_ID", "PROCESS_ROLES", "QUORUM", "ZOOKEEPER_CONNECT", "LISTENER", "SASL_", "SSL_"];
    words.iter().any(|word| name.contains(word))
}

/// Returns `NAME` for a `NAME_FILE` whose `NAME` is known.
fn in_file(name: &str) -> Option<String> {
    let stem = name.strip_suffix("_FILE")?;
    let is_key = |key: &str| broker_key(key).is_some() || key.starts_with("listener.name.");
    let is_known = stem == "CLUSTER_ID"
        || NOT_SETTINGS.contains(&stem)
        || BITNAMI_OPTIONS.contains(&stem)
        || stem.starts_with("KAFKA_") && is_key(&if stem.starts_with(CFG) { bitnami_key(stem) } else { key_of(stem) });
    is_known.then(|| stem.to_owned())
}

/// The rule of Apache's and Confluent's images: `_` becomes `.`, `__` becomes `_`, and `___` becomes `-`.
pub fn key_of(variable: &str) -> String {
    let name = variable.strip_prefix("KAFKA_").unwrap_or(variable).to_ascii_lowercase();
    name.replace('_', ".").replace("...", "-").replace("..", "_")
}

/// Bitnami's rule: every `_` becomes a dot, except in `SASL_SSL` and `SASL_PLAINTEXT`. Some users write those with `__`.
fn bitnami_key(variable: &str) -> String {
    let name = variable.strip_prefix(CFG).or_else(|| variable.strip_prefix("KAFKA_")).unwrap_or(variable);
    let key = name.to_ascii_lowercase().replace("__", "_").replace('_', ".");
    key.replace("sasl.ssl", "sasl_ssl").replace("sasl.plaintext", "sasl_plaintext")
}

/// Returns the variable that sets a key.
pub fn variable_of(key: &str, bitnami: bool) -> String {
    let name = key.to_ascii_uppercase();
    if bitnami {
        return format!("{CFG}{}", name.replace(['.', '-'], "_"));
    }
    format!("KAFKA_{}", name.replace('_', "__").replace('-', "___").replace('.', "_"))
}

/// The images copy values into a properties file unchanged, so escapes in them take effect. Unlike the images, this keeps
/// the lines after the first.
fn as_in_file(value: &str) -> String {
    let mut text = String::from("x=");
    let mut is_escaped = false;
    for c in value.trim_end_matches(['\r', '\n']).chars() {
        match c {
            '\r' if !is_escaped => {}
            '\n' if !is_escaped => text.push_str("\\n"),
            c => text.push(c),
        }
        is_escaped = c == '\\' && !is_escaped;
    }
    parse_properties(&text).pop().map(|property| property.value).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(env: &[(&str, &str)], args: &[&str]) -> (Variables, Vec<String>) {
        let file = |path: &str| match path {
            "/run/secrets/pw" => Ok("secret\n".to_owned()),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let mut remarks = Vec::new();
        (Variables::read(env, &args, &file, &mut remarks).unwrap(), remarks)
    }

    #[test]
    fn keys_by_the_rules_of_each_image() {
        let keys = [
            ("KAFKA_LISTENER_NAME_SASL__SSL_SCRAM___SHA___512_SASL_JAAS_CONFIG", false),
            ("KAFKA_CFG_LISTENER_NAME_SASL_SSL_SSL_CLIENT_AUTH", true),
        ];
        let keys = keys.map(|(name, bitnami)| read(&[(name, "x")], &[]).0.settings(bitnami)[0].1.clone());
        assert_eq!(
            keys,
            ["listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config", "listener.name.sasl_ssl.ssl.client.auth"]
        );
        assert_eq!(
            variable_of("listener.name.sasl_ssl.ssl.client.auth", false),
            "KAFKA_LISTENER_NAME_SASL__SSL_SSL_CLIENT_AUTH"
        );
    }

    #[test]
    fn leftover_bitnami_variables_do_not_select_its_rules() {
        let evidence =
            |names: &[&str]| read(&names.iter().map(|name| (*name, "x")).collect::<Vec<_>>(), &[]).0.bitnami_evidence();
        let plain = "KAFKA_ADVERTISED_LISTENERS";
        assert_eq!(evidence(&[plain]), BitnamiEvidence::None);
        for leftover in LEFTOVERS.into_iter().chain(["KAFKA_CFG_NUM_PARTITIONS"]) {
            assert_eq!(evidence(&[plain, leftover]), BitnamiEvidence::Weak, "{leftover}");
            assert_eq!(evidence(&[leftover]), BitnamiEvidence::Strong, "{leftover}");
        }
        for decisive in ["KAFKA_CFG_LISTENERS", "KAFKA_CFG_NODE_ID", "KAFKA_CLIENT_USERS", "KAFKA_TLS_TYPE"] {
            assert_eq!(evidence(&[plain, decisive]), BitnamiEvidence::Strong, "{decisive}");
        }
    }

    #[test]
    fn files_and_arguments_have_values_too() {
        let env =
            [("KAFKA_SSL_KEY_PASSWORD_FILE", "/run/secrets/pw"), ("KAFKA_SSL_KEY_PASSWORD", "other"), ("HOME", "/")];
        let (variables, remarks) = read(&env, &["KAFKA_NODE_ID=7"]);
        let settings: Vec<_> = variables.settings(false);
        let node = ("KAFKA_NODE_ID", "node.id".to_owned(), "7".to_owned());
        let password = ("KAFKA_SSL_KEY_PASSWORD", "ssl.key.password".to_owned(), "secret".to_owned());
        assert_eq!(settings, [node, password]);
        assert_eq!(remarks, ["KAFKA_SSL_KEY_PASSWORD and KAFKA_SSL_KEY_PASSWORD_FILE differ; the file wins"]);
    }

    #[test]
    fn values_as_a_properties_file_has_them() {
        assert_eq!(as_in_file("a required \\\n  b=\"c\";\n"), "a required b=\"c\";");
        assert_eq!(as_in_file("-----BEGIN\\nx\ny-----"), "-----BEGIN\nx\ny-----");
    }
}
