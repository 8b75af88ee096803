//! Chooses the address and the login of a command that is called as `zwirn …`.
//!
//! The order is: the command line, `--profile`, the environment, a running `zwirn dev`, and localhost:9092. A login that the
//! command line does not name as a file is sent only to the addresses that it belongs to.

use std::path::PathBuf;

use crate::client::Address;
use crate::props::Props;

pub const SERVER_VARIABLE: &str = "ZWIRN_BOOTSTRAP_SERVER";
pub const CONFIG_VARIABLE: &str = "ZWIRN_COMMAND_CONFIG";
pub const PROFILE_VARIABLE: &str = "ZWIRN_PROFILE";
pub const DEFAULT_SERVER: &str = "localhost:9092";

/// Everything outside the command line that can name a cluster.
pub struct Environment<'a> {
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// Returns the development cluster that runs in the working directory.
    pub dev_cluster: &'a dyn Fn() -> Option<Endpoint>,
}

/// Bootstrap addresses and the path of a client's properties.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    pub servers: Option<String>,
    pub config: Option<String>,
}

/// A properties file that the command line does not name by its path.
struct Login {
    /// The subject of a sentence about this login.
    origin: String,
    path: String,
    /// The brokers that the login belongs to. Only `ZWIRN_COMMAND_CONFIG` can lack them.
    servers: Option<String>,
    controllers: String,
}

impl Login {
    fn load(origin: String, path: String) -> Result<Login, String> {
        let props = Props::load(&path).map_err(|why| format!("{origin} cannot be read: {why}"))?;
        let controllers = props.get("bootstrap.controllers").unwrap_or_default().to_owned();
        Ok(Login { origin, path, servers: servers_of(&props), controllers })
    }

    /// Host names are compared as text, because a name can resolve to another cluster at any time.
    fn belongs_to(&self, addresses: &str) -> bool {
        let parse = |list: &str| -> Vec<Option<Address>> {
            let parts = list.split(',').map(str::trim).filter(|part| !part.is_empty());
            parts.map(|part| Address::parse(&part.to_ascii_lowercase())).collect()
        };
        let Some(servers) = &self.servers else { return true };
        let own = parse(&format!("{servers},{}", self.controllers));
        parse(addresses).iter().all(|address| address.is_some() && own.contains(address))
    }

    fn mismatch(&self, addresses: &str) -> String {
        format!("{} belongs to {}, not to {addresses}.", self.origin, self.servers.as_deref().unwrap_or_default())
    }
}

fn servers_of(props: &Props) -> Option<String> {
    props.get("bootstrap.servers").filter(|servers| !servers.is_empty()).map(str::to_owned)
}

