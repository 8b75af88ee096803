// Finding, opening, exporting, decoding and following records.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";

import { until } from "./browser.mjs";
import { int, stop, varint } from "./cluster.mjs";

const ORDER = '{"order":9007199254740993,"price":1.0,"note":"caf\\u00e9 <b>","items":[{"sku":"A-5","qty":1}],"tags":[]}';
const MARKUP = "<img src=x onerror=alert(1)>";
const LONG = `${"long ".repeat(8000)}the end`;
/** This is 2024-03-01 12:00 in the browser's time zone, Asia/Kolkata. */
const NOON = Date.parse("2024-03-01T06:30:00Z");

export async function fill({ api, write }) {
  for (const [name, partitions] of Object.entries({ orders: 6, payments: 1, history: 1, readings: 1, clicks: 1 })) {
    assert.equal((await api("topics", { body: { name, partitions, replicas: name === "clicks" ? 2 : 3, configs: { "retention.ms": "-1" } } })).status, 200);
  }
  const start = Date.now() - 3_000_000;
  const order = (id) => ({ key: `customer-${id % 100}`, value: JSON.stringify({ id, customer: { name: `Name ${id % 100}` }, state: "paid", total: id / 4 }), time: start + 4000 * id });
  for (let partition = 0; partition < 6; partition++) await write("orders", partition, Array.from({ length: 100 }, (_, at) => order(6 * at + partition)));
  await write("orders", 2, [{ key: "=1+1", value: ORDER, headers: { source: "web", [MARKUP]: MARKUP } }, { key: MARKUP, value: LONG }]);
  const framed = (id, ...parts) => ({ key: `payment-${id}`, value: Buffer.concat([[0, 0, 0, 0, id], ...parts].map((part) => Buffer.from(part))) });
  await write("payments", 0, [framed(1, varint(9007199254740993n), varint(3), "Ann"), framed(2, [0, 8, 150, 1, 18, 4], "late"), framed(3, '{"fee":1.50}'), framed(4, "?")]);
  // The last record has a timestamp inside the range, although an earlier record is beyond it.
  await write("history", 0, [-1, 0, 30, 60, 45].map((minutes) => ({ value: `minute ${minutes}`, time: NOON + minutes * 60_000 })));
  const reading = (at) => ({ key: int(8, 290 + at), value: Buffer.from(new Float64Array([at / 4]).buffer).reverse() });
  await write("readings", 0, [0, 1, 2].map(reading).concat({ value: Buffer.from("Gr\xfc\xdfe aus Bonn", "latin1") }, { value: `{"pad":"${"x".repeat(300)}","name":"J\\u00fcrgen"}` }));
  await write("clicks", 0, [{ value: "the oldest click" }]);
  for (let i = 0; i < 50; i++) await write("clicks", 0, Array(20).fill({ value: "click ".repeat(2000) }));
}

const cells = (browser, column) => browser.run((at) => [...document.querySelectorAll(".matches tbody tr")].map((row) => row.cells[at].textContent), column);

