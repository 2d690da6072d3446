// Uses the web page as a person would. The steps run in order, on the cell that `../web.rs` builds.

const assert = require("node:assert/strict");
const { spawn } = require("node:child_process");
const fs = require("node:fs");
const { after, afterEach, test } = require("node:test");
const { at, cell, cli, closeBrowser, dropOn, follow, go, incidents, inspect, newPage, until, untilFile } = require("./browser.js");

/** @type {import("playwright-core").Page} */
let page;
const button = (/** @type {string} */ name, on = page) => on.getByRole("button", { name, exact: true });
const link = (/** @type {string} */ name, on = page) => on.getByRole("link", { name, exact: true });
const sees = (/** @type {string | RegExp} */ text, on = page) => on.getByText(text).first().waitFor();
const drop = (/** @type {string} */ name, /** @type {string} */ content, on = page) => dropOn(on, name, content);
const mainText = (on = page) => on.locator("main").innerText();

/**
 * Posts a form as the page would, and returns the status.
 * @param {import("playwright-core").Page} on
 * @param {string} address
 */
async function post(on, address, origin = new URL(on.url()).origin) {
  const url = new URL(address, on.url()).href;
  return (await on.request.post(url, { headers: { origin }, maxRedirects: 0 })).status();
}

/** @param {string} token */
async function signIn(token, withScript = true) {
  const guest = await newPage(withScript);
  await guest.goto(new URL("/", page.url()).href);
  await guest.getByLabel("Or enter a token").fill(token);
  await follow(button("Sign in", guest));
  return guest;
}

after(closeBrowser);
afterEach(() => assert.deepEqual(incidents.splice(0), []));

test("a link signs in once, and loopback alone grants nothing", async () => {
  const address = cli("laptop", "web");
  assert.equal((await fetch(address)).status, 200, "a preview does not use the link up");
  page = await newPage();
  await page.goto(address);
  await Promise.all([page.waitForURL(/overview$/), button("Open the page").press("Enter")]);
  assert.match(await (await fetch(address)).text(), /has been used/);
  const stranger = await newPage();
  assert.equal((await stranger.goto(page.url()))?.status(), 403);
  assert.doesNotMatch(await stranger.content(), /laptop/);
  await stranger.getByLabel("Or enter a token").fill("wrong");
  await button("Sign in", stranger).click();
  await sees("The token is unknown", stranger);
  await inspect(stranger, "sign-in");
  await stranger.close();
});

test("the cookie serves only this page", async () => {
  const [cookie] = await page.context().cookies();
  const directory = new URL(".", page.url()).pathname;
  assert.deepEqual([cookie.httpOnly, cookie.sameSite, `${cookie.path}/`], [true, "Strict", directory]);
  const headers = { cookie: `${cookie.name}=${cookie.value}` };
  assert.equal((await fetch(new URL("/v1/files/cell/private.txt", page.url()), { headers })).status, 401);
  const own = await fetch(page.url(), { headers });
  assert.equal(own.status, 200);
  assert.match(own.headers.get("content-security-policy") ?? "", /default-src 'none'/);
  assert.equal(await post(page, "new-folder?name=forged", "http://127.0.0.1:1"), 403);
  assert.ok(!fs.existsSync(at("laptop", "forged")));
  await go(page, "/");
  await page.waitForURL(/overview$/);
});

test("the overview tells when the machine may be switched off", async () => {
  await sees("Up to date on 3 of 3 nodes");
  await sees(/^Safe to switch off/);
  await inspect(page, "overview");
  cli("laptop", "node", "pause");
  fs.writeFileSync(at("laptop", "docs/plan.md"), "# Plan\n\nMeet on Tuesday.\nBring cake.\n");
  fs.writeFileSync(at("laptop", "docs/menu.txt"), "salad\n");
  fs.writeFileSync(at("desktop", "docs/plan.md"), "# Plan\n\nMeet on Friday.\nBring cake.\n");
  fs.writeFileSync(at("desktop", "docs/menu.txt"), "stew\n");
  await sees("Not yet safe to switch off");
  await inspect(page, "overview-paused");
  cli("laptop", "node", "resume");
  await sees("2 files have several versions");
  await sees(/^Safe to switch off/);
});