impl Environment<'_> {
    fn get(&self, name: &str) -> Option<String> {
        (self.variable)(name).filter(|value| !value.trim().is_empty())
    }

    /// Fills in what `given` lacks. The address stays `None` if nothing names one. `warn` receives the reason why a login from the
    /// environment is left out.
    pub fn resolve(
        &self,
        given: &Endpoint,
        profile: Option<&str>,
        warn: &mut dyn FnMut(String),
    ) -> Result<Endpoint, String> {
        let named = profile.map(|name| self.profile(name)).transpose()?;
        if let Some(path) = &given.config {
            let of_file = || servers_of(&Props::load(path).ok()?);
            let servers = match given.servers.clone().or(named.and_then(|login| login.servers)).or_else(of_file) {
                Some(servers) => Some(servers),
                // The default address may be that of another cluster.
                None if Props::load(path)
                    .is_ok_and(|props| props.get("bootstrap.controllers").is_some_and(|list| !list.is_empty())) =>
                {
                    return Err(format!(
                        "{path} names only controllers. Pass --bootstrap-controller or --bootstrap-server."
                    ));
                }
                None => self.default_endpoint()?.servers,
            };
            return Ok(Endpoint { servers, config: given.config.clone() });
        }
        let Some(servers) = &given.servers else {
            let of_profile = |login: Login| Ok(Endpoint { servers: login.servers, config: Some(login.path) });
            return named.map_or_else(|| self.default_endpoint(), of_profile);
        };
        let advice = |login: &Login| format!("--command-config {} sends its login there.", login.path);
        let login = match named {
            Some(login) if !login.belongs_to(servers) => {
                return Err(format!("{} {}", login.mismatch(servers), advice(&login)));
            }
            Some(login) => Some(login),
            None => self.login()?,
        };
        let config = match login {
            Some(login) if login.belongs_to(servers) => Some(login.path),
            Some(login) => {
                warn(format!("{} The command does not use it; {}", login.mismatch(servers), advice(&login)));
                None
            }
            None => None,
        };
        Ok(Endpoint { servers: Some(servers.clone()), config })
    }

    fn default_endpoint(&self) -> Result<Endpoint, String> {
        match (self.login()?, self.get(SERVER_VARIABLE)) {
            (Some(login), Some(servers)) if !login.belongs_to(&servers) => Err(format!(
                "{} That address comes from {SERVER_VARIABLE}; unset one of the two.",
                login.mismatch(&servers)
            )),
            (Some(login), servers) => Ok(Endpoint { servers: servers.or(login.servers), config: Some(login.path) }),
            (None, Some(servers)) => Ok(Endpoint { servers: Some(servers), config: None }),
            (None, None) => Ok((self.dev_cluster)().unwrap_or_default()),
        }
    }

    /// Returns the login that the variables name.
    fn login(&self) -> Result<Option<Login>, String> {
        if let Some(name) = self.get(PROFILE_VARIABLE) {
            let mut login = self.profile(&name).map_err(|why| format!("{PROFILE_VARIABLE}: {why}"))?;
            login.origin = format!("The profile {name} ({PROFILE_VARIABLE})");
            return Ok(Some(login));
        }
        let Some(path) = self.get(CONFIG_VARIABLE) else { return Ok(None) };
        let login = Login::load(format!("The file in {CONFIG_VARIABLE}"), path)?;
        Ok(Some(Login { servers: login.servers.or_else(|| self.get(SERVER_VARIABLE)), ..login }))
    }

    fn profile(&self, name: &str) -> Result<Login, String> {
        if !is_profile_name(name) {
            return Err(format!(
                "'{name}' is not a profile name, which consists of letters, digits, '.', '_' and '-'."
            ));
        }
        let dir = self.profile_dir().ok_or("Profiles need the variable HOME or XDG_CONFIG_HOME.")?;
        let path = dir.join(format!("{name}.properties"));
        if !path.try_exists().unwrap_or(true) {
            let known = self.profile_names().join(", ");
            let known = if known.is_empty() { known } else { format!(" The profiles are: {known}.") };
            return Err(format!("The profile {name} does not exist: there is no file {}.{known}", path.display()));
        }
        let login = Login::load(format!("The profile {name}"), path.display().to_string())?;
        match login.servers {
            Some(_) => Ok(login),
            None => Err(format!("The profile {name} has no bootstrap.servers ({}).", login.path)),
        }
    }

    /// A relative path is ignored, because the working directory would then choose the cluster.
    fn profile_dir(&self) -> Option<PathBuf> {
        let dir = |name: &str| self.get(name).map(PathBuf::from).filter(|dir| dir.is_absolute());
        Some(dir("XDG_CONFIG_HOME").or_else(|| Some(dir("HOME")?.join(".config")))?.join("zwirn/profiles"))
    }

    pub fn profile_names(&self) -> Vec<String> {
        let files = self.profile_dir().and_then(|dir| std::fs::read_dir(dir).ok()).into_iter().flatten().flatten();
        let name = |file: std::fs::DirEntry| Some(file.file_name().to_str()?.strip_suffix(".properties")?.to_owned());
        let mut names: Vec<String> = files.filter_map(name).filter(|name| is_profile_name(name)).collect();
        names.sort();
        names
    }
}

fn is_profile_name(name: &str) -> bool {
    name.starts_with(char::is_alphanumeric) && name.chars().all(|c| c.is_alphanumeric() || "._-".contains(c))
}
