//! `cargo xtask bench acls`: the latency of an ordinary user with 100,000 ACLs and 5,000 topics in the cluster
//! (`xtask/load/src/acls.rs`). Each side runs one node, since every broker authorizes on its own.

use std::fs;
use std::path::Path;

use acceptance::env::Side;
use acceptance::process;
use acceptance::secured::{self, PLAIN};

use super::Options;
use super::figures::{Figure, load, load_program};
use super::report::Table;
use super::warm_up::Limits;

pub fn run(root: &Path, args: &[&str]) -> Result<Vec<Table>, String> {
    let options = Options::parse(args, 10)?;
    let (env, program) = (super::environment(root)?, load_program(root)?);
    let mut table = Table::new("acls");
    options.each_leg(|_, side| {
        println!("{}:", side.name());
        let mut cluster = secured::format(&env, side, &format!("bench-acls-{}", side.name()), "")?;
        super::start_node(&mut cluster, &env, side, 1)?;
        secured::wait_until_listening(&cluster)?;
        let mut command = load(&program, "acls", &cluster);
        let warm_up = if side == Side::Kafka { Limits::FULL.min_seconds } else { 1 };
        command.args(["--warm-up", &warm_up.to_string()]);
        for user in ["admin", "alice"] {
            let config = cluster.dir.join(format!("{user}.properties"));
            let text = format!(
                "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
                 sasl.jaas.config={PLAIN} username=\"{user}\" password=\"{user}-secret\";\n"
            );
            fs::write(&config, text).map_err(|e| format!("{}: {e}", config.display()))?;
            command.arg("--config").arg(config);
        }
        table.add(side.name(), Figure::parse_all(&process::output(command)?)?);
        super::end(cluster)
    })?;
    Ok(vec![table])
}
