//! `zwirn can-stop` reports whether a node can be restarted now, what would be unavailable without it, and what to do.

use chronicle::stop::{judge, to_json};

use crate::argparse::{Parsed, Program, flag, selector, value};
use crate::bootstrap::{self, connect};
use crate::terminal::Terminal;
use crate::why::named;

pub(crate) const PROGRAM: Program = Program {
    name: "can-stop",
    about: "Checks whether a node can be restarted now without an outage. Exit code: 0 yes, 1 no, 2 unknown.",
    examples: &["zwirn can-stop 2", "until zwirn can-stop 2; do sleep 5; done"],
    options: &[
        bootstrap::SERVER,
        value("command-config", "", "Properties file for the client."),
        selector("node", "", "The node's node.id; the option name may be omitted."),
        flag("json", "", "Print one JSON object."),
    ],
    commands: &[],
};

const UNKNOWN: u8 = 2;

pub fn main(args: &[String], terminal: &mut Terminal<'_>) -> u8 {
    let args = named(args, &PROGRAM, "--node");
    let parsed = match PROGRAM.parse(&args, terminal) {
        Ok(parsed) => parsed,
        Err(0) => return 0,
        Err(_) => return UNKNOWN,
    };
    if !parsed.has("node") {
        PROGRAM.refuse(&args, "a node is required", terminal);
        return UNKNOWN;
    }
    run(&parsed, terminal).unwrap_or_else(|message| {
        terminal.error(message);
        UNKNOWN
    })
}

fn run(parsed: &Parsed, terminal: &mut Terminal<'_>) -> Result<u8, String> {
    let node = parsed.number("node")?.unwrap_or(-1);
    let facts = connect(parsed)?.facts_of(node).map_err(|error| error.to_string())?;
    let verdict = judge(&facts);
    match parsed.has("json") {
        true => terminal.line(to_json(&verdict)),
        false => verdict.lines.iter().for_each(|line| terminal.line(line)),
    }
    Ok(if verdict.is_unknown { UNKNOWN } else { u8::from(!verdict.may_stop) })
}
