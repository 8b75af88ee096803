//! SCRAM credentials, which the tool sets and deletes like configs and prints after the quotas.

use security::scram::{ITERATIONS_MIN, Mechanism};

use super::Failure;
use super::options::Entities;
use crate::client::Client;
use crate::client::scram::Credential;
use crate::terminal::Terminal;

/// Describes the credentials of the named user, or of all users.
pub fn describe(entities: &Entities, client: &mut Client, terminal: &mut Terminal<'_>) -> Result<(), Failure> {
    for (user, credentials) in client.describe_scram(&entities.names)? {
        match credentials {
            Ok(credentials) => {
                let shown = credentials.iter().map(|(mechanism, iterations)| {
                    let name = Mechanism::of_number(*mechanism).map_or("UNKNOWN", Mechanism::name);
                    format!("{name}=iterations={iterations}")
                });
                let shown = shown.collect::<Vec<_>>().join(", ");
                terminal.row(format_args!("SCRAM credential configs for user-principal '{user}' are {shown}"));
            }
            Err(error) => {
                let exception = error.exception();
                let simple = exception.split_once(": ").map_or(exception.as_str(), |(class, _)| class);
                let simple = simple.rsplit('.').next().unwrap_or_default();
                terminal.row(format_args!(
                    "Error retrieving SCRAM credential configs for user-principal '{user}': {simple}: {error}"
                ));
            }
        }
    }
    Ok(())
}

/// Parses `iterations=8192,password=secret`. The iterations are optional.
pub fn credential(mechanism: Mechanism, text: &str) -> Result<Credential, String> {
    // Unlike Kafka's message, this one omits the input, which may contain the password.
    let wrong = || {
        let (name, shape) = (mechanism.name(), "[iterations=NUMBER,password=PASSWORD]");
        format!("Invalid credential property {}; write {name}={shape}", name.replace('-', "_"))
    };
    let (iterations, password) = match text.strip_prefix("iterations=") {
        None => (None, text),
        Some(rest) => {
            let (number, rest) = rest.split_once(',').ok_or_else(wrong)?;
            let digits = number.strip_prefix('-').unwrap_or(number);
            if !digits.bytes().all(|b| b.is_ascii_digit()) {
                return Err(wrong());
            }
            let parsed = number.parse::<i32>().map_err(|_| format!("For input string: \"{number}\""));
            (Some(parsed).filter(|_| number != "-1"), rest)
        }
    };
    let password = password.strip_prefix("password=").ok_or_else(wrong)?;
    let iterations = iterations.transpose()?.unwrap_or(ITERATIONS_MIN);
    if iterations < ITERATIONS_MIN {
        return Err(format!(
            "Iterations {iterations} is less than the minimum {ITERATIONS_MIN} required for {}",
            mechanism.name()
        ));
    }
    if password.is_empty() {
        return Err("Password must not be empty".to_owned());
    }
    Ok(Credential { mechanism, iterations, password: password.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials() {
        let parse = |text: &str| credential(Mechanism::Sha256, text).map(|c| (c.iterations, c.password));
        assert_eq!(parse("iterations=8192,password=a=b,c"), Ok((8192, "a=b,c".to_owned())));
        assert_eq!(parse("password=x"), Ok((4096, "x".to_owned())));
        assert_eq!(parse("iterations=-1,password=x"), Ok((4096, "x".to_owned())));
        for wrong in ["", "x", "iterations=5000", "iterations=x,password=x", "iterations=,password=x", "password="] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
        assert!(parse("iterations=4095,password=x").is_err());
    }
}