export async function search({ browser, cluster }) {
  const url = `${cluster.page(1)}#/topic/orders/records`;
  await browser.visit(url);
  await browser.says("50 records, newest first.");
  await browser.click("//button[.='Show older records']");
  await browser.says("100 records, newest first.");
  const ids = (await cells(browser, 4)).slice(2).map((value) => JSON.parse(value).id);
  assert.deepEqual(ids, Array.from({ length: 98 }, (_, at) => 599 - at));
  await browser.type("text", "CUSTOMER-7\n");
  await browser.says("50 matches");
  await browser.click("//button[.='Continue']");
  await browser.says("66 matches, newest first. Searched all 602 records");
  await browser.click("//option[.='the exact key']");
  await browser.click("//button[.='Search']");
  await browser.says("No match. Searched all 602 records");
  await browser.visit(`${url}?key=customer-7`);
  await browser.says("6 matches");
  await browser.visit(`${url}?field=customer.name%3DName%2012`);
  await browser.says(/6 matches[^]*"id":512/);
  await browser.visit(`${url}?field=order%3D9007199254740992`);
  await browser.says("No match.");

  await browser.visit(`${cluster.page(1)}#/topic/history/records`);
  await browser.click("//option[@value='range']");
  await browser.run(() => Object.entries({ from: "2024-03-01T12:00", to: "2024-03-01T13:00" }).forEach(([name, value]) => (document.forms[0][name].value = value)));
  await browser.click("//button[.='Search']");
  await browser.says("3 records, newest first.");
  assert.deepEqual(await cells(browser, 2), ["45", "30", "00"].map((minute) => `2024-03-01 12:${minute}:00`));
  assert.match(await browser.run(() => location.hash), new RegExp(`from=${NOON}&to=${NOON + 3_600_000}`));
  await browser.inspect("range");

  // The budget stretches these 12 MB over several requests, and another node accepts their cursor.
  await browser.visit(`${cluster.page(1)}#/topic/clicks/records?q=oldest`);
  await browser.says(/No match yet. Searched [\d,]+ of up to 1,001 records|1 match/);
  await browser.says("1 match, newest first. Searched all 1,001 records");
  const first = await cluster.api("topics/clicks/search?q=oldest");
  assert.ok(first.cursor && first.bytes < 6e6, "one request has exceeded its share of the budget");
  const second = await cluster.api("topics/clicks/search?q=oldest", { node: 2, body: { cursor: first.cursor } });
  assert.equal(second.searched + second.remaining, first.remaining);
  assert.equal((await cluster.api(`topics/orders/search?cursor=${first.cursor}`)).status, 400);
  const old = await cluster.api("topics/orders/records?partition=1&offset=10&limit=2");
  assert.deepEqual([old.start, old.end, old.from, old.next, old.records[0].key.text], [0, 100, 10, 12, "customer-61"]);
}

export async function record({ browser, cluster, home }) {
  const file = (name) => until(name, () => readFileSync(join(home, "downloads", name), "utf8"));
  const clipboard = () => browser.run(() => navigator.clipboard.readText());
  await browser.visit(`${cluster.page(1)}#/topic/orders/records`);
  await browser.click("//tr[contains(., '9007199254740993,\"price\":1.0')]");
  await browser.says('"order": 9007199254740993,\n  "price": 1.0,\n  "note": "café <b>"');
  await browser.says(`source: web\n${MARKUP}: ${MARKUP}`);
  await browser.says(/billing not yet[^]*search-index is past it/);
  await browser.inspect("record");
  assert.equal(await browser.run(() => document.querySelectorAll("img, main b").length), 0);
  await browser.click("//button[.='Copy value']");
  await browser.says("Copied the value.");
  assert.equal(await clipboard(), ORDER);
  await browser.click("//aside//button[.='CSV']");
  assert.ok((await file("orders-2-100.csv")).includes(`"'=1+1","text","${ORDER.replaceAll('"', '""')}"`));
  await browser.click("//*[@class='status']//button[.='JSON']");
  const exported = JSON.parse(await file("orders.json"));
  assert.deepEqual([exported.length, exported[0].value, exported[1].value, exported[1].key], [50, LONG, ORDER, "=1+1"]);
  await browser.type("//tr[@aria-current]//button", "\ue013");
  await browser.says("long the end");
  await browser.click("//button[.='Copy link']");
  await browser.says("Copied the link.");
  const link = await clipboard();
  await browser.visit("about:blank");
  await browser.visit(link);
  await browser.says(/orders-2, offset 101[^]*long the end/);
}

export async function decoding({ browser, cluster, registryPaths }) {
  await browser.visit(`${cluster.page(1)}#/topic/payments/records?record=0:3`);
  await browser.says("answered the request for schema 4 with status 302");
  await browser.click("//tr[contains(., 'payment-1')]");
  await browser.says(/Avro, schema id 1[^]*"id": 9007199254740993/);
  const values = ["schema id 400000000043f", 'JSON Schema{"fee":1.50}', 'Protobuf{"cents":150,"reason":"late"}', 'Avro{"id":9007199254740993,"payer":{"name":"Ann"}}'];
  assert.deepEqual(await cells(browser, 4), values);
  await browser.inspect("decoded");
  await browser.visit(`${cluster.page(1)}#/topic/payments/records?field=payer.name%3DAnn`);
  await browser.says(/1 match[^]*could not decode 1 record/);
  assert.ok(!registryPaths.includes("/elsewhere"));
  await browser.logIn(cluster.page(3), "admin", "admin");
  await browser.visit(`${cluster.page(3)}#/topic/payments/records?record=0:0`);
  await browser.says(/binary, schema id 1[^]*zwirn.console.schema.registry.url/);
}

