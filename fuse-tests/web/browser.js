// What the steps of the browser test share: the cell, the browser, and the checks of every view.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const path = require("node:path");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

/** @typedef {import("playwright-core").Page} Page */
/** @typedef {"laptop" | "desktop" | "server"} NodeName */

/**
 * @type {{program: string, chromium: string, scratch: string, sparePort: number,
 *   nodes: Record<NodeName, {state: string, dir: string}>}}
 */
const cell = JSON.parse(process.env.CELLFS_TEST_CELL ?? "");
/** This limit only ends a hang. */
const SOON = 90_000;
const DESKTOP = { width: 1280, height: 800 };
const PHONE = { width: 375, height: 740 };

/**
 * Dialogs, exceptions, violations of the content security policy, and requests to other hosts.
 * @type {string[]}
 */
const incidents = [];
/** @type {Promise<import("playwright-core").Browser> | undefined} */
let browser;

/**
 * @param {NodeName} node
 * @param {string[]} words
 */
function cli(node, ...words) {
  const env = { ...process.env, CELLFS_STATE: cell.nodes[node].state };
  return execFileSync(cell.program, words, { env, encoding: "utf8", stdio: "pipe" }).trim();
}

/**
 * @param {NodeName} node
 * @param {string} name
 */
function at(node, name) {
  return path.join(cell.nodes[node].dir, name);
}

/**
 * @param {string} what
 * @param {() => unknown} holds
 */
async function until(what, holds) {
  for (const end = Date.now() + SOON; !(await holds()); ) {
    assert.ok(Date.now() < end, `waited in vain: ${what}`);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}

/**
 * Waits until a node's file has some content, or with `null` until the file is gone.
 * @param {NodeName} node
 * @param {string} name
 * @param {string | null} content
 */
function untilFile(node, name, content) {
  const read = () => fs.promises.readFile(at(node, name), "utf8").catch(() => null);
  return until(`${name} on ${node}`, async () => (await read()) === content);
}

/**
 * The browser's viewer of PDF loads its own parts from `chrome:` addresses.
 * @param {URL} address
 */
function isLocal(address) {
  return ["127.0.0.1", ""].includes(address.hostname) || address.protocol.startsWith("chrome");
}

/** Opens a page with cookies of its own. */
async function newPage(javaScriptEnabled = true) {
  browser ??= chromium.launch({ executablePath: cell.chromium, args: ["--disable-gpu", "--disable-quic"] });
  const context = await (await browser).newContext({ viewport: DESKTOP, locale: "en-GB", javaScriptEnabled, ignoreHTTPSErrors: true });
  context.setDefaultTimeout(SOON);
  context.on("dialog", (dialog) => {
    incidents.push(`dialog: ${dialog.message()}`);
    dialog.dismiss();
  });
  context.on("weberror", (it) => incidents.push(String(it.error())));
  context.on("console", (it) => it.text().includes("Content Security Policy") && incidents.push(it.text()));
  context.on("request", (it) => isLocal(new URL(it.url())) || incidents.push(it.url()));
  return context.newPage();
}

/**
 * Clicks a link or a button that leads to another page.
 * @param {import("playwright-core").Locator} control
 */
async function follow(control) {
  await Promise.all([control.page().waitForEvent("load"), control.click()]);
}

/**
 * Opens an address relative to the present page, and returns the status.
 * @param {Page} page
 * @param {string} address
 */
async function go(page, address) {
  return (await page.goto(new URL(address, page.url()).href))?.status();
}

/**
 * Checks a view with axe-core, in light colors on a desktop and in dark colors on a phone.
 * `CELLFS_TEST_SCREENSHOTS` names a directory for pictures of both.
 * @param {Page} page
 * @param {string} name
 */
async function inspect(page, name) {
  await page.evaluate(axe.source);
  for (const size of [PHONE, DESKTOP]) {
    await page.setViewportSize(size);
    await page.emulateMedia({ colorScheme: size === PHONE ? "dark" : "light" });
    const directory = process.env.CELLFS_TEST_SCREENSHOTS;
    if (directory) await page.screenshot({ path: path.join(directory, `${name}-${size.width}.png`) });
    // A live update during the check would detach the elements that it measures.
    await page.dispatchEvent("body", "pointerdown");
    /** @type {import("axe-core").AxeResults} */
    const results = await page.evaluate("axe.run({ preload: false, resultTypes: ['violations'] })");
    await page.dispatchEvent("body", "pointerup");
    const found = results.violations.map((it) => `${it.id}: ${it.nodes[0].html}`);
    assert.deepEqual(found, [], `${name} at ${size.width} px`);
    const width = await page.evaluate(() => document.documentElement.scrollWidth);
    assert.ok(width <= size.width, `${name} is ${width} px wide`);
  }
}

async function closeBrowser() {
  await (await browser)?.close();
}

/**
 * Drops a file on a page.
 * @param {Page} page
 * @param {string} name
 * @param {string} content
 */
async function dropOn(page, name, content) {
  const dataTransfer = await page.evaluateHandle(([name, content]) => {
    const transfer = new DataTransfer();
    transfer.items.add(new File([content], name));
    return transfer;
  }, [name, content]);
  await page.dispatchEvent("main", "drop", { dataTransfer });
}

module.exports = { at, cell, cli, closeBrowser, dropOn, follow, go, incidents, inspect, newPage, until, untilFile };