test("one click resolves a conflict", async () => {
  await follow(link("Choose which to keep"));
  const card = page.locator("section", { hasText: "docs/plan.md" });
  assert.deepEqual((await card.locator("mark").allInnerTexts()).sort(), ["Meet on Friday.", "Meet on Tuesday."]);
  await inspect(page, "conflicts");
  const action = (await card.locator("form").first().getAttribute("action")) ?? "";
  assert.equal(await post(page, `${action}&seen=outdated`), 409);
  // The observer sees the buttons at the moment of the update, however slow the machine is.
  const menu = page.locator("#conflicts");
  await menu.evaluate((it) =>
    new MutationObserver(() => {
      if (it.querySelector("button:disabled")) it.setAttribute("data-held", "");
    }).observe(it, { childList: true }),
  );
  fs.appendFileSync(at("desktop", "docs/menu.txt"), "and bread\n");
  await sees("and bread");
  assert.equal(await menu.getAttribute("data-held"), "");
  await follow(card.getByRole("button", { name: "from laptop" }));
  await untilFile("server", "docs/plan.md", "# Plan\n\nMeet on Tuesday.\nBring cake.\n");
  assert.equal(await card.count(), 0);
});

test("one click gives a store the whole state of one node", async () => {
  fs.mkdirSync(at("laptop", "profile"));
  fs.writeFileSync(at("laptop", "profile/CURRENT"), "MANIFEST-1");
  await untilFile("desktop", "profile/CURRENT", "MANIFEST-1");
  cli("laptop", "node", "pause");
  fs.writeFileSync(at("laptop", "profile/000002.log"), "laptop");
  fs.writeFileSync(at("desktop", "profile/000003.log"), "desktop");
  await untilFile("server", "profile/000003.log", "desktop");
  cli("laptop", "node", "resume");
  await sees("Programs cannot open it until it is settled");
  await inspect(page, "conflicts-store");
  const card = page.locator("section", { hasText: "Programs cannot open it" });
  const action = (await card.locator("form").first().getAttribute("action")) ?? "";
  assert.equal(await post(page, `${action}&seen=outdated`), 409);
  await follow(card.getByRole("button", { name: "from desktop" }));
  assert.deepEqual(fs.readdirSync(at("laptop", "profile")).sort(), ["000003.log", "CURRENT"]);
  assert.equal(await card.count(), 0);
  fs.rmSync(at("laptop", "profile"), { recursive: true });
});

test("the start of a large text is shown", async () => {
  fs.writeFileSync(at("laptop", "long.log"), `first line\n${"ä".repeat(3 << 20)}`);
  await go(page, "files");
  await follow(link("long.log"));
  await sees("Only the start is shown");
  assert.match(await mainText(), /first line/);
  fs.rmSync(at("laptop", "long.log"));
});

test("a search takes loose words, and looks into texts on request", async () => {
  fs.mkdirSync(at("server", "bills"));
  fs.writeFileSync(at("server", "bills/Invoice März 2026.txt"), "Paid");
  fs.writeFileSync(at("server", "bills/reminder.txt"), "The invoice of MARZ is overdue");
  await untilFile("desktop", "bills/reminder.txt", "The invoice of MARZ is overdue");
  await follow(link("Files"));
  await page.getByLabel("Search by name").fill("marz *.txt invoice");
  await follow(button("Search"));
  await link("bills/Invoice März 2026.txt").waitFor();
  assert.equal(await link("bills/reminder.txt").count(), 0);
  await inspect(page, "search");
  await follow(link("Also search inside text files"));
  await link("bills/reminder.txt").waitFor();
  await link("bills/Invoice März 2026.txt").waitFor();
  await inspect(page, "search-in-texts");
  fs.rmSync(at("server", "bills"), { recursive: true });
});

