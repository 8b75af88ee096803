//! Finds the cluster for the tools that Kafka does not have. They need no address, and fail fast at a wrong one.

use crate::argparse::{Option_, Parsed, value};
use crate::client::{Client, ClientError, HTTP_RESPONSE, Settings};
use crate::profile::{DEFAULT_SERVER as DEFAULT, SERVER_VARIABLE as VARIABLE};
use crate::props::Props;

pub const SERVER: Option_ =
    value("bootstrap-server", "", "The brokers to start from, as host:port separated by commas.");

/// Returns the addresses, and a sentence that says how to choose others.
pub fn addresses(parsed: &Parsed) -> (String, String) {
    let variable = std::env::var(VARIABLE).ok().filter(|text| !text.trim().is_empty());
    match (parsed.get("bootstrap-controller").or(parsed.get("bootstrap-server")), variable) {
        (Some(given), _) => (given.to_owned(), "Check the address, and that the node runs.".to_owned()),
        (None, Some(text)) => (text, format!("The address comes from {VARIABLE}; --bootstrap-server overrides it.")),
        (None, None) => {
            (DEFAULT.to_owned(), format!("Name a broker with --bootstrap-server or {VARIABLE}, or run `zwirn dev`."))
        }
    }
}

/// Returns a client that has reached one of the addresses.
pub fn connect(parsed: &Parsed) -> Result<Client, String> {
    connect_with(parsed, &properties(parsed)?)
}

/// Reads the client's properties. The file may be a pipe, which can be read only once.
pub fn properties(parsed: &Parsed) -> Result<Props, String> {
    parsed.get("command-config").map_or(Ok(Props::default()), Props::load)
}

pub fn connect_with(parsed: &Parsed, props: &Props) -> Result<Client, String> {
    let (addresses, advice) = addresses(parsed);
    connect_to(&addresses, parsed.has("bootstrap-controller"), props, &advice)
}

/// `advice` is the sentence that follows an error about the addresses.
pub fn connect_to(addresses: &str, are_controllers: bool, props: &Props, advice: &str) -> Result<Client, String> {
    let mut settings = Settings::admin(addresses, props).map_err(|error| format!("{error}. {advice}"))?;
    settings.controllers = are_controllers;
    let patience = props.get("socket.connection.setup.timeout.ms").map(|_| settings.connect_timeout);
    let mut client = Client::new(settings);
    match client.reach(patience) {
        Ok(()) => Ok(client),
        Err(error) if error.is_http_response() => Err(format!("{addresses} is not a broker: {HTTP_RESPONSE}.")),
        Err(ClientError::Network(why)) => {
            let why = why.rsplit(": ").next().unwrap_or_default();
            Err(format!("Nothing listens at {addresses}: {why}. {advice}"))
        }
        Err(error) => Err(error.exception()),
    }
}
