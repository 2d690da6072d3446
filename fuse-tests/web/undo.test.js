// Undoes entries of the history as a person would. The steps run in order, on the two nodes that `../web.rs` starts.

const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const { after, afterEach, test } = require("node:test");
const { at, cli, closeBrowser, follow, go, incidents, inspect, newPage, untilFile } = require("./browser.js");

const HOSTILE = "<img src=x onerror=alert(1)>";
const RECIPE = "a pinch of salt\nstir\nwait\nserve\n";
const SPOILT = RECIPE.replace("pinch", "pound");

/** @type {import("playwright-core").Page} */
let page;
const button = (/** @type {string} */ name, on = page) => on.getByRole("button", { name, exact: true });
const link = (/** @type {string} */ name, on = page) => on.getByRole("link", { name, exact: true });
const rows = (/** @type {string} */ hasText, on = page) => on.locator(".timeline > li", { hasText });
const mainText = (on = page) => on.locator("main").innerText();
const read = (/** @type {string} */ name) => fs.readFileSync(at("laptop", `recipes/${name}`), "utf8");

/**
 * Runs a script in a node's folder, and waits until the other node has the changes.
 * @param {"laptop" | "desktop"} node
 * @param {string} script
 */
function change(node, script) {
  execFileSync("bash", ["-euc", script], { cwd: at(node, "") });
  cli(node, "sync", "--level", "all", "--timeout", "90s");
}

/** @param {string} name */
async function inspectWithoutFlags(name) {
  assert.doesNotMatch(await mainText(), /--[a-z]/);
  await inspect(page, name);
}

after(closeBrowser);
afterEach(() => assert.deepEqual(incidents.splice(0), []));

test("a burst is one entry, with all its differences", async () => {
  change("laptop", `mkdir recipes; cd recipes; for dish in bread cake soup stew-{01..20} '${HOSTILE}'; do printf '${RECIPE}' > "$dish.txt"; done`);
  change("desktop", "sed -i s/pinch/pound/ recipes/*.txt");
  // The pause ends the first burst of the laptop.
  change("laptop", "sleep 6; sed -i s/serve/enjoy/ recipes/bread.txt; sed -i s/pound/spoon/ recipes/cake.txt; mv recipes/soup.txt recipes/broth.txt");
  page = await newPage();
  await page.goto(cli("laptop", "web"));
  await Promise.all([page.waitForURL(/overview$/), button("Open the page").click()]);
  await follow(link("History"));
  assert.equal(await rows("desktop").count(), 1);
  assert.match(await rows("desktop").innerText(), /and 20 more/);
  assert.match(await rows("Moved").innerText(), /recipes\/soup.txt to recipes\/broth.txt/);
  await inspectWithoutFlags("entries");

  await follow(rows("desktop").getByRole("link", { name: "Changes" }));
  assert.equal(await page.locator("ins", { hasText: "a pound of salt" }).count(), 20);
  assert.match(await mainText(), /4 further changes/);
  await inspectWithoutFlags("entry");
  await follow(link("recipes/stew-20.txt"));
  assert.deepEqual(await page.locator("del, ins").allInnerTexts(), ["a pinch of salt", "a pound of salt"]);
});

test("the button asks, and asks again if the plan has changed", async () => {
  await follow(link("Undo"));
  assert.match(await mainText(), /The undo makes 23 changes/);
  assert.match(await mainText(), /Merge\s+recipes\/bread.txt/);
  assert.match(await mainText(), /recipes\/cake.txt: it has later changes/);
  assert.equal(await page.locator("main img").count(), 0);
  await inspectWithoutFlags("undo");
  assert.equal(read("stew-01.txt"), SPOILT);

  change("laptop", "sed -i s/pound/cup/ recipes/stew-02.txt");
  await follow(button("Undo"));
  assert.match(await mainText(), /nothing was undone yet.*The undo makes 22 changes/s);
  assert.equal(read("stew-01.txt"), SPOILT);

  await follow(button("Undo"));
  assert.match(await mainText(), /Undone, with 22 changes.*2 paths were left alone/s);
  await inspectWithoutFlags("undone");
  await untilFile("desktop", "recipes/broth.txt", RECIPE);
  assert.equal(read("bread.txt"), RECIPE.replace("serve", "enjoy"));
  assert.equal(read("cake.txt"), RECIPE.replace("pinch", "spoon"));
});

test("an undo is undone, and an entry that is gone has no button", async () => {
  await follow(link("Take that back"));
  const question = page.url();
  await follow(button("Undo"));
  assert.equal(read("broth.txt"), SPOILT);
  await page.goto(question);
  assert.match(await mainText(), /These changes are gone already/);
  assert.equal(await button("Undo").count(), 0);
  await inspectWithoutFlags("undo-nothing");

  for (const address of ["undo", "undo?entry=%ff", "undo?entry=0000000000", "change?entry=0000000000"]) {
    assert.match(String(await go(page, address)), /^4/, address);
    assert.doesNotMatch(await mainText(), /--[a-z]/);
  }
});

