//! `kafka-delegation-tokens`: creates, renews, expires and describes delegation tokens.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use security::Principal;

use crate::client::tokens::DelegationToken;
use crate::client::{Client, ClientError, Settings};
use crate::dates::format_moment;
use crate::jopt::{Parsed, Stop, Usage, flag, optional, value};
use crate::props::Props;
use crate::terminal::Terminal;

pub(crate) const USAGE: Usage = Usage {
    about: "Creates, renews, expires and describes delegation tokens, which are temporary credentials.",
    examples: &[
        "zwirn delegation-tokens --bootstrap-server localhost:9092 --command-config alice.properties --create --max-life-time-period -1 --renewer-principal User:bob",
        "zwirn delegation-tokens --bootstrap-server localhost:9092 --command-config bob.properties --renew --renew-time-period -1 --hmac …",
        "zwirn delegation-tokens --bootstrap-server localhost:9092 --command-config alice.properties --describe",
    ],
    options: &[
        value("bootstrap-server", "The brokers to connect to, as host:port separated by commas. Required."),
        value("command-config", "Properties file for the client, with its credentials. Required."),
        flag("create", "Create a token; needs --max-life-time-period."),
        flag("renew", "Renew a token; needs --hmac and --renew-time-period."),
        flag("expire", "Expire a token; needs --hmac and --expiry-time-period."),
        flag("describe", "Show tokens of the owners given, or all that the client may see."),
        optional("owner-principal", "The token's owner, as User:name."),
        optional("renewer-principal", "Another principal that may renew the token, as User:name. May be repeated."),
        value("max-life-time-period", "The token's maximum lifetime in milliseconds; -1 means the broker's default."),
        value("renew-time-period", "The new expiry in milliseconds from now; -1 means the broker's default."),
        value("expiry-time-period", "The expiry in milliseconds from now; -1 expires the token at once."),
        optional("hmac", "The token's HMAC."),
    ],
};

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let checked = USAGE.parse(args, terminal).and_then(|parsed| check(&parsed).map(|()| parsed));
    let done = checked.and_then(|parsed| run(&parsed, terminal));
    match done {
        Ok(()) => 0,
        Err(stop) => stop.report(&USAGE, terminal),
    }
}

fn check(parsed: &Parsed) -> Result<(), Stop> {
    if ["create", "renew", "expire", "describe"].iter().filter(|action| parsed.has(action)).count() != 1 {
        let what = "Command must include exactly one action: --create, --renew, --expire or --describe";
        return Err(Stop::Usage(what.to_owned()));
    }
    parsed.require(&["bootstrap-server", "command-config"])?;
    let (hmac, lifetime, renewal, expiry) = ("hmac", "max-life-time-period", "renew-time-period", "expiry-time-period");
    for (action, needs) in [("create", &[lifetime][..]), ("renew", &[hmac, renewal]), ("expire", &[hmac, expiry])] {
        if parsed.has(action) {
            parsed.require(needs)?;
        }
    }
    parsed.exclude("create", &[hmac, renewal, expiry])?;
    parsed.exclude("renew", &["renewer-principal", lifetime, expiry, "owner-principal"])?;
    parsed.exclude("expire", &[lifetime, renewal, "owner-principal"])?;
    parsed.exclude("describe", &[renewal, lifetime, hmac, expiry])
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<(), Stop> {
    let props = Props::load(parsed.get("command-config")?.unwrap_or_default()).map_err(Stop::Message)?;
    let bootstrap = parsed.get("bootstrap-server")?.unwrap_or_default();
    let settings = Settings::admin(bootstrap, &props).map_err(|error| Stop::Message(error.to_string()))?;
    let mut client = Client::new(settings);
    let failed = |error: ClientError| Stop::Message(error.exception());
    if parsed.has("create") {
        let renewers = principals(parsed, "renewer-principal")?;
        let lifetime = period(parsed, "max-life-time-period")?;
        terminal.row(format_args!(
            "Calling create token operation with renewers :{} , max-life-time-period :{lifetime}",
            listed(&renewers)
        ));
        let owners = principals(parsed, "owner-principal")?;
        let token = client.create_token(owners.first(), &renewers, lifetime).map_err(failed)?;
        terminal.row(format_args!("Created delegation token with tokenId : {}", token.id));
        show(&[token], terminal);
    } else if parsed.has("describe") {
        let owners = principals(parsed, "owner-principal")?;
        match owners.is_empty() {
            true => terminal.row("Calling describe token operation for current user."),
            false => {
                terminal.row(format_args!("Calling describe token operation for owners: {}", listed(&owners)));
            }
        }
        let tokens = client.describe_tokens(&owners).map_err(failed)?;
        let _ = write!(terminal.out, "Total number of tokens : {}", tokens.len());
        show(&tokens, terminal);
    } else {
        let text = parsed.get("hmac")?.unwrap_or_default();
        let (name, option) = match parsed.has("renew") {
            true => ("renew", "renew-time-period"),
            false => ("expire", "expiry-time-period"),
        };
        let period = period(parsed, option)?;
        let shown = if name == "renew" { option } else { "expire-time-period" };
        terminal.row(format_args!("Calling {name} token operation with hmac :{text} , {shown} :{period}"));
        let hmac = BASE64.decode(text).map_err(|why| Stop::Message(format!("--hmac is no base64: {why}")))?;
        let expires = match name {
            "renew" => client.renew_token(&hmac, period),
            _ => client.expire_token(&hmac, period),
        };
        let date = date(expires.map_err(failed)?);
        terminal.row(format_args!("Completed {name} operation. New expiry date : {date}"));
    }
    Ok(())
}

fn period(parsed: &Parsed, option: &str) -> Result<i64, Stop> {
    parsed.number(option)?.ok_or_else(|| Stop::Message(format!("Option {option} needs a number of milliseconds")))
}

fn principals(parsed: &Parsed, option: &str) -> Result<Vec<Principal>, Stop> {
    let read = |text: &String| {
        let wrong = || format!("expected a string in format principalType:principalName but got {}", text.trim());
        Principal::parse(text.trim()).ok_or_else(|| Stop::Message(wrong()))
    };
    parsed.all(option).iter().map(read).collect()
}

fn listed<T: ToString>(items: &[T]) -> String {
    format!("[{}]", items.iter().map(T::to_string).collect::<Vec<_>>().join(", "))
}

fn date(ms: i64) -> String {
    format_moment(ms, "yyyy-MM-dd'T'HH:mm")
}

fn show(tokens: &[DelegationToken], terminal: &mut Terminal<'_>) {
    let row = |cells: [&str; 8]| {
        let [id, hmac, owner, requester, renewers, issued, expires, ends] = cells;
        format!("{id:<15} {hmac:<30} {owner:<15} {requester:<15} {renewers:<25} {issued:<15} {expires:<15} {ends:<15}")
    };
    terminal.paragraph(row([
        "TOKENID",
        "HMAC",
        "OWNER",
        "REQUESTER",
        "RENEWERS",
        "ISSUEDATE",
        "EXPIRYDATE",
        "MAXDATE",
    ]));
    for token in tokens {
        let [issued, expires, ends] = [token.issued_ms, token.expires_ms, token.ends_ms].map(date);
        let (hmac, renewers) = (BASE64.encode(token.hmac.reveal()), listed(&token.renewers));
        let (id, owner, requester) = (&token.id, &token.owner, &token.requester);
        terminal.paragraph(row([id, &hmac, owner, requester, &renewers, &issued, &expires, &ends]));
    }
}