export async function formats({ browser, cluster }) {
  const url = `${cluster.page(1)}#/topic/readings/records`;
  await browser.visit(`${url}?partition=0&offset=1`);
  await browser.click("//option[.='oldest first']");
  await browser.says(/From offset[^]*4 records, oldest first[^]*Grüße aus Bonn/);
  await browser.click("//select[@name='value_format']/option[.='double']");
  await browser.says("0.25");
  assert.deepEqual([(await cells(browser, 3))[0], (await cells(browser, 4))[0]], ["long291", "double0.25"]);
  await browser.inspect("formats");
  await browser.visit(`${url}?key=291`);
  await browser.says("1 match");
  await browser.visit(`${url}?q=jürgen`);
  await browser.says(/1 match[^]*….*"name":"Jürgen"/);
  assert.equal(await browser.run(() => document.querySelector("mark").textContent), "Jürgen");
  await browser.inspect("marked");
  await browser.visit(`${cluster.page(3)}#/topic/__consumer_offsets/records?field=data.group%3D%3Dbilling`);
  await browser.says(/consumer-offsets[^]*"group":"billing"/);
  await browser.visit(`${cluster.page(3)}#/topic/payments/records?field=payer.name%3DAnn`);
  await browser.says(/The search is incomplete[^]*could not decode 3 records/);
}

export async function transactions({ browser, cluster }) {
  const send = (records) => `producer-perf-test --topic ledger --record-size 5 --throughput ${records > 1 ? 5 : -1} --num-records ${records} --transactional-id pay --transaction-duration-ms 600000`;
  assert.equal((await cluster.api("topics", { body: { name: "ledger", partitions: 1, replicas: 3 } })).status, 200);
  const producer = cluster.startTool(send(1000));
  await until("an open transaction", async () => (await cluster.api("topics/ledger/records/0/0")).transaction === "pending");
  await stop(producer);
  // The next producer with this id aborts that transaction, and commits its own.
  cluster.tool(send(1));
  cluster.tool("console-consumer --topic ledger --group auditor --isolation-level read_committed --from-beginning --max-messages 1");
  const { records, searched } = await cluster.api("topics/ledger/search");
  assert.deepEqual(records.map((record) => record.transaction), ["committed", ...Array(searched - 1).fill("aborted")]);
  await browser.visit(`${cluster.page(1)}#/topic/ledger/records?record=0:0`);
  await browser.says(/was aborted[^]*auditor is past it, and received it only if/);
  await browser.inspect("aborted");
  assert.equal(String(cluster.tool("consume ledger --last 2 --until-end")).length, 6);
  cluster.tool("consumer-groups --delete --group auditor");
}

export async function following({ browser, cluster }) {
  await browser.visit(`${cluster.page(1)}#/topic/orders/records?q=paid`);
  await browser.click("//button[.='Follow new records']");
  await browser.says("50 matches");
  const state = () => {
    const row = document.querySelectorAll(".matches tbody tr")[30];
    if (!window.kept) {
      window.kept = row;
      row.querySelector("button").focus();
      getSelection().selectAllChildren(row.cells[3]);
      row.scrollIntoView();
    }
    return [window.kept.contains(document.activeElement), String(getSelection()), window.kept.getBoundingClientRect().top];
  };
  const before = await browser.run(state);
  await cluster.write("orders", 4, [{ key: "ignored", value: "open" }, { key: "newcomer", value: "paid" }, { key: "newcomer", value: "paid" }]);
  await browser.says("52 matches");
  const after = await browser.run(state);
  assert.deepEqual(after.slice(0, 2), before.slice(0, 2));
  assert.ok(Math.abs(after[2] - before[2]) < 5, "the row has moved");
  assert.ok(before[0] && before[1].startsWith("customer-") && !(await browser.text()).includes("ignored"));
}