test("a token sees the entries below its path, and cannot undo", async () => {
  change("desktop", "echo '*.secret' > .gitignore; echo x | tee private.txt recipes/sauce.secret recipes/pie.txt");
  const entry = JSON.parse(cli("laptop", "log", "--entries", "--json")).entries[0].id;
  const { seen } = JSON.parse(cli("laptop", "undo", "--dry-run", "--json", entry));
  for (const rights of ["read", "write"]) {
    const guest = await newPage();
    await guest.goto(new URL("/", page.url()).href);
    await guest.getByLabel("Or enter a token").fill(cli("laptop", "token", "create", rights, "--rights", rights, "--path", "/recipes", "--history"));
    await follow(button("Sign in", guest));
    for (const view of ["history", `change?entry=${entry}`]) {
      assert.equal(await go(guest, view), 200);
      assert.match(await mainText(guest), /pie.txt/);
      assert.doesNotMatch(await mainText(guest), /private|gitignore/);
      assert.equal(/secret/.test(await mainText(guest)), rights === "write");
      assert.equal(await link("Undo", guest).count(), 0);
    }
    const address = new URL(`undo?entry=${entry}&seen=${seen}`, guest.url());
    assert.equal(await go(guest, address.href), 403);
    assert.equal((await guest.request.post(address.href, { headers: { origin: address.origin } })).status(), 403);
    await guest.close();
  }
  assert.equal(read("pie.txt"), "x\n");
});

test("an entry shows a new file among many deletions, and its undo never folds a removal", async () => {
  change("laptop", "mkdir burst; touch burst/a{10..29}; sleep 6");
  change("desktop", "rm burst/a*; touch burst/z{10..29}");
  await go(page, "history?path=burst");
  assert.match(await rows("desktop").innerText(), /Added\s+burst\/z10/);
  await follow(rows("desktop").getByRole("link", { name: "Undo" }));
  assert.equal(await page.locator("#removals li:visible").count(), 20);
  await inspectWithoutFlags("undo-removals");
});

test("the restore of a directory lists its removals, and asks again if there are more", async () => {
  await go(page, "history?path=burst");
  await follow(rows("laptop").getByRole("link", { name: "Open" }));
  await follow(link("Restore"));
  assert.equal(await page.locator("#removals li:visible").count(), 20);
  await inspectWithoutFlags("restore-removals");
  change("desktop", "echo unseen > burst/unseen");
  await follow(button("Restore"));
  assert.match(await mainText(), /nothing was restored yet.*burst\/unseen/s);
  await follow(button("Restore"));
  await untilFile("desktop", "burst/unseen", null);
});

test("a version from before a move is restored to the present path", async () => {
  for (const script of ["mkdir old; echo first > old/n.txt", "echo second > old/n.txt", "mv old new"]) change("laptop", script);
  await go(page, "history?path=new/n.txt");
  assert.match(await rows("Moved").innerText(), /old\/n.txt to new\/n.txt/);
  await follow(link("Open").last());
  const version = page.url();
  await follow(link("Back to the current version"));
  assert.match(await mainText(), /second/);
  await page.goto(version);
  await follow(link("Restore"));
  await follow(button("Restore"));
  await untilFile("desktop", "new/n.txt", "first\n");

  change("laptop", "echo third > new/n.txt");
  await go(page, "history?path=new/n.txt");
  await follow(rows("Edited").last().getByRole("link", { name: "Changes" }));
  await follow(link("Restore the version before"));
  await follow(button("Restore"));
  await untilFile("desktop", "new/n.txt", "first\n");
  assert.equal(fs.existsSync(at("laptop", "old")), false);
});

test("a directory that has changed since the question is not deleted", async () => {
  change("laptop", "mkdir -p doomed/deep/empty; echo 1 > doomed/deep/seen");
  for (const script of ["echo 2 > doomed/deep/unseen", "echo 3 > doomed/deep/seen"]) {
    await go(page, "delete?path=doomed");
    change("desktop", script);
    await button("Delete").click();
    await page.getByText("has changed in the meantime").waitFor();
  }
  await go(page, "files");
  await page.locator("input[name=pick][value=doomed]").check();
  await follow(button("Delete"));
  change("desktop", "echo 4 > doomed/deep/seen");
  await button("Delete").click();
  await page.getByText("has changed in the meantime").waitFor();

  await go(page, "delete?path=doomed");
  await follow(button("Delete"));
  await untilFile("desktop", "doomed/deep/seen", null);

  await go(page, "deleted");
  assert.match(await mainText(), /doomed\/deep\/empty\//);
  await follow(link("Restore the whole directory"));
  await follow(button("Restore"));
  assert.deepEqual(fs.readdirSync(at("laptop", "doomed/deep")).sort(), ["empty", "seen", "unseen"]);
});
