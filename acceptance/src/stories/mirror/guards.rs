//! Tries the switchovers and failbacks that `zwirn mirror` has to refuse, and their remedies. It also follows revoked grants through
//! both directions and through a mirror's replacement.

use super::{AUTHORIZER, Clients, Endpoint, PARTITIONS, SETTINGS, TOPIC, client_jars, eventually};
use crate::batch::Batch;
use crate::cluster::Cluster;
use crate::env::{Env, Side, expect};
use crate::wire;

/// The command reads this many groups over several connections. Their ids are long, so the mirror copies them in several steps.
const GROUPS: usize = 70;

pub fn story(env: &Env, _: &mut Vec<String>) -> Result<(), String> {
    let Some(jars) = client_jars(env) else { return Ok(()) };
    let settings = format!("{SETTINGS}{AUTHORIZER}");
    let source = Cluster::serving(env, Side::Zwirn, "mirror-guards-a", 1, &|_| settings.clone())?;
    let mut clients = Clients::start(&jars, &source.dir)?;
    let destination = Cluster::start_second(env, "mirror-guards-b", 1, &settings)?;
    let (a, b) = (Endpoint::new(env, &source), Endpoint::new(env, &destination));
    a.create_topic(TOPIC)?;
    source.wait_until_served(TOPIC)?;
    ["early", "late", "old", "kept"].iter().try_for_each(|user| change_grant(&a, "--add", user))?;
    b.run(&format!("mirror create dr --acls --from {}", a.servers))?;

    let groups = String::from_iter((0..GROUPS).map(|number| format!(" --group idle-{number:0>1000}")));
    a.run(&format!("consumer-groups --reset-offsets --to-earliest --execute --topic {TOPIC}{groups}"))?;
    reset_share_group(&a)?;
    clients.connect(&a)?.run(&["begin-offset pending"])?;
    b.expect_refusal("mirror switchover dr --timeout 1", "offsets of the group billing is open")?;
    write_record(&source)?;
    // The source's share group has not taken this job, so the mirror gives it back.
    b.wait_for("share-groups --describe --group packers", TOPIC)?;
    take_jobs(&b, 1)?;
    clients.run(&["commit pending"])?;
    b.run("mirror switchover dr")?;
    take_jobs(&b, 1 + PARTITIONS as usize)?;
    let copied = b.run("consumer-groups --list")?.stdout.matches("idle-").count();
    expect(copied == GROUPS, || format!("the destination has {copied} of {GROUPS} idle groups"))?;
    let offsets = clients.connect(&b)?.run(&["offsets"])?;
    expect(offsets.ends_with('1'), || format!("the transaction's offset is missing from {offsets:?}"))?;
    change_grant(&b, "--remove --force", "early")?;
    wait_for_revocation(&a, "early")?;

    a.run("mirror failover dr")?;
    [&a, &b].into_iter().try_for_each(reset_share_group)?;
    // A share group acknowledges records beyond the cut, and has to get those that replace them.
    [&destination, &destination, &source].into_iter().try_for_each(write_record)?;
    take_jobs(&b, 2)?;
    check_failback(&b, &a)?;
    take_jobs(&b, 1)?;
    check_replacement(&a, &b)?;
    check_deleted_topic(&a, &b)?;
    source.done();
    destination.done();
    Ok(())
}

/// The old source has changed a grant and its retention too late for the mirror.
fn check_failback(old: &Endpoint<'_>, new: &Endpoint<'_>) -> Result<(), String> {
    let failback = format!("mirror failback dr --from {}", new.servers);
    let keep_forever = format!("configs --topic {TOPIC} --alter --add-config retention.ms=-1");
    change_grant(new, "--add", "new")?;
    change_grant(old, "--remove --force", "late")?;
    old.run(&keep_forever)?;
    old.expect_refusal(&failback, "would delete records")?;
    new.run(&keep_forever)?;
    old.expect_refusal(&failback, "User:late")?;
    change_grant(new, "--remove --force", "late")?;
    wait_for_revocation(new, "late")?;
    old.run(&failback)?;
    old.wait_for("acls --list", "User:new")?;
    wait_for_revocation(old, "late")
}

/// A new mirror leaves the grants of a writable topic alone, and takes them over once it copies that topic.
fn check_replacement(source: &Endpoint<'_>, copy: &Endpoint<'_>) -> Result<(), String> {
    copy.run("mirror failover dr")?;
    copy.run("mirror delete dr")?;
    change_grant(source, "--remove --force", "old")?;
    change_grant(copy, "--remove --force", "new")?;
    source.run("acls --add --allow-principal User:latest --operation Read --group billing")?;
    copy.run(&format!("mirror create second --acls --from {}", source.servers))?;
    copy.wait_for("acls --list", "User:latest")?;
    let list = copy.run("acls --list")?.has("User:old")?;
    expect(!list.stdout.contains("User:new"), || list.complaint("a writable topic has got the source's grant"))?;
    copy.run(&format!("topics --delete --topic {TOPIC}"))?;
    wait_for_revocation(copy, "old")
}

/// The copy of a deleted topic keeps its denial, and gets no grant that is meant for a new topic.
fn check_deleted_topic(source: &Endpoint<'_>, copy: &Endpoint<'_>) -> Result<(), String> {
    let denial = format!("--deny-principal User:guest --operation Read --topic {TOPIC}");
    source.run(&format!("acls --add {denial}"))?;
    ["User:guest", "User:new"].iter().try_for_each(|user| copy.wait_for("acls --list", user))?;
    copy.wait_for("mirror describe second", "MIRRORING")?;
    source.run(&format!("topics --delete --topic {TOPIC}"))?;
    source.run(&format!("acls --remove --force {denial}"))?;
    change_grant(source, "--add", "stranger")?;
    change_grant(source, "--remove --force", "new")?;
    wait_for_revocation(copy, "new")?;
    let list = copy.run("acls --list")?.has("User:guest")?;
    expect(!list.stdout.contains("User:stranger"), || list.complaint("the old records have got a new reader"))
}

fn write_record(cluster: &Cluster) -> Result<(), String> {
    eventually("a write", || {
        let (code, _) = wire::produce(cluster.node(1).port, TOPIC, &Batch::good().bytes())?;
        expect(code == 0, || format!("the node answers with error {code}"))
    })
}

fn reset_share_group(cluster: &Endpoint<'_>) -> Result<(), String> {
    let line = format!("share-groups --reset-offsets --to-latest --execute --topic {TOPIC} --group packers");
    eventually(&line, || cluster.run(&line)?.has(TOPIC))
}

fn take_jobs(cluster: &Endpoint<'_>, count: usize) -> Result<(), String> {
    let output = cluster.run(&format!(
        "console-share-consumer --topic {TOPIC} --group packers --max-messages {count} --timeout-ms 30000"
    ))?;
    expect(output.stdout.lines().count() == count, || output.complaint("the share group has skipped records"))
}

fn change_grant(cluster: &Endpoint<'_>, change: &str, user: &str) -> Result<(), String> {
    cluster.run(&format!("acls {change} --allow-principal User:{user} --operation Read --topic {TOPIC}")).map(drop)
}

fn wait_for_revocation(cluster: &Endpoint<'_>, user: &str) -> Result<(), String> {
    eventually(&format!("the revocation of {user}'s grant"), || {
        let list = cluster.run("acls --list")?.has("User:kept")?.stdout;
        expect(!list.contains(&format!("User:{user},")), || list)
    })
}
