// Drives a headless Chromium through chromedriver, and checks the contrast and layout of what it shows.

import { writeFileSync } from "node:fs";
import { join } from "node:path";

export const pause = (ms) => new Promise((done) => setTimeout(done, ms));

/** Polls until `holds` returns a true value, and returns that. */
export async function until(what, holds) {
  let last = "";
  for (const deadline = Date.now() + 90_000; Date.now() < deadline; await pause(100)) {
    const value = await Promise.resolve().then(holds).catch((error) => void (last = ` (${error.message})`));
    if (value) return value;
  }
  throw new Error(`timed out waiting for ${what}${last}`);
}

/** Runs in the page. Returns each text below 4.5:1, each border or chart below 3:1, and each part that is too wide. */
function audit() {
  const rgb = (colour) => colour.match(/[\d.]+/g).map(Number);
  const luminance = (colour) => rgb(colour).slice(0, 3).map((c) => c / 255).map((c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4))
    .reduce((sum, c, at) => sum + c * [0.2126, 0.7152, 0.0722][at], 0.05);
  const ground = (element) => {
    const colour = getComputedStyle(element).backgroundColor;
    return rgb(colour)[3] === 0 ? ground(element.parentElement) : colour;
  };
  const faults = new Set();
  for (const element of document.querySelectorAll("body *")) {
    if (!element.checkVisibility()) continue;
    const [style, name] = [getComputedStyle(element), `${element.localName}.${element.getAttribute("class") ?? ""}`];
    const check = (what, colour, behind, least) => {
      const ratio = Math.max(luminance(colour), luminance(behind)) / Math.min(luminance(colour), luminance(behind));
      if (rgb(colour)[3] !== 0 && !(ratio >= least)) faults.add(`the ${what} of ${name} has a contrast of ${ratio.toFixed(2)}`);
    };
    if (element.matches("input, select") || [...element.childNodes].some((node) => node.nodeValue?.trim())) check("text", style.color, ground(element), 4.5);
    if (element.placeholder) check("placeholder", getComputedStyle(element, "::placeholder").color, ground(element), 4.5);
    if (element.matches("rect, polyline")) check("chart", style.color, ground(element), 3);
    for (const side of ["Top", "Right", "Bottom", "Left"]) {
      if (parseFloat(style[`border${side}Width`]) > 0) check("border", style[`border${side}Color`], ground(element.parentElement), 3);
    }
    if (element.matches(".table, .record, td:not(.clip, .key)") && element.scrollWidth > element.clientWidth + 1) faults.add(`${name} is too narrow for its contents`);
  }
  if (document.documentElement.scrollWidth > innerWidth) faults.add("the page scrolls sideways");
  return [...faults];
}

export async function openBrowser(port, home) {
  const call = async (method, path, body) => {
    const { value } = await (await fetch(`http://127.0.0.1:${port}${path}`, { method, body: body && JSON.stringify(body) })).json();
    if (value?.error) throw new Error(value.message.split("\n")[0]);
    return value;
  };
  await until("chromedriver", async () => (await call("GET", "/status")).ready);
  const args = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1", `--user-data-dir=${join(home, "browser")}`];
  if (process.getuid() === 0) args.push("--no-sandbox");
  const capabilities = { alwaysMatch: { browserName: "chrome", "goog:chromeOptions": { args }, "goog:loggingPrefs": { browser: "SEVERE" } } };
  const session = `/session/${(await call("POST", "/session", { capabilities })).sessionId}`;
  const post = (path, body = {}) => call("POST", session + path, body);
  const devtools = (cmd, params = {}) => post("/goog/cdp/execute", { cmd, params });
  const run = (script, ...args) => post("/execute/sync", { script: `return (${script})(...arguments)`, args });
  const withElement = (value, use) => until(value, async () => {
    await use(`/element/${Object.values(await post("/element", { using: "xpath", value }))[0]}`);
    return true;
  });
  const resize = (width) => devtools("Emulation.setDeviceMetricsOverride", { width, height: 860, deviceScaleFactor: 1, mobile: false });
  const text = () => run(() => document.body.innerText.replaceAll("\u00a0", " "));
  await resize(1280);
  await devtools("Emulation.setTimezoneOverride", { timezoneId: "Asia/Kolkata" });
  await devtools("Browser.setDownloadBehavior", { behavior: "allow", downloadPath: join(home, "downloads") });
  await devtools("Browser.grantPermissions", { permissions: ["clipboardReadWrite", "clipboardSanitizedWrite"] });
  return {
    run,
    text,
    devtools,
    visit: (url) => post("/url", { url }),
    /** A browser keeps the credentials of a URL as if its user had typed them. */
    logIn: async (url, user, password) => {
      await post("/url", { url: url.replace("://", `://${user}:${password}@`) });
      await post("/url", { url });
    },
    click: (path) => withElement(path, (element) => post(`${element}/click`)),
    /** `path` may be the name of an input. */
    type: (path, keys) => withElement(path.startsWith("/") ? path : `//input[@name='${path}']`, (element) => post(`${element}/value`, { text: keys })),
    says: (wanted) => until(`the page to say: ${wanted}`, async () => {
      const shown = await text();
      if (typeof wanted === "string" ? shown.includes(wanted) : wanted.test(shown)) return true;
      throw new Error(`it says: ${shown.slice(0, 2000)}`);
    }),
    /** Audits the view at two widths, light and dark. With SHOTS, it saves a screenshot of each. */
    inspect: async (name) => {
      const faults = [];
      for (const width of [400, 1280]) {
        await resize(width);
        for (const value of ["dark", "light"]) {
          await devtools("Emulation.setEmulatedMedia", { features: [{ name: "prefers-color-scheme", value }] });
          faults.push(...(await run(audit)).map((fault) => `${name}, ${width} px, ${value}: ${fault}`));
          if (!process.env.SHOTS) continue;
          writeFileSync(join(process.env.SHOTS, `${name}-${width}-${value}.png`), (await devtools("Page.captureScreenshot")).data, "base64");
        }
      }
      if (faults.length > 0) throw new Error(faults.join("\n"));
    },
    /** Returns uncaught exceptions and violations of the content security policy. */
    scriptErrors: async () => (await post("/se/log", { type: "browser" })).filter((entry) => entry.source !== "network").map((entry) => entry.message),
    close: () => call("DELETE", session),
  };
}