test("files are browsed, searched, uploaded, renamed and deleted", async () => {
  await follow(link("Files"));
  await page.getByLabel("Search by name").fill("PLAN");
  await follow(button("Search"));
  await follow(link("docs/plan.md"));
  await until("all holders", async () => (await page.getByText("Has it").count()) === 3);
  await inspect(page, "file");
  await follow(link("docs"));
  fs.writeFileSync(at("server", "docs/live.txt"), "appears by itself");
  await link("live.txt").waitFor();
  await drop("dropped.txt", "first");
  await untilFile("desktop", "docs/dropped.txt", "first");
  await drop("dropped.txt", "skipped");
  await button("Skip").click();
  assert.equal(fs.readFileSync(at("laptop", "docs/dropped.txt"), "utf8"), "first");
  await drop("dropped.txt", "second");
  await button("Replace").click();
  await untilFile("desktop", "docs/dropped.txt", "second");
  await inspect(page, "files");
  await follow(link("Rename dropped.txt"));
  await page.getByLabel("New name").fill("live.txt");
  await button("Rename").click();
  await sees("Choose another name");
  await page.getByLabel("New name").fill("renamed.txt");
  await follow(button("Rename"));
  await untilFile("desktop", "docs/renamed.txt", "second");
  await follow(link("Delete letter.txt"));
  await inspect(page, "question");
  await follow(button("Delete"));
  await untilFile("desktop", "docs/letter.txt", null);
  await go(page, "files?path=many");
  await follow(link("Next page"));
  assert.deepEqual(await page.locator(".entry").allInnerTexts().then((it) => [it.length, it[0]]), [10, "200.txt"]);
});

test("the history shows differences, and brings files back", async () => {
  await follow(page.getByLabel("Views").getByRole("link", { name: "History" }));
  await inspect(page, "history");
  await follow(link("Deleted files"));
  await inspect(page, "deleted");
  await follow(button("Restore docs/letter.txt"));
  await untilFile("server", "docs/letter.txt", "Dear Ada\n");
  await go(page, "history?path=docs/renamed.txt");
  await follow(page.locator(".timeline > li", { hasText: "Edited" }).getByRole("link", { name: "Changes" }));
  assert.deepEqual(await page.locator("del, ins").allInnerTexts(), ["first", "second"]);
  await inspect(page, "change");
  await go(page, "history?path=docs/menu.txt");
  await follow(link("Open").last());
  assert.equal((await page.locator("pre").innerText()).trim(), "soup");
  await go(page, "history?path=docs");
  await page.getByLabel("Go back in time").fill("2001-01-01T00:00");
  await follow(button("Show"));
  await sees("Choose a later time");
});

