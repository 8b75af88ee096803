// Uses the page in a headless Chromium, against real nodes. The scenarios are in tests/ and build on each other.
// ZWIRN names the binary (default target/release/zwirn), PORT the first of 60 ports, and SHOTS a directory for screenshots.

import assert from "node:assert/strict";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { openBrowser } from "./tests/browser.mjs";
import { dryRuns, forms, refusals } from "./tests/changes.mjs";
import { start, startCluster, startRegistry, stopAll } from "./tests/cluster.mjs";
import { shareGroups, streamsGroups } from "./tests/groups.mjs";
import { mirrors } from "./tests/mirrors.mjs";
import { access, changes, commit, failure, lag, load, proxy } from "./tests/overview.mjs";
import { decoding, fill, following, formats, record, search, transactions } from "./tests/records.mjs";
import { frozenBroker, hiddenTopics, lostCommit, unknownAge, unknownLag } from "./tests/unknown.mjs";

const home = mkdtempSync(join(tmpdir(), "zwirn-page-"));
// Other tests may run at the same time.
const base = Number(process.env.PORT ?? 12_000 + 300 * (process.pid % 60));
let browser;
try {
  const registryPaths = startRegistry(base + 40);
  start("chromedriver", [`--port=${base + 41}`]);
  const cluster = await startCluster(home, base, base + 40);
  await fill(cluster);
  await commit(cluster);
  browser = await openBrowser(base + 41, home);
  await browser.logIn(cluster.page(1), "admin", "admin");
  for (const scenario of [search, record, decoding, following, access, proxy, lag, load, failure, shareGroups, streamsGroups,
    formats, transactions, refusals, dryRuns, forms, hiddenTopics, unknownLag, unknownAge, lostCommit, mirrors, frozenBroker, changes]) {
    const began = Date.now();
    await scenario({ browser, cluster, base, home, registryPaths });
    assert.deepEqual(await browser.scriptErrors(), []);
    console.log(`${scenario.name} passed in ${((Date.now() - began) / 1000).toFixed(1)} s`);
  }
} catch (error) {
  console.log(`FAILED: ${error.stack}`);
  process.exitCode = 1;
} finally {
  await browser?.close().catch(() => {});
  await stopAll();
  rmSync(home, { recursive: true, force: true, maxRetries: 5 });
}
process.exit();
