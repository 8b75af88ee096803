//! Finds the JAAS file of a container that stands in for bitnami/kafka.

use std::io::ErrorKind;

use security::{jaas, jvm};

use super::variables::{ReadFile, Variables};

/// That image copies its mounted configuration directory over this one before it starts Kafka.
const CONFIG_DIR: &str = "/opt/bitnami/kafka/config/";
pub const FILE_NAME: &str = "kafka_jaas.conf";

#[derive(Debug, PartialEq, Eq)]
pub enum JaasFile {
    None,
    /// The file at this path defines the users.
    Found(String),
    /// The container refers to this path, but no file there has a server's section.
    Missing(String),
}

impl JaasFile {
    /// A file that exists but cannot be read is an error, because the fallback could be the default password.
    pub fn find(variables: &Variables, read: ReadFile<'_>) -> Result<JaasFile, String> {
        let properties = jvm::system_properties(&|name| variables.get(name).map(str::to_owned));
        let named = jaas::file_of(&properties);
        let standard = format!("{CONFIG_DIR}{FILE_NAME}");
        let mut missing = named.map(str::to_owned);
        for wanted in [Some(standard.as_str()), named].into_iter().flatten() {
            let mounted =
                wanted.strip_prefix(CONFIG_DIR).map(|name| format!("{}/{name}", super::bitnami_dir(variables)));
            for path in mounted.into_iter().chain([wanted.to_owned()]) {
                match read(&path) {
                    Ok(text) if wanted != standard && is_for_clients_only(&text) => {}
                    Ok(_) => return Ok(JaasFile::Found(path)),
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    // Docker mounts an empty directory if the source of a bind mount does not exist.
                    Err(error) if error.kind() == ErrorKind::IsADirectory => missing = Some(path),
                    Err(error) => return Err(format!("{path}: {error}")),
                }
            }
        }
        Ok(missing.map_or(JaasFile::None, JaasFile::Missing))
    }

    /// Returns the server's `KAFKA_OPTS`. The last value of a property counts.
    pub fn kafka_opts(&self, variables: &Variables) -> String {
        let options = variables.get("KAFKA_OPTS").unwrap_or_default();
        match self {
            JaasFile::Found(path) | JaasFile::Missing(path) => {
                format!("{options} -Djava.security.auth.login.config={path}")
            }
            JaasFile::None => options.to_owned(),
        }
    }
}

fn is_for_clients_only(text: &str) -> bool {
    jaas::parse_file(text).is_ok_and(|sections| !sections.keys().any(|name| name.ends_with("KafkaServer")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTED: &str = "/bitnami/kafka/config/kafka_jaas.conf";
    const STANDARD: &str = "/opt/bitnami/kafka/config/kafka_jaas.conf";

    /// `KAFKA_OPTS` names `named`, and `path` is the only file.
    fn find(named: Option<&str>, path: &str, content: Result<&str, ErrorKind>) -> Result<JaasFile, String> {
        let mut variables = Variables::default();
        if let Some(named) = named {
            variables.set("KAFKA_OPTS", format!("-Djava.security.auth.login.config={named}"));
        }
        JaasFile::find(&variables, &|asked| Ok(if asked == path { content } else { Err(ErrorKind::NotFound) }?.into()))
    }

    #[test]
    fn any_variable_with_jvm_options_can_name_the_file() {
        for name in jvm::OPTION_VARIABLES {
            let env = [(name.to_owned(), "-Xmx1g -Djava.security.auth.login.config=/own.conf".to_owned())];
            let read = |path: &str| match path {
                "/own.conf" => Ok("KafkaServer { M required; };".to_owned()),
                _ => Err(ErrorKind::NotFound.into()),
            };
            let variables = Variables::read(env.into_iter(), &[], &read, &mut Vec::new()).unwrap();
            assert_eq!(JaasFile::find(&variables, &read), Ok(JaasFile::Found("/own.conf".into())), "{name}");
        }
    }

    #[test]
    fn the_file_counts_if_it_exists() {
        for (named, path) in [
            (None, MOUNTED),
            (None, STANDARD),
            (Some(STANDARD), MOUNTED),
            (Some("/etc/own.conf"), MOUNTED),
            (Some("/etc/own.conf"), "/etc/own.conf"),
            (Some("/opt/bitnami/kafka/config/own.conf"), "/bitnami/kafka/config/own.conf"),
        ] {
            assert_eq!(find(named, path, Ok("KafkaServer { M required; };")), Ok(JaasFile::Found(path.into())));
        }
        assert_eq!(find(None, "", Ok("")), Ok(JaasFile::None));
        assert_eq!(find(Some(STANDARD), "", Ok("")), Ok(JaasFile::Missing(STANDARD.into())));
        assert_eq!(find(Some("/c"), "/c", Ok("KafkaClient { M required; };")), Ok(JaasFile::Missing("/c".into())));
        assert_eq!(find(None, MOUNTED, Err(ErrorKind::IsADirectory)), Ok(JaasFile::Missing(MOUNTED.into())));
        assert!(find(None, MOUNTED, Err(ErrorKind::PermissionDenied)).is_err());
    }
}