test("hostile names and content stay text", async () => {
  const names = ["<img src=x onerror=alert(1)>", `"'><script>alert(2)<`, "a&path=b #?%41+", "line\nbreak", "\u202etxt.exe", "x".repeat(255)];
  for (const name of names) fs.writeFileSync(at("desktop", `hostile/${name}`), `content of ${name}`);
  fs.writeFileSync(at("desktop", "hostile/page.html"), "<script>alert(3)</script>");
  const picture = '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"><script>alert(4)</script></svg>';
  fs.writeFileSync(at("desktop", "hostile/picture.svg"), picture);
  await untilFile("laptop", "hostile/picture.svg", picture);
  await go(page, "files?path=hostile");
  for (const shown of [...names.slice(0, 3), "line\\nbreak", "\\u{202e}txt.exe", "latin-\\xe9"]) {
    await link(shown).waitFor();
  }
  await inspect(page, "hostile");
  const contents = [];
  for (const download of await page.getByTitle("Download").all()) {
    const response = await page.request.get(new URL((await download.getAttribute("href")) ?? "", page.url()).href);
    assert.match(response.headers()["content-disposition"], /^attachment/);
    assert.match(response.headers()["content-security-policy"], /sandbox/);
    assert.doesNotMatch(response.headers()["content-type"], /html/);
    contents.push(await response.text());
  }
  for (const content of ["not UTF-8", ...names.map((it) => `content of ${it}`)]) assert.ok(contents.includes(content));
  await go(page, "files?path=hostile/page.html");
  await sees("<script>alert(3)</script>");
  await go(page, "files?path=hostile/picture.svg");
  assert.equal(await page.locator("img.preview").evaluate((it) => /** @type {HTMLImageElement} */ (it).naturalWidth), 9);
  await go(page, "history?path=hostile");
  assert.equal(await page.locator("main img, main script").count(), 0);
  for (const address of ["files?path=..", "files?volume=%00", "history?skip=-1", "change?id=%ff", "set-copies?copies=99"]) {
    assert.match(String(await go(page, address)), /^4/, address);
  }
});

test("a token that reads sees only its path, and ends with its revocation", async () => {
  await go(page, "tokens");
  await page.getByLabel("Name").fill("reader");
  await page.getByLabel("Path").fill("/docs");
  await page.getByLabel("also show earlier versions").check();
  await follow(button("Create the token"));
  await inspect(page, "tokens");
  const guest = await signIn(await page.locator(".copyable code").innerText());
  for (const view of ["history", "deleted", "conflicts", "files?q=e", "files"]) {
    assert.equal(await go(guest, view), 200);
    assert.match(await mainText(guest), view === "deleted" ? /no deleted files/ : /\.txt/, view);
    assert.doesNotMatch(await mainText(guest), /private|secret|hostile|Upload|Keep this/, view);
  }
  for (const view of ["overview", "cell", "tokens", "files?path=private.txt", "content?path=private.txt", "history?path=many"]) {
    assert.equal(await go(guest, view), 403, view);
  }
  assert.equal(await go(guest, "content?path=docs/keys.secret"), 404);
  for (const action of ["invite", "tokens?name=x&rights=admin&path=/", "new-folder?name=x"]) {
    assert.equal(await post(guest, action), 403, action);
  }
  await go(guest, "files");
  await follow(link("Revoke reader"));
  await follow(button("Revoke"));
  await sees("your session has ended", guest);
  await guest.close();
});

test("an upload after the end of a session says so", async () => {
  const guest = await signIn(cli("laptop", "token", "create", "late", "--rights", "write", "--path", "/docs"));
  await go(guest, "files");
  // Without its updates, the page learns of the end through the upload.
  await guest.route(/\/files(\?|$)/, (route) => route.abort());
  cli("laptop", "token", "remove", "late");
  await drop("late.txt", "late", guest);
  await sees("Your session has ended, so this was not uploaded", guest);
  assert.ok(!fs.existsSync(at("laptop", "docs/late.txt")));
  await guest.close();
});

test("a token that writes works without JavaScript", async () => {
  const guest = await signIn(cli("laptop", "token", "create", "writer", "--rights", "write", "--path", "/docs", "--history"), false);
  for (const [content, answer] of [["plain", "Uploaded Plain.txt"], ["again", "exists already"]]) {
    await guest.getByLabel("File to upload").setInputFiles({ name: "Plain.txt", mimeType: "text/plain", buffer: Buffer.from(content) });
    await follow(button("Upload", guest));
    await sees(answer, guest);
  }
  await untilFile("desktop", "docs/Plain.txt", "plain");
  await go(guest, "delete?path=docs/Plain.txt");
  await follow(button("Delete", guest));
  await follow(link("See the deleted files", guest));
  await follow(button("Restore docs/Plain.txt", guest));
  assert.equal(await guest.locator("pre").innerText(), "plain");
  await go(guest, "conflicts");
  const copy = guest.locator(".versions > div").last();
  const content = await copy.locator("mark").innerText();
  await follow(copy.getByRole("button"));
  await sees("There are no conflicts", guest);
  await untilFile("server", "docs/menu.txt", `${content}\n`);
  await go(guest, "rename?path=docs/Plain.txt");
  await guest.getByLabel("New name").fill("/outside.txt");
  await follow(button("Rename", guest));
  await sees("outside the token's volume or path", guest);
  await guest.close();
});

