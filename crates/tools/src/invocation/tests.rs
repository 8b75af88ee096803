use std::path::PathBuf;

use super::*;

/// A home directory with the profile `prod` and a login without an address.
struct Home(PathBuf);

impl Home {
    fn new(name: &str) -> Home {
        let dir = std::env::temp_dir().join(format!("zwirn-{name}-{}", std::process::id()));
        let profiles = dir.join(".config/zwirn/profiles");
        std::fs::create_dir_all(&profiles).unwrap();
        std::fs::write(profiles.join("prod.properties"), "bootstrap.servers=a:1, b:1\nbootstrap.controllers=c:2")
            .unwrap();
        std::fs::write(profiles.join("login.properties"), "security.protocol=SSL").unwrap();
        Home(dir)
    }

    /// Returns the completed arguments and the warnings, or the error. `@NAME` stands for the path of a profile.
    fn complete(&self, variables: &str, line: &str) -> String {
        let dir = format!("{}/.config/zwirn/profiles/", self.0.display());
        let expand =
            |word: &str| if word.contains('@') { word.replace('@', &dir) + ".properties" } else { word.into() };
        let variable = |name: &str| match name {
            "HOME" => Some(self.0.display().to_string()),
            _ => variables.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).map(expand),
        };
        let dev_cluster = || variable("DEV").map(|servers| Endpoint { servers: Some(servers), config: None });
        let words: Vec<String> = line.split(' ').map(expand).collect();
        let line = CommandLine::scan(crate::find(&words[0]).unwrap(), &words[1..]);
        let mut warnings = String::new();
        let environment = Environment { variable: &variable, dev_cluster: &dev_cluster };
        let text = match line.complete(&environment, &mut |_| warnings.push_str(" (warning)")) {
            Ok(args) => args.join(" ").replace(jopt::NATIVE_MARKER, "").trim().to_owned() + &warnings,
            Err(message) => format!("error: {message}"),
        };
        text.replace(&dir, "@").replace(".properties", "")
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn the_address_and_the_login_come_from_the_first_source_that_has_them() {
    let home = Home::new("sources");
    let prod = "--bootstrap-server=a:1, b:1 --command-config=@prod";
    for (variables, line, expected) in [
        ("", "topics --list", "--bootstrap-server=localhost:9092 --list"),
        ("DEV=d:1", "why", "--bootstrap-server=d:1"),
        ("DEV=d:1 ZWIRN_BOOTSTRAP_SERVER=e:1", "cluster unregister -i 3", "unregister -i 3 --bootstrap-server=e:1"),
        ("ZWIRN_PROFILE=prod", "why t", &format!("t {prod}")),
        ("ZWIRN_BOOTSTRAP_SERVER=e:1", "topics --profile prod --list", &format!("{prod} --list")),
        ("ZWIRN_COMMAND_CONFIG=@prod", "log-dirs --broker-list 1", &format!("{prod} --broker-list 1")),
        ("ZWIRN_BOOTSTRAP_SERVER=e:1 ZWIRN_COMMAND_CONFIG=@login", "why", "--command-config=@login"),
        (
            "ZWIRN_BOOTSTRAP_SERVER=e:1",
            "why --command-config @prod",
            "--command-config @prod --bootstrap-server=a:1, b:1",
        ),
        ("ZWIRN_PROFILE=prod", "cluster cluster-id --config f", "cluster-id --config f --bootstrap-server=a:1, b:1"),
        ("ZWIRN_PROFILE=prod", "cluster cluster-id -CC:2", "cluster-id -CC:2 --command-config=@prod"),
        ("ZWIRN_PROFILE=prod", "takeover check -c f", "check -c f"),
        ("ZWIRN_PROFILE=prod", "metadata recover -c f", "recover -c f"),
        ("ZWIRN_PROFILE=prod", "e2e-latency x:1 t 1 1 1", "x:1 t 1 1 1"),
        ("", "groups --protocol --profile", "--bootstrap-server=localhost:9092 --protocol --profile"),
    ] {
        assert_eq!(home.complete(variables, line), expected, "{variables} {line}");
    }
}

#[test]
fn a_login_is_not_sent_to_another_address() {
    let home = Home::new("logins");
    for line in [
        "topics --bootstrap-server x:1",
        "topics -bootstrap-server=a:1,x:1",
        "topics --bootstrap-server a:2",
        "why --bootstrap-server a:1 --bootstrap-server x:1",
        "why --bootstrap-controller x:1",
        "cluster cluster-id -bx:1",
        "get-offsets --broker-list x:1",
        "replica-verification --broker-list x:1",
        "producer-perf-test --producer-props acks=1 bootstrap.servers=x:1",
    ] {
        for variables in [
            "ZWIRN_PROFILE=prod",
            "ZWIRN_COMMAND_CONFIG=@prod",
            "ZWIRN_BOOTSTRAP_SERVER=a:1 ZWIRN_COMMAND_CONFIG=@login",
        ] {
            let args = home.complete(variables, line);
            assert!(!args.contains("command-config") && args.ends_with("(warning)"), "{variables} {args}");
        }
        let refusal = home.complete("", &format!("{line} --profile prod"));
        assert!(refusal.starts_with("error: The profile prod belongs to a:1, b:1, not to "), "{refusal}");
    }
    assert!(home.complete("ZWIRN_PROFILE=prod ZWIRN_BOOTSTRAP_SERVER=x:1", "why").contains("unset one of the two"));
}

#[test]
fn a_wrong_profile_never_falls_back_to_another_cluster() {
    let home = Home::new("mistakes");
    for (variables, line, expected) in [
        ("ZWIRN_PROFILE=prdo", "why", "The profiles are: login, prod."),
        ("", "why --profile login", "has no bootstrap.servers"),
        ("", "why --profile ../prod", "is not a profile name"),
        ("", "why --profile --json", "needs a name"),
        ("", "storage info --profile prod", "has no effect"),
        ("ZWIRN_COMMAND_CONFIG=@none", "why", "cannot be read"),
    ] {
        let error = home.complete(variables, line);
        assert!(error.starts_with("error: ") && error.contains(expected), "{error}");
    }
}

#[test]
fn every_tool_that_takes_an_address_takes_a_login() {
    for tool in crate::TOOLS {
        let subcommands = tool.table.syntax(tool.name).subcommands.into_iter().map(|sub| vec![sub.name]);
        for args in subcommands.chain([vec![]]) {
            let line = CommandLine::scan(tool, &args);
            let takes_login = line.known.iter().any(|option| option.long == "command-config");
            assert!(line.address_option().is_none() || takes_login, "{} {args:?}", tool.name);
        }
    }
}
