// What the page cannot see must appear as unknown: hidden topics, partitions without a commit or a leader, and frozen brokers.

import assert from "node:assert/strict";

import { until } from "./browser.mjs";
import { call, int, stop } from "./cluster.mjs";

async function lagOf({ api }, name, user) {
  const { lag, is_partial } = (await api("groups", { user })).groups.find((group) => group.name === name);
  return [lag, is_partial];
}

export async function hiddenTopics({ cluster }) {
  const { api } = cluster;
  await api("groups/billing/offsets", { body: { topic: "orders", to: "latest" } });
  assert.deepEqual(await lagOf(cluster, "billing", "reader"), [0, false]);
  await api("groups/billing/offsets", { body: { topic: "history", to: "earliest" } });
  assert.deepEqual(await lagOf(cluster, "billing", "reader"), [0, true]);
  const billing = await api("groups/billing", { user: "reader" });
  assert.ok(billing.is_partial && !JSON.stringify(billing).includes("history"));
  // DESCRIBE on the cluster lists this group, but does not show its offsets.
  assert.deepEqual(await lagOf(cluster, "archive", "reader"), [null, true]);
  assert.match(String((await api("cluster", { user: "reader" })).unknown), /may not describe every topic/);
  assert.deepEqual((await api("cluster")).unknown, []);
}

export async function unknownLag({ browser, cluster }) {
  await cluster.api("groups/half/offsets", { body: { topic: "orders", partitions: [0], to: "latest" } });
  assert.deepEqual(await lagOf(cluster, "half"), [0, true]);
  const consumers = ["classic", "consumer"].map((kind) =>
    cluster.startTool(`console-consumer --topic orders --group new-${kind} --command-property group.protocol=${kind} --command-property enable.auto.commit=false`));
  for (const name of ["new-classic", "new-consumer"]) {
    await until(`the topics of ${name}`, async () => (await cluster.api("groups?topic=orders")).groups.some((group) => group.name === name));
    assert.deepEqual(await lagOf(cluster, name), [null, true]);
  }
  await browser.visit(`${cluster.page(1)}#/group/new-classic`);
  await browser.says(/Lag\s+unknown[^]*no commit[^]*Members\s+Client[^]*127.0.0.1.*\s6\s+unknown/);
  await browser.inspect("members");
  await Promise.all(consumers.map((consumer) => stop(consumer)));
}

export async function unknownAge({ browser, cluster }) {
  for (const [topic, minutes] of [["past", -5], ["future", 30]]) {
    cluster.tool(`topics --create --topic ${topic} --partitions 1`);
    await cluster.write(topic, 0, [{ value: "unread", time: Date.now() + minutes * 60_000 }]);
    await cluster.api("groups/ages/offsets", { body: { topic, to: "earliest" } });
  }
  const { is_partial, is_lag_ms_partial, partitions } = await cluster.api("groups/ages");
  assert.deepEqual([is_partial, is_lag_ms_partial, partitions[0].topic, partitions[0].lag_ms], [false, true, "future", null]);
  await browser.visit(`${cluster.page(1)}#/group/ages`);
  await browser.says(/Behind by\s+≥/);
  await browser.inspect("unknown-age");
  // A partition without a commit does not turn to a lag of 0 when its records are deleted.
  cluster.tool("topics --create --topic emptied --partitions 2");
  await cluster.api("groups/absent/offsets", { body: { topic: "emptied", partitions: [0], to: "latest" } });
  await cluster.write("emptied", 1, [{ value: "unread" }]);
  assert.equal((await cluster.api("topics/emptied/records?confirm=emptied", { body: {}, method: "DELETE" })).status, 200);
  assert.deepEqual(await lagOf(cluster, "absent"), [0, true]);
  assert.equal((await cluster.api("groups/absent")).partitions[1].unknown, "maybe-deleted");
}

export async function lostCommit({ browser, cluster }) {
  const text = (value) => [int(2, value.length), Buffer.from(value)];
  // OffsetCommit version 6 commits offset 1 of orders-0 with a leader epoch that the log never had. Only the coordinator accepts it.
  const partition = [int(4, 0), int(8, 1), int(4, 999), text("")];
  const frame = Buffer.concat([int(2, 8), int(2, 6), int(4, 1), int(2, -1), text("lost"), int(4, -1), text(""), int(4, 1), text("orders"), int(4, 1), partition].flat(Infinity));
  await Promise.all([1, 2, 3].map((node) => call(cluster.port("plain", node), frame)));
  assert.equal((await cluster.api("groups/lost")).partitions[0].unknown, "truncated");
  const { groups } = await cluster.api("topics/orders/groups?partition=0&offset=0");
  assert.ok(groups.find((group) => group.name === "lost").is_unknown);
  await browser.visit(`${cluster.page(1)}#/group/lost`);
  await browser.says("commit in lost records");
  await browser.inspect("lost-commit");
}

export async function frozenBroker({ browser, cluster }) {
  const { api } = cluster;
  cluster.tool("topics --create --topic single --replica-assignment 3");
  cluster.tool("topics --create --topic thin --replica-assignment 1:3");
  await api("groups/patient/offsets", { body: { topic: "thin", to: "latest" } });
  await cluster.write("single", 0, [{ value: "waiting" }]);
  await api("groups/lonely/offsets", { body: { topic: "single", to: "latest" } });
  await api("groups/workers/offsets", { body: { topic: "single", to: "earliest" } });
  await browser.logIn(cluster.page(3), "admin", "admin");
  await browser.says("All brokers are up");
  cluster.signal(3, "SIGSTOP");
  const { situation } = await api("cluster");
  assert.ok(situation.is_outage && situation.down.includes(3) && situation.works.startsWith("Clients cannot read or write"), JSON.stringify(situation));
  await browser.says("Node 3, which serves this page, does not answer.");
  assert.doesNotMatch(await browser.text(), /All brokers are up/);
  await browser.visit(`${cluster.page(1)}#/topics`);
  await browser.says(/single 1 (not answering|offline)\s+1\s+1\s+unknown/);
  await cluster.kill(3);
  await until("the partition to go offline", async () => (await api("topics/single")).partitions[0].leader < 0);
  for (const name of ["lonely", "workers"]) {
    await until(`the group ${name}`, async () => (await api("groups?topic=single")).groups.some((group) => group.name === name));
    assert.equal((await lagOf(cluster, name))[1], true, name);
  }
  await browser.visit(`${cluster.page(1)}#/topic/single/records`);
  await browser.says("single-0");
  assert.doesNotMatch(await browser.text(), /No records/);
  await browser.visit(`${cluster.page(1)}#/groups`);
  await browser.says(/lonely\s+single\s+Empty\s+unknown/);
  await browser.inspect("unknown");
  // The partition is below its minimum ISR, so the high watermark stays.
  cluster.tool("console-producer --topic thin --request-required-acks 1", "a\nb\n");
  const [{ end, lag, waiting }] = (await api("groups/patient")).partitions;
  assert.deepEqual([end, lag, waiting], [0, 2, 2]);
  await browser.visit(`${cluster.page(1)}#/group/patient`);
  await browser.says("not replicated");
  await browser.inspect("waiting");
}