test("copies, retention and mirrors are managed", async () => {
  await go(page, "copies");
  await inspect(page, "copies");
  await page.getByLabel("The cell keeps").selectOption("2");
  await follow(button("Preview the change"));
  await follow(button("Apply"));
  await sees("set to keep 2 copies");
  await follow(link("Retention"));
  await inspect(page, "retention");
  await page.getByLabel("Keep every version for", { exact: true }).fill("9 days");
  await follow(button("Preview what it would free"));
  await sees("would free nothing");
  const period = () => JSON.parse(cli("laptop", "volume", "retention", "--json")).policy.keep_within / 86_400;
  assert.equal(period(), 30);
  await follow(button("Set the policy"));
  assert.equal(period(), 9);
  await follow(link("Mirrors"));
  await page.getByLabel("Address of the repository").fill(cli("server", "volume", "url", "--write", "--volume", "copy"));
  await follow(button("Add the mirror"));
  await inspect(page, "mirrors");
  await follow(link("Remove"));
  await follow(button("Remove"));
  await sees("The cell has no mirrors");
});

test("the machines page names the voters of ordered directories", async () => {
  cli("laptop", "order", "--volume", "cell", "ordered");
  await follow(link("Machines"));
  await page.getByRole("row", { name: "/ordered" }).waitFor();
  await sees(/Voters: .*desktop, laptop, server/);
  await inspect(page, "cell");
  cli("laptop", "order", "--off", "--volume", "cell", "ordered");
});

test("the machines page shows quotas, protection and the second disk", async () => {
  cli("laptop", "volume", "quota", "1T");
  cli("laptop", "volume", "protect");
  await follow(link("Machines"));
  await page.getByRole("row", { name: /cell.* of 1\.0 TiB.*Yes/ }).waitFor();
  await sees(/keeps large files in .*second-disk.* free\)/);
  await inspect(page, "cell");
  cli("laptop", "volume", "protect", "--off");
  cli("laptop", "volume", "quota", "none");
});

test("machines join by an invitation and by a pairing code", async (t) => {
  /** @type {(name: string, port: number, join: string) => import("node:child_process").ChildProcess} */
  const start = (name, port, join) => {
    const words = ["serve", "-f", "--state", `${cell.scratch}/${name}`, "--name", name, "--listen", `127.0.0.1:${port}`];
    const child = spawn(cell.program, [...words, "--join", join], { stdio: "ignore" });
    t.after(() => child.kill("SIGKILL"));
    return child;
  };
  await follow(link("Machines"));
  await page.getByLabel("The machine may").selectOption("writer");
  await follow(button("Create an invitation"));
  start("invited", cell.sparePort, (await page.locator(".copyable code").innerText()).split(" ").at(-1) ?? "");
  await page.getByRole("row", { name: "invited Member writer" }).waitFor();
  await inspect(page, "cell");
  // Without a terminal, the joining node prints its code and asks for `--yes`.
  start("paired", 0, new URL(page.url()).host);
  await follow(page.getByRole("link", { name: /^Admit / }));
  await follow(button("Admit"));
  await sees("Admitted paired");
});

test("signing out ends the session", async () => {
  const [address, [cookie]] = [page.url(), await page.context().cookies()];
  await follow(button("Sign out"));
  assert.equal((await fetch(address, { headers: { cookie: `${cookie.name}=${cookie.value}` } })).status, 403);
});
