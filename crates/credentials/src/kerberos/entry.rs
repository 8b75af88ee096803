//! Reads the JAAS entry of `Krb5LoginModule`: the principal, and where its keys or tickets are.

use std::path::Path;

use security::external::Settings;

use super::library;

pub const EXAMPLE: &str = "com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true storeKey=true \
                           keyTab=\"/etc/kafka/kafka.keytab\" principal=\"kafka/HOST@REALM\";";
const SERVICE: &str = "sasl.kerberos.service.name";

/// A principal and the keytab that holds its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyTab {
    pub principal: String,
    pub path: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cache {
    pub principal: Option<String>,
    pub path: Option<String>,
}

fn is_set(settings: &Settings, name: &str) -> bool {
    settings.option(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Rejects options that need a password from a person or from another login module.
fn check(settings: &Settings) -> Result<(), String> {
    match ["useFirstPass", "tryFirstPass"].into_iter().find(|name| is_set(settings, name)) {
        Some(name) => {
            Err(format!("{name}=true: no other module has asked for a password; leave it out and use a keytab"))
        }
        None => Ok(()),
    }
}

pub fn keytab(settings: &Settings) -> Result<Option<KeyTab>, String> {
    check(settings)?;
    if !is_set(settings, "useKeyTab") {
        return Ok(None);
    }
    let principal = settings.option("principal").ok_or_else(|| format!("principal is missing: write {EXAMPLE}"))?;
    let path = match settings.option("keyTab") {
        Some(path) => path.to_owned(),
        None => {
            let home = settings.system.get("user.home").map(String::as_str);
            choose_default(&library::default_keytab()?, home, &|path| Path::new(path).exists())
        }
    };
    Ok(Some(KeyTab { principal: principal.to_owned(), path }))
}

/// Java uses the first existing file of `default_keytab_name`, and `~/krb5.keytab` if that is not set. `configured` is
/// the library's answer, which is `/etc/krb5.keytab` in the latter case.
fn choose_default(configured: &str, home: Option<&str>, exists: &dyn Fn(&str) -> bool) -> String {
    let paths = configured.split(' ').map(|name| name.trim_start_matches("ANY:").trim_start_matches("FILE:"));
    let in_home = home.filter(|_| configured == "FILE:/etc/krb5.keytab").map(|home| format!("{home}/krb5.keytab"));
    let found = in_home.as_deref().into_iter().chain(paths).find(|path| exists(path));
    found.unwrap_or(configured).to_owned()
}

pub fn cache(settings: &Settings) -> Option<Cache> {
    let text = |name: &str| settings.option(name).map(str::to_owned);
    is_set(settings, "useTicketCache").then(|| Cache { principal: text("principal"), path: text("ticketCache") })
}

/// Returns the first component of the server's principal.
pub fn service(settings: &Settings) -> Result<String, String> {
    match (settings.option("serviceName"), settings.key(SERVICE)) {
        (Some(of_entry), Some(key)) if of_entry != key => {
            Err(format!("{SERVICE} is {key}, but the entry has serviceName={of_entry}; leave one of them out"))
        }
        (None, None) => Err(format!("{SERVICE} is missing: it is kafka where brokers are kafka/HOST@REALM")),
        (of_entry, key) => Ok(of_entry.or(key).unwrap_or_default().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn settings(options: &str, service: Option<&str>) -> Settings {
        let options = options.split_whitespace().filter_map(|option| option.split_once('='));
        Settings {
            options: options.map(|(name, value)| (name.to_owned(), value.into())).collect(),
            keys: service.map(|value| (SERVICE.to_owned(), value.into())).into_iter().collect(),
            system: BTreeMap::new(),
        }
    }

    #[test]
    fn an_entry_says_who_and_where() {
        let of_node = settings("useKeyTab=true storeKey=true keyTab=/k principal=kafka/h@R", Some("kafka"));
        let found = keytab(&of_node).expect("valid");
        assert_eq!(found, Some(KeyTab { principal: "kafka/h@R".to_owned(), path: "/k".to_owned() }));
        assert_eq!((cache(&of_node), service(&of_node).as_deref()), (None, Ok("kafka")));
        let of_person = settings("useTicketCache=true serviceName=kafka", None);
        assert_eq!(cache(&of_person), Some(Cache { principal: None, path: None }));
        assert_eq!((keytab(&of_person), service(&of_person).as_deref()), (Ok(None), Ok("kafka")));
    }

    #[test]
    fn the_default_keytab_is_the_one_that_java_would_use() {
        let choose =
            |configured, files: &[&str]| choose_default(configured, Some("/kafka"), &|path| files.contains(&path));
        assert_eq!(choose("FILE:/a FILE:/b", &["/b", "/kafka/krb5.keytab"]), "/b");
        assert_eq!(choose("FILE:/a", &["/kafka/krb5.keytab"]), "FILE:/a");
        assert_eq!(choose("FILE:/etc/krb5.keytab", &["/etc/krb5.keytab", "/kafka/krb5.keytab"]), "/kafka/krb5.keytab");
        assert_eq!(choose("FILE:/etc/krb5.keytab", &["/etc/krb5.keytab"]), "/etc/krb5.keytab");
    }

    #[test]
    fn what_is_missing_is_named() {
        for (options, name) in
            [("useKeyTab=true keyTab=/k", "principal is missing"), ("useFirstPass=true", "useFirstPass")]
        {
            let why = keytab(&settings(options, None)).expect_err(options);
            assert!(why.contains(name), "{why}");
        }
        assert!(service(&settings("", None)).is_err());
        assert!(service(&settings("serviceName=a", Some("b"))).is_err());
    }
}
