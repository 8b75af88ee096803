//! `cargo xtask bench tls`: the CPU that TLS adds to the workload `steady`, next to what AES alone costs.

use std::path::Path;
use std::process::Command;

use acceptance::cluster::Cluster;
use acceptance::env::Side;
use acceptance::ports::free_ports;
use acceptance::process;
use acceptance::secured::Certificates;

use super::figures::{Figure, load, load_program};
use super::report::Table;
use super::{median_of, parse_numbers, secured};

const USAGE: &str = "usage: cargo xtask bench tls [--rounds N] [--seconds N]";
const LOAD: &str = "--nodes-are brokers --topic tls --partitions 6 --connections 6 --batch 65536 --rate 50 --warm-up 1";
/// The leader decrypts each byte and encrypts it twice, and both followers decrypt it.
const AES_PASSES: f64 = 5.0;

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let (mut rounds, mut seconds) = (7, 6);
    parse_numbers(args, USAGE, &mut [("--rounds", &mut rounds), ("--seconds", &mut seconds)])?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    super::produce::touch_memory(4 << 30);
    let ports = free_ports(3)?;
    let plain = super::start(&env, Side::Zwirn, "min.insync.replicas=2\nlog.segment.delete.delay.ms=500\n")?;
    let encrypted = secured::start_cluster(&env, Side::Zwirn, &ports)?;
    let authority = Certificates::beside(&encrypted.node(1).log_dir).authority_file();
    let ports = ports.iter().map(u16::to_string).collect::<Vec<_>>().join(",");
    let tls = ["--tls-ports", &ports, "--tls-authority", &authority.to_string_lossy()];
    let window = |cluster: &Cluster, more: &[&str]| -> Result<f64, String> {
        let mut command = load(&program, "produce", cluster);
        command.args(LOAD.split(' ')).args(["--seconds", &seconds.to_string()]).args(more);
        let figures = process::output(command)?;
        super::settle(cluster)?;
        Figure::find(&figures, "CPU of all nodes", "s/GB")
    };
    let (mut plain_costs, mut encrypted_costs) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        plain_costs.push(window(&plain, &[])?);
        encrypted_costs.push(window(&encrypted, &tls)?);
    }
    [plain, encrypted].into_iter().try_for_each(super::end)?;
    let median = |costs| median_of(costs).ok_or(USAGE);
    let (plain, encrypted) = (median(plain_costs)?, median(encrypted_costs)?);
    let (mut table, aes) = (Table::new("tls"), AES_PASSES * aes_seconds_per_gb()?);
    let costs = [("plain text", plain), ("TLS", encrypted), ("AES alone", aes)];
    table.add("zwirn", costs.map(|(name, cost)| Figure::less(name, "s/GB", cost)));
    table.add("zwirn", [Figure::less("TLS without AES, against plain text", "times", (encrypted - aes) / plain)]);
    Ok(vec![table])
}

/// Both sides choose AES-256-GCM, and a TLS record holds 16 KiB.
fn aes_seconds_per_gb() -> Result<f64, String> {
    let mut openssl = Command::new("openssl");
    openssl.args(["speed", "-mr", "-seconds", "3", "-bytes", "16384", "-evp", "aes-256-gcm"]);
    let text = process::output(openssl)?;
    let bytes_per_second =
        text.lines().find_map(|line| line.strip_prefix("+F:")?.rsplit(':').next()?.parse::<f64>().ok());
    Ok(1e9 / bytes_per_second.ok_or_else(|| format!("openssl speed printed:\n{text}"))?)
}
