// Share groups, dead letters and streams groups.

import assert from "node:assert/strict";

import { until } from "./browser.mjs";
import { call, int, stop } from "./cluster.mjs";

const CONSUMER = "console-share-consumer --topic jobs --group workers --command-property share.acquire.mode=record_limit";

export async function shareGroups({ browser, cluster }) {
  for (const [name, configs] of [["jobs", {}], ["dlq.jobs", { "errors.deadletterqueue.group.enable": "true" }]]) {
    assert.equal((await cluster.api("topics", { body: { name, partitions: 1, replicas: 3, configs } })).status, 200);
  }
  const settings = "share.auto.offset.reset=earliest,share.record.lock.duration.ms=600000,share.session.timeout.ms=600000";
  cluster.tool(`configs --alter --group workers --add-config ${settings},errors.deadletterqueue.topic.name=dlq.jobs`);
  await cluster.write("jobs", 0, [{ value: "released" }, ...Array(3).fill({ value: "large ".repeat(50_000) })]);
  cluster.tool(`${CONSUMER} --max-messages 1 --release --command-property max.poll.records=1`);
  // Nobody reads this consumer's output, so it blocks while it holds its records.
  const stuck = cluster.startTool(`${CONSUMER} --command-property client.id=<b>stuck</b>`);
  await browser.visit(`${cluster.page(1)}#/group/workers`);
  await browser.says(/jobs-0: 0\s+held by <b>stuck<\/b> at 127.0.0.1, \d+ min left\s+2 of 5\s+jobs-0: 1–3\s+held by <b>stuck<\/b>.*\s+1 of 5/);
  await cluster.write("jobs", 0, [{ value: "poison" }, { value: "new" }]);
  cluster.tool(`${CONSUMER} --max-messages 1 --reject --command-property max.poll.records=1 --command-property client.id=strict`);
  await browser.says(/Lag\s+5\s[^]*Held\s+4\s+Type\s+share[^]*Dead letters[^]*jobs-0: 4\s+rejected by strict at 127.0.0.1\s+1/);
  await browser.inspect("share-group");
  await browser.click("//a[.='1–3']");
  await browser.says(/jobs-0, offset 1[^]*workers has it in flight after 1 delivery: held by <b>stuck/);
  await until("the dead letter", async () => (await cluster.api("topics/dlq.jobs/records/0/0")).dead_letter.offset === 4);
  await browser.visit(`${cluster.page(1)}#/topic/dlq.jobs/records?record=0:0`);
  await browser.says("The group workers gave up on jobs-0, offset 4 after 1 delivery. Offset rejected by client.");
  await browser.inspect("dead-letter");
  await browser.click("//aside//a[.='jobs-0, offset 4']");
  await browser.says(/workers gave up after 1 delivery: rejected by strict[^]*poison/);
  await browser.visit(`${cluster.page(1)}#/topic/jobs/groups`);
  await browser.says(/workers share\s+jobs\s+Stable\s+5/);
  assert.equal((await cluster.api("groups/workers", { user: "reader" })).status, 403);
  const reset = () => cluster.api("groups/workers/offsets", { body: { topic: "jobs", offset: 2 } });
  assert.equal((await reset()).status, 409);
  stuck.stdout.destroy();
  await until("the reset", async () => (await reset()).status === 200);
  await stop(stuck);
  await browser.says(/workers share\s+jobs\s+Empty\s+4/);
}

/** Joins with StreamsGroupHeartbeat version 0, as an application with one stateful subtopology. */
async function join(cluster, group, source, name) {
  const text = (value) => [int(1, value.length + 1), Buffer.from(value)];
  const list = (...items) => [int(1, items.length + 1), items];
  const [none, present] = [int(1, 0), int(1, 1)];
  const changelog = [text(`${group}-counts-changelog`), int(4, 0), int(2, 3), list(), none];
  const topology = [present, int(4, 0), list([text("0"), list(text(source)), list(), list(changelog), list(), list(), list(), none]), none];
  const endpoint = [present, text(`${name}.example`), int(2, 8080), none];
  const body = [text(group), text(name), int(4, 0), int(4, 0), none, none, int(4, 600_000), topology, list(), list(), list(), text(name), endpoint, list(), none, none, none, none];
  const frame = Buffer.concat([int(2, 88), int(2, 0), int(4, 1), int(2, name.length), Buffer.from(name), none, body].flat(Infinity));
  // Only the coordinator accepts the request.
  await Promise.all([1, 2, 3].map((node) => call(cluster.port("plain", node), frame)));
}

export async function streamsGroups({ browser, cluster }) {
  cluster.tool("configs --alter --group counter --add-config streams.num.standby.replicas=1,streams.initial.rebalance.delay.ms=0");
  await browser.visit(`${cluster.page(1)}#/group/counter`);
  await until("the tasks", async () => {
    for (const name of ["east", "west"]) await join(cluster, "counter", "orders", name);
    const { tasks } = (await cluster.api("groups/counter")).streams;
    return tasks.filter((task) => task.active && task.standby.length === 1).length === 6;
  });
  await browser.says(/Type\s+streams[^]*orders-0\s+no commit\s+(east|west) at 127.0.0.1[^]*0_5\s+(east\s+west|west\s+east)[^]*east.example:8080\s+3\s+3[^]*counter-counts-changelog/);
  await browser.inspect("streams-group");
  await until("the second group", async () => {
    await join(cluster, "typo", "ordres", "north");
    return (await cluster.api("groups/typo")).status === 200;
  });
  await browser.visit(`${cluster.page(1)}#/group/typo`);
  await browser.says(/NotReady[^]*No task is assigned.[^]*ordres is missing[^]*Source topics ordres are missing/);
  await browser.inspect("streams-blocked");
  await browser.visit(`${cluster.page(1)}#/groups`);
  await browser.says(/counter streams/);
  await browser.inspect("all-groups");
}
