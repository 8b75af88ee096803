//! Compares Zwirn's verdicts on certificate chains with Java's. `cargo xtask certificates` compiles `certificates/*.java`, which
//! generates the chains and judges them, and starts this program.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use tls::{Purpose, Verifier, Wildcards};

/// Both sides judge at this time, in seconds since 1970.
const NOW: u64 = 1_900_000_000;

/// One line of the Java program.
struct Case<'a> {
    name: &'a str,
    /// `same` as Java, `legacy` if Java's verdict needs the legacy key, or `accepts`, `refuses` or `refuses servers` for a
    /// deliberate difference.
    expectation: &'a str,
    /// This is empty if the host is not checked.
    host: &'a str,
    /// Java's reasons for refusing the chain as a client's and as a server's. A reason is empty if Java accepts it.
    java: [&'a str; 2],
    trusted: Vec<CertificateDer<'static>>,
    chain: Vec<CertificateDer<'static>>,
}

fn main() -> ExitCode {
    match run(&std::env::args().skip(1).collect::<Vec<_>>()) {
        Ok(summary) => {
            println!("{summary}");
            ExitCode::SUCCESS
        }
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

fn run(args: &[String]) -> Result<String, String> {
    let [classes, seed] = args else { return Err("usage: certificates CLASSES SEED".to_owned()) };
    let mut java = Command::new("java");
    java.args(["--add-exports=java.base/sun.security.util=ALL-UNNAMED", "-XX:+UseSerialGC", "-cp", classes]);
    java.args(["Chains", seed, &NOW.to_string()]).stdout(Stdio::piped());
    let mut java = java.spawn().map_err(|error| format!("java: {error}"))?;
    let (mut counts, mut differences) = (BTreeMap::<&str, usize>::new(), Vec::new());
    for line in BufReader::new(java.stdout.take().expect("it is piped")).lines() {
        let line = line.map_err(|error| format!("java: {error}"))?;
        let case = parse(&line).ok_or_else(|| format!("java printed {line:?}"))?;
        for (purpose, java) in [Purpose::Client, Purpose::Server].into_iter().zip(case.java) {
            match compare(&case, purpose, java) {
                Ok(outcome) => *counts.entry(outcome).or_default() += 1,
                Err(difference) => differences.push(format!("{} ({purpose:?}): {difference}", case.name)),
            }
        }
    }
    if !java.wait().is_ok_and(|status| status.success()) || counts.is_empty() {
        return Err("java failed".to_owned());
    }
    if !differences.is_empty() {
        let shown = differences.join("\n");
        return Err(format!("{shown}\n{} verdicts are not as expected, with seed {seed}", differences.len()));
    }
    Ok(counts.iter().map(|(outcome, count)| format!("{count} {outcome}")).collect::<Vec<_>>().join(", "))
}

fn parse(line: &str) -> Option<Case<'_>> {
    let [name, expectation, host, client, server, trusted, chain] = line.split('\t').collect::<Vec<_>>()[..] else {
        return None;
    };
    let bytes = |hex: &str| {
        let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
        bytes.collect::<Option<Vec<u8>>>().map(CertificateDer::from)
    };
    let list = |text: &str| text.split(',').map(bytes).collect::<Option<Vec<_>>>();
    Some(Case { name, expectation, host, java: [client, server], trusted: list(trusted)?, chain: list(chain)? })
}

/// Returns the kind of outcome, or describes an unexpected verdict.
fn compare(case: &Case<'_>, purpose: Purpose, java: &str) -> Result<&'static str, String> {
    let host = Some(case.host).filter(|host| purpose == Purpose::Server && !host.is_empty());
    let now = UnixTime::since_unix_epoch(Duration::from_secs(NOW));
    // A case about a host has its expectation only where the host is checked.
    let expectation = if host.is_none() && !case.host.is_empty() { "same" } else { case.expectation };
    let mut is_same = true;
    for allows_legacy in [false, true] {
        let verifier = Verifier::new(&case.trusted, Wildcards::Private, allows_legacy);
        let verdict = verifier.verify(&case.chain[0], &case.chain[1..], purpose, host, now);
        let must_accept = match expectation {
            "accepts" => true,
            "refuses" => false,
            "refuses servers" => purpose == Purpose::Client,
            "legacy" => allows_legacy && java.is_empty(),
            _ => java.is_empty(),
        };
        if verdict.is_ok() != must_accept {
            let zwirn = verdict.as_ref().map_or_else(|why| format!("refuses it: {why}"), |()| "accepts it".to_owned());
            let java = if java.is_empty() { "accepts it".to_owned() } else { format!("refuses it: {java}") };
            return Err(format!("expected {expectation}; Java {java}; Zwirn (legacy key {allows_legacy}) {zwirn}"));
        }
        is_same &= verdict.is_ok() == java.is_empty();
    }
    Ok(match (is_same, java.is_empty()) {
        (true, true) => "accepted by both",
        (true, false) => "refused by both",
        (false, true) => "deliberately refused",
        (false, false) => "deliberately accepted",
    })
}
